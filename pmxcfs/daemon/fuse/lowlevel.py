"""The connection to the kernel through libfuse's low-level API.

For each request, ``requests.c`` calls one of this module's callbacks with plain numbers and
strings.

This binding is a fallback, and a control in tests.
"""

import os
import struct
from collections.abc import Callable
from errno import EIO, ENOENT
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Final

from pmxcfs.core.errors import OperationError
from pmxcfs.core.log import get_logger
from pmxcfs.core.tree.entry import EntryType
from pmxcfs.daemon._libfuse import ffi, lib
from pmxcfs.daemon.fuse.attributes import (
    BLOCK_SIZE_BYTES,
    STATFS_NAME_BYTES,
    AttributeChanges,
    InodeId,
    Stat,
    StatVfs,
)
from pmxcfs.daemon.fuse.operations import PmxcfsOperations
from pmxcfs.daemon.fuse.requests import Handler, Reply, RequestRunner

if TYPE_CHECKING:
    from pmxcfs.daemon._libfuse import CData

log = get_logger("main")

_OPEN_OUT: Final = struct.Struct("=QI4x")
"""The kernel's ``fuse_open_out``: the handle, and flags."""
_DIRECT_IO: Final = 1


class LowlevelConnection:
    """The kernel connection through libfuse's low-level API; raises OSError if mounting fails."""

    def __init__(
        self, operations: PmxcfsOperations, mountpoint: Path, options: tuple[str, ...]
    ) -> None:
        if operations.is_strict:
            lib.pmxcfs_refuses_listxattr = True
        self._session = lib.pmxcfs_mount(os.fsencode(mountpoint), ",".join(options).encode())
        if self._session == ffi.NULL:
            raise OSError(ffi.errno, os.strerror(ffi.errno))
        self.requests = RequestRunner(operations, _send_errno, lib.pmxcfs_let_wait)

    async def serve(self) -> None:
        """Answer FUSE requests until stopped or unmounted."""
        answer_with(self.requests)
        take_request = partial(lib.pmxcfs_take_request, self._session)
        await self.requests.serve(lib.fuse_session_fd(self._session), take_request)

    def invalidate_attributes(self, number: InodeId) -> None:
        """Invalidate the attributes of an inode in the kernel."""
        error = -lib.pmxcfs_invalidate_attributes(self._session, number)
        if error > 0:
            raise OSError(error, os.strerror(error))

    def close(self) -> None:
        """Unmount the file system."""
        lib.pmxcfs_unmount(self._session)


# Replies


def _reply_entry(request: "CData", stat: Stat) -> None:
    _reply_data(request, stat.as_entry())


def _reply_attributes(request: "CData", stat: Stat) -> None:
    _reply_data(request, stat.as_attributes())


def _reply_created(request: "CData", stat: Stat) -> None:
    _reply_data(request, stat.as_entry() + _OPEN_OUT.pack(stat.number, _DIRECT_IO))


def _reply_opened(request: "CData", handle: int) -> None:
    _reply_data(request, _OPEN_OUT.pack(handle, _DIRECT_IO))


def _reply_done(request: "CData", result: None) -> None:
    _send_errno(request, 0)


def _reply_data(request: "CData", data: bytes) -> None:
    _send(request, data, len(data))


def _reply_statfs(request: "CData", numbers: StatVfs) -> None:
    lib.pmxcfs_reply_statfs(
        request,
        BLOCK_SIZE_BYTES,
        numbers.blocks,
        numbers.blocks_free,
        numbers.inodes,
        numbers.inodes_free,
        STATFS_NAME_BYTES,
    )


# Request callbacks. They use globals, since a process has only one mount at a time.

_requests: RequestRunner
_fs: PmxcfsOperations


def answer_with(requests: RequestRunner) -> None:
    """Set the global ``RequestRunner`` to which this module's libfuse callbacks pass requests."""
    global _requests, _fs
    _requests = requests
    _fs = requests.operations


def _run(request: "CData", name: str, reply: Reply, handler: Handler) -> None:
    _requests.run(request, name, reply, handler, _caller(request))


def _on_lookup(request: "CData", parent: InodeId, name: "CData") -> None:
    if _fs.descriptors.pins and _fs.must_delay_lookup(parent, _string(name)):
        _run(request, "lookup", _reply_entry, _fs.delayed_lookup(_string(name)))
    else:
        _requests.answer(request, "lookup", _reply_entry, _existing, parent, _string(name))


def _existing(parent: InodeId, name: bytes) -> Stat:
    stat = _fs.lookup(parent, name)
    if stat is None:
        raise OperationError(ENOENT)
    return stat


def _on_forget(number: InodeId, count: int) -> None:
    _fs.inodes.forget(number, count)


def _on_getattr(request: "CData", number: InodeId) -> None:
    _requests.answer(request, "getattr", _reply_attributes, _fs.getattr, number)


def _on_setattr(
    request: "CData",
    number: InodeId,
    fields: int,
    mode: int,
    uid: int,
    gid: int,
    size: int,
    mtime_s: int,
) -> None:
    wanted = AttributeChanges(
        mode=mode if fields & _MODE else None,
        uid=uid if fields & _UID else None,
        gid=gid if fields & _GID else None,
        size=size if fields & _SIZE else None,
        mtime_s=mtime_s if fields & _MTIME else None,
    )
    setting = _fs.setattr(number, wanted, _caller(request))
    _run(request, "setattr", _reply_attributes, setting)


def _on_readlink(request: "CData", number: InodeId) -> None:
    _requests.answer(request, "readlink", lib.fuse_reply_readlink, _fs.readlink, number)


def _on_mknod(request: "CData", parent: InodeId, name: "CData", mode: int) -> None:
    creating = _fs.create(parent, _string(name), mode, _caller(request))
    _run(request, "mknod", _reply_entry, creating)


def _on_mkdir(request: "CData", parent: InodeId, name: "CData") -> None:
    making = _fs.mkdir(parent, _string(name), _caller(request))
    _run(request, "mkdir", _reply_entry, making)


def _on_unlink(request: "CData", parent: InodeId, name: "CData") -> None:
    removing = _fs.remove(parent, _string(name), EntryType.FILE, _caller(request))
    _run(request, "unlink", _reply_done, removing)


def _on_rmdir(request: "CData", parent: InodeId, name: "CData") -> None:
    removing = _fs.remove(parent, _string(name), EntryType.DIRECTORY, _caller(request))
    _run(request, "rmdir", _reply_done, removing)


def _on_rename(
    request: "CData", parent: InodeId, name: "CData", to: InodeId, new_name: "CData", flags: int
) -> None:
    renaming = _fs.rename(parent, _string(name), to, _string(new_name), flags, _caller(request))
    _run(request, "rename", _reply_done, renaming)


def _on_open(request: "CData", number: InodeId) -> None:
    _requests.answer(request, "open", _reply_opened, _fs.open, number)


def _on_release(request: "CData", handle: int) -> None:
    _requests.answer(request, "release", _reply_done, _fs.descriptors.release, handle)


def _on_read(request: "CData", handle: int, size: int, offset: int, is_direct: int) -> None:
    read = _fs.descriptors.read
    _requests.answer(request, "read", _reply_data, read, handle, offset, size, bool(is_direct))


def _on_write(
    request: "CData", handle: int, data: "CData", size: int, offset: int, flags: int
) -> None:
    caller, appends = _caller(request), bool(flags & os.O_APPEND)
    if flags & os.O_DSYNC:
        syncing = _fs.write_and_sync(handle, offset, ffi.unpack(data, size), appends, caller)
        _requests.run_in_task(request, "write", lib.fuse_reply_write, syncing, caller)
    else:
        writing = _fs.write(handle, offset, ffi.unpack(data, size), appends, caller)
        _requests.run(request, "write", lib.fuse_reply_write, writing, caller)


def _on_fsync(request: "CData", handle: int) -> None:
    _requests.run_in_task(request, "fsync", _reply_done, _fs.fsync(handle), _caller(request))


def _on_opendir(request: "CData", number: InodeId) -> None:
    _requests.answer(request, "opendir", lib.pmxcfs_reply_open, _fs.listings.open, number)


def _on_readdir(request: "CData", handle: int, size: int, offset: int) -> None:
    _requests.answer(request, "readdir", _reply_data, _fs.listings.read, handle, offset, size)


def _on_releasedir(request: "CData", handle: int) -> None:
    _requests.answer(request, "releasedir", _reply_done, _fs.listings.release, handle)


def _on_fsyncdir(request: "CData") -> None:
    _requests.run_in_task(request, "fsyncdir", _reply_done, _fs.fsyncdir(), _caller(request))


def _on_statfs(request: "CData") -> None:
    _requests.answer(request, "statfs", _reply_statfs, _fs.statfs)


def _on_create(request: "CData", parent: InodeId, name: "CData", mode: int, flags: int) -> None:
    creating = _fs.create(parent, _string(name), mode, _caller(request), flags)
    _run(request, "create", _reply_created, creating)


def _on_interrupt(request: "CData") -> None:
    _requests.on_interrupt(request)


def _on_error(kind: type[BaseException], error: BaseException, trace: TracebackType) -> None:
    """Reply EIO to the kernel if a libfuse callback raises before the request's handler runs."""
    log.error("a callback of libfuse failed", exc_info=error)
    lib.pmxcfs_refuse_given(EIO)


def _on_notification_error(
    kind: type[BaseException], error: BaseException, trace: TracebackType
) -> None:
    log.critical("a callback of libfuse failed", exc_info=error)


_string: "Final[Callable[[CData], bytes]]" = ffi.string
_send: "Final[Callable[[CData, bytes, int], int]]" = lib.fuse_reply_buf
_send_errno: "Final[Callable[[CData, int], int]]" = lib.fuse_reply_err
_caller: "Final[Callable[[CData], int]]" = lib.pmxcfs_caller
_MODE: Final[int] = lib.FUSE_SET_ATTR_MODE
_UID: Final[int] = lib.FUSE_SET_ATTR_UID
_GID: Final[int] = lib.FUSE_SET_ATTR_GID
_SIZE: Final[int] = lib.FUSE_SET_ATTR_SIZE
_MTIME: Final[int] = lib.FUSE_SET_ATTR_MTIME

_REQUEST_CALLBACKS = (
    _on_lookup,
    _on_getattr,
    _on_setattr,
    _on_readlink,
    _on_mknod,
    _on_mkdir,
    _on_unlink,
    _on_rmdir,
    _on_rename,
    _on_open,
    _on_release,
    _on_read,
    _on_write,
    _on_fsync,
    _on_opendir,
    _on_readdir,
    _on_releasedir,
    _on_fsyncdir,
    _on_statfs,
    _on_create,
)
for _callback in _REQUEST_CALLBACKS:
    ffi.def_extern(name=f"pmxcfs{_callback.__name__}", onerror=_on_error)(_callback)
for _notification in (_on_forget, _on_interrupt):
    ffi.def_extern(name=f"pmxcfs{_notification.__name__}", onerror=_on_notification_error)(
        _notification
    )
