"""Locks a process into memory, so that no page fault has to wait for a disk.

When memory is short, the kernel drops a program's code and swaps out its data. One request touches
hundreds of the interpreter's pages, and a sick disk may return only a few of them each second.

Source: mlock(2).
"""

# The daemon's child processes import this module, so it imports little.

import ctypes
import resource

_MCL_CURRENT, _MCL_FUTURE, _MCL_ONFAULT = 1, 2, 4

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
"""Source: mallopt(3)."""

LARGE_BYTES = 1024 * 1024

_libc = ctypes.CDLL(None)
_libc.mlock.argtypes = (ctypes.c_size_t, ctypes.c_size_t)


def lock_memory() -> bool:
    """Read and lock all code that is loaded, and lock all other pages from their first use on.

    Do nothing and return false unless the process may lock any amount of memory: with a limit, its
    allocations would fail once it has grown.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    # With a limit of 0, the call only succeeds with CAP_IPC_LOCK, which lifts the limit.
    limit = hard if hard == resource.RLIM_INFINITY else 0
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (limit, hard))
    if _libc.mlockall(_MCL_CURRENT | _MCL_FUTURE | _MCL_ONFAULT):
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (soft, hard))
        return False
    for start, end in _code_ranges():
        _libc.mlock(start, end - start)
    return True


def return_large_memory() -> None:
    """Make glibc return the memory of each large object to the system as soon as it is freed.

    By default, glibc keeps such memory once the first large object has been freed. The daemon only
    needs large objects briefly: for crash recovery, for a synchronisation, or to list many files.
    """
    set_option = getattr(_libc, "mallopt", None)
    if set_option is not None:  # other C libraries have no such options
        set_option(_M_MMAP_THRESHOLD, LARGE_BYTES)
        set_option(_M_TRIM_THRESHOLD, 2 * LARGE_BYTES)


def _code_ranges() -> list[tuple[int, int]]:
    """Return the address ranges of the executable and its libraries, including their data."""
    with open("/proc/self/maps", "rb") as maps:  # noqa: PTH123
        rows = [line.split(maxsplit=5) for line in maps]
    programs = {path for _, mode, *_, path in rows if b"x" in mode and path.startswith(b"/")}
    spans = (span.split(b"-") for span, mode, *_, path in rows if b"r" in mode and path in programs)
    return [(int(start, 16), int(end, 16)) for start, end in spans]
