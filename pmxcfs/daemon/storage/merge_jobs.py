"""The kept trees and merge bases that have yet to be written."""

from functools import partial

import trio

from pmxcfs.core.storage.effects import DropCommonTrees, KeepTree, StoreCommonTree
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.daemon.loop.coroutines import FairLock
from pmxcfs.daemon.storage.lane import Lane

MergeJob = StoreCommonTree | DropCommonTrees | KeepTree

_QUEUED_MAX = {StoreCommonTree: 6, DropCommonTrees: 256}
"""The limits while the disk is stalled. Beyond them the oldest and the newest jobs remain, which at
worst leaves a kept tree without a merge base. A kept tree itself is never dropped."""


class MergeJobs:
    """A first-in, first-out queue: a kept tree needs the common trees that a later job deletes.

    Attributes:
        unsaved_trees: the number of kept trees that are only in memory.
        loss_kept: set when a tree with lost changes has been saved. Its waiter replaces it.
    """

    def __init__(self) -> None:
        self.queue: list[MergeJob] = []
        self.unsaved_trees = 0
        self.loss_kept = trio.Event()
        self._lock = FairLock()

    def put(self, job: MergeJob) -> None:
        """Add a job."""
        self.queue.append(job)
        if isinstance(job, KeepTree):
            self.unsaved_trees += 1
        places = [index for index, each in enumerate(self.queue) if type(each) is type(job)]
        if len(places) > _QUEUED_MAX.get(type(job), len(places)):
            del self.queue[places[len(places) // 2]]

    async def do_first(self, lane: Lane, kept_trees: KeptTrees) -> None:
        """Do the first job, if one is left. Raise StorageError if a kept tree cannot be saved."""
        async with self._lock:
            if self.queue:
                await lane.call(partial(do_job, self.queue[0], kept_trees))
                self.finish_first()

    def finish_first(self) -> None:
        """Remove the first job, after ``do_job`` has succeeded."""
        job = self.queue.pop(0)
        if isinstance(job, KeepTree):
            self.unsaved_trees -= 1
            if job.loss is not None:
                self.loss_kept.set()


def do_job(job: MergeJob, kept_trees: KeptTrees) -> None:
    """Do a job, which blocks. Raise StorageError if a kept tree cannot be saved."""
    match job:
        case KeepTree():
            kept_trees.keep(job)
        case StoreCommonTree():
            kept_trees.common.store(job)
        case DropCommonTrees(nodes, are_all):
            kept_trees.common.drop(nodes, are_all=are_all)
