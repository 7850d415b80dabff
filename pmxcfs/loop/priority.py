"""Gives the event loop corosync's scheduling priority while it replicates a write to /etc/pve.

corosync runs at real-time priority, unless corosync.conf disables that. On a shared CPU it would
preempt the loop after each token rotation, which slows down writes. Our other threads and child
processes keep their normal priority.

This is on the write path, and so is compiled. ``process.boost`` is not, since small child processes
import it, and should not load the compiled library.
"""

import os
from collections.abc import Callable
from pathlib import Path
from time import monotonic

PRIORITY_S = 0.6
"""How long the raised priority lasts. The mount renews it in time while a caller waits."""

YIELD_S = 0.01
"""The interval at which the loop yields the CPU to corosync. Yielding per event would be slower."""

BACKGROUND_TURNS_MAX = 16
"""After this many batches of status messages without a change, the raised priority ends early."""

COROSYNC_PID_FILE = Path("/run/corosync.pid")


class LoopPriority:
    """Temporarily raises one thread's CPU scheduling priority to that of corosync.

    The ``call_later`` argument must run its callbacks in that same thread. corosync's priority is
    cached, because looking it up each time would slow down file system requests.
    """

    def __init__(self, call_later: Callable[[float, Callable[[], object]], None]) -> None:
        self._call_later = call_later
        self._next_s = self._until_s = 0.0
        self._shares_processor = False
        self._yields_at_s = 0.0
        self._is_raised = False
        self._background_turns = 0
        self._corosync: tuple[int, os.sched_param] | None = None

    def raise_temporarily(self) -> None:
        """Raise this thread's scheduling priority to corosync's for ``PRIORITY_S`` seconds.

        Nothing changes if the system forbids it, or if the operator has chosen a policy or niceness
        for the daemon.
        """
        now_s, self._background_turns = monotonic(), 0
        if now_s < self._next_s:
            return
        self._next_s = now_s + PRIORITY_S / 2
        self._is_raised = self._is_raised or self._take_priority()
        if self._is_raised:
            if not self._until_s:
                self._call_later(PRIORITY_S, self._expire)
            self._until_s = now_s + PRIORITY_S

    def note_background_turn(self) -> None:
        """Count a batch of background work, so that a backlog is not done at a raised priority."""
        self._background_turns += 1
        if self._background_turns > BACKGROUND_TURNS_MAX:
            self._lower()

    def share(self) -> None:
        """Yield the CPU to corosync if this thread has a raised priority and shares corosync's CPU.

        Call this in every iteration of the event loop. If corosync is starved of CPU time for too
        long, the other nodes drop this node from the cluster membership.
        """
        if self._shares_processor and self._is_raised:
            now_s = monotonic()
            if now_s > self._yields_at_s:
                self._yields_at_s = now_s + YIELD_S
                os.sched_yield()

    def _take_priority(self) -> bool:
        """Give this thread corosync's scheduling priority, and return whether that succeeded.

        Nothing changes if the thread already has a non-default scheduling policy or niceness.
        """
        if not _has_default_policy(0) or os.getpriority(os.PRIO_PROCESS, 0):
            return False
        if self._corosync is None:
            self._read_corosync_priority()
        return self._corosync is not None and _schedule(*self._corosync)

    def _expire(self) -> None:
        left_s = self._until_s - monotonic()
        if left_s > 0:
            self._call_later(left_s, self._expire)
            return
        self._until_s = 0.0
        self._lower()
        self._read_corosync_priority()  # refresh the cache for the next raise

    def _lower(self) -> None:
        if self._is_raised:
            self._is_raised, self._next_s = False, 0.0
            if self._corosync is not None and os.sched_getparam(0) == self._corosync[1]:
                _schedule(os.SCHED_OTHER, os.sched_param(0))  # unless boosted for shutdown

    def _read_corosync_priority(self) -> None:
        """Read and cache corosync's scheduling policy and priority."""
        self._corosync = None
        # Also refresh this for ``share``: with only one CPU, the loop has to yield to corosync.
        self._shares_processor = len(os.sched_getaffinity(0)) == 1
        try:
            pid = int(COROSYNC_PID_FILE.read_text())
            if not _has_default_policy(pid):
                self._corosync = os.sched_getscheduler(pid), os.sched_getparam(pid)
        except (OSError, ValueError):  # corosync does not run, or we may not inspect it
            return


def _has_default_policy(pid: int) -> bool:
    return os.sched_getscheduler(pid) & ~os.SCHED_RESET_ON_FORK == os.SCHED_OTHER


def _schedule(policy: int, priority: os.sched_param) -> bool:
    try:
        os.sched_setscheduler(0, policy | os.SCHED_RESET_ON_FORK, priority)
    except PermissionError:
        return False
    return True
