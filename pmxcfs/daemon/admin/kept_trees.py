"""Reports the merges that are pending after a split brain.

If a node's /etc/pve has diverged and is replaced with the cluster's copy, the old contents are
saved as ``config.db.lost-DATE``. Such a file is called a *kept tree*.

Each daemon sends the other nodes the checksums of its kept trees that are not merged yet.

For the overview, see ``pmxcfs/core/storage/kept/__init__.py``.
"""

import math

import trio

from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.tree.paths import MERGED_TREES
from pmxcfs.daemon.admin.announcements import announce, announcements, warn_cluster
from pmxcfs.daemon.loop.threads import in_thread
from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.storage.merge_jobs import MergeJobs

UNMERGED_LOG_TEXT = (
    b"this node has changes that the cluster does not have: run pmxcfs-ctl merge on it"
)

UNMERGED_KEY = b"kv/pmxcfs-unmerged"
PUBLISHED_MAX = 100

CHECK_PERIOD_S = 2.0
"""The interval at which a node checks whether its kept trees were merged, dismissed or deleted."""


async def announce_kept_trees(
    replica: Replica, status: StatusDriver, kept_trees: KeptTrees, jobs: MergeJobs
) -> None:
    """Tell the other nodes about kept trees until they are merged; run until cancelled."""
    published: list[str] = []
    while True:
        is_new = jobs.loss_kept.is_set()
        jobs.loss_kept = trio.Event()
        kept = await in_thread(kept_trees.unmerged, abandon_on_cancel=True)
        unmerged = sorted(set(kept) - merged_checksums(replica))[:PUBLISHED_MAX]
        if unmerged != published:
            announce(status, UNMERGED_KEY, unmerged)
            published = unmerged
        if is_new and published:
            warn_cluster(status, UNMERGED_LOG_TEXT)
        with trio.move_on_after(CHECK_PERIOD_S if published else math.inf):
            await jobs.loss_kept.wait()


def merged_checksums(replica: Replica) -> frozenset[str]:
    """Return the checksums of the kept trees that have been merged back into /etc/pve.

    A node keeps its tree (``config.db.lost-DATE``) before the cluster's files replace its own.
    The checksums are read from the replicated file ``priv/merged-trees``, so they cover all nodes.
    """
    entry = replica.memdb.tree.find(MERGED_TREES)
    return frozenset(() if entry is None else entry.data.decode(errors="replace").split())


def nodes_with_unmerged_trees(replica: Replica, status: StatusDriver) -> list[str]:
    """Return the names of the other nodes that have changes left over from a split brain.

    Such a node has saved its old file tree as ``config.db.lost-DATE``, and nobody has merged that
    back into /etc/pve yet (``pmxcfs-ctl merge``).
    """
    merged = merged_checksums(replica)
    checksums_of = announcements(replica, status, UNMERGED_KEY)
    return [name for name, checksums in checksums_of.items() if not merged.issuperset(checksums)]
