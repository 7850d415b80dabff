"""Tells whether a thread that is blocked in a system call is being killed."""

import signal

from pmxcfs.core.host import procfs

_HARMLESS = {
    signal.SIGCHLD,
    signal.SIGCONT,
    signal.SIGSTOP,
    signal.SIGTSTP,
    signal.SIGTTIN,
    signal.SIGTTOU,
    signal.SIGURG,
    signal.SIGWINCH,
}
"""Signals that do not terminate a program that has no handler for them; see signal(7)."""
_HARMLESS_BITS = sum(1 << (number - 1) for number in _HARMLESS)
_SIGINT_BITS = 1 << (signal.SIGINT - 1)


def is_being_killed(thread: int, *, unseen: bool = True) -> bool:
    """Whether a thread has a pending signal that will kill it. Ctrl-C (SIGINT) counts too.

    SIGINT counts even if the program handles it. Return ``unseen`` if the thread is not in /proc,
    because it has exited or is in another pid namespace.
    """
    status = procfs.status_of(thread)
    if not status:
        return unseen
    names = ("SigPnd", "ShdPnd", "SigBlk", "SigIgn", "SigCgt")
    bits = {name: int(status[name], 16) for name in names}
    pending = (bits["SigPnd"] | bits["ShdPnd"]) & ~bits["SigBlk"] & ~bits["SigIgn"]
    handled = bits["SigCgt"] & ~_SIGINT_BITS
    return bool(pending & ~handled & ~_HARMLESS_BITS)
