"""A state directory that can be stalled, slow, full, locked or failed.

The files are real. The system calls and database methods that reach them are intercepted.
"""

import io
import os
from errno import EIO, ENOSPC
from functools import wraps
from pathlib import Path

import trio

from pmxcfs.core.errors import FullDiskError, StorageError, TemporaryStorageError
from pmxcfs.core.options import DATABASE_NAME
from pmxcfs.core.storage.checkpoints import Checkpoints
from pmxcfs.core.storage.database import Database, Table
from pmxcfs.core.storage.open_files import OpenFiles

SLOW_SYNC_S = 15.0
FAULTS = ("stalled", "slow", "full", "locked")
"""The faults from which a daemon recovers by itself. A disk can also have ``failed``."""

_CALLS = {
    os: "open stat statvfs read write pwrite ftruncate posix_fallocate fchmod fsync fdatasync "
    "rename replace unlink mkdir listdir scandir",
    io: "open",
    Table: "commit",
    Database: "commit",
    Checkpoints: "run",
}
_SYNCS = ("fsync", "fdatasync", "commit", "run")
_SQLITE = (Table, Checkpoints)


class Disk:
    """One node's disk.

    Attributes:
        fault: one of ``FAULTS``, ``failed``, or None.
        commit_s: how long each transaction takes, even without a fault.
        may_block: false while the daemon's event loop runs.
    """

    def __init__(self, directory):
        self.fault = None
        self.changed_s = self.commit_s = 0.0
        self.may_block = True
        self._directory = str(directory)
        self._changed = trio.Event()
        self._syncs = 0

    @property
    def is_blocking(self):
        return self.fault in {"stalled", "slow"}

    def set_fault(self, fault):
        self.fault, self.changed_s = fault, trio.current_time()
        self._changed.set()
        self._changed = trio.Event()

    async def perform(self, call, *arguments):
        """Make a blocking call, and take as much simulated time as this disk would."""
        await trio.lowlevel.checkpoint()
        while self.fault == "stalled":
            await self._changed.wait()
        could_block, self.may_block, self._syncs = self.may_block, True, 0
        try:
            return call(*arguments)
        finally:
            self.may_block = could_block
            if self.fault in {"slow", "locked"} and self._syncs:
                # SQLite waits a second for a lock. A stopping daemon awaits its thread's result.
                is_locked = self.fault == "locked"
                wait_s = 1 if is_locked else self._syncs * SLOW_SYNC_S
                with trio.move_on_after(wait_s, shield=is_locked):
                    await self._changed.wait()
            elif self.commit_s:
                await trio.sleep(self._syncs * self.commit_s)

    def access(self, name, target, *arguments):
        """Raise what a call would raise on this disk, or fail the run if it blocks the loop."""
        path = _path_of(target)
        if not path.startswith(self._directory):
            return
        self._syncs += name in _SYNCS
        blocks = self.fault == "stalled" or (self.fault == "slow" and name in _SYNCS)
        assert self.may_block or not blocks, (
            f"the event loop waits for a {self.fault} disk: {name} of {Path(path).name}"
        )
        if self.fault == "failed":
            error = OSError(EIO, os.strerror(EIO))
            raise StorageError(str(error)) if isinstance(target, _SQLITE) else error
        if self.fault == "locked" and isinstance(target, _SQLITE) and path.endswith(DATABASE_NAME):
            raise TemporaryStorageError("the database is locked")
        if self.fault == "full" and name == "commit":
            raise FullDiskError("the disk is full")
        if self.fault == "full" and _needs_space(name, target, arguments):
            raise OSError(ENOSPC, os.strerror(ENOSPC))


def intercept(patch, current_disk):
    """Show each file access to ``current_disk()``, if that returns a faulty disk."""

    def checked(name, call):
        @wraps(call)
        def check_and_call(*arguments, **options):
            disk = current_disk()
            if disk is not None and (disk.fault is not None or disk.commit_s):
                disk.access(name, *arguments)
            return call(*arguments, **options)

        return check_and_call

    patch.setattr(OpenFiles, "allocate_log", lambda files, size_bytes: False)  # as on ZFS
    for owner, names in _CALLS.items():
        for name in names.split():
            patch.setattr(owner, name, checked(name, getattr(owner, name)))


def _path_of(target):
    if isinstance(target, int):
        return str(Path(f"/proc/self/fd/{target}").readlink())
    return os.fsdecode(target.path if isinstance(target, _SQLITE) else target)


def _needs_space(name, target, arguments):
    if name == "pwrite":
        data, offset = arguments
        return offset + len(data) > os.fstat(target).st_size
    return name in {"write", "posix_fallocate", "mkdir"} or (name, arguments[:1]) == (
        "open",
        ("wb",),
    )
