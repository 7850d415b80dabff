"""Tracks how far the disk is behind, and decides when this node must refuse its own changes."""

from collections import deque
from collections.abc import Callable
from time import monotonic

import trio

from pmxcfs.core.errors import TemporaryStorageError
from pmxcfs.core.host.procfs import needs_only_cpu
from pmxcfs.core.log import get_logger
from pmxcfs.core.options import DISK_DELAY_S_NORMAL, DISK_TIMEOUT_S
from pmxcfs.daemon.loop.event_loop import CallbackScheduler, callback_scheduler

log = get_logger("database")

FAILING_S_MAX = 60.0
"""How long changes are accepted while a full disk or a locked database cannot take them."""

FAILURES_UNLOGGED_MAX = 10
CHECK_PERIOD_S = 1.0
STALLED_S = 3.0
"""No working disk needs this long for one transaction."""


class DiskCall:
    """A running call that can block on the disk.

    Attributes:
        checks: how many it has outlasted since it last made progress. A clock would also count the
            time in which this process was suspended, or lacked a processor.
    """

    def __init__(self, thread_id: int = 0) -> None:
        self.thread_id = thread_id
        self.checks = 0

    @property
    def silent_s(self) -> float:
        """For how long it has made no progress."""
        return max(0, self.checks - 1) * CHECK_PERIOD_S


class DiskProgress:
    """Numbers the batches of changes, and follows them to the database.

    Attributes:
        added: the number of the newest batch.
        taken: the newest batch that the writer has begun to store.
        stored: the newest batch that is committed, with all before it.
        busy_s: for how long any call has been running, as of the end of the last one.
        trouble: why the last update of the database has failed; None if it has succeeded.
        timeout_s: how long the disk may be silent before changes are refused.
        checked: set and replaced every second while the writer is busy, and once afterwards.
    """

    def __init__(self, timeout_s: float = DISK_TIMEOUT_S) -> None:
        self.added = self.taken = self.stored = 0
        self.busy_s = 0.0
        self.trouble: TemporaryStorageError | None = None
        self.timeout_s = timeout_s
        self.checked = trio.Event()
        # The number and time of the first batch after each ``take``, until it is stored.
        self._firsts: deque[tuple[int, float]] = deque()
        self._failures = 0
        self._has_grace = True
        self._calls: list[DiskCall] = []
        self._busy_since_s = 0.0
        self._scheduler: CallbackScheduler | None = None
        self._is_timer_set = False
        self._is_check_due = trio.Event()

    def add(self) -> None:
        """Count a new batch."""
        self.added += 1
        if self.added == self.taken + 1:
            self._firsts.append((self.added, monotonic()))

    def take(self) -> int:
        """Record that the writer begins to store all batches; return the last one's number."""
        self.taken = self.added
        return self.taken

    def note_stored(self, number: int) -> None:
        """Record that the database has all batches up to a number from ``take``."""
        self.stored = max(self.stored, number)
        while self._firsts and self._firsts[0][0] <= number:
            self._firsts.popleft()

    def begin_call(self, thread_id: int = 0) -> DiskCall:
        """Record the beginning of a call that can block on the disk."""
        if not self._calls:
            self._busy_since_s = monotonic()
        self._calls.append(DiskCall(thread_id))
        self._set_timer()
        return self._calls[-1]

    def _set_timer(self) -> None:
        """Wake ``watch`` later. Waking a task now would take the GIL from the call."""
        if self._scheduler is not None and not self._is_timer_set:
            self._is_timer_set = True
            self._scheduler.call_later(CHECK_PERIOD_S, self._is_check_due.set)

    def end_call(self, call: DiskCall) -> None:
        """Record its end."""
        self._calls.remove(call)
        since_s, self._busy_since_s = self._busy_since_s, monotonic()
        self.busy_s += self._busy_since_s - since_s

    def note_failure(self, error: TemporaryStorageError, *, has_grace: bool = True) -> None:
        """Record a failed update of the database. Without grace, changes are refused at once."""
        self.trouble = error
        self._has_grace &= has_grace
        self._failures += 1
        if self._failures == FAILURES_UNLOGGED_MAX + 1:
            log.warning(
                "cannot write to the database: changes stay in the spool until the database is "
                "writable again",
                error=str(error),
            )

    def note_success(self) -> None:
        """Record a successful update of the database."""
        if self._failures > FAILURES_UNLOGGED_MAX:
            log.warning("the database can be written again, and has all changes")
        self._failures = 0
        self.trouble = None
        self._has_grace = True

    @property
    def behind_s(self) -> float:
        """The age of the oldest change that is only in memory; 0 if there is none."""
        return monotonic() - self._firsts[0][1] if self._firsts else 0.0

    @property
    def silent_s(self) -> float:
        """For how long the writer has been waiting for the disk; 0 if it is not waiting."""
        silent_s = 0.0
        for call in self._calls:
            silent_s = max(silent_s, call.silent_s)
        return silent_s

    @property
    def is_stalled(self) -> bool:
        """Whether the database takes no changes at present."""
        return self.trouble is not None or self.silent_s >= STALLED_S

    @property
    def persistent_error(self) -> str | None:
        """The error, if updates of the database have been failing for a while."""
        return str(self.trouble) if self._failures > FAILURES_UNLOGGED_MAX else None

    @property
    def refusal(self) -> TemporaryStorageError | None:
        """Why this node must refuse the changes of its own programs; None if it need not."""
        if self.silent_s >= self.timeout_s:
            return TemporaryStorageError(f"the disk has not responded for {self.timeout_s:g} s")
        grace_s = min(FAILING_S_MAX, self.timeout_s) if self._has_grace else 0.0
        return self.trouble if self.behind_s >= grace_s else None

    async def watch(self, on_check: Callable[[], None]) -> None:
        """Warn of a silent disk, and call ``on_check`` every second while the writer is busy."""
        self._scheduler, self._is_timer_set = callback_scheduler(), False
        is_silent = False
        while True:
            if self._calls:
                self._set_timer()
            await self._is_check_due.wait()
            self._is_check_due, self._is_timer_set = trio.Event(), False
            for call in self._calls:
                if not needs_only_cpu(call.thread_id):
                    call.checks += 1
            was_silent, is_silent = is_silent, self.silent_s >= DISK_DELAY_S_NORMAL
            if was_silent and not is_silent:
                log.info("the disk is responding again")
            elif is_silent and not was_silent:
                log.warning(
                    "the disk is not responding: changes are held in memory",
                    waited_s=round(self.silent_s),
                    refuses_after_s=round(self.timeout_s),
                )
            on_check()
            self.checked.set()
            self.checked = trio.Event()
