"""Decides when to commit and when to checkpoint. It reads no clock, and does no I/O.

Times are seconds of a monotonic clock, and None means that nothing is due.
"""

from typing import Final

COMMIT_DELAY_S = 0.01
"""How long changes are collected for one transaction, unless an answer waits for it."""

STATUS_DELAY_S = 30.0
"""How long locks and HA's status may wait. They change every few seconds, and would wear an SSD."""

QUIET_S = 8.0
CHECKPOINT_DELAY_S_MAX = 60.0
LOG_BYTES_MAX = 4 * 1024 * 1024
"""A checkpoint makes ``config.db`` alone complete, and syncs several times. It follows when changes
pause, when they have gone on for this long, or when the write-ahead log has this size."""

RETRY_S = 1.0
AT_ONCE: Final = 0.0


class Schedule:
    """The deadlines of the next commit and checkpoint. At the start, both are due.

    Attributes:
        has_deferred: whether the next commit only has changes that may wait.
        is_stopping: whether only the last commits matter, because the daemon stops.
    """

    def __init__(self) -> None:
        self.has_deferred = self.is_stopping = False
        self._commit_s: float | None = AT_ONCE
        self._quiet_s = AT_ONCE
        self._overdue_s: float | None = AT_ONCE
        self._commit_retry_s: float | None = None
        self._checkpoint_retry_s: float | None = None
        self._is_checkpoint_blocked = False

    # Commits.

    @property
    def can_defer(self) -> bool:
        """Whether a new change could wait: no other change needs a commit soon."""
        return self._commit_s is None or self.has_deferred

    def note_change(self, now_s: float, *, may_wait: bool) -> bool:
        """Record a change; return whether it brings the next commit forward."""
        self._quiet_s = now_s + QUIET_S
        if self._overdue_s is None:
            self._overdue_s = now_s + CHECKPOINT_DELAY_S_MAX
        self.has_deferred = may_wait and self.can_defer
        due_s = now_s + (STATUS_DELAY_S if may_wait else COMMIT_DELAY_S)
        if self._commit_s is not None and self._commit_s <= due_s:
            return False
        self._commit_s = due_s
        return True

    def request_commit(self) -> None:
        """Make the next commit due at once."""
        self._commit_s = AT_ONCE
        self.has_deferred = False

    def note_sealed(self) -> None:
        """Record that a commit has taken all changes so far."""
        self._commit_s = None
        self.has_deferred = False

    def note_failure(self, now_s: float, *, is_full: bool) -> None:
        """Record that the database cannot be updated now. A lock ends sooner than a full disk."""
        self._commit_retry_s = now_s + (RETRY_S if is_full else RETRY_S / 10)

    def note_success(self) -> None:
        """Record a successful update of the database."""
        self._commit_retry_s = None

    def commit_due_s(self, log_bytes: int, *, has_work: bool = False) -> float | None:
        """Return when to update the database. ``has_work`` says that more than changes waits."""
        if self._commit_retry_s is not None:
            return self._commit_retry_s
        if self.is_checkpoint_urgent(log_bytes):
            return None
        return AT_ONCE if has_work else self._commit_s

    # Checkpoints.

    def is_checkpoint_urgent(self, log_bytes: int) -> bool:
        """Whether commits wait for a checkpoint. The C daemon's wait at the same size."""
        is_needed = log_bytes > LOG_BYTES_MAX
        return is_needed and self._can_checkpoint and not self._is_checkpoint_blocked

    def checkpoint_due_s(self, log_bytes: int) -> float | None:
        """Return when to checkpoint a write-ahead log of this size."""
        if self.is_checkpoint_urgent(log_bytes):
            return AT_ONCE
        if self._overdue_s is None or not self._can_checkpoint:
            return None
        due_s = AT_ONCE if log_bytes > LOG_BYTES_MAX else min(self._quiet_s, self._overdue_s)
        return max(due_s, self._checkpoint_retry_s or AT_ONCE)

    @property
    def _can_checkpoint(self) -> bool:
        return self._commit_retry_s is None and not self.is_stopping

    @property
    def is_first_try(self) -> bool:
        """Whether the last checkpoint has succeeded."""
        return self._checkpoint_retry_s is None

    def note_checkpoint(self) -> None:
        """Record that ``config.db`` has all commits."""
        self._is_checkpoint_blocked = False
        self._checkpoint_retry_s = None
        last_change_s = self._quiet_s - QUIET_S
        self._overdue_s = None if self._commit_s is None else last_change_s + CHECKPOINT_DELAY_S_MAX

    def postpone_checkpoint(self, now_s: float, *, is_interrupted: bool) -> None:
        """Record that a commit has interrupted a checkpoint, or a reader or full disk stops it."""
        self._is_checkpoint_blocked = not is_interrupted
        self._checkpoint_retry_s = now_s + RETRY_S
