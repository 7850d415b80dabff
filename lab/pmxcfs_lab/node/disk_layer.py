"""Disk fault injection: a pass-through FUSE file system that tracks unsynced writes.

`python -m pmxcfs_lab.node.disk_layer` mounts it over the folder of a node's database, and serves it
in the background until it is unmounted. The lab requests faults through the Unix socket disk.sock.

It simulates power failures. Killing a process loses nothing, since the kernel's page cache
survives. The layer rolls back all sectors and names that were not flushed. It works with any
daemon, including the C daemon. It assumes that the file system makes a truncation atomic: if only
the start of a truncated write-ahead log came back, the daemon would refuse the database.
"""

# ruff: noqa: D102  (libfuse documents the operations)

import errno
import os
import socket
import stat
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import wraps
from pathlib import Path
from random import Random
from typing import Concatenate, ParamSpec, TypeVar

from pmxcfs_lab.node import control
from pmxcfs_lab.node.paths import AGENT_FOLDER

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")

FOLDER = "/var/lib/pve-cluster"
SOCKET = "disk.sock"

SHM_SUFFIX = "-shm"
"""The suffix of SQLite's shared-memory file, which needs no disk and so gets no I/O errors."""

SECTOR_SIZE = 512
"""The unit that a disk writes atomically."""

REMOVED_PREFIX = ".lab-disk-gone-"
"""The name prefix under which removed and replaced files are kept until the next fsync."""

CACHE_TIMEOUT_S = 3600
"""How long the kernel may cache names and attributes: nothing else changes the folder."""

MOUNT = f"""\
grep -q '^lab-disk {FOLDER} ' /proc/mounts ||
    FUSE_LIBRARY_NAME=fuse3 exec "$1" -m pmxcfs_lab.node.disk_layer
"""
"""A script that mounts the simulated disk if needed. Its argument is the Python interpreter."""


@dataclass(frozen=True, slots=True)
class Failures:
    """The current failure settings of a disk. By default it works normally."""

    full: bool = False  # creating or growing a file fails with ENOSPC
    failing: tuple[str, ...] = ()  # which of "read", "write" and "fsync" fail with EIO
    delay_ms: float = 0.0  # delay added to each of these calls
    sync_delay_s: float = 0.0  # delay added to each fsync
    stalled: bool = False  # all changes, reads and fsyncs wait


@dataclass(slots=True)
class UnsyncedWrites:
    """The data needed to roll a file back to its last fsync in a simulated power failure.

    `size` is the file's size at that fsync. `sectors` maps the number of each sector written since
    then to its previous content. `shortest` is the smallest size that the file has had since.
    """

    size: int
    shortest: int
    sectors: dict[int, bytes] = field(default_factory=dict)

    def roll_back(self, path: Path, chance: Random, keep: float) -> None:
        """Roll back the file's unsynced sectors. Each survives with probability `keep`.

        A truncation is atomic, as in a journalling file system: the data that it removed comes
        back completely, or not at all.
        """
        size = path.stat().st_size
        kept = [sector for sector in sorted(self.sectors) if chance.random() < keep]
        has_new_size = chance.random() < keep
        if self.shortest < self.size and not has_new_size:
            kept = [sector for sector in kept if (sector + 1) * SECTOR_SIZE <= self.shortest]
        left = size if has_new_size else self.size
        old_until = self.shortest if has_new_size else self.size
        if size >= self.size and not has_new_size:
            left = max(self.size, *(min(size, (sector + 1) * SECTOR_SIZE) for sector in kept), 0)
        with path.open("r+b") as file:
            file.truncate(left)
            for sector, old in sorted(self.sectors.items()):
                start = sector * SECTOR_SIZE
                if sector not in kept and start < left:
                    file.seek(start)
                    restored = old[: max(0, old_until - start)].ljust(SECTOR_SIZE, b"\0")
                    file.write(restored[: left - start])


def _exclusive(
    method: Callable[Concatenate["DiskLayer", Arguments], Result],
) -> Callable[Concatenate["DiskLayer", Arguments], Result]:
    """Make a method hold the layer's lock. Other calls only run while it waits for a fault."""

    @wraps(method)
    def locked(layer: "DiskLayer", /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        with layer.condition:
            return method(layer, *args, **kwargs)

    return locked


class DiskLayer:
    """A FUSE file system that passes calls to a backing folder, and simulates disk failures.

    Writes reach the backing folder at once. The overwritten content is saved until the next fsync,
    so that a simulated power failure can restore it.

    Unsynced file creations, renames and removals can be lost too. As in a journalling file system,
    those before a random point in time survive, and all later ones are undone.
    """

    use_ns = True  # tells mfusepy that timestamps are integer nanoseconds

    def __init__(self, root: Path) -> None:
        self._root = root
        self.failures = Failures()
        self.condition = threading.Condition()
        self._is_powered_off = False
        self._unsynced: dict[int, UnsyncedWrites] = {}  # by inode number
        self._changes: list[Callable[[], object]] = []  # undo functions for directory changes
        self._renamed_shm: set[str] = set()  # libfuse renames a file that is removed while open

    @_exclusive
    def fail(self, failures: Failures) -> None:
        """Change the failure settings, also for the calls that are waiting."""
        self.failures = failures
        self.condition.notify_all()

    @_exclusive
    def cut_power(self, seed: int, keep: float) -> None:
        """Simulate a power failure, after which all file system calls fail.

        `keep` is the fraction of unsynced data that survives.
        """
        self._is_powered_off = True
        self.fail(Failures())
        chance = Random(seed)
        for path in sorted(path for path in self._root.rglob("*") if path.is_file()):
            if unsynced := self._unsynced.get(path.stat().st_ino):
                unsynced.roll_back(path, chance, keep)
        kept = chance.randint(0, len(self._changes)) if keep > 0 else 0
        for undo in reversed(self._changes[kept:]):
            with suppress(FileNotFoundError):
                undo()
        self._commit_directory_changes()

    def init(self, path: str) -> None:
        """Start a thread that accepts disk fault requests. libfuse calls this after mounting."""
        listener = control.listen(AGENT_FOLDER / SOCKET)
        threading.Thread(target=answer, args=(self, listener), daemon=True).start()

    def getattr(self, path: str, fh: int | None = None) -> dict[str, int]:
        found = self._root.stat() if path == "/" else self._backing_path(path).lstat()
        names = ("st_mode", "st_nlink", "st_uid", "st_gid", "st_size", "st_blocks")
        times = ("st_atime", "st_mtime", "st_ctime")
        shown = {name: getattr(found, name) for name in names}
        return shown | {name: getattr(found, f"{name}_ns") for name in times}

    @_exclusive
    def chmod(self, path: str, mode: int) -> None:
        self._wait_while_stalled()
        self._backing_path(path).chmod(stat.S_IMODE(mode))

    @_exclusive
    def chown(self, path: str, uid: int, gid: int) -> None:
        self._wait_while_stalled()
        os.chown(self._backing_path(path), uid, gid)

    @_exclusive
    def utimens(self, path: str, times: tuple[int, int]) -> None:
        self._wait_while_stalled()
        os.utime(self._backing_path(path), ns=times)

    def readdir(self, path: str, fh: int) -> list[str]:
        names = sorted(entry.name for entry in self._backing_path(path).iterdir())
        return [".", "..", *(name for name in names if not name.startswith(REMOVED_PREFIX))]

    def statfs(self, path: str) -> dict[str, int]:
        found = os.statvfs(self._root)
        shown = {name: getattr(found, name) for name in dir(found) if name.startswith("f_")}
        return {**shown, "f_bfree": 0, "f_bavail": 0} if self.failures.full else shown

    @_exclusive
    def mkdir(self, path: str, mode: int) -> None:
        self._apply_failures("create", path, grows=True)
        self._backing_path(path).mkdir(mode)
        self._changes.append(self._backing_path(path).rmdir)

    @_exclusive
    def rmdir(self, path: str) -> None:
        self._wait_while_stalled()
        self._backing_path(path).rmdir()  # never rolled back

    @_exclusive
    def create(self, path: str, mode: int) -> int:
        self._apply_failures("create", path, grows=True)
        descriptor = os.open(self._backing_path(path), os.O_CREAT | os.O_EXCL | os.O_RDWR, mode)
        self._changes.append(self._backing_path(path).unlink)
        return descriptor

    def open(self, path: str, flags: int) -> int:
        return os.open(self._backing_path(path), os.O_RDWR)

    def release(self, path: str, fh: int) -> None:
        os.close(fh)

    @_exclusive
    def read(self, path: str, size: int, offset: int, fh: int) -> bytes:
        self._apply_failures("read", path)
        return os.pread(fh, size, offset)

    @_exclusive
    def write(self, path: str, data: bytes, offset: int, fh: int) -> int:
        self._apply_failures("write", path, grows=offset + len(data) > os.fstat(fh).st_size)
        self._save_old_sectors(fh, offset, len(data))
        return os.pwrite(fh, data, offset)

    @_exclusive
    def truncate(self, path: str, length: int, fh: int | None = None) -> None:
        now = self._backing_path(path).stat().st_size
        self._apply_failures("write", path, grows=length > now)
        with self._backing_path(path).open("r+b", buffering=0) as file:
            unsynced = self._save_old_sectors(file.fileno(), min(length, now), max(0, now - length))
            file.truncate(length)
            unsynced.shortest = min(unsynced.shortest, length)

    @_exclusive
    def fsync(self, path: str, datasync: int, fh: int) -> None:
        self._apply_failures("fsync", path)
        self._unsynced.pop(self._backing_path(path).stat().st_ino, None)
        self._commit_directory_changes()

    fsyncdir = fsync

    @_exclusive
    def unlink(self, path: str) -> None:
        self._wait_while_stalled()
        place = self._backing_path(path)
        removed = self._hide(place)
        self._renamed_shm.discard(path)
        self._changes.append(lambda: removed.rename(place))

    @_exclusive
    def rename(self, old: str, new: str) -> None:
        self._wait_while_stalled()
        source, target = self._backing_path(old), self._backing_path(new)
        removed = self._hide(target) if target.exists() else None
        source.rename(target)
        if old.endswith(SHM_SUFFIX):
            self._renamed_shm.add(new)

        def undo() -> None:
            target.rename(source)
            if removed is not None:
                removed.rename(target)

        self._changes.append(undo)

    def _backing_path(self, path: str) -> Path:
        if self._is_powered_off:
            raise OSError(errno.EIO, "simulated power failure")
        return self._root / path.lstrip("/")

    def _apply_failures(self, call: str, path: str, *, grows: bool = False) -> None:
        """Apply the simulated disk faults to a call on `path`: delay it, or raise EIO or ENOSPC.

        `grows` says that the call needs more disk space, and so fails on a full disk. SQLite's
        shared-memory file (-shm) is exempt from these delays and errors. Unlike a disk, FUSE writes
        it within munmap, so a delay would block every mmap of the process.
        """
        if path.endswith(SHM_SUFFIX) or path in self._renamed_shm:
            return
        self.condition.wait_for(lambda: not self.failures.delay_ms, self.failures.delay_ms / 1000)
        if call == "fsync":
            self.condition.wait_for(
                lambda: not self.failures.sync_delay_s, self.failures.sync_delay_s
            )
        self._wait_while_stalled()
        if self._is_powered_off or call in self.failures.failing:
            raise OSError(errno.EIO, "simulated disk error")
        if self.failures.full and grows:
            raise OSError(errno.ENOSPC, "the disk is full")

    def _wait_while_stalled(self) -> None:
        self.condition.wait_for(lambda: not self.failures.stalled)

    def _save_old_sectors(self, descriptor: int, offset: int, length: int) -> UnsyncedWrites:
        """Save the sectors that a write or truncation will change, for a simulated power cut.

        The power cut restores their content as of the last fsync.

        Return the record of everything that was saved for this file since its last fsync.
        """
        found = os.fstat(descriptor)
        new = UnsyncedWrites(found.st_size, shortest=found.st_size)
        unsynced = self._unsynced.setdefault(found.st_ino, new)
        behind = -(-(offset + length) // SECTOR_SIZE) if length else 0
        sectors = range(offset // SECTOR_SIZE, behind)
        content = os.pread(descriptor, len(sectors) * SECTOR_SIZE, sectors.start * SECTOR_SIZE)
        for index, sector in enumerate(sectors):
            old = content[index * SECTOR_SIZE : (index + 1) * SECTOR_SIZE]
            unsynced.sectors.setdefault(sector, old.ljust(SECTOR_SIZE, b"\0"))
        return unsynced

    def _commit_directory_changes(self) -> None:
        """Make all previous file creations, renames and removals survive a power failure.

        Removed and replaced files were kept under hidden names for a rollback, and are now deleted.
        """
        for removed in self._root.glob(f"{REMOVED_PREFIX}*"):
            removed.unlink()
        self._changes.clear()

    def _hide(self, path: Path) -> Path:
        return path.rename(self._root / f"{REMOVED_PREFIX}{path.stat().st_ino}")


def answer(layer: DiskLayer, listener: socket.socket) -> None:
    """Answer control requests forever: cut the power, or change or show the failure settings."""

    def perform() -> Failures:
        operation, arguments = control.read(connection)
        if operation == "cut_power":
            layer.cut_power(**arguments)
        elif operation == "fail":
            layer.fail(replace(layer.failures, **arguments))
        return layer.failures

    while True:
        connection, _ = listener.accept()
        with connection:
            control.reply(connection, perform)


def main() -> None:
    """Mount the file system, then serve it in the background."""
    from mfusepy import FUSE  # imported late, since it loads libfuse

    with suppress(OSError):  # a real disk does not wait for a processor, but corosync comes first
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))
    os.umask(0)
    behind = os.open(FOLDER, os.O_RDONLY | os.O_DIRECTORY)
    layer = DiskLayer(Path(f"/proc/self/fd/{behind}"))  # the backing folder, below the mount
    options = {"fsname": "lab-disk", "allow_other": True, "kernel_cache": True}
    timeouts = {"attr_timeout": CACHE_TIMEOUT_S, "entry_timeout": CACHE_TIMEOUT_S}
    FUSE(layer, FOLDER, **options, **timeouts)


if __name__ == "__main__":
    main()
