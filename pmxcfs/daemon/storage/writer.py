"""The write path: passes the pending changes from the event loop to the disk.

``commit`` never waits for the disk. One loop commits what is pending, when ``schedule.py`` says so.
A second loop does the work that syncs, so that no commit queues behind it: checkpoints
(``checkpointer.py``) and merge bases (``merge_jobs.py``). All code here runs in the event loop,
except for the calls that are passed to a thread (``lane.py``).

The first loop is no trio task, so it can only wait for what ``run_directly`` lists. The same
holds for the methods that ``node/save_queue.py`` awaits.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from math import inf
from time import monotonic, perf_counter_ns

import trio

from pmxcfs.core.errors import FullDiskError, StorageError, TemporaryStorageError
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.backlog import Backlog
from pmxcfs.core.storage.database import Database
from pmxcfs.core.storage.effects import (
    Commit,
    DropCommonTrees,
    Effect,
    KeepTree,
    StoreCommonTree,
    StorePast,
)
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.storage.logs import remove_beside
from pmxcfs.core.tree.entry import Change
from pmxcfs.daemon.loop.coroutines import FairLock, Future
from pmxcfs.daemon.loop.event_loop import Alarm, run_directly
from pmxcfs.daemon.process.counters import Durations
from pmxcfs.daemon.storage.checkpointer import Checkpointer
from pmxcfs.daemon.storage.disk_health import STALLED_S, DiskProgress
from pmxcfs.daemon.storage.lane import Lane
from pmxcfs.daemon.storage.merge_jobs import MergeJobs
from pmxcfs.daemon.storage.pending import Pending
from pmxcfs.daemon.storage.schedule import AT_ONCE, Schedule

log = get_logger("database")

START_WAIT_S = 0.5
"""How long a start waits for the first update of the database, which syncs the disk four times.
On a slower disk the daemon serves meanwhile, so that HA can renew its locks.
"""

PAST_WAIT_S = 1.0
"""How long a commit waits for the syncs of ``past_file.py``, which follow a membership change."""


class Writer:
    """Takes the replica's effects without blocking, and stores them.

    Call ``run``, ``stop`` and ``close``, each after the previous one has ended.

    Args:
        has_log_beside: whether recovery has used up a log beside the database.

    Attributes:
        awaited: the last batch (see ``DiskProgress``) that the spool lacks. It must not be
            acknowledged before it is stored.
        stop_error: why ``stop`` could not write or sync the database.
        may_sync_at_stop: whether ``stop`` syncs. Otherwise it leaves the files as a kill would.
        may_defer: returns whether locks and HA's status may wait for a later commit.
        commit_durations: how long it took to spool each batch of changes, or to store it ahead.
    """

    def __init__(
        self,
        database: Database,
        pending: Pending,
        kept_trees: KeptTrees,
        progress: DiskProgress,
        *,
        has_log_beside: bool,
    ) -> None:
        self.database = database
        self.pending = pending
        self.progress = progress
        self.awaited = 0
        self.stop_error: StorageError | None = None
        self.may_sync_at_stop = True
        self.may_defer: Callable[[], bool] = lambda: True
        self.commit_durations = Durations()
        self.merge_jobs = MergeJobs()
        self._kept_trees = kept_trees
        kept_trees.past.wait_s = PAST_WAIT_S
        self._has_log_beside = has_log_beside
        self._schedule = Schedule()
        self._is_checkpointing = False
        self._failure: StorageError | None = None
        self._needs_check = False
        self._needs_spool = True
        self._database_lane = Lane(progress)
        self._sync_lane = Lane(progress)
        self.checkpointer = Checkpointer(
            database, pending, self._schedule, (self._database_lane, self._sync_lane), monotonic
        )
        self._waiters: list[Future[None]] = []
        self._has_tried = trio.Event()
        self._is_running = self._has_ended = False
        self._update_alarm = Alarm(self._update_due_s, monotonic)
        self._maintenance_alarm = Alarm(self._maintenance_due_s, monotonic)
        self._on_progress: Callable[[], None] = lambda: None
        self._on_failure: Callable[[StorageError], None] = lambda error: None
        [recovered] = pending.chain
        database.fingerprint = recovered.fingerprint
        progress.add()  # even without changes, the first transaction stores a new mark
        for tree in recovered.kept:
            if not kept_trees.is_saved(tree):
                self.merge_jobs.put(tree)

    @property
    def spool_error(self) -> str | None:
        """Why the spool cannot be written; None if it can."""
        return self.pending.spool.error

    @property
    def pending_bytes(self) -> int:
        """Roughly how much has yet to be committed."""
        return self.pending.size_bytes

    @property
    def lacks_saves(self) -> bool:
        """Whether a reboot would lose more than locks and HA's status."""
        return self._needs_spool and (self.pending.has_saves or self.merge_jobs.unsaved_trees > 0)

    @property
    def is_stopping(self) -> bool:
        """Whether the daemon was told to stop."""
        return self._schedule.is_stopping

    @property
    def can_write_behind(self) -> bool:
        """Whether the disk has not turned out to be full, and the spool could be replayed."""
        return not self.database.is_edited and not isinstance(self.progress.trouble, FullDiskError)

    @property
    def database_lock(self) -> FairLock:
        """The lock that a caller of ``store_ahead`` holds."""
        return self._database_lane.lock

    @property
    def stalled_s(self) -> float:
        """For how long a commit has been impossible. A slow sync beside it does not count."""
        progress = self.progress
        if progress.trouble is not None:
            return progress.behind_s
        return progress.silent_s if self.checkpointer.is_urgent else self._database_lane.silent_s

    def has_room(self, size_bytes: int) -> bool:
        """Whether the database works, and its log has blocks for all that is pending and this."""
        if self.progress.trouble is not None or self.stalled_s >= STALLED_S:
            return False
        return self.pending_bytes + size_bytes <= self.database.checkpoints.room_bytes

    async def try_to_allocate(self, size_bytes: int) -> None:
        """Briefly allocate room for all that is pending and this; raise StorageError if not."""
        await self.catch_up()
        async with self._database_lane.lock:
            size_bytes += self.pending_bytes
            checkpoints = self.database.checkpoints
            await self._database_lane.call(partial(checkpoints.try_to_allocate, size_bytes))

    def commit(self, effects: Sequence[Effect], is_spool_checked: bool = False) -> None:
        """Queue the effects that concern the storage, as one batch."""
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
        began_ns = perf_counter_ns()
        pending = self.pending
        schedule = self._schedule
        pending.add(effects)
        if not is_spool_checked:
            pending.check_spool()
        may_wait = schedule.can_defer and pending.may_defer(effects) and self.may_defer()
        if not may_wait:  # deferred changes only count as a batch once they are due
            self.progress.add()
        if schedule.note_change(monotonic(), may_wait=may_wait):
            self._set_alarms()
        if not pending.spool.is_intact:
            self.awaited = self.request_commit()
        if has_changes:
            self.commit_durations.note(perf_counter_ns() - began_ns)

    def begin_transaction(self) -> None:
        """Keep the next changes from sharing a transaction with the earlier ones."""
        if not self.progress.is_stalled:
            self.pending.begin_transaction()

    def request_commit(self) -> int:
        """Have all changes so far committed now, and return the number of their last batch.

        ``on_progress`` is called when ``progress.stored`` has reached that number.
        """
        if self._schedule.has_deferred:
            self.progress.add()
        if self.progress.taken < self.progress.added:
            self._schedule.request_commit()
            self._wake()
        return self.progress.added

    async def flush(self) -> None:
        """Wait until the database has all changes so far; raise StorageError if it cannot.

        After ``sync``, they then survive a power failure. A full disk gets one more try.
        """
        batch = self.request_commit()
        earlier = self.progress.trouble
        while self.progress.stored < batch:
            trouble = self.progress.trouble
            if isinstance(trouble, FullDiskError) and trouble is not earlier:
                raise FullDiskError(str(trouble))
            await self._wait_for_progress()

    def sync(self) -> None:
        """Make all commits survive a power failure. This blocks, so call it in a thread."""
        self._kept_trees.past.wait()
        self.database.sync()

    async def wait_for(self, batch: int) -> None:
        """Like ``flush``, for a result of ``request_commit``. It also waits for a full disk."""
        while self.progress.stored < batch:
            await self._wait_for_progress()

    async def _wait_for_progress(self) -> None:
        error = self._failure or self.progress.refusal
        if error is not None:
            raise type(error)(str(error))
        if self._has_ended:
            raise StorageError("the daemon is stopping")
        await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        waiter: Future[None] = Future()
        self._waiters.append(waiter)
        await waiter

    async def catch_up(self) -> None:
        """Wait for all that has to precede another commit; raise StorageError."""
        progress = self.progress
        is_behind = progress.trouble is not None or self.awaited > progress.stored
        if is_behind or self.merge_jobs.unsaved_trees:
            await self.flush()
        while self.checkpointer.is_urgent:
            await self._wait_for_progress()

    async def store_ahead(self, changes: tuple[Change, ...], room_bytes: int = 0) -> bool:
        """Commit changes that the tree does not have yet, after ``catch_up``.

        The disk counts as full if the log can neither take ``room_bytes``, nor be emptied.

        Returns:
            False if other changes were made meanwhile. They have taken the versions of these, so
            the next transaction reverts these, unless they are added again at once.

        Raises:
            StorageError: the changes were not stored, and never will be.
        """
        pending, progress = self.pending, self.progress
        began_ns = perf_counter_ns()
        self._schedule.note_change(monotonic(), may_wait=False)
        self._schedule.note_sealed()
        progress.add()
        self.awaited = batch = progress.take()
        chain = pending.chain_ahead(changes)
        try:
            await self._database_lane.call(partial(self._write_with_room, chain, room_bytes))
        except TemporaryStorageError:
            pending.note_committed(pending.sealed + 2 - len(chain))
            progress.add()  # even an empty transaction shows whether the database takes any
            self.request_commit()
            raise
        except StorageError as error:
            self._fail(error)
            raise
        self.commit_durations.note(perf_counter_ns() - began_ns)
        progress.note_stored(batch)
        is_exact = pending.note_committed_ahead()
        if not is_exact:
            progress.add()
            self.request_commit()
        self._wake()
        return is_exact

    def _write_with_room(self, chain: list[Backlog], room_bytes: int) -> None:
        if room_bytes:
            self.database.checkpoints.require_room(room_bytes)
        self._write(chain)

    def schedule_check(self) -> None:
        """Schedule a check of what another program has done to the database's files."""
        self._needs_check = True
        self._wake()

    def _wake(self) -> None:
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            waiter.set(None)
        self._set_alarms()

    def _set_alarms(self) -> None:
        self._update_alarm.update()
        self._maintenance_alarm.update()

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
        self._is_running = True
        self._has_ended = False
        self._on_progress = on_progress
        self._on_failure = on_failure
        async with trio.open_nursery() as loops:
            commit_loop = partial(self._repeat, self._update, self._update_alarm)
            loops.start_soon(run_directly, commit_loop, self._end_loops)
            loops.start_soon(self._repeat, self._maintain, self._maintenance_alarm)
            with trio.move_on_after(START_WAIT_S):
                await self._has_tried.wait()
            if (failure := self._failure) is None:
                task_status.started()
        if failure is not None:
            raise failure

    def begin_stop(self) -> None:
        """Commit at once, even during a checkpoint, and begin no further one."""
        self._schedule.is_stopping = True
        self.request_commit()
        self._wake()

    async def finish_work(self) -> None:
        """Like ``flush``, but also wait for a running checkpoint, and for the merge bases."""
        await self.flush()
        while self.progress.trouble is None and (self._is_checkpointing or self.merge_jobs.queue):
            await self._wait_for_progress()
        await self.flush()

    async def write_all(self) -> None:
        """Write everything to the database now, unless ``run`` is active; raise StorageError."""
        await self._commit_all()
        await self._database_lane.call(self.database.checkpoint)
        self._schedule.note_checkpoint()
        self._has_tried.set()

    async def _commit_all(self) -> None:
        batch = self.request_commit()
        while self.progress.stored < batch:
            await self._transact()
        while self.merge_jobs.queue:
            await self.merge_jobs.do_first(self._database_lane, self._kept_trees)

    async def stop(self) -> None:
        """Write all changes to the database. If that fails, set ``stop_error``, and keep the spool.

        Nobody is served meanwhile, so this syncs only twice, as the C daemon does.
        """
        if not self._needs_spool:
            return
        if not self.may_sync_at_stop:
            self.database.abandon_file()
            self.stop_error = TemporaryStorageError("the disk is too slow")
            return
        call = self._database_lane.call
        try:
            try:
                await self._commit_all()
                await call(self.database.mark_as_closed)
                await self.checkpointer.empty_log()
            except TemporaryStorageError:
                if self.pending_bytes or self.merge_jobs.unsaved_trees:
                    raise
                await call(self.sync)  # a reader or a full disk makes the WAL stay
            self._needs_spool = False
        except StorageError as error:
            self.stop_error = error

    def abandon_file(self) -> None:
        """Leave a removed or replaced database alone, once the tree is saved in another file."""
        self._needs_spool = False
        self.database.abandon_file()

    def close(self) -> bool:
        """Close the spool, and remove it if its changes are stored; return whether they are."""
        self._database_lane.close()
        self._sync_lane.close()
        self.pending.spool.close(is_needed=self._needs_spool)
        return not self._needs_spool

    def _end_loops(self) -> None:
        self._is_running = False
        self._has_ended = True
        self._wake()

    async def _repeat(self, step: Callable[[], Awaitable[None]], alarm: Alarm) -> None:
        while True:
            await alarm.wait()
            if not self._is_running:
                return
            try:
                await step()
            except TemporaryStorageError as error:
                self._note_trouble(error)
            except StorageError as error:
                self._fail(error)
            self._wake()
            self._on_progress()

    def _note_trouble(self, error: TemporaryStorageError) -> None:
        is_full = isinstance(error, FullDiskError)
        is_starting = not self._has_tried.is_set()
        # Unlike a lock, a full disk will not clear soon, so a caller must not wait for it.
        is_awaited = is_starting or self.awaited > self.progress.stored
        self.progress.note_failure(error, has_grace=not (is_full and is_awaited))
        self._schedule.note_failure(monotonic(), is_full=is_full)
        if is_starting:
            log.warning(
                "cannot write to the database at startup: retrying in the background",
                error=str(error),
            )
        self._has_tried.set()

    def _fail(self, error: StorageError) -> None:
        self._failure = error
        self._has_tried.set()
        self._end_loops()
        self._on_failure(error)

    # Commits.

    def _update_due_s(self) -> float | None:
        if not self._is_running:
            return AT_ONCE
        has_work = self._needs_check or self.pending.sealed + self.merge_jobs.unsaved_trees > 0
        return self._schedule.commit_due_s(self.database.connection.log_bytes, has_work=has_work)

    async def _update(self) -> None:
        async with self._database_lane.lock:
            if not self._is_running or self._update_due_s() is None:  # since the lock's wait
                return
            if self.merge_jobs.unsaved_trees:
                await self.merge_jobs.do_first(self._database_lane, self._kept_trees)
            if self._needs_check:
                self._needs_check = False
                await self._database_lane.call(self.database.follow_others)
            due_s = self._schedule.commit_due_s(self.database.connection.log_bytes)
            is_due = self.pending.sealed > 0 or _delay_s(due_s) <= 0
            if is_due and self.progress.stored < self.request_commit():
                await self._transact()
            self.progress.note_success()
            self._schedule.note_success()

    async def _transact(self) -> None:
        """Commit what an earlier attempt has left, or else seal all changes and commit them."""
        pending = self.pending
        if not pending.sealed:
            self.request_commit()
            self.progress.take()
            self._schedule.note_sealed()
            pending.seal()
        chain = pending.chain
        while self.merge_jobs.unsaved_trees and any(each.kept for each in chain[:-1]):
            await self.merge_jobs.do_first(self._database_lane, self._kept_trees)
        try:
            await self._database_lane.call(partial(self._write, chain))
            self.progress.note_stored(self.progress.taken)
            if self._is_running and self.progress.trouble is None:
                self._on_progress()  # the answers need not wait for the spool
        finally:
            pending.note_committed(pending.sealed + 1 - len(chain))

    def _write(self, chain: list[Backlog]) -> None:
        """Commit each backlog but the last, their successor, and remove it from the list."""
        while len(chain) > 1:
            chain[0].write(self.database, self._kept_trees.past, chain[1])
            del chain[0]
            self._database_lane.note_response()
        if self._has_log_beside:
            self.database.sync()
            remove_beside(self.database.path)
            self._has_log_beside = False

    # The work that syncs.

    @property
    def _has_merge_base_job(self) -> bool:
        """A kept tree precedes the next commit, so the other loop does all jobs up to it."""
        return bool(self.merge_jobs.queue) and not self.merge_jobs.unsaved_trees

    def _maintenance_due_s(self) -> float | None:
        if self._has_merge_base_job or not self._is_running:
            return AT_ONCE
        return self.checkpointer.due_s

    async def _maintain(self) -> None:
        if self._has_merge_base_job:
            await self.merge_jobs.do_first(self._sync_lane, self._kept_trees)
            return
        self._is_checkpointing = True
        try:
            await self._try_checkpoint()
        finally:
            self._is_checkpointing = False

    async def _try_checkpoint(self) -> None:
        if self._schedule.is_first_try:  # the file shall have the deferred changes too
            batch = self.request_commit()
            while self.progress.stored < batch and not self.checkpointer.is_urgent:
                if self._failure is not None or self.progress.trouble is not None:
                    return
                await self._wait_for_change()
        await self.checkpointer.attempt(self._wake)
        self._has_tried.set()


def _delay_s(due_s: float | None) -> float:
    return inf if due_s is None else due_s - monotonic()
