"""Returns the memory that a burst of large files has left free in the C library's heap.

glibc only shrinks its heap from the top, so one small block keeps all free memory below it.
``malloc_trim`` releases that too, but the kernel refuses it for locked pages.

Source: malloc_trim(3), mallinfo(3).
"""

import ctypes
import mmap
from contextlib import suppress
from pathlib import Path

from pmxcfs.daemon.process.memory import lock_memory

GAIN_BYTES_MIN = 16 * 2**20
"""How much the unused memory must have grown before the heap is trimmed."""

_FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"

_libc = ctypes.CDLL(None)


class _Usage(ctypes.Structure):
    _fields_ = tuple((name, ctypes.c_size_t) for name in _FIELDS.split())


class Heap:
    """The heap of this process. Without glibc 2.33 or later, it is never trimmed."""

    def __init__(self) -> None:
        self._lowest_bytes = _unaccounted_bytes()

    def trim(self) -> None:
        """Release the free pages, if there are many. That takes some milliseconds."""
        with suppress(OSError):  # there is no descriptor left for /proc
            now_bytes = _unaccounted_bytes()
            self._lowest_bytes = min(self._lowest_bytes, now_bytes)
            if now_bytes - self._lowest_bytes > GAIN_BYTES_MIN:
                _libc.munlockall()
                _libc.malloc_trim(0)
                lock_memory()
                self._lowest_bytes = _unaccounted_bytes()


def _unaccounted_bytes() -> int:
    """Return the resident private memory, less the blocks that ``malloc`` has given out."""
    if not hasattr(_libc, "mallinfo2"):
        return 0
    _libc.mallinfo2.restype = _Usage
    usage = _libc.mallinfo2()
    resident, shared = map(int, Path("/proc/self/statm").read_bytes().split()[1:3])
    return int((resident - shared) * mmap.PAGESIZE - usage.uordblks - usage.hblkhd)
