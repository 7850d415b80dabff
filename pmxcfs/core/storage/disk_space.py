"""Checks for disk space, and for the faults of a disk that SQLite cannot safely detect.

SQLite maps the index of a write-ahead log (``-shm``) into memory, and even a reader writes to it.
If the file system cannot take that write, the kernel cannot return an error, so it kills the
process with SIGBUS. That happens on a file system that has failed. It also happens on a full one,
if blocks are smaller than memory pages, or on btrfs, where each write needs a new block.
The daemon also survives a failure that comes after these checks (``daemon/storage/sigbus.c``).
"""

import ctypes
import os
import tempfile
from errno import EDQUOT, EFAULT, ENOENT, ENOSPC
from functools import lru_cache
from pathlib import Path

from pmxcfs.core.errors import FullDiskError

INDEX_BYTES = max(32 * 1024, os.sysconf("SC_PAGESIZE"))

FREE_BYTES_MIN = INDEX_BYTES + 32 * 1024
"""A disk with less free space counts as full: SQLite's index and a small commit need that much."""

_KEEP_SIZE = 1  # a mode of fallocate(2)
_POPULATE_WRITE = 23  # MADV_POPULATE_WRITE, since Linux 5.14
_XFS_LOW_BYTES = 128 * 1024 * 1024  # with less free space, the index is checked before each write
_BTRFS, _XFS = 0x9123683E, 0x58465342
_PAGE_BYTES = 4096  # SQLite allocates the index in these steps, also where memory pages are larger
_EXT4_OWN_BYTES = 16 * 1024 * 1024  # it counts up to 4096 blocks as free that even root cannot use
_STATFS_WORDS_MAX = 32
"""Source: statfs(2). It begins with the type and the block size."""

_libc = ctypes.CDLL(None, use_errno=True)


def check_free_space(directory: Path, size_bytes: int = FREE_BYTES_MIN) -> None:
    """Raise FullDiskError unless the disk has this much free space.

    It briefly allocates that space, because the free space that a file system reports says nothing
    about quotas, inodes, or the space for its own metadata.
    """
    try:
        with tempfile.TemporaryFile(buffering=0, dir=directory) as file:
            os.posix_fallocate(file.fileno(), 0, size_bytes)
    except OSError as error:
        # Any other error is reported by the next real access to the disk.
        if error.errno in (ENOSPC, EDQUOT):
            raise FullDiskError(f"the disk is full ({error.strerror})") from error


def free_bytes(directory: Path) -> int:
    """Return the free space that a file system reports for any user; 0 if it reports none."""
    try:
        space = os.statvfs(directory)
    except OSError:
        return 0
    return space.f_bavail * space.f_frsize


def free_bytes_for_root(directory: Path) -> int:
    """Like ``free_bytes``, but also count the blocks that ext4 keeps for root."""
    try:
        space = os.statvfs(directory)
    except OSError:
        return 0
    return max(space.f_bavail * space.f_frsize, space.f_bfree * space.f_frsize - _EXT4_OWN_BYTES)


def allocate(descriptor: int, start: int, size_bytes: int) -> int:
    """Allocate a part of a file, and keep its size; return 0 or an errno."""
    part = ctypes.c_int64(start), ctypes.c_int64(size_bytes)
    return ctypes.get_errno() if _libc.fallocate64(descriptor, _KEEP_SIZE, *part) else 0


def may_crash_when_full(database: str) -> bool:
    """Whether a write to SQLite's index can need a new block on a database's file system."""
    return _needs_new_blocks(*_type_and_block_bytes(database))


def _needs_new_blocks(kind: int, block_bytes: int) -> bool:
    return kind == _BTRFS or block_bytes < _PAGE_BYTES


@lru_cache(maxsize=4)
def _type_and_block_bytes(database: str) -> tuple[int, int]:
    found = (ctypes.c_ulong * _STATFS_WORDS_MAX)()
    if _libc.statfs(os.fsencode(Path(database).parent), found):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return found[0], found[1]


def guard_against_sigbus(database: str, size_bytes: int = 0) -> None:
    """Raise an error if SQLite could crash with SIGBUS. The caller will write ``size_bytes``.

    On a frozen file system or a suspended ZFS pool, this waits until it resumes. Otherwise SQLite
    would wait in a page fault, during which older kernels let no other thread map memory.

    Raises:
        FullDiskError: the disk is too full.
        OSError: the file system takes no writes.
    """
    try:  # like that page fault, this updates the times of the index
        os.utime(f"{database}-shm", follow_symlinks=False)
    except OSError as error:
        if error.errno not in (ENOENT, ENOSPC, EDQUOT):
            raise
    kind, block_bytes = _type_and_block_bytes(database)
    if _needs_new_blocks(kind, block_bytes):
        check_free_space(Path(database).parent, INDEX_BYTES + size_bytes * 9 // 8)
    elif kind == _XFS and free_bytes(Path(database).parent) < _XFS_LOW_BYTES:
        _unshare_index(Path(database))  # a copy may share its blocks


def _unshare_index(database: Path) -> None:
    """Make the mapped index writable now, when the kernel can return an error instead of SIGBUS.

    Opening the file would drop SQLite's locks. A check for free space would refuse the commits
    that the log has room for.
    """
    name = b" " + os.fsencode(f"{database.resolve()}-shm")
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        if line.endswith(name):
            start, end = [int(each, 16) for each in line.split()[0].split(b"-")]
            mapping = ctypes.c_void_p(start), ctypes.c_size_t(end - start)
            if _libc.madvise(*mapping, _POPULATE_WRITE) and ctypes.get_errno() == EFAULT:
                raise FullDiskError("the disk is full (a copy shares the blocks of its index)")
