"""Tracks which node may refresh each cluster lock, and the lock's age by the local clock.

A lock is a directory in ``priv/lock``. Its age never depends on stored times, but counts from when
this process first saw the lock in its current state.
"""

from collections.abc import Iterable, Iterator
from errno import EACCES

from pmxcfs.core.errors import OperationError
from pmxcfs.core.tree.entry import Entry

LOCK_LIFETIME_S = 120


_LockTimer = tuple[Entry, int]
"""A lock's entry, and the time at which this process first saw it in that state."""


class LockTable:
    """The expiry timers of the cluster locks. A timer restarts when its lock's entry changes.

    The methods take the current wall-clock time in seconds as ``now_s``. Call ``follow``
    regularly, or setting that clock will change the ages of locks.

    Source: docs/formats.md, "Locks".
    """

    def __init__(self) -> None:
        self._timers: dict[bytes, _LockTimer] = {}
        self._shift_s = 0
        self._has_steady_clock = False

    def follow(self, steady_s: float, now_s: float) -> None:
        """Track jumps of the wall clock, so that setting the time does not change lock ages.

        Call this regularly with simultaneous readings of the monotonic clock (``steady_s``) and the
        wall clock (``now_s``), including fractions of a second.
        """
        shift_s = steady_s - now_s
        if not self._has_steady_clock:
            self._shift_s = round(shift_s)
            self._timers = {
                path: (lock, since_s + self._shift_s)
                for path, (lock, since_s) in self._timers.items()
            }
            self._has_steady_clock = True
        elif abs(shift_s - self._shift_s) >= 1:
            # Ignore smaller drifts: rounding the offset on every call could let locks expire early.
            self._shift_s = round(shift_s)

    def __len__(self) -> int:
        """Count the locks."""
        return len(self._timers)

    def __contains__(self, path: object) -> bool:
        """Whether this table tracks the age of a lock at ``path``."""
        return path in self._timers

    def ages(self, now_s: int) -> Iterator[tuple[bytes, int]]:
        """Yield the path and the age in seconds of each lock."""
        for path, (_, since_s) in self._timers.items():
            yield path, max(0, self.steady_s(now_s) - since_s)

    def start(self, path: bytes, lock: Entry, now_s: int) -> None:
        """Start or restart the timer of a lock."""
        self._timers[path] = lock, now_s + self._shift_s

    def refresh(self, path: bytes, held: Entry, refreshed: Entry, now_s: int) -> None:
        """Restart the timer of a lock whose mtime is being set.

        ``held`` is the lock's current directory entry, and ``refreshed`` is its new one.

        Raises:
            OperationError: EACCES if the refreshing node does not hold the lock, or if the mtime
                would go backwards.
        """
        if refreshed.writer != held.writer or refreshed.mtime < held.mtime:
            raise OperationError(EACCES)
        self._timers[path] = refreshed, now_s + self._shift_s

    def drop(self, path: bytes) -> None:
        """Stop the timer of a lock, if it has one."""
        self._timers.pop(path, None)

    def has_expired(self, path: bytes, lock: Entry, now_s: int) -> bool:
        """Whether the lock has stayed unchanged for longer than ``LOCK_LIFETIME_S``.

        If the lock is new or has changed, start its expiry timer and return false.
        """
        seen = self._timers.get(path)
        if seen is None or seen[0] != lock:
            self.start(path, lock, now_s)
            return False
        return self.steady_s(now_s) - seen[1] > LOCK_LIFETIME_S

    def rebuild(self, locks: Iterable[tuple[bytes, Entry]], now_s: int) -> None:
        """Replace all locks with those of another tree, given as (path, entry).

        Unchanged locks keep their age, and the timers of all others start now.
        """
        sightings = {}
        for path, lock in locks:
            seen = self._timers.get(path)
            if seen is None or seen[0] != lock:
                seen = lock, self.steady_s(now_s)
            sightings[path] = seen
        self._timers = sightings

    def steady_s(self, now_s: int) -> int:
        """Convert the wall-clock time ``now_s`` to steady (monotonic) time, used for lock ages."""
        # The offset is 0 until ``follow`` has compared the two clocks.
        return now_s + self._shift_s
