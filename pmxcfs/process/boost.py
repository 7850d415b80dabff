"""Gives the daemon real-time priority while it starts, stops, or replicates a change of /etc/pve.

The node has no ``/etc/pve`` during startup and shutdown. This daemon needs ten times as much CPU
time to start as the C daemon, mostly for imports. On a busy host, startup could exceed the 10 s for
which Proxmox's IPC clients keep retrying. New threads and child processes inherit that priority.

corosync runs at real-time priority, unless corosync.conf disables that. On a shared CPU it would
preempt the event loop after each token rotation, which slows down changes. So the loop, and no
other thread, gets corosync's priority during a change.
"""

# A nice value would not help: it only applies within the service's own scheduling group.
#
# This module is imported before all others, so it imports very little.

import os
from collections.abc import Callable
from time import monotonic

PRIORITY_S = 0.6
"""How long the raised priority lasts. The mount renews it in time while a caller waits."""

YIELD_S = 0.01
"""The interval at which the loop yields the CPU to corosync. Yielding per event would be slower."""

BACKGROUND_TURNS_MAX = 16
"""After this many batches of status messages without a change, the raised priority ends early."""

COROSYNC_PID_FILE = "/run/corosync.pid"

_BOOSTED = os.SCHED_RR, 1
"""The lowest real-time priority: corosync and the kernel's own threads still take precedence."""

_ORDINARY = os.SCHED_OTHER, 0

_is_permitted = False


def begin_start() -> None:
    """Give the process real-time priority for its startup.

    Nothing changes if the process already has it, or if the operator has set a scheduling policy or
    a nice value.
    """
    global _is_permitted
    if _is_ordinary():
        _is_permitted = _schedule(0, *_BOOSTED)


def end_start() -> None:
    """Return all threads to normal scheduling priority, because startup is complete."""
    # A thread that is still boosted may start another one meanwhile.
    while _is_permitted and [thread for thread in _threads() if drop(thread)]:
        pass


def begin_stop() -> None:
    """Speed up the daemon's shutdown by giving all threads real-time priority.

    Nothing is done unless ``begin_start`` was able to raise the priority at startup.
    """
    if _is_permitted:
        for thread in _threads():
            _schedule(thread, *_BOOSTED)


def drop(thread: int = 0) -> bool:
    """Return one thread, by default the calling one, from real-time to normal priority.

    Return whether the thread had the raised priority.
    """
    return _scheduling_of(thread) == _BOOSTED and _schedule(thread, *_ORDINARY)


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
        self._corosync = _ORDINARY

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
        if not _is_ordinary():
            return False
        if self._corosync == _ORDINARY:
            self._read_corosync_priority()
        policy, priority = self._corosync
        return policy != os.SCHED_OTHER and _schedule(0, policy | os.SCHED_RESET_ON_FORK, priority)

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
            if _scheduling_of(0) == self._corosync:  # unless boosted for shutdown meanwhile
                _schedule(0, *_ORDINARY)

    def _read_corosync_priority(self) -> None:
        """Read and cache corosync's scheduling policy and priority."""
        # Also refresh this for ``share``: with only one CPU, the loop has to yield to corosync.
        self._shares_processor = len(os.sched_getaffinity(0)) == 1
        try:
            with open(COROSYNC_PID_FILE, "rb") as file:  # noqa: PTH123
                self._corosync = _scheduling_of(int(file.read())) or _ORDINARY
        except (OSError, ValueError):  # corosync does not run
            self._corosync = _ORDINARY


def _is_ordinary() -> bool:
    """Whether the calling thread has the default policy and nice value."""
    return _scheduling_of(0) == _ORDINARY and not os.getpriority(os.PRIO_PROCESS, 0)


def _threads() -> list[int]:
    try:
        return [int(name) for name in os.listdir("/proc/self/task")]  # noqa: PTH208
    except OSError:  # no descriptor is left
        return [0]


def _scheduling_of(thread: int) -> tuple[int, int] | None:
    """Return a thread's policy and priority; None if the thread has exited."""
    try:
        policy = os.sched_getscheduler(thread) & ~os.SCHED_RESET_ON_FORK
        return policy, os.sched_getparam(thread).sched_priority
    except OSError:
        return None


def _schedule(thread: int, policy: int, priority: int) -> bool:
    """Set a thread's scheduling policy and priority, and return whether that succeeded.

    It fails if the thread has exited, or if the system forbids it, as most containers do.
    """
    # First try without SCHED_RESET_ON_FORK, so that new threads inherit the priority. Clearing that
    # flag requires CAP_SYS_NICE.
    for flag in (0, os.SCHED_RESET_ON_FORK):
        try:
            os.sched_setscheduler(thread, policy | flag, os.sched_param(priority))
        except OSError:
            continue
        return True
    return False
