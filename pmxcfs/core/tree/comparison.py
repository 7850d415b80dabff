"""Compares two diverged file trees, and uses undo records to rewind a tree to an earlier version.

The tree with the highest version wins a synchronisation. A node that only missed changes loses
nothing, but one that made its own changes does. ``replication/divergence/`` finds the version at
which the two trees diverged. This module compares the trees themselves, to check that version and
to find the dropped changes.
"""

from collections.abc import Iterable, Sequence

from pmxcfs.core.ids import value
from pmxcfs.core.tree.entry import ROOT_INODE, Change, Entry, Inode
from pmxcfs.core.tree.tree import Tree


@value(frozen=True, slots=True)
class Fork:
    """The version at which two trees diverged, as a range if it is not known exactly.

    Attributes:
        certain: the lower bound: up to this version the trees were identical.
        possible: the upper bound: after this version they differed.
    """

    certain: int
    possible: int


def lost_paths(ours: Tree, theirs: Tree, fork: Fork) -> list[bytes]:
    """Return the paths whose local changes would be lost if ``theirs`` replaced ``ours``.

    Local changes are entries created, written, moved or removed in ``ours`` since the trees
    diverged at ``fork``. A write is lost unless ``theirs`` has the same content at that path. A
    removal is lost if ``theirs`` still has the very file that was removed (the same inode), at a
    path where ``ours`` has nothing.
    """
    lost: list[bytes] = []
    if fork.certain >= ours.root.version:
        return lost
    # Entries that were created, written or moved locally since the fork.
    for entry in ours.entries():
        if entry.version > fork.certain and entry.inode != ROOT_INODE:
            path = ours.path_of(entry.inode)
            there = theirs.find(path)
            if there is None or (there.type, there.data) != (entry.type, entry.data):
                lost.append(path)
    # Entries that may predate the fork, and that were removed or moved away locally since.
    for entry in theirs.entries():
        mine = ours.get(entry.inode)
        is_touched = mine is None or mine.version > fork.certain
        if is_touched and ROOT_INODE < entry.inode <= fork.possible:
            path = theirs.path_of(entry.inode)
            if ours.find(path) is None:
                lost.append(path)
    return lost


def last_proven(ours: Tree, theirs: Tree, at_most: int) -> int:
    """Return the last version up to ``at_most`` that both trees provably shared; 0 if none.

    The proof is an entry that is identical in both trees, including the version of its last change.
    """
    proven = 0
    for entry in ours.entries():
        is_later = proven < entry.version <= at_most and entry.inode != ROOT_INODE
        other = theirs.get(entry.inode)
        if is_later and (other is entry or other == entry):
            proven = entry.version
    return proven


def contradicts(ours: Tree, theirs: Tree) -> bool:
    """Whether ``theirs`` provably cannot be a later version of the file tree ``ours``.

    For example, both trees have a file that was last changed at version 7, but with different
    content.
    """
    # An inode number is the tree version at which the entry was created. If ``theirs`` descended
    # from ``ours``, each of its entries with an inode number up to our version would be in ``ours``
    # too. The two would be equal, unless ``theirs`` changed the entry after our version.
    reached = ours.root.version
    return any(
        _contradicts(ours.get(entry.inode), entry, reached)
        for entry in theirs.entries()
        if entry.inode <= reached
    )


def _contradicts(mine: Entry | None, theirs: Entry, reached: int) -> bool:
    """Whether one inode proves that their file tree is not a later version of my tree.

    It does if the two entries differ in a way that no later change can explain. Only call this for
    an inode that is old enough to be in my tree: one created at or before version ``reached``.

    Args:
        mine: the file or directory in my tree; None if it is missing.
        theirs: the same inode in their tree.
        reached: the version number of my tree.
    """
    if mine is None or mine.type is not theirs.type:
        return True
    return mine is not theirs and mine != theirs and theirs.version <= max(reached, mine.version)


@value(frozen=True, slots=True)
class Undo:
    """An undo record: it reverses the change to one inode that produced tree version ``version``.

    ``before`` is the inode's entry before that change; None if the change created it.
    """

    version: int
    inode: Inode
    before: Entry | None


def undos_of(steps: Iterable[tuple[int, Sequence[Change]]]) -> tuple[Undo, ...]:
    """Return the undo records that reverse a sequence of operations.

    Each item of ``steps`` is the tree version that an operation produced, and its changes.
    """
    return tuple(
        Undo(version, change.inode, change.before)
        for version, changes in steps
        for change in changes
    )


def rewound(entries: Iterable[Entry], undos: Sequence[Undo], version: int) -> tuple[Entry, ...]:
    """Return a tree's entries as they were at an earlier version.

    ``undos`` must cover all changes after that version, oldest first.
    """
    by_inode = {entry.inode: entry for entry in entries}
    for undo in reversed(undos):
        if undo.version <= version:
            break
        if undo.before is None:
            del by_inode[undo.inode]
        else:
            by_inode[undo.inode] = undo.before
    return tuple(by_inode.values())
