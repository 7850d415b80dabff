"""Prepares the mount point: removes a dead mount, and moves aside files that a mount would hide.

While no daemon runs, ``/etc/pve`` is an ordinary writable directory, which administrators' repair
scripts rely on. Files written there end up on the host's disk, where the next mount would hide
them. So the daemon moves such files aside at startup.
"""

import ctypes
import fcntl
import os
import shutil
import signal
import stat
import struct
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from errno import EBUSY, ECONNABORTED, ENOTCONN, EPERM, EXDEV
from pathlib import Path

from pmxcfs.core.host.files import mount_on
from pmxcfs.core.log import get_logger

log = get_logger("main")

NAMES_SHOWN_MAX = 5
FOUND_PREFIX = "found-below-mount-"

_GET_FLAGS, _SET_FLAGS, _IMMUTABLE = 0x80086601, 0x40086602, 0x10
"""FS_IOC_GETFLAGS, FS_IOC_SETFLAGS and FS_IMMUTABLE_FL; see ioctl_iflags(2)."""

_MNT_DETACH = 2

_libc = ctypes.CDLL(None, use_errno=True)


class MountError(Exception):
    """The file system cannot be mounted; the message gives the directory and the reason."""


def prepare(directory: Path, *, may_have_files: bool = False) -> Path:
    """Prepare a directory for use as a mount point; return its real path.

    A dead mount left by a crashed daemon is detached, and a missing directory is created. This
    blocks if a hanging mount is in the way.

    Raises:
        MountError: the directory is in use or cannot be created, or it is not empty and
            ``may_have_files`` is false.
    """
    mountpoint = directory.resolve()
    while mount_on(mountpoint) is not None and is_dead(mountpoint):
        log.info(
            "removing the dead mount left behind by a previous pmxcfs process",
            mountpoint=str(mountpoint),
        )
        detach(mountpoint)
    try:
        mountpoint.mkdir(0o750, exist_ok=True)
        with os.scandir(mountpoint) as names:
            first = next(names, None)
    except OSError as error:
        raise MountError(f"cannot mount on {mountpoint}: {error.strerror}") from error
    if first is not None and mount_on(mountpoint) is not None:
        raise MountError(f"another file system is already mounted on {mountpoint}")
    if first is not None and not may_have_files:
        raise MountError(f"mountpoint is not empty: {mountpoint} contains {first.name!r}")
    return mountpoint


def detach(mountpoint: Path) -> None:
    """Unmount lazily (MNT_DETACH); programs that use the mount keep their open files.

    Raises:
        MountError: the kernel refused.
    """
    if _libc.umount2(os.fsencode(mountpoint), _MNT_DETACH):
        reason = os.strerror(ctypes.get_errno())
        if mount_on(mountpoint) is not None:  # at a shutdown, systemd may have been quicker
            raise MountError(f"cannot unmount {mountpoint}: {reason}")


def is_dead(mountpoint: Path) -> bool:
    """Whether the FUSE daemon behind a mount has exited. Blocks as long as the mount hangs."""
    try:
        os.statvfs(mountpoint)  # stat might be answered from the kernel's cache
    except OSError as error:
        return error.errno in (ENOTCONN, ECONNABORTED)
    return False


@contextmanager
def keep_reachable(mountpoint: Path) -> Iterator[Path]:
    """Keep the directory underneath a mount point accessible; call this before mounting.

    Yield a /proc/self/fd path to the directory, which still works once the mount covers it.
    """
    descriptor = os.open(mountpoint, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield Path(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


def move_hidden_files(below: Path, mountpoint: Path, into: Path) -> None:
    """Move all files that a mount hides into a new subdirectory of ``into``.

    Call this after mounting. Only root can read the subdirectory. Files that cannot be moved stay
    hidden, and their names are logged.

    Args:
        below: a path to the directory underneath the mount, from ``keep_reachable``.
    """
    _make_mutable(below)
    names = sorted(os.listdir(below))  # noqa: PTH208  (only the names)
    if names:
        _move_aside(below, names, mountpoint, into)


def _make_mutable(directory: Path) -> None:
    """Remove the immutable attribute (``chattr +i``) from the mount point directory.

    Earlier releases set this attribute to prevent writes to the unmounted directory.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        (flags,) = struct.unpack("i", fcntl.ioctl(descriptor, _GET_FLAGS, bytes(4)))
        # The package's prerm script sets it too: on removal, and before some downgrades.
        if flags & _IMMUTABLE:
            fcntl.ioctl(descriptor, _SET_FLAGS, struct.pack("i", flags & ~_IMMUTABLE))
    except OSError as error:
        if error.errno == EPERM:  # other errors mean that the file system has no such attribute
            log.info(
                "cannot remove the immutable attribute from the mount point", error=error.strerror
            )
    finally:
        os.close(descriptor)


def _move_aside(below: Path, names: Sequence[str], mountpoint: Path, into: Path) -> None:
    date = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    errors: dict[str, OSError] = {}
    try:
        kept = Path(tempfile.mkdtemp(prefix=f"{FOUND_PREFIX}{date}-", dir=into))
    except OSError as error:
        errors = dict.fromkeys(names, error)
    else:
        for name in names:
            try:
                _move(below / name, kept / name)
            except OSError as error:
                errors[name] = error
        with suppress(OSError):
            kept.rmdir()  # if it is empty
    if errors:
        log.warning(
            "files were written while nothing was mounted on the mount point, and they cannot be "
            "moved aside: the mount hides them, and pmxcfs will try again at its next start",
            mountpoint=mountpoint,
            files=abbreviate_names(list(errors)),
            error=str(next(iter(errors.values()))),
        )
    if moved := [name for name in names if name not in errors]:
        log.warning(
            "files were written while nothing was mounted on the mount point, and have been moved "
            "aside. Copy any that you need back into the mounted file system",
            mountpoint=mountpoint,
            files=abbreviate_names(moved),
            kept=str(kept),
        )


def _move(source: Path, target: Path) -> None:
    """Move a file or directory of any type, also to another file system."""
    try:
        source.rename(target)
    except OSError as error:
        if error.errno != EXDEV:
            raise
        _move_by_copying(source, target)


def _move_by_copying(source: Path, target: Path) -> None:
    """Move a file or directory to another file system, by copying and then removing it.

    If a file may be open for writing, it is copied but not removed, and OSError is raised.
    """
    found = source.lstat()
    if stat.S_ISDIR(found.st_mode):
        target.mkdir(stat.S_IMODE(found.st_mode))
        for child in list(source.iterdir()):
            with suppress(OSError):  # the file stays, and rmdir reports that
                _move(child, target / child.name)
        source.rmdir()
        return
    is_open = stat.S_ISREG(found.st_mode) and _may_be_open_for_writing(source)
    if stat.S_ISREG(found.st_mode) or stat.S_ISLNK(found.st_mode):
        shutil.copy2(source, target, follow_symlinks=False)
    else:
        os.mknod(target, found.st_mode, found.st_rdev)
    if is_open:  # later writes would be lost if the file were removed
        raise OSError(EBUSY, "a program may still have the file open for writing", source.name)
    source.unlink()


def _may_be_open_for_writing(path: Path) -> bool:
    """Return False only if it is certain that no process has a file open for writing."""
    with path.open("rb") as file:
        # Another open would break the lease with SIGIO, which ends a process. SIGURG is ignored.
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
        try:
            # The kernel refuses a read lease while the file is open for writing. It also does so
            # if leases are disabled, or without CAP_LEASE for the file of another user.
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        except OSError:
            return True
    return False


def abbreviate_names(names: Sequence[str], at_most: int = NAMES_SHOWN_MAX) -> str:
    """Format a list of names for a message: the first ``at_most``, then a count of the rest."""
    shown = ", ".join(names[:at_most])
    more = len(names) - at_most
    return f"{shown} and {more} more" if more > 0 else shown
