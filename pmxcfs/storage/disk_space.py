"""Reserves disk space, and checks for it where SQLite cannot safely detect a full disk.

SQLite maps the index of a write-ahead log (``-shm``) into memory, and even a reader writes to it.
SQLite allocates one disk block for each memory page of the index. That is not enough if blocks are
smaller than pages, or on btrfs, where each write needs a new block. If no block is free, the kernel
cannot return an error, so it kills the process with SIGBUS.
"""

import ctypes
import os
import tempfile
from contextlib import suppress
from errno import EDQUOT, EFAULT, ENOSPC
from pathlib import Path

from pmxcfs.errors import FullDiskError

INDEX_BYTES = max(32 * 1024, os.sysconf("SC_PAGESIZE"))

FREE_BYTES_MIN = INDEX_BYTES + 32 * 1024
"""A disk with less free space counts as full: SQLite's index and a small commit need that much."""

_KEEP_SIZE, _PUNCH_HOLE = 1, 2  # modes of fallocate(2)
_GIVEN_BACK_BYTES = 1024 * 1024
_POPULATE_WRITE = 23  # MADV_POPULATE_WRITE, since Linux 5.14
_XFS_LOW_BYTES = 128 * 1024 * 1024  # with less free space, the index is checked before each write
_BTRFS, _ZFS, _BCACHEFS, _XFS = 0x9123683E, 0x2FC12FC1, 0xCA451A4E, 0x58465342
_COPY_ON_WRITE = (_BTRFS, _ZFS, _BCACHEFS)
_PAGE_BYTES = 4096  # SQLite allocates the index in these steps, also where memory pages are larger
_STEP_BYTES = 64 * 1024  # a file's blocks include a few for its metadata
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


def free_bytes(place: Path | int) -> int:
    """Return the free space that a file system reports for any user; 0 if it reports none."""
    try:
        space = os.statvfs(place)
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


class Reserve:
    """The blocks at the beginning of an open file that a full disk cannot refuse.

    A copy-on-write file system has none: it needs new blocks for each write, though it allocates.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        facts = (ctypes.c_ulong * _STATFS_WORDS_MAX)()
        _libc.fstatfs(descriptor, facts)
        self._is_possible = facts[0] not in _COPY_ON_WRITE and facts[1] >= _PAGE_BYTES
        self._can_share = facts[0] == _XFS
        self._size_bytes = self._allocated_bytes()  # those of a daemon that has crashed

    def grow(self, size_bytes_max: int) -> int:
        """Allocate more, but never more than stays free; return the size of the reserve."""
        if not self._is_possible:
            return 0
        own_bytes = min(self._size_bytes, self._allocated_bytes(), size_bytes_max)
        if own_bytes < size_bytes_max:
            half_bytes = _in_steps((own_bytes + free_bytes(self._descriptor)) // 2)
            more_bytes = min(half_bytes, size_bytes_max) - own_bytes
            # A full XFS would refuse even the blocks that the file has.
            if more_bytes > 0 and allocate(self._descriptor, own_bytes, more_bytes) == 0:
                own_bytes += more_bytes
        self._size_bytes = own_bytes
        return own_bytes

    def give_back(self) -> bool:
        """On XFS, free the end of the unused blocks; return whether there were enough.

        After a copy has shared a database's blocks, a commit needs a few outside the reserve.
        """
        start = self._size_bytes - _GIVEN_BACK_BYTES
        if not self._can_share or start < os.fstat(self._descriptor).st_size + _GIVEN_BACK_BYTES:
            return False
        self._size_bytes = start
        return allocate(self._descriptor, start, _GIVEN_BACK_BYTES, _KEEP_SIZE | _PUNCH_HOLE) == 0

    def _allocated_bytes(self) -> int:
        """Return what the file has now. A truncation by any program frees the reserve."""
        return _in_steps(512 * os.fstat(self._descriptor).st_blocks)


def _in_steps(size_bytes: int) -> int:
    return size_bytes - size_bytes % _STEP_BYTES


def allocate(descriptor: int, start: int, size_bytes: int, mode: int = _KEEP_SIZE) -> int:
    """Allocate a part of a file, and keep its size; return 0 or an errno."""
    part = ctypes.c_int64(start), ctypes.c_int64(size_bytes)
    return ctypes.get_errno() if _libc.fallocate64(descriptor, mode, *part) else 0


def guard_against_sigbus(database: Path, size_bytes: int = 0) -> None:
    """Raise FullDiskError if the disk is so full that SQLite could crash with SIGBUS.

    SQLite writes to a memory-mapped file, which causes SIGBUS if no disk block is free. That can
    only happen on btrfs, with blocks under 4 KiB, or on XFS after a copy has shared the file's
    blocks. Other file systems are not checked. ``size_bytes`` is how much the caller will write.

    On a frozen file system or a suspended ZFS pool, this waits until it resumes. Otherwise SQLite
    would wait in a page fault, during which older kernels let no other thread map memory.
    """
    with suppress(OSError):  # like that page fault, this updates the file's ctime
        os.chown(f"{database}-shm", -1, -1, follow_symlinks=False)
    directory = database.parent
    found = (ctypes.c_ulong * _STATFS_WORDS_MAX)()
    _libc.statfs(os.fsencode(directory), found)
    if found[0] == _BTRFS or found[1] < _PAGE_BYTES:
        check_free_space(directory, INDEX_BYTES + size_bytes * 9 // 8)
    elif found[0] == _XFS and free_bytes(directory) < _XFS_LOW_BYTES:
        _unshare_index(database)


def _unshare_index(database: Path) -> None:
    """Make the mapped index writable now, when the kernel can return an error instead of SIGBUS.

    Opening the file would drop SQLite's locks. A check for free space would refuse the commits
    that the reserve has room for.
    """
    name = b" " + os.fsencode(f"{database.resolve()}-shm")
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        if line.endswith(name):
            start, end = [int(each, 16) for each in line.split()[0].split(b"-")]
            mapping = ctypes.c_void_p(start), ctypes.c_size_t(end - start)
            if _libc.madvise(*mapping, _POPULATE_WRITE) and ctypes.get_errno() == EFAULT:
                raise FullDiskError("the disk is full (a copy shares the blocks of its index)")
