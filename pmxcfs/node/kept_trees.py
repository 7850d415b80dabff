"""Writes the snapshots needed to merge after a split brain, and reports pending merges.

If a node's /etc/pve has diverged and is replaced with the cluster's copy, the old contents are
saved as ``config.db.lost-DATE``. Such a file is called a *kept tree*.

Each daemon sends the other nodes the checksums of its kept trees that are not merged yet.

For the overview, see ``pmxcfs/storage/kept/__init__.py``.
"""

import math
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from syslog import LOG_WARNING

import trio

from pmxcfs.loop.threads import in_thread
from pmxcfs.merge.paths import MERGED_TREES
from pmxcfs.node.driver import Driver, MergeEffect
from pmxcfs.node.status_driver import StatusDriver
from pmxcfs.replication.events import DropCommonTrees, KeepTree, StoreCommonTree, StorePast
from pmxcfs.replication.replica import Replica
from pmxcfs.storage.kept.trees import KeptTrees
from pmxcfs.tree.join_placeholder import has_corosync_conf

UNMERGED_LOG_TEXT = (
    b"this node has changes that the cluster does not have: run pmxcfs-ctl merge on it"
)

UNMERGED_KEY = b"kv/pmxcfs-unmerged"
PUBLISHED_MAX = 100

CHECK_PERIOD_S = 2.0
"""The interval at which a node checks whether its kept trees were merged, dismissed or deleted."""

LAST_JOBS_S_MAX = 10.0
"""How long a stopping daemon waits for queued merge base snapshots to be written."""


@asynccontextmanager
async def run_kept_trees(
    driver: Driver, status: StatusDriver, kept_trees: KeptTrees
) -> AsyncIterator[Callable[[MergeEffect], None]]:
    """Context manager: run the background task that prepares for merging after a split brain.

    Yields a function that queues a job for the task, such as writing a snapshot of /etc/pve.

    When a split brain ends, a losing node saves its /etc/pve as a *kept tree*, the file
    ``config.db.lost-DATE``. The task tells the other nodes about this node's kept trees, until an
    operator has merged, dismissed or deleted them.
    """
    put, take = trio.open_memory_channel[MergeEffect](math.inf)
    replica = driver.replica
    if replica.is_standalone and not has_corosync_conf(replica.memdb.tree):
        put.send_nowait(DropCommonTrees(frozenset(), are_all=True))  # the node has left its cluster

    async def publish(published: list[str]) -> list[str]:
        kept = await in_thread(kept_trees.unmerged, abandon_on_cancel=True)
        unmerged = sorted(set(kept) - merged_checksums(replica))[:PUBLISHED_MAX]
        if unmerged != published:
            # The process id lets other nodes ignore a value from before this daemon's restart.
            text = f"{os.getpid()} {' '.join(unmerged)}\0" if unmerged else ""
            status.publish(UNMERGED_KEY, text.encode())
        return unmerged

    async def work() -> None:
        published = [] if replica.is_standalone else await publish([])
        while True:
            job = None
            with trio.move_on_after(CHECK_PERIOD_S if published else math.inf):
                try:
                    job = await take.receive()
                except trio.EndOfChannel:
                    return
            if job is not None:
                await in_thread(do_job, job, kept_trees, abandon_on_cancel=True)
            is_loss = isinstance(job, KeepTree) and job.loss is not None
            if is_loss or published:
                published = await publish(published)
            if is_loss and published:
                status.log(
                    priority=LOG_WARNING,
                    ident=b"root",
                    tag=b"pmxcfs",
                    text=UNMERGED_LOG_TEXT,
                    pid=os.getpid(),
                )

    def store(effect: MergeEffect) -> None:
        with suppress(trio.ClosedResourceError):  # the daemon is stopping
            put.send_nowait(effect)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(work)
        yield store
        put.close()
        nursery.cancel_scope.deadline = trio.current_time() + LAST_JOBS_S_MAX


def do_job(job: MergeEffect, kept_trees: KeptTrees) -> None:
    """Do one disk job that prepares for a three-way merge after a split brain; may block.

    Depending on ``job``, this writes a snapshot of /etc/pve as a merge base, deletes obsolete
    snapshots, or flushes the version history (``config.db.past``) to disk.
    """
    # A ``KeepTree`` job needs nothing here: ``Writer`` has already saved the tree.
    match job:
        case StorePast():
            kept_trees.past.sync()
        case StoreCommonTree():
            kept_trees.common.store(job)
        case DropCommonTrees(nodes, are_all):
            kept_trees.common.drop(nodes, are_all=are_all)


def merged_checksums(replica: Replica) -> frozenset[str]:
    """Return the checksums of the split-brain backups that have been merged back into /etc/pve.

    A node makes such a backup (``config.db.lost-DATE``) before the cluster's files replace its own.
    The checksums are read from the replicated file ``priv/merged-trees``, so they cover all nodes.
    """
    entry = replica.memdb.tree.find(MERGED_TREES)
    return frozenset(() if entry is None else entry.data.decode(errors="replace").split())


def nodes_with_unmerged_trees(replica: Replica, status: StatusDriver) -> list[str]:
    """Return the names of the other nodes that have changes left over from a split brain.

    Such a node has saved its old file tree as ``config.db.lost-DATE``, and nobody has merged that
    back into /etc/pve yet (``pmxcfs-ctl merge``).
    """
    known = status.node.status
    pid_of = {member.node_id: str(member.pid) for member in replica.members}
    names = []
    for node in known.membership.nodes:
        table = known.values.get(node.node_id)
        value = None if table is None else table.values.get(UNMERGED_KEY)
        if value is None or node.node_id == replica.node_id:
            continue
        pid, _, checksums = value.data.rstrip(b"\0").decode(errors="replace").partition(" ")
        is_current = pid_of.get(node.node_id, pid) == pid
        if is_current and set(checksums.split()) - merged_checksums(replica):
            names.append(node.name)
    return names
