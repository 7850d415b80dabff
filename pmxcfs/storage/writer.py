"""The write path: one ordered queue from the event loop to the disk (write-behind).

``commit`` never waits for the disk. It appends the changes to the spool, where they survive a crash
of the daemon, and adds them to a backlog. Threads then write them in two steps: within
``JOURNAL_DELAY_S`` to the journal, and some seconds later to the database. What the journal cannot
take, such as a tree from a synchronisation, goes to the database at once. So the state directory
always holds the tree of some earlier moment.

The work is written as generators that yield each call that can block. The code between two yields
runs in the event loop, and the calls in a thread. Callbacks drive the frequent appends to the
journal, and a task all other work. They take turns, except that an append, and so ``fsync``, need
not wait for a ``_Concurrent`` call.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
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
from pmxcfs.storage.backlog import Backlog
from pmxcfs.storage.callback_thread import CallbackThread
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

RETRY_S = 1.0

DiskCalls = Iterator[Callable[[], object]]


class _Concurrent:
    """A long call that does not touch the journal, so that appending can go on meanwhile."""

    def __init__(self, call: Callable[[], object]) -> None:
        self._call = call

    def __call__(self) -> object:
        return self._call()


class _Released:
    """An async context manager that releases a lock for its block, and always takes it back."""

    def __init__(self, lock: trio.Semaphore) -> None:
        self._lock = lock

    async def __aenter__(self) -> None:
        self._lock.release()

    async def __aexit__(self, *_: object) -> None:
        with trio.CancelScope(shield=True):
            await self._lock.acquire()


class _Alarm:
    """Lets a worker sleep until its work is due, which ``due_s`` tells by the monotonic clock."""

    def __init__(self, due_s: Callable[[], float]) -> None:
        self._due_s = due_s
        self._set_for_s = inf
        self._wakeup = trio.Event()

    async def sleep(self) -> None:
        """Sleep until the work may be due."""
        self._set_for_s, self._wakeup = self._due_s(), trio.Event()
        with trio.move_on_after(max(0.0, self._set_for_s - monotonic())):
            await self._wakeup.wait()

    def check(self) -> None:
        """Wake the worker if it would oversleep. A needless wakeup would delay changes."""
        if self._due_s() < self._set_for_s:
            self._wakeup.set()


class Writer:
    """Takes the replica's effects without blocking, and stores them while ``run`` is active.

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
        self._sealed_batch = 0
        self._needs_checkpoint = self._needs_check = False
        # The journal's state after the last disk call, since the thread changes it during one.
        self._reserved_bytes = 0
        self._was_appended = False
        self._loop: CallbackScheduler | None = None
        self._is_timer_set = self._is_append_due = False
        self._first_s = self._last_s = inf
        self._retry_s = -inf
        self._failure: StorageError | None = None
        self._has_given_up = False
        self._on_progress: Callable[[], None] = lambda: None
        self._on_failure: Callable[[StorageError], None] = lambda error: None
        self._turn = trio.Semaphore(1)  # unlike a trio.Lock, it needs no task
        self._alarm = _Alarm(self._update_due_s)
        self._appender: CallbackThread | None = None
        self._progressed = trio.Event()
        recovered.has_gap = True  # the journal opens after the first transaction
        if recovered.has_changes:
            progress.add()
        for tree in recovered.kept:
            if not kept_trees.is_saved(tree):
                self.merge_jobs.put(tree)
        self._compact_spool()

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
                self._wake_workers()
        if not (has_changes or has_past):
            return
        began_ns, now_s, backlog, spool = perf_counter_ns(), monotonic(), self._backlog, self._spool
        was_urgent = backlog.is_urgent
        spool.append(effects)
        backlog.has_gap |= not spool.is_intact  # the journal must not have more than the spool
        backlog.add(effects)
        if spool.needs_compaction:
            self._compact_spool()
        self.progress.add()
        if self._loop is not None and not self._is_timer_set:
            self._is_timer_set = True  # waking a task now would delay the acknowledgement
            self._loop.call_later(JOURNAL_DELAY_S, self._on_timer)
        is_reserved = not backlog.has_gap and backlog.journal_bytes <= self._reserved_bytes
        if not spool.is_intact or (is_only_copy and not is_reserved):
            self.awaited = self.progress.added
            self._hurry()
        elif backlog.is_urgent and not was_urgent:
            self._hurry()
        if has_changes:
            self._first_s, self._last_s = min(self._first_s, now_s), now_s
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
            await self._progressed.wait()

    def schedule_check(self) -> None:
        """Schedule a check that the database and journal files were not removed or replaced."""
        self._needs_check = True
        self._hurry()  # a backup may be about to copy the journal

    async def run(
        self, on_progress: Callable[[], None], on_failure: Callable[[StorageError], None]
    ) -> None:
        """Write to the disk until cancelled. After a permanent failure, write nothing more.

        ``on_progress`` is called whenever ``progress`` may have changed.
        """
        self._on_progress, self._on_failure = on_progress, on_failure
        self._loop = callback_scheduler()
        async with trio.open_nursery() as nursery:
            self._appender = CallbackThread(nursery)
            async with self._appender:
                self._hurry()
                await self._run_updates()

    def write_all(self) -> None:
        """Write everything to the database in this thread; raise StorageError if that fails.

        Only call this while ``run`` is not active.
        """
        for call in self._all_work():
            call()
        self._note_reserve()

    def abandon_file(self) -> None:
        """Stop writing to a database file that was removed or replaced, even at shutdown.

        Call this only after the in-memory tree has been saved to another file.
        """
        self._has_given_up = True
        self._database.abandon_file()

    def close(self) -> bool:
        """Write all changes to the database, and remove journal and spool; return false if not.

        If the database cannot be written, both are left for the next start to replay.
        """
        is_needed = False
        try:
            if not self._has_given_up:
                self._write_last()
        except StorageError as error:
            is_needed = True
            log.warning(
                "cannot write the last changes to the database: they will be recovered from the "
                "journal at the next start"
                if self.progress.stored == self.progress.added
                else "cannot write the last changes to the disk: repair it, and start pmxcfs "
                "before the next reboot, or this node loses them",
                error=str(error),
            )
        self.journal.close(is_needed=is_needed)
        self._spool.close(is_needed=is_needed)
        return not is_needed

    def _write_last(self) -> None:
        """At shutdown, write all changes to the database, and try to mark it as cleanly closed."""
        try:
            self.write_all()
        except TemporaryStorageError:
            if self._sealed is not None or self._backlog.has_changes:
                raise
            # Another process is reading, which only delays the checkpoint.
        self.journal.sync()  # or a power failure could bring back records that the database has
        # Journal position 0 in the database header means "cleanly closed". Do not write it while
        # rows remain in the WAL. The next start matches the WAL to the database by that position,
        # and 0 would prove nothing, because every cleanly closed database has it.
        if not self._needs_checkpoint:
            self._database.commit((), mark=0)

    # Scheduling.

    def _on_timer(self) -> None:
        self._is_timer_set = False
        self._hurry()

    def _hurry(self) -> None:
        self._is_append_due = self.progress.taken < self.progress.added
        self._wake_workers()

    def _wake_workers(self) -> None:
        self._alarm.check()
        is_free = self._failure is None and self._turn.value > 0
        is_due = self._is_append_due and self._can_append(self._backlog)
        if self._appender is not None and self._appender.is_open and is_free and is_due:
            self._turn.acquire_nowait()
            self._continue_append(self._appender, self._append(self._backlog), None)

    def _note_reserve(self) -> None:
        self._reserved_bytes = self.journal.reserved_bytes if self.journal.is_open else 0

    def _announce(self) -> None:
        self._note_reserve()
        self._wake_workers()
        self._progressed.set()
        self._progressed = trio.Event()
        self._on_progress()

    def _continue_append(
        self, thread: CallbackThread, calls: DiskCalls, error: BaseException | None
    ) -> None:
        """Start an append's next call, unless the previous one has failed or was the last."""
        call: Callable[[], object] | None = None
        try:
            if error is None:
                call = next(calls, None)
            else:
                self._note_error(error)
        finally:
            self.progress.note_call(thread, is_running=call is not None)
            if call is None:
                self._turn.release()
        if call is None:
            self._announce()
        else:
            thread.start(call, partial(self._continue_append, thread, calls))

    async def _run_updates(self) -> None:
        with closing(ReserveThread()) as thread:
            while self._failure is None:
                if self._update_due_s() > monotonic():
                    await self._alarm.sleep()
                    continue
                async with self._turn:
                    await self._make_calls(self._update(), thread)
                self._wake_workers()

    async def _make_calls(self, calls: DiskCalls, thread: ReserveThread) -> None:
        try:
            for call in calls:
                self.progress.note_call(thread, is_running=True)
                if isinstance(call, _Concurrent):
                    self._announce()
                    async with _Released(self._turn):
                        self._wake_workers()
                        await in_thread(call, thread=thread)
                else:
                    await in_thread(call, thread=thread)
        except StorageError as error:
            self._note_error(error)
        self.progress.note_call(thread, is_running=False)
        self._announce()

    def _note_error(self, error: BaseException) -> None:
        if isinstance(error, TemporaryStorageError):
            is_full = isinstance(error, FullDiskError)
            # Unlike a lock, a full disk will not clear soon, so a caller must not wait for it.
            is_awaited = self.awaited > self.progress.stored
            self.progress.note_failure(error, has_grace=not (is_full and is_awaited))
            pause_s = RETRY_S if is_full else RETRY_S / 10
            self._retry_s = monotonic() + pause_s
        elif isinstance(error, StorageError):
            self._failure = error
            self._on_failure(error)
        else:
            raise error

    def _update_due_s(self) -> float:
        """Return when there is work other than appending to the journal."""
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

    # The work.

    def _update(self) -> DiskCalls:
        if self.merge_jobs.queue:
            yield from self._do_merge_job()
        yield from self._check_files()
        began_ns = perf_counter_ns()
        if self._sealed is not None or self._transaction_due_s() <= monotonic():
            yield from self._transact()
        if self._needs_checkpoint:
            yield from self._checkpoint()
            self.durations.note(perf_counter_ns() - began_ns)
        self.progress.note_success()

    def _all_work(self) -> DiskCalls:
        yield from self._append(self._backlog)
        yield from self._check_files()
        while self._sealed is not None or self._backlog.has_changes or self._is_journal_stuck():
            yield from self._transact()
        if self._needs_checkpoint:
            yield from self._checkpoint()
        while self.merge_jobs.queue:
            yield from self._do_merge_job()

    def _can_append(self, backlog: Backlog) -> bool:
        """Whether the journal's current half belongs to a backlog, and lacks some of it."""
        is_whole = not backlog.has_gap and self.progress.stored < self.progress.added
        is_current = self.journal.is_open and self.journal.number == backlog.mark
        return is_current and (is_whole or bool(backlog.messages))

    def _append(self, backlog: Backlog) -> DiskCalls:
        """Append a backlog's messages to the journal, as far as it can take them."""
        if not self._can_append(backlog):
            return
        batch = self._sealed_batch if backlog is self._sealed else self._take_batch()
        messages, is_whole = backlog.messages[:], not backlog.has_gap
        yield partial(self._write_journal, backlog.past_before, messages)
        if not self._was_appended:  # the disk is full
            backlog.has_gap, backlog.messages = True, []
            return
        del backlog.messages[: len(messages)]
        if is_whole:
            self.progress.note_stored(batch)

    def _write_journal(self, past_record: bytes, messages: list[AppliedMessage]) -> None:
        self._kept_trees.past.store(past_record)
        self._was_appended = self.journal.append(messages)

    def _do_merge_job(self) -> DiskCalls:
        yield _Concurrent(partial(do_job, self.merge_jobs.queue[0], self._kept_trees))
        self.merge_jobs.finish_first()

    def _check_files(self) -> DiskCalls:
        self._needs_check = False
        yield _Concurrent(self._database.check)
        yield self.journal.check
        if self.journal.is_open and not self.journal.was_in_place:
            log.warning("the journal was removed: creating a new one")
            self.journal.is_open = False
            self._backlog.has_gap, self._backlog.messages = True, []

    def _transact(self) -> DiskCalls:
        """Commit the backlog of an earlier attempt, or else seal the current one and commit it."""
        sealed = self._sealed or self._seal()
        mark = self._backlog.mark
        if self.journal.number != mark:
            yield from self._append(sealed)
            self.journal.is_open &= not sealed.has_gap  # no later record may follow a gap
            if self.journal.is_open:
                sealed.past_before = b""  # it is stored, and must not overwrite a newer one
            yield self.journal.turn
        while sealed.kept and self.merge_jobs.unsaved_trees:
            yield from self._do_merge_job()
        yield _Concurrent(partial(sealed.write, self._database, self._kept_trees.past, mark))
        self._sealed, self._needs_checkpoint = None, True
        self.progress.note_stored(self._sealed_batch)
        if self._spool.last_mark != mark:  # it is full, and has nothing that is still needed
            self._spool.close(is_needed=False)
        self._compact_spool()

    def _seal(self) -> Backlog:
        sealed = self._sealed = self._backlog
        self._sealed_batch = self._take_batch()
        self._backlog = backlog = sealed.successor(self.journal.number + 1)
        self._first_s = self._last_s = inf
        self._spool.append_mark(Mark(backlog.mark, backlog.root))
        return sealed

    def _take_batch(self) -> int:
        self._is_append_due = False
        return self.progress.take()

    def _checkpoint(self) -> DiskCalls:
        """Finish an update: let the journal drop the changes that the database now has."""
        yield _Concurrent(self._database.checkpoint)
        yield self.journal.prepare
        yield self.journal.release
        self._needs_checkpoint = False

    def _compact_spool(self) -> None:
        effects: list[Effect] = []
        for backlog in (self._sealed, self._backlog):
            if backlog is not None:
                effects += [Mark(backlog.mark, backlog.root), *backlog.coalesced()]
        self._spool.rewrite(effects)
