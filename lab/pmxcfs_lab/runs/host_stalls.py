"""Measures the time that a frozen or overloaded host takes away from the lab.

A probe thread alternates between a short sleep and about a millisecond of work. Whatever a round
takes beyond that is *stalled* time, and the rest is *running* time. The probe never waits for a
daemon, so one that hangs cannot excuse itself.

A stall explains a missed deadline if the deadline was met in running time.

Source: docs/lab.md, "Host stalls".
"""

import hashlib
import threading
from collections.abc import Iterable
from dataclasses import replace
from time import monotonic
from typing import Self

from pmxcfs_lab.errors import LabError, LabTimeoutError, WaitTimeoutError
from pmxcfs_lab.runs.run_format import Stall

PAUSE_S = 0.05
WORK_BYTES = 1024 * 1024
WORK_S_MAX = 0.005
"""The time allowed for a round's work, and for waking up."""

WINDOW_S = 1.0
STALLED_SHARE_MIN = 0.1
"""Delays are summed for each window. A window with a smaller share of delays is not recorded."""

FREEZE_S_MIN = 1.0
"""A single delay of this length is a freeze. It lets corosync's token of 1 s time out."""

RECOVERY_S = 5.0
"""The time after a freeze in which corosync forms a new ring. It counts as stalled too."""

EXTENSION_MAX = 3.0
"""Stalls extend a wait of the run to at most this multiple of its limit, plus the worst freeze."""

ASSUMED_TIMEOUT_S = 10.0
"""How long a wait is taken to have lasted if its error does not say."""


class Stalls:
    """The stalls of the host during a run or a test."""

    def __init__(self, stalls: Iterable[Stall] = ()) -> None:
        self.all = sorted(stalls, key=lambda stall: stall.began_s)
        self.freezes = [stall for stall in self.all if stall.kind == "frozen"]
        self._blocked: list[tuple[float, float]] = []  # freezes with their recovery, merged
        for freeze in self.freezes:
            began_s = freeze.began_s
            if self._blocked and began_s <= self._blocked[-1][1]:
                began_s, _ = self._blocked.pop()
            self._blocked.append((began_s, freeze.ended_s + RECOVERY_S))

    @property
    def measured_s(self) -> float:
        """The sum of all measured delays, without the recovery from freezes."""
        return round(sum(stall.stalled_s for stall in self.all), 3)

    @property
    def longest_freeze_s(self) -> float:
        """The length of the longest freeze, or 0."""
        return max((freeze.stalled_s for freeze in self.freezes), default=0.0)

    def stalled_s(self, began_s: float, ended_s: float) -> float:
        """Return how much of an interval was lost to stalls, including recovery from freezes."""
        stalled_s = self._blocked_s(began_s, ended_s)
        for stall in self.all:
            from_s, to_s = max(began_s, stall.began_s), min(ended_s, stall.ended_s)
            if stall.kind == "starved" and from_s < to_s:
                share = stall.stalled_s / (stall.ended_s - stall.began_s)
                stalled_s += share * (to_s - from_s - self._blocked_s(from_s, to_s))
        return stalled_s

    def explaining_s(self, began_s: float, ended_s: float, limit_s: float) -> float:
        """Return the stalled time of an interval if its running time is within the limit, or 0."""
        stalled_s = self.stalled_s(began_s, ended_s)
        return stalled_s if ended_s - began_s - stalled_s <= limit_s else 0.0

    def dominating_s(self, began_s: float, ended_s: float) -> float:
        """Return the stalled time of an interval if that is at least half of it, or else 0.

        This is the rule for a wait that gave up at its deadline. Nobody knows how much longer it
        would have needed, and the slightest stall must not explain it.
        """
        return self.explaining_s(began_s, ended_s, (ended_s - began_s) / 2)

    def remaining_s(self, began_s: float, now_s: float, limit_s: float) -> float:
        """Return how much longer to wait, if the limit counts running time. It may be negative."""
        waited_s = now_s - began_s
        freeze_s = max(
            (_overlap_s(each.began_s, each.ended_s, began_s, now_s) for each in self.freezes),
            default=0.0,
        )
        extension_max_s = (EXTENSION_MAX - 1) * limit_s + freeze_s
        return limit_s + min(self.stalled_s(began_s, now_s), extension_max_s) - waited_s

    def _blocked_s(self, began_s: float, ended_s: float) -> float:
        return sum(_overlap_s(*blocked, began_s, ended_s) for blocked in self._blocked)


def _overlap_s(began_s: float, ended_s: float, other_began_s: float, other_ended_s: float) -> float:
    return max(0.0, min(ended_s, other_ended_s) - max(began_s, other_began_s))


class StallMonitor:
    """A context manager that runs the probe. Its times are those of the monotonic clock."""

    def __init__(self, pause_s: float = PAUSE_S) -> None:
        self._pause_s = pause_s
        self._stalls: list[Stall] = []
        self._lock = threading.Lock()
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._probe, name="pmxcfs-stalls", daemon=True)
        self._round_began_s = self._window_began_s = monotonic()
        self._window_stalled_s = 0.0

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()

    def stalls(self, origin_s: float = 0.0) -> Stalls:
        """Return the stalls since `origin_s`, with times that count from there."""
        with self._lock:
            # After a freeze, the caller may run before the probe does.
            if monotonic() - self._round_began_s > self._pause_s + FREEZE_S_MIN:
                self._end_round()
            stalls = [stall for stall in self._stalls if stall.ended_s > origin_s]
        return Stalls(
            replace(
                stall,
                began_s=round(stall.began_s - origin_s, 3),
                ended_s=round(stall.ended_s - origin_s, 3),
            )
            for stall in stalls
        )

    def remaining_s(self, began_s: float, limit_s: float) -> float:
        """Return how much longer a wait that began at `began_s` may last. It may be negative."""
        now_s = monotonic()
        return self.stalls(began_s).remaining_s(0.0, now_s - began_s, limit_s)

    def dominating_s(self, began_s: float) -> float:
        """Return the stalled time since `began_s` if that is at least half the time, or else 0."""
        now_s = monotonic()
        return self.stalls(began_s).dominating_s(0.0, now_s - began_s)

    def explaining_timeout_s(self, error: LabError | WaitTimeoutError) -> float:
        """Return the stalled time if the error is a timeout of a mostly stalled wait, or else 0."""
        if isinstance(error, LabTimeoutError | WaitTimeoutError):
            within_s = ASSUMED_TIMEOUT_S if error.within_s is None else error.within_s
        elif isinstance(error.__cause__, TimeoutError):  # of a request to a node
            within_s = ASSUMED_TIMEOUT_S
        else:
            return 0.0
        return self.stalls(error.raised_s - within_s).dominating_s(0.0, within_s)

    def _probe(self) -> None:
        work = bytes(WORK_BYTES)
        while not self._is_over.wait(self._pause_s):
            hashlib.blake2b(work)  # releases the interpreter's lock
            with self._lock:
                self._end_round()

    def _end_round(self) -> None:
        now_s = monotonic()
        due_s = self._round_began_s + self._pause_s + WORK_S_MAX
        self._round_began_s = now_s
        if now_s - due_s >= FREEZE_S_MIN:
            self._end_window(due_s)
            self._stalls.append(Stall(due_s, now_s, round(now_s - due_s, 3), "frozen"))
            self._window_began_s = now_s
        else:
            self._window_stalled_s += max(0.0, now_s - due_s)
            if now_s - self._window_began_s >= WINDOW_S:
                self._end_window(now_s)

    def _end_window(self, ended_s: float) -> None:
        stalled_s = round(self._window_stalled_s, 3)
        if stalled_s >= STALLED_SHARE_MIN * (ended_s - self._window_began_s):
            self._stalls.append(Stall(self._window_began_s, ended_s, stalled_s, "starved"))
        self._window_began_s = ended_s
        self._window_stalled_s = 0.0
