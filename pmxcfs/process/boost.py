"""Gives the daemon real-time priority while it starts and while it stops.

The node has no ``/etc/pve`` during startup and shutdown. This daemon needs ten times as much CPU
time to start as the C daemon, mostly for imports. On a busy host, startup could exceed the 10 s for
which Proxmox's IPC clients keep retrying. New threads and child processes inherit the priority.
"""

# A nice value would not help: it only applies within the service's own scheduling group.
#
# This module is imported before all others, so it imports nothing that the interpreter has not
# loaded already.

import os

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
    if _scheduling_of(0) == _ORDINARY and not os.getpriority(os.PRIO_PROCESS, 0):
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
