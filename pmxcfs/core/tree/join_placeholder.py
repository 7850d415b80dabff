"""The initial (placeholder) tree of a node that has never synchronised with its cluster.

In a synchronisation, the tree with the highest version replaces the others as a whole; the latest
mtime breaks a tie. A placeholder must lose against every real tree. So it has mtime 0, and the
lowest version that a tree with a corosync.conf can have. C daemons compare trees in the same way.

These two values, which are stored in the database, also identify a placeholder. Its first change
makes it an ordinary tree.

Source: docs/formats.md, "Newcomers".
"""

from typing import Final

from pmxcfs.core.tree.entry import ROOT_INODE, Change, Entry, EntryType, Inode
from pmxcfs.core.tree.index import catch_up, index_of
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.core.tree.tree import Tree

_VERSION: Final = 2
"""The placeholder's tree version: that of a new tree after its first file was created."""


def has_corosync_conf(tree: Tree) -> bool:
    """Whether a tree contains a corosync.conf, and so belongs to a cluster."""
    entry = tree.find(COROSYNC_CONF)
    return entry is not None and not entry.is_directory


def is_placeholder(tree: Tree) -> bool:
    """Whether this is the unchanged initial tree of a node that has never synchronised."""
    root = tree.root
    return root.mtime == 0 and root.version == _VERSION and tree.find(COROSYNC_CONF) is not None


def reset_for_join(tree: Tree, corosync_conf: bytes) -> tuple[Tree, tuple[Change, ...]]:
    """Return a minimal tree for joining a cluster, and the changes that turn ``tree`` into it.

    The minimal tree contains only this corosync.conf. Its version is so low that the cluster's tree
    replaces it in the first synchronisation.
    """
    size = len(corosync_conf)
    conf = Entry(
        Inode(_VERSION), ROOT_INODE, _VERSION, 0, 0, EntryType.FILE, COROSYNC_CONF, size,
        corosync_conf,
    )  # fmt: skip
    anew = Tree.new()
    anew.put(anew.root.stamped(_VERSION, 0, 0))
    anew.put(conf)
    return catch_up(tree, index_of(anew), [conf, anew.root])
