"""Raises the daemon's priority while it starts, stops, or replicates a change of /etc/pve.

The node has no ``/etc/pve`` during startup and shutdown. This daemon needs ten times as much CPU
time to start as the C daemon, mostly for imports. On a busy host, startup could exceed the 10 s for
which Proxmox's IPC clients keep retrying. New threads and child processes inherit that priority.
It is the lowest real-time one, since a nice value only counts within the service's cgroup.

While it is in corosync's groups, the daemon must not be a real-time task. At corosync's priority it
makes corosync lose its token. Below that it can starve for good: corosync polls a client's full
queue without a pause, and the kernel reserves time only for ordinary tasks. So during a change the
event loop, and no other thread, merely gets a negative nice value.
"""

# This module is imported before all others, so it imports very little.

import os
from collections.abc import Callable
from time import monotonic

PRIORITY_S = 0.6
"""How long the raised priority lasts. The mount renews it in time while a caller waits."""

LOOP_NICE = -10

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
    if _is_ordinary() and _may_boost():
        _is_permitted = _schedule(0, *_BOOSTED)


def end_start() -> None:
    """Return all threads to normal scheduling priority, at the latest when startup is complete."""
    # A thread that is still boosted may start another one meanwhile.
    while _is_permitted and [thread for thread in _threads() if drop(thread)]:
        pass


def begin_stop() -> None:
    """Speed up the daemon's shutdown by giving all threads real-time priority.

    Nothing is done unless ``begin_start`` was able to raise the priority at startup.
    """
    if _is_permitted and _may_boost():
        for thread in _threads():
            _schedule(thread, *_BOOSTED)


def drop(thread: int = 0) -> bool:
    """Return one thread, by default the calling one, from real-time to normal priority.

    Return whether the thread had the raised priority.
    """
    return _scheduling_of(thread) == _BOOSTED and _schedule(thread, *_ORDINARY)


class LoopPriority:
    """Temporarily raises one thread's scheduling priority, if this host runs corosync.

    The ``call_later`` argument must run its callbacks in that same thread. corosync's priority is
    cached, because looking it up each time would slow down file system requests.
    """

    def __init__(self, call_later: Callable[[float, Callable[[], object]], None]) -> None:
        self._call_later = call_later
        self._next_s = self._until_s = 0.0
        self._is_below_corosync = False

    def raise_temporarily(self) -> None:
        """Raise this thread's scheduling priority for ``PRIORITY_S`` seconds.

        Nothing changes if the system forbids it, or if the operator has chosen a policy or niceness
        for the daemon.
        """
        now_s = monotonic()
        if now_s < self._next_s:
            return
        self._next_s = now_s + PRIORITY_S / 2
        if not self._until_s:
            if not self._take_priority():
                return
            self._call_later(PRIORITY_S, self._expire)
        self._until_s = now_s + PRIORITY_S

    def _take_priority(self) -> bool:
        self._is_below_corosync = self._is_below_corosync or bool(_is_corosync_above())
        if not (self._is_below_corosync and _is_ordinary()):
            return False
        try:
            os.setpriority(os.PRIO_PROCESS, 0, LOOP_NICE)
        except OSError:
            return False
        _schedule(0, os.SCHED_OTHER | os.SCHED_RESET_ON_FORK, 0)  # new threads do not inherit it
        return True

    def _expire(self) -> None:
        left_s = self._until_s - monotonic()
        if left_s > 0:
            self._call_later(left_s, self._expire)
            return
        self._until_s = 0.0
        if os.getpriority(os.PRIO_PROCESS, 0) == LOOP_NICE:  # unless the operator has changed it
            os.setpriority(os.PRIO_PROCESS, 0, 0)
        self._is_below_corosync = bool(_is_corosync_above())


def _may_boost() -> bool:
    """Whether a real-time thread could neither delay corosync, nor be starved by it."""
    is_above = _is_corosync_above()
    return is_above is None or (is_above and len(os.sched_getaffinity(0)) > 1)


def _is_corosync_above() -> bool | None:
    """Whether corosync would preempt a boosted thread; None if it is not running."""
    try:
        with open(COROSYNC_PID_FILE, "rb") as file:  # noqa: PTH123
            scheduling = _scheduling_of(int(file.read()))
    except (OSError, ValueError):
        return None
    return None if scheduling is None else scheduling[1] > _BOOSTED[1]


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
