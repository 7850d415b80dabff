"""The write path: one ordered queue from the event loop to the disk (write-behind).

``commit`` never waits for the disk. It appends the changes to the spool, and adds them to a
backlog. Two loops then store that: one appends to the journal, and one updates the database. All
code here runs in the event loop, except for the calls that are passed to ``_call``.
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from time import monotonic, perf_counter_ns
from typing import TypeVar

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
from pmxcfs.storage.backlog import Backlog
from pmxcfs.storage.database import Database
from pmxcfs.storage.disk_health import DiskProgress
from pmxcfs.storage.journal import Journal
from pmxcfs.storage.kept.jobs import MergeJobs, do_job
from pmxcfs.storage.kept.trees import KeptTrees
from pmxcfs.storage.spool import Mark, Spool
from pmxcfs.tree.state import AppliedMessage

log = get_logger("database")

JOURNAL_DELAY_S = 0.05
"""How long changes are collected for the journal, so that the thread wakes once for many."""

QUIET_S = 8.0
"""The idle time after the last change before the database is updated. Each transaction writes
several pages and syncs the disk several times, so it should batch many changes.
"""

WRITE_DELAY_S_MAX = 60.0
"""The longest delay until a change reaches the database, even if changes never pause."""

START_WAIT_S = 3.0
"""How long a start waits for the first update of the database, which syncs the disk many times.
On a slower disk the daemon serves meanwhile, so that HA can renew its locks.
"""

RETRY_S = 1.0

Result = TypeVar("Result")


class Writer:
    """Takes the replica's effects without blocking, and stores them.

    Call ``run``, ``stop`` and ``close``, each after the previous one has ended.

    Args:
        recovered: what the database lacks at startup.

    Attributes:
        awaited: the last batch that must not be acknowledged before it is stored (see
            ``DiskProgress``), since it may not fit into the spool or on the disk.
        commit_durations: how long it took to spool each batch of changes.
        durations: how long each update of the database took.
    """

    def __init__(
        self,
        database: Database,
        journal: Journal,
        spool: Spool,
        kept_trees: KeptTrees,
        recovered: Backlog,
        progress: DiskProgress,
    ) -> None:
        self.awaited = 0
        self.commit_durations = Durations()
        self.durations = Durations()
        self.journal = journal
        self.merge_jobs = MergeJobs()
        self.progress = progress
        self._database = database
        self._spool = spool
        self._kept_trees = kept_trees
        # New changes go to ``_backlog``. ``_sealed`` is its predecessor, until that is committed.
        self._backlog = recovered
        self._sealed: Backlog | None = None
        self._needs_checkpoint = self._needs_check = False
        self._sealed_batch = self._due_batch = 0
        self._first_s = self._last_s = inf
        self._retry_s = -inf
        self._failure: StorageError | None = None
        self._needs_logs = True
        self._journal_lock = trio.Lock()
        self._reserved_bytes = 0  # a copy of the journal's, which a thread may be changing
        self._journal_thread, self._database_thread = ReserveThread(), ReserveThread()
        self._changed, self._has_tried = trio.Event(), trio.Event()
        self._scheduler: CallbackScheduler | None = None
        self._is_timer_set = False
        self._on_progress: Callable[[], None] = lambda: None
        recovered.has_gap = True  # the journal opens after the first transaction
        # A killed daemon may not have synced its last transaction. The next one syncs both.
        if recovered.has_changes or database.has_log:
            progress.add()
        for tree in recovered.kept:
            if not kept_trees.is_saved(tree):
                self.merge_jobs.put(tree)
        self._rewrite_spool()

    @property
    def spool_error(self) -> str | None:
        """Why the spool cannot be written; None if it can."""
        return self._spool.error

    def commit(self, effects: Sequence[Effect], is_only_copy: bool = False) -> None:
        """Queue the effects that concern the storage, as one batch.

        With ``is_only_copy``, no other node has the changes. They are then ``awaited`` unless the
        journal has disk space reserved for them.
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
        began_ns, backlog, spool = perf_counter_ns(), self._backlog, self._spool
        was_urgent = backlog.is_urgent
        spool.append(effects)
        backlog.add(effects)
        self.check_spool()
        backlog.has_gap |= not spool.is_intact  # only a transaction brings the spool back
        self.progress.add()
        is_reserved = not backlog.has_gap and backlog.journal_bytes <= self._reserved_bytes
        if not spool.is_intact or (is_only_copy and not is_reserved):
            self.awaited = self.progress.added
            self._hurry()
        elif backlog.is_urgent and not was_urgent:
            self._hurry()
        elif self._scheduler is not None and not self._is_timer_set:
            self._is_timer_set = True  # waking a task now would delay the acknowledgement
            self._scheduler.call_later(JOURNAL_DELAY_S, self._on_timer)
        if has_changes:
            self._last_s = monotonic()
            self._first_s = min(self._first_s, self._last_s)
            self.commit_durations.note(perf_counter_ns() - began_ns)

    async def flush(self) -> None:
        """Wait until the journal or the database has all batches so far; raise StorageError if not.

        After ``journal.sync``, they then survive a power failure.
        """
        batch = self.progress.added
        self._hurry()
        while self.progress.stored < batch:
            error = self._failure or self.progress.refusal
            if error is not None:
                raise type(error)(str(error))
            await self._changed.wait()

    def check_spool(self) -> None:
        """Rewrite the spool if it has grown too much, or was removed."""
        if self._spool.needs_rewrite():
            self._rewrite_spool()

    def schedule_check(self) -> None:
        """Schedule a check that the database and journal files were not removed or replaced."""
        self._needs_check = True
        self._hurry()  # a backup may be about to copy the journal

    def _on_timer(self) -> None:
        self._is_timer_set = False
        self._hurry()

    def _hurry(self) -> None:
        self._due_batch = self.progress.added
        self._wake()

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
        self._hurry()
        try:
            async with trio.open_nursery() as loops:
                loops.start_soon(self._keep_appending, on_failure)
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
        await self._append(self._backlog)
        await self._check_files()
        while self._sealed is not None or self._backlog.has_changes or self._is_journal_stuck():
            await self._transact()
        if self._needs_checkpoint:
            await self._checkpoint()
        while self.merge_jobs.queue:
            await self._do_merge_job()

    async def stop(self) -> None:
        """Write all changes to the database. If that fails, the next start replays the logs."""
        if not self._needs_logs:
            return
        try:
            try:
                await self.write_all()
            except TemporaryStorageError:
                if self._sealed is not None or self._backlog.has_changes:
                    raise
                # Another process is reading, which only delays the checkpoint.
            # Otherwise a power failure could bring back records that the database has.
            await self._call(self._journal_thread, self.journal.sync)
            # Every cleanly closed database has the mark 0, so a WAL with it would fit any backup.
            if not self._needs_checkpoint:
                await self._call(self._database_thread, partial(self._database.commit, (), 0))
            self._needs_logs = False
        except StorageError as error:
            log.warning(
                "cannot write the last changes to the database: they will be recovered from the "
                "journal at the next start"
                if self.progress.stored == self.progress.added and self.journal.was_in_place
                else "cannot write the last changes to the disk: repair it, and start pmxcfs "
                "before the next reboot, or this node loses them",
                error=str(error),
            )

    def abandon_file(self) -> None:
        """Leave a removed or replaced database alone, once the tree is saved in another file."""
        self._needs_logs = False
        self._database.abandon_file()

    def close(self) -> bool:
        """Close the logs, and remove them if their changes are stored; return whether they are."""
        self._journal_thread.close()
        self._database_thread.close()
        self.journal.close(is_needed=self._needs_logs)
        self._spool.close(is_needed=self._needs_logs)
        return not self._needs_logs

    # The journal's loop.

    async def _keep_appending(self, on_failure: Callable[[StorageError], None]) -> None:
        while self._failure is None:
            if self.progress.taken >= self._due_batch or not self._can_append(self._backlog):
                await self._changed.wait()
                continue
            try:
                async with self._journal_lock:
                    await self._append(self._backlog)
            except StorageError as error:
                self._failure = error
                on_failure(error)
            self._announce()

    def _can_append(self, backlog: Backlog) -> bool:
        """Whether the journal's current half belongs to a backlog, and lacks some of it."""
        is_whole = not backlog.has_gap and self.progress.stored < self.progress.added
        is_current = self.journal.is_open and self.journal.number == backlog.mark
        return is_current and (is_whole or bool(backlog.messages))

    async def _append(self, backlog: Backlog) -> None:
        """Append a backlog's messages to the journal, as far as it can take them."""
        if not self._can_append(backlog):
            return
        batch = self._sealed_batch if backlog is self._sealed else self.progress.take()
        messages, is_whole = backlog.messages[:], not backlog.has_gap
        write = partial(self._write_journal, backlog.past_before, messages)
        if not await self._call(self._journal_thread, write):  # the disk is full
            backlog.has_gap, backlog.messages = True, []
            return
        del backlog.messages[: len(messages)]
        if is_whole:
            self.progress.note_stored(batch)

    def _write_journal(self, past_record: bytes, messages: list[AppliedMessage]) -> bool:
        self._kept_trees.past.store(past_record)
        return self.journal.append(messages)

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
                on_failure(error)
            self._has_tried.set()
            self._announce()

    def _update_due_s(self) -> float:
        is_unfinished = self._sealed is not None or self._needs_checkpoint
        if is_unfinished or self.progress.trouble or self._needs_check or self.merge_jobs.queue:
            return self._retry_s
        return max(self._retry_s, self._transaction_due_s())

    def _transaction_due_s(self) -> float:
        if self._is_journal_stuck():
            return -inf
        if self._needs_checkpoint:
            return inf  # the journal's other half is still in use
        if self._backlog.is_urgent:
            return -inf
        return min(self._last_s + QUIET_S, self._first_s + WRITE_DELAY_S_MAX)

    def _is_journal_stuck(self) -> bool:
        """Whether only a transaction can store the backlog."""
        is_behind = self.progress.stored < self.progress.added
        return self._backlog.has_gap or (is_behind and not self.journal.is_open)

    async def _update(self) -> None:
        if self.merge_jobs.queue:
            await self._do_merge_job()
        await self._check_files()
        began_ns = perf_counter_ns()
        if self._sealed is not None or self._transaction_due_s() <= monotonic():
            await self._transact()
        if self._needs_checkpoint:
            await self._checkpoint()
            self.durations.note(perf_counter_ns() - began_ns)
        self.progress.note_success()

    async def _do_merge_job(self) -> None:
        job = self.merge_jobs.queue[0]
        await self._call(self._database_thread, partial(do_job, job, self._kept_trees))
        self.merge_jobs.finish_first()

    async def _check_files(self) -> None:
        self._needs_check = False
        await self._call(self._database_thread, self._database.check)
        async with self._journal_lock:
            await self._call(self._journal_thread, self.journal.check)
            if self.journal.is_open and not self.journal.was_in_place:
                log.warning("the journal was removed: creating a new one")
                self.journal.is_open = False
                self._backlog.has_gap, self._backlog.messages = True, []

    async def _transact(self) -> None:
        """Commit the backlog of an earlier attempt, or else seal the current one and commit it."""
        async with self._journal_lock:
            sealed = self._sealed or self._seal()
            mark = self._backlog.mark
            if self.journal.number != mark:
                await self._append(sealed)
                self.journal.is_open &= not sealed.has_gap  # no later record may follow a gap
                if self.journal.is_open:
                    sealed.past_before = b""  # it is stored, and must not overwrite a newer one
                await self._call(self._journal_thread, self.journal.turn)
        self._announce()  # appending, and so fsync, goes on during the transaction
        while sealed.kept and self.merge_jobs.unsaved_trees:
            await self._do_merge_job()
        write = partial(sealed.write, self._database, self._kept_trees.past, mark)
        await self._call(self._database_thread, write)
        self._sealed, self._needs_checkpoint = None, True
        self.progress.note_stored(self._sealed_batch)
        if self._spool.last_mark != mark:  # it is full, and has nothing that is still needed
            self._spool.close(is_needed=False)
        self._rewrite_spool()
        self._announce()

    def _seal(self) -> Backlog:
        sealed = self._sealed = self._backlog
        self._sealed_batch = self.progress.take()
        self._backlog = backlog = sealed.successor(self.journal.number + 1)
        self._first_s = self._last_s = inf
        self._spool.append_mark(Mark(backlog.mark, backlog.root, backlog.fingerprint))
        return sealed

    async def _checkpoint(self) -> None:
        """Finish an update: let the journal drop the changes that the database now has."""
        await self._call(self._database_thread, self._database.checkpoint)
        async with self._journal_lock:
            await self._call(self._journal_thread, self.journal.prepare)
            await self._call(self._journal_thread, self.journal.release)
        self._needs_checkpoint = False

    # Both loops.

    async def _call(self, thread: ReserveThread, call: Callable[[], Result]) -> Result:
        """Make a call that can block on the disk. Once it has begun, it cannot be cancelled."""
        self.progress.note_call(thread, is_running=True)
        try:
            return await in_thread(call, thread=thread)
        finally:
            self.progress.note_call(thread, is_running=False)
            if thread is self._journal_thread:
                self._reserved_bytes = self.journal.reserved_bytes if self.journal.is_open else 0

    def _announce(self) -> None:
        self._wake()
        self._on_progress()

    def _rewrite_spool(self) -> None:
        effects: list[Effect] = []
        for backlog in (self._sealed, self._backlog):
            if backlog is not None:
                effects += [
                    Mark(backlog.mark, backlog.root, backlog.fingerprint),
                    *backlog.coalesced(),
                ]
        self._spool.rewrite(effects)
