"""Mounts, serves and unmounts the file system, through pyfuse3 or libfuse's low-level API.

Both bindings have global state, so a process can only have one mount at a time.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from errno import ENOEXEC
from functools import partial
from math import inf
from pathlib import Path
from typing import Protocol

import trio

from pmxcfs.core.host.files import mount_on
from pmxcfs.core.host.mountpoint import (
    MountError,
    detach,
    keep_reachable,
    move_hidden_files,
    prepare,
)
from pmxcfs.core.log import get_logger
from pmxcfs.core.options import FuseBinding
from pmxcfs.daemon._libfuse import lib
from pmxcfs.daemon.fuse.attributes import InodeId
from pmxcfs.daemon.fuse.operations import PmxcfsOperations
from pmxcfs.daemon.fuse.requests import RequestRunner
from pmxcfs.daemon.loop.threads import in_thread

log = get_logger("main")

OPTIONS = ("allow_other", "default_permissions", "fsname=/dev/fuse")

INTERFACE = 18
"""The version of the C interface, as in ``session.c``. Increment both if a signature changes."""

MOUNT_PROGRAM = Path("/bin/mount")
"""libfuse 3.17 and later run this program, which small container images may lack."""

PREPARATION_S_MAX = 10
ANSWERING_S_MAX = 2
"""How long pending requests get to finish before the file system is unmounted."""
UNMOUNT_S_MAX = 5


class MountLostError(MountError):
    """The kernel has closed the FUSE connection, although the file system was not unmounted."""


class KernelConnection(Protocol):
    """A FUSE mount's connection to the kernel, through either libfuse directly or pyfuse3."""

    requests: RequestRunner

    async def serve(self) -> None:
        """Answer FUSE requests until ``requests`` is stopped and no request is pending."""

    def invalidate_attributes(self, number: InodeId) -> None:
        """Invalidate the attributes of an inode in the kernel. It never blocks."""

    def close(self) -> None:
        """Unmount the file system, unless it is already unmounted."""


class Mount:
    """A mounted file system. The kernel's requests wait until ``serve`` is called."""

    def __init__(self, connection: KernelConnection, mountpoint: Path) -> None:
        self._connection = connection
        self._mountpoint = mountpoint
        self._mount = mount_on(mountpoint)
        self._is_stopping = False
        self._serving_scope: trio.CancelScope | None = None

    async def serve(self) -> None:
        """Answer FUSE requests until stopped or unmounted.

        When stopped or cancelled, pending requests get up to ``ANSWERING_S_MAX`` to finish.

        Raises:
            MountLostError: the kernel closed the FUSE connection without an unmount, so the mount
                still exists, but no longer works.
        """
        if self._is_stopping:
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._stop_when_cancelled)
            with trio.CancelScope(shield=True) as self._serving_scope:
                await self._connection.serve()
            if self._serving_scope.cancelled_caught:
                log.warning(
                    "file system requests are still pending at shutdown: failing them with EINTR"
                )
            self._serving_scope = None
            has_ended_by_itself = not self._is_stopping
            nursery.cancel_scope.cancel()
        if has_ended_by_itself and self.is_mounted:
            raise MountLostError(
                f"the FUSE connection of {self._mountpoint} was closed without an "
                "unmount: it was aborted through /sys/fs/fuse/connections"
            )

    @property
    def is_mounted(self) -> bool:
        """Whether this file system is still the topmost mount on its mount point."""
        return self._mount is not None and mount_on(self._mountpoint) == self._mount

    def stop(self) -> None:
        """Stop reading new FUSE requests, and let ``serve`` return."""
        self._is_stopping = True
        if self._serving_scope is not None:
            self._serving_scope.deadline = trio.current_time() + ANSWERING_S_MAX
            self._connection.requests.stop()

    async def _stop_when_cancelled(self) -> None:
        try:
            await trio.sleep_forever()
        finally:
            self.stop()


@asynccontextmanager
async def open_mount(
    operations: PmxcfsOperations,
    mountpoint: Path,
    binding: FuseBinding = FuseBinding.PYFUSE3,
    *,
    moves_files_to: Path | None = None,
) -> AsyncIterator[Mount]:
    """Mount the file system for the duration of the block.

    Mounting fails if the mount point is not empty, unless ``moves_files_to`` specifies a directory
    to move its contents to.

    Raises:
        MountError: the directory is unsuitable as a mount point, or the kernel refused.
    """
    mountpoint = await _prepare(mountpoint, may_have_files=moves_files_to is not None)
    try:
        with keep_reachable(mountpoint) as below:
            connection = _connect(binding, operations, mountpoint)
            if moves_files_to is not None:  # after mounting, so that no program can add more files
                move_hidden_files(below, mountpoint, moves_files_to)
    except OSError as error:
        raise MountError(f"cannot mount on {mountpoint}: {error.strerror}") from error
    mount = Mount(connection, mountpoint)
    operations.inodes.notify = connection.invalidate_attributes
    try:
        yield mount
    finally:
        log.info("teardown filesystem")
        operations.inodes.notify = None
        await _unmount(mountpoint, mount, connection)


def _connect(
    binding: FuseBinding, operations: PmxcfsOperations, mountpoint: Path
) -> KernelConnection:
    """Mount with a binding, which is only imported now; raise OSError if that fails."""
    if getattr(lib, "PMXCFS_INTERFACE", 0) != INTERFACE:
        raise OSError(
            ENOEXEC,
            "the C extension _libfuse was built from a different version of the source: "
            "to rebuild it, run make setup",
        )
    try:
        if binding is FuseBinding.LOWLEVEL:
            from pmxcfs.daemon.fuse.lowlevel import LowlevelConnection

            return LowlevelConnection(operations, mountpoint, OPTIONS)
        from pmxcfs.daemon.fuse.pyfuse3_binding import Pyfuse3Connection

        return Pyfuse3Connection(operations, mountpoint, OPTIONS)
    except ImportError as error:
        raise OSError(ENOEXEC, f"{error}: install it, or use --fuse-binding=lowlevel") from error
    except OSError as error:
        if not MOUNT_PROGRAM.exists():  # errno is misleading in this case
            error.strerror = (
                f"libfuse needs {MOUNT_PROGRAM}, which is missing. Install the package mount"
            )
        raise


async def _prepare(mountpoint: Path, *, may_have_files: bool) -> Path:
    prepared = partial(prepare, mountpoint, may_have_files=may_have_files)
    # Without a mount nothing can hang here, however slow the host is.
    with trio.move_on_after(inf if mount_on(mountpoint) is None else PREPARATION_S_MAX):
        return await in_thread(prepared, abandon_on_cancel=True)
    raise MountError(f"the file system mounted on {mountpoint} is not responding")


async def _unmount(mountpoint: Path, mount: Mount, connection: KernelConnection) -> None:
    """Unmount the file system within ``UNMOUNT_S_MAX``, even if this task is cancelled."""
    with trio.CancelScope(shield=True, deadline=trio.current_time() + UNMOUNT_S_MAX):
        await in_thread(_close, mountpoint, mount, connection, abandon_on_cancel=True)
        return
    log.error(
        "unmounting takes too long, giving up: the mount may remain", mountpoint=str(mountpoint)
    )


def _close(mountpoint: Path, mount: Mount, connection: KernelConnection) -> None:
    """Close the FUSE connection to the kernel, which normally also unmounts the file system.

    If the mount is still there afterwards, it is unmounted lazily, so that no dead mount remains.
    """
    connection.close()
    if mount.is_mounted:
        detach(mountpoint)
