"""What the disk lacks: transactions, which the spool mirrors, and kept trees and merge bases."""

from collections.abc import Sequence

import trio

from pmxcfs.core.storage.backlog import Backlog
from pmxcfs.core.storage.effects import Commit, DropCommonTrees, Effect, KeepTree, StoreCommonTree
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.storage.spool import Mark, Spool
from pmxcfs.core.tree.entry import Change, inverse_of
from pmxcfs.core.tree.state import Memdb

QUEUE_MAX, QUEUE_BYTES_MAX = 256, 48 * 1024 * 1024
"""With this many transactions waiting, all further changes share one."""


class Pending:
    """A queue of backlogs, each of which is one transaction. New changes go to the last one.

    A *chain* is a list of backlogs to commit, followed by their successor.

    Args:
        recovered: what the database lacks at startup.
        last_mark: the mark after which to continue; 0 for any.

    Attributes:
        sealed: how many transactions are being committed, or have to be retried.
    """

    def __init__(self, memdb: Memdb, spool: Spool, recovered: Backlog, last_mark: int) -> None:
        self.spool = spool
        self.sealed = 0
        self._memdb = memdb
        self._last_mark = last_mark
        self._queue = [recovered]
        self._awaits_spool = self._is_ahead_spooled = False
        self._ahead: tuple[Backlog, Backlog, tuple[Change, ...]] | None = None
        self._rewrite_spool()

    @property
    def size_bytes(self) -> int:
        """Roughly how much has yet to be committed."""
        size_bytes = 0
        for backlog in self._queue:
            size_bytes += backlog.size_bytes
        return size_bytes

    @property
    def has_saves(self) -> bool:
        """Whether more than locks and HA's status has yet to be committed."""
        return any(each.has_saves(self._memdb.tree) for each in self._queue)

    @property
    def chain(self) -> list[Backlog]:
        """The chain of the sealed transactions."""
        return self._queue[: self.sealed + 1]

    def add(self, effects: Sequence[Effect]) -> None:
        """Add effects to the last transaction, and to the spool."""
        if self._awaits_spool or (self._ahead is not None and not self._is_ahead_spooled):
            self._rewrite_spool()
        self.spool.append(effects)
        self._queue[-1].add(effects)

    def may_defer(self, effects: Sequence[Effect]) -> bool:
        """Whether the effects that were just added may wait for a later commit."""
        return self._queue[-1].may_defer(effects, self._memdb.tree)

    def begin_transaction(self) -> None:
        """Keep the next changes from sharing a transaction with the earlier ones."""
        has_room = len(self._queue) <= QUEUE_MAX and self.size_bytes < QUEUE_BYTES_MAX
        if has_room and self._queue[-1].has_changes:
            self._append_backlog()

    def seal(self) -> None:
        """Seal all transactions."""
        self.sealed = len(self._queue)
        self._append_backlog()

    def note_committed(self, count: int) -> None:
        """Drop the first transactions. After the last sealed one, the spool drops them too."""
        del self._queue[:count]
        self._ahead = None
        self.sealed -= count
        if not self.sealed:
            if all(each.mark != self.spool.last_mark for each in self._queue):
                self.spool.close(is_needed=False)  # it is full, and no longer needed
            self._rewrite_spool()

    def chain_ahead(self, changes: tuple[Change, ...]) -> list[Backlog]:
        """Seal the queue, and return its chain, extended by changes that bypass the spool."""
        if len(self._queue) > self.sealed + 1 or self._queue[-1].coalesced():
            self.seal()
        *sealed, last = self._queue
        backlog = Backlog(last.mark, last.root, last.fingerprint)
        backlog.add([Commit(changes)])
        successor = self._successor_of(backlog)
        self._ahead = last, successor, changes
        self._is_ahead_spooled = False
        return [*sealed, backlog, successor]

    def continue_at(self, successor: Backlog, changes: tuple[Change, ...]) -> bool:
        """Record that the result of ``chain_ahead`` is committed; return whether nothing follows.

        What was added meanwhile continues the tree without ``changes``, so these are reverted.
        """
        later = [effect for each in self._queue[self.sealed :] for effect in each.coalesced()]
        self._queue = [successor]
        self._ahead = None
        self.sealed = 0
        if later:
            successor.add([Commit(inverse_of(changes)), *later])
        if later or self.spool.error is not None:  # the run directory may have room again
            self.note_committed(0)
        elif not self._awaits_spool:
            # Most likely the next change is stored ahead too, so a new spool is made on demand.
            self.spool.close(is_needed=False)
            self._awaits_spool = True
        return not later

    def check_spool(self) -> None:
        """Rewrite the spool if it has grown too much, or was removed."""
        if self._awaits_spool or self.spool.needs_rewrite():
            self._rewrite_spool()

    def _successor_of(self, backlog: Backlog) -> Backlog:
        backlog.note_optional(self._memdb.tree)
        successor = backlog.successor(self._last_mark)
        self._last_mark = successor.mark
        return successor

    def _append_backlog(self) -> None:
        backlog = self._successor_of(self._queue[-1])
        self._queue.append(backlog)
        self.spool.append_mark(_mark_of(backlog))

    def _rewrite_spool(self) -> None:
        effects: list[Effect] = []
        for backlog in self._queue:
            if self._ahead is not None and self._ahead[0] is backlog:
                # The database may get those changes at any moment. The spool must fit either way.
                _, successor, changes = self._ahead
                effects += [_mark_of(backlog), Commit(changes)]
                effects += [_mark_of(successor), Commit(inverse_of(changes))]
            effects += [_mark_of(backlog), *backlog.coalesced()]
        self.spool.rewrite(effects)
        self._awaits_spool = False
        self._is_ahead_spooled = True


def _mark_of(backlog: Backlog) -> Mark:
    return Mark(backlog.mark, backlog.root, backlog.fingerprint)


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

    def put(self, job: MergeJob) -> None:
        """Add a job."""
        self.queue.append(job)
        if isinstance(job, KeepTree):
            self.unsaved_trees += 1
        places = [index for index, each in enumerate(self.queue) if type(each) is type(job)]
        if len(places) > _QUEUED_MAX.get(type(job), len(places)):
            del self.queue[places[len(places) // 2]]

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
