"""The write path: one ordered queue from the event loop to the disk (write-behind).

``commit`` never waits for the disk. It appends the changes to the spool, and adds them to a
backlog. A loop then stores that in the database. All code here runs in the event loop, except
for the calls that are passed to a thread.
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from time import monotonic, perf_counter_ns

import trio

from pmxcfs.errors import FullDiskError, StorageError, TemporaryStorageError
from pmxcfs.log import get_logger
from pmxcfs.loop.event_loop import CallbackScheduler, callback_scheduler
from pmxcfs.loop.threads import ReserveThread, in_thread
from pmxcfs.process.counters import Durations
from pmxcfs.replication.events import (
    Commit,
    DropCommonTrees,
    Effect,
    KeepTree,
    StoreCommonTree,
    StorePast,
)
from pmxcfs.storage.backlog import Backlog, may_wait
from pmxcfs.storage.database import Database
from pmxcfs.storage.disk_health import DiskProgress
from pmxcfs.storage.disk_space import free_bytes
from pmxcfs.storage.kept.jobs import MergeJobs, do_job
from pmxcfs.storage.kept.trees import KeptTrees
from pmxcfs.storage.logs import remove_beside
from pmxcfs.storage.spool import Mark, Spool
from pmxcfs.tree.state import Memdb

log = get_logger("database")

COMMIT_DELAY_S = 0.05
"""How long changes are collected, so that one transaction stores many."""

STATUS_DELAY_S = 30.0
"""How long locks and HA's status may wait. They change every few seconds, and would wear an SSD."""

QUIET_S = 8.0
CHECKPOINT_DELAY_S_MAX = 60.0
LOG_BYTES_MAX = 4 * 1024 * 1024
"""A checkpoint makes ``config.db`` alone complete, and syncs several times. It follows when changes
pause, when they have gone on for this long, or when the write-ahead log has this size."""

PLENTY_BYTES = 128 * 1024 * 1024
MEASUREMENT_AGE_S_MAX = 0.1
"""With this much space to spare, measured this recently, a change need not wait for its commit."""

START_WAIT_S = 3.0
"""How long a start waits for the first update of the database, which syncs the disk many times.
On a slower disk the daemon serves meanwhile, so that HA can renew its locks.
"""

RETRY_S = 1.0

QUEUE_MAX, QUEUE_BYTES_MAX = 256, 48 * 1024 * 1024
"""With this many transactions waiting, all further changes share one."""


class Writer:
    """Takes the replica's effects without blocking, and stores them.

    Call ``run``, ``stop`` and ``close``, each after the previous one has ended.

    Args:
        recovered: what the database lacks at startup.
        last_mark: the mark after which to continue; 0 for any.
        has_log_beside: whether recovery has used up a log beside the database.

    Attributes:
        awaited: the last batch that must not be acknowledged before it is stored (see
            ``DiskProgress``), since it may not fit into the spool or on the disk. It goes back
            if the disk turns out to have room.
        commit_durations: how long it took to spool each batch of changes.
        durations: how long each checkpoint took.
    """

    def __init__(
        self,
        database: Database,
        memdb: Memdb,
        spool: Spool,
        kept_trees: KeptTrees,
        recovered: Backlog,
        progress: DiskProgress,
        *,
        last_mark: int,
        has_log_beside: bool,
    ) -> None:
        self.awaited = 0
        self.commit_durations = Durations()
        self.durations = Durations()
        self.merge_jobs = MergeJobs()
        self.progress = progress
        self.database = database
        self._memdb = memdb
        self._last_mark, self._has_log_beside = last_mark, has_log_beside
        self._spool = spool
        self._kept_trees = kept_trees
        # New changes go to ``_backlog``. ``_queue`` has its predecessors, each of which is one
        # transaction. The first ``_sealed`` of them are being committed, or have to be retried.
        self._backlog = recovered
        self._queue: list[Backlog] = []
        self._sealed = 0
        self._sealed_batch = self._unspooled_batch = 0
        self._has_deferred = False  # changes that may wait only count as a batch once they are due
        self._commit_due_s = self._retry_s = self._checkpoint_retry_s = -inf
        self._first_s = self._last_s = -inf  # of the changes since the last checkpoint
        self._spare_bytes, self._measured_s = 0, -inf
        self._failure: StorageError | None = None
        self._needs_check, self._needs_spool = False, True
        self._disk_thread, self._space_thread = ReserveThread(), ReserveThread()
        self._changed, self._has_tried = trio.Event(), trio.Event()
        self._measurement_wanted = trio.Event()
        self._scheduler: CallbackScheduler | None = None
        self._on_progress: Callable[[], None] = lambda: None
        self._measure()
        database.fingerprint = recovered.fingerprint
        progress.add()  # even without changes, the first transaction stores a new mark
        for tree in recovered.kept:
            if not kept_trees.is_saved(tree):
                self.merge_jobs.put(tree)
        self._rewrite_spool()

    @property
    def spool_error(self) -> str | None:
        """Why the spool cannot be written; None if it can."""
        return self._spool.error

    @property
    def pending_bytes(self) -> int:
        """Roughly how much has yet to be committed."""
        return self._backlog.size_bytes + sum([each.size_bytes for each in self._queue])

    def commit(self, effects: Sequence[Effect], is_only_copy: bool = False) -> None:
        """Queue the effects that concern the storage, as one batch.

        With ``is_only_copy``, no other node has the changes. They are then ``awaited`` unless the
        disk is known to have room for them.
        """
        has_changes = has_past = False
        for effect in effects:
            if isinstance(effect, Commit):
                has_changes = True
            elif isinstance(effect, StorePast):
                has_past = True
            elif isinstance(effect, (KeepTree, StoreCommonTree, DropCommonTrees)):
                self.merge_jobs.put(effect)
                self._wake()
        if not (has_changes or has_past):
            return
        began_ns, now_s = perf_counter_ns(), monotonic()
        self._spool.append(effects)
        self._backlog.add(effects)
        self.check_spool()
        self._first_s, self._last_s = min(self._first_s, now_s), now_s
        batch, due_s = self.progress.added + 1, now_s + COMMIT_DELAY_S
        self._has_deferred = due_s < self._commit_due_s and self._may_wait(effects)
        if self._has_deferred:
            due_s = now_s + STATUS_DELAY_S
        else:
            self.progress.add()
        if due_s < self._commit_due_s:
            self._commit_due_s = due_s
            if self._scheduler is not None:  # waking a task now would delay the acknowledgement
                self._scheduler.call_later(COMMIT_DELAY_S, self._wake)
        # The spool cannot be replayed onto an edited database.
        is_exposed = is_only_copy and self.database.is_edited and not self._has_deferred
        if is_exposed or not self._spool.is_intact:
            self.awaited = self._unspooled_batch = self.request_commit()
        elif is_only_copy and not self._has_room(now_s):
            self.awaited = batch
            self._measurement_wanted.set()
        if has_changes:
            self.commit_durations.note(perf_counter_ns() - began_ns)

    def begin_transaction(self) -> None:
        """Keep the next changes from sharing a transaction with the earlier ones."""
        has_room = len(self._queue) < QUEUE_MAX and self.pending_bytes < QUEUE_BYTES_MAX
        if has_room and self._backlog.has_changes and not self.progress.is_stalled:
            self._enqueue()

    def request_commit(self) -> int:
        """Have all changes so far committed now, and return the number of their last batch.

        ``on_progress`` is called when ``progress.stored`` has reached that number.
        """
        if self._has_deferred:
            self._has_deferred = False
            self.progress.add()
        if self.progress.taken < self.progress.added:
            self._commit_due_s = -inf
            self._wake()
        return self.progress.added

    async def flush(self) -> None:
        """Wait until the database has all changes so far; raise StorageError if it cannot.

        After ``database.sync``, they then survive a power failure. A full disk gets one more try.
        """
        batch, earlier = self.request_commit(), self.progress.trouble
        while self.progress.stored < batch:
            trouble = self.progress.trouble
            if isinstance(trouble, FullDiskError) and trouble is not earlier:
                raise FullDiskError(str(trouble))
            await self._wait_for_progress()

    async def wait_for(self, batch: int) -> None:
        """Like ``flush``, for a result of ``request_commit``. It also waits for a full disk."""
        while self.progress.stored < batch:
            await self._wait_for_progress()

    async def _wait_for_progress(self) -> None:
        error = self._failure or self.progress.refusal
        if error is not None:
            raise type(error)(str(error))
        await self._changed.wait()

    def check_spool(self) -> None:
        """Rewrite the spool if it has grown too much, or was removed."""
        if self._spool.needs_rewrite():
            self._rewrite_spool()

    def schedule_check(self) -> None:
        """Schedule a check of what another program has done to the database's files."""
        self._needs_check = True
        self._wake()

    def _may_wait(self, effects: Sequence[Effect]) -> bool:
        tree = self._memdb.tree
        for effect in effects:
            if isinstance(effect, StorePast) or (isinstance(effect, Commit) and effect.is_copy):
                return False
            if isinstance(effect, Commit):
                for change in effect.changes:
                    if not (may_wait(change.before, tree) and may_wait(change.after, tree)):
                        return False
        return True

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    # The life cycle.

    async def run(
        self,
        on_progress: Callable[[], None],
        on_failure: Callable[[StorageError], None],
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Write to the disk until cancelled, or until it fails permanently.

        ``on_progress`` is called whenever ``progress`` may have changed. The task counts as started
        after the first attempt to store what was recovered, or after ``START_WAIT_S``.

        Raises:
            StorageError: the disk has failed permanently before that.
        """
        self._scheduler, self._on_progress = callback_scheduler(), on_progress
        try:
            async with trio.open_nursery() as loops:
                loops.start_soon(self._keep_measuring)
                loops.start_soon(self._keep_updating, on_failure)
                with trio.move_on_after(START_WAIT_S):
                    await self._has_tried.wait()
                if (failure := self._failure) is None:
                    task_status.started()
        finally:
            self._on_progress = lambda: None
        if failure is not None:
            raise failure

    async def write_all(self) -> None:
        """Write everything to the database now, unless ``run`` is active; raise StorageError."""
        batch = self.request_commit()
        while self.progress.stored < batch:
            await self._transact()
        while self.merge_jobs.queue:
            await self._do_merge_job()
        await self._checkpoint()

    async def stop(self) -> None:
        """Write all changes to the database. If that fails, the next start replays the spool."""
        if not self._needs_spool:
            return
        try:
            try:
                await self.write_all()
                # A WAL with the mark 0 would fit any backup, so this must follow a checkpoint.
                await self._call(partial(self.database.commit, (), 0))
            except TemporaryStorageError:
                if self.pending_bytes or self.merge_jobs.unsaved_trees:
                    raise
            await self._call(self.database.sync)  # a reader or a full disk makes the WAL stay
            self._needs_spool = False
        except StorageError as error:
            log.warning(
                "cannot write the last changes to the disk: repair it, and start pmxcfs "
                "before the next reboot, or this node loses them",
                error=str(error),
            )

    def abandon_file(self) -> None:
        """Leave a removed or replaced database alone, once the tree is saved in another file."""
        self._needs_spool = False
        self.database.abandon_file()

    def close(self) -> bool:
        """Close the spool, and remove it if its changes are stored; return whether they are."""
        self._disk_thread.close()
        self._space_thread.close()
        self._spool.close(is_needed=self._needs_spool)
        return not self._needs_spool

    # Disk space for changes that only this node has.

    def _has_room(self, now_s: float) -> bool:
        if isinstance(self.progress.trouble, FullDiskError):
            return False
        is_fresh = now_s <= self._measured_s + MEASUREMENT_AGE_S_MAX
        spare_bytes = self._spare_bytes if is_fresh else 0
        return 2 * self.pending_bytes < max(self.database.room_bytes, spare_bytes)

    async def _keep_measuring(self) -> None:
        while self._failure is None:
            await self._measurement_wanted.wait()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._decide_during_stall)
                await in_thread(self._measure, thread=self._space_thread)
                nursery.cancel_scope.cancel()
            self._decide()

    def _measure(self) -> None:
        self._spare_bytes = free_bytes(self.database.path.parent) - PLENTY_BYTES

    async def _decide_during_stall(self) -> None:
        """Go by the last measurement: a disk that does not respond does not fill up either."""
        await trio.sleep(RETRY_S)
        while True:
            self._decide()
            await self._measurement_wanted.wait()

    def _decide(self) -> None:
        self._measurement_wanted, self._measured_s = trio.Event(), monotonic()
        if self._has_room(self._measured_s):
            self.awaited = self._unspooled_batch
            self._on_progress()
        else:
            self.request_commit()

    # The database's loop.

    async def _keep_updating(self, on_failure: Callable[[StorageError], None]) -> None:
        while self._failure is None:
            delay_s = self._update_due_s() - monotonic()
            if delay_s > 0:
                with trio.move_on_after(delay_s):
                    await self._changed.wait()
                continue
            try:
                await self._update()
            except TemporaryStorageError as error:
                is_full = isinstance(error, FullDiskError)
                # Unlike a lock, a full disk will not clear soon, so a caller must not wait for it.
                is_starting = not self._has_tried.is_set()
                is_awaited = is_starting or self.awaited > self.progress.stored
                self.progress.note_failure(error, has_grace=not (is_full and is_awaited))
                if is_starting:
                    log.warning(
                        "cannot write to the database at startup: retrying in the background",
                        error=str(error),
                    )
                self._retry_s = monotonic() + (RETRY_S if is_full else RETRY_S / 10)
            except StorageError as error:
                self._failure = error
                self._measurement_wanted.set()  # ends the other loop
                on_failure(error)
            self._has_tried.set()
            self._announce()

    def _update_due_s(self) -> float:
        if self.progress.trouble or self._needs_check or self.merge_jobs.queue:
            return self._retry_s
        return -inf if self._sealed else min(self._commit_due_s, self._checkpoint_due_s())

    def _checkpoint_due_s(self) -> float:
        if self.database.log_bytes > LOG_BYTES_MAX:
            return self._checkpoint_retry_s
        due_s = min(self._last_s + QUIET_S, self._first_s + CHECKPOINT_DELAY_S_MAX)
        return max(due_s, self._checkpoint_retry_s)

    async def _update(self) -> None:
        if self.merge_jobs.queue:
            await self._do_merge_job()
        if self._needs_check:
            self._needs_check = False
            await self._call(self.database.follow_others)
        is_checkpoint_due = self._checkpoint_due_s() <= monotonic()
        is_first_try = is_checkpoint_due and self._checkpoint_retry_s == -inf
        is_due = self._sealed > 0 or is_first_try or self._commit_due_s <= monotonic()
        if is_due and self.progress.stored < self.request_commit():
            await self._transact()
        self.progress.note_success()
        if is_checkpoint_due:
            self._announce()
            try:
                await self._checkpoint()
            except TemporaryStorageError:  # a reader or a full disk; the WAL has the changes
                self._checkpoint_retry_s = monotonic() + RETRY_S

    async def _do_merge_job(self) -> None:
        await self._call(partial(do_job, self.merge_jobs.queue[0], self._kept_trees))
        self.merge_jobs.finish_first()

    async def _transact(self) -> None:
        """Commit what an earlier attempt has left, or else seal all changes and commit them."""
        if not self._sealed:
            self.request_commit()
            self._sealed_batch, self._commit_due_s = self.progress.take(), inf
            self._enqueue()
            self._sealed = len(self._queue)
        chain = [*self._queue, self._backlog][: self._sealed + 1]
        while self.merge_jobs.unsaved_trees and any(each.kept for each in chain[:-1]):
            await self._do_merge_job()
        try:
            await self._call(partial(self._write, chain))
        finally:
            del self._queue[: self._sealed + 1 - len(chain)]
            self._sealed = len(chain) - 1
        self.progress.note_stored(self._sealed_batch)
        if all(each.mark != self._spool.last_mark for each in [*self._queue, self._backlog]):
            self._spool.close(is_needed=False)  # it is full, and no longer needed
        self._rewrite_spool()

    def _enqueue(self) -> None:
        self._backlog.note_optional(self._memdb.tree)
        self._queue.append(self._backlog)
        self._backlog = backlog = self._backlog.successor(self._last_mark)
        self._last_mark = backlog.mark
        self._spool.append_mark(Mark(backlog.mark, backlog.root, backlog.fingerprint))

    def _write(self, chain: list[Backlog]) -> None:
        """Commit each backlog but the last, their successor, and remove it from the list."""
        while len(chain) > 1:
            chain[0].write(self.database, self._kept_trees.past, chain[1])
            del chain[0]
            self.progress.note_response()
        if self._has_log_beside:
            self.database.sync()
            remove_beside(self.database.path)
            self._has_log_beside = False

    async def _checkpoint(self) -> None:
        began_ns = perf_counter_ns()
        await self._call(self.database.checkpoint)
        self.durations.note(perf_counter_ns() - began_ns)
        self._checkpoint_retry_s = -inf
        if self._commit_due_s == inf:
            self._last_s = inf
        self._first_s = self._last_s

    async def _call(self, call: Callable[[], None]) -> None:
        """Make a call that can block on the disk. Once it has begun, it cannot be cancelled."""
        began_s = monotonic()
        self.progress.note_call(is_running=True)
        try:
            await in_thread(partial(self._in_disk_thread, call), thread=self._disk_thread)
        finally:
            self.progress.note_call(is_running=False)
            self.progress.busy_s += monotonic() - began_s

    def _in_disk_thread(self, call: Callable[[], None]) -> None:
        self.progress.note_response()
        call()

    def _announce(self) -> None:
        self._wake()
        self._on_progress()

    def _rewrite_spool(self) -> None:
        effects: list[Effect] = []
        for backlog in [*self._queue, self._backlog]:
            effects += [Mark(backlog.mark, backlog.root, backlog.fingerprint), *backlog.coalesced()]
        self._spool.rewrite(effects)
