"""The connection to the kernel through pyfuse3, whose workers ``pyfuse3_workers`` runs.

pyfuse3 omits some of the kernel's information, which this module works around:

- A read or write has no inode, open flags or pid. So they are saved in the file handle at OPEN.
- A LOOKUP reply has one field for both the FUSE node id and ``st_ino``, see ``_entry``.
- Setting the mtime to "now" looks like setting an explicit time, see ``_mtime_s``.
"""

import ctypes
import os
import stat
from collections.abc import Callable, Sequence
from errno import EIO, ENOENT, ENOTEMPTY, EOPNOTSUPP
from pathlib import Path
from time import perf_counter_ns
from typing import Any, Final

import pyfuse3
from pyfuse3 import EntryAttributes, FileInfo, FUSEError, RequestContext

from pmxcfs.errors import OperationError
from pmxcfs.fuse.attributes import BLOCK_SIZE_BYTES, NANOSECONDS, STATFS_NAME_BYTES, InodeId, Stat
from pmxcfs.fuse.operations import AttributeChanges, PmxcfsOperations
from pmxcfs.fuse.pyfuse3_workers import Workers
from pmxcfs.fuse.requests import Handler, RequestRunner, errno_of
from pmxcfs.loop.coroutines import Future
from pmxcfs.process.procfs import PROC, process_of
from pmxcfs.tree.entry import EntryType

_REQUESTS: Final = """
    create forget fsync fsyncdir getattr listxattr lookup mkdir mknod open opendir read readdir
    readlink release releasedir rename rmdir setattr statfs unlink write
"""
"""The requests that have a handler. pyfuse3 answers all others with ENOSYS."""

_invalidate: Final[Callable[[Any, bool], None]] = pyfuse3.invalidate_inode
_add_to_listing: Final[Callable[[Any, Any, EntryAttributes, int], bool]] = pyfuse3.readdir_reply


class Pyfuse3Connection:
    """The kernel connection through pyfuse3; raises OSError if mounting fails."""

    def __init__(
        self, operations: PmxcfsOperations, mountpoint: Path, options: tuple[str, ...]
    ) -> None:
        self._workers = Workers()
        self._requests = RequestRunner(operations, _refuse)
        # A compiled class cannot inherit from pyfuse3's.
        handlers, table = _Handlers(self._requests, self._workers), pyfuse3.Operations()
        vars(table).update({name: getattr(handlers, name) for name in _REQUESTS.split()})
        table.supports_dot_lookup = table.enable_writeback_cache = False
        errno_location = ctypes.CDLL(None)["__errno_location"]
        errno_location.restype = ctypes.POINTER(ctypes.c_int)
        c_errno = errno_location()
        try:
            pyfuse3.init(table, str(mountpoint), set(options))
        except RuntimeError as error:  # it does not say why
            errno = c_errno[0] or EIO
            raise OSError(errno, os.strerror(errno)) from error
        try:
            self._workers.check()
        except OSError:
            pyfuse3.close(unmount=True)
            raise

    async def serve(self) -> None:
        """Answer FUSE requests until stopped or unmounted."""
        self._workers.start()
        try:
            await self._requests.serve(self._workers.descriptor, self._workers.take_request)
        finally:
            self._workers.notify_closing(self._workers.descriptor)

    def stop(self) -> None:
        """Stop reading new FUSE requests from the kernel."""
        self._requests.stop()

    def invalidate_attributes(self, number: InodeId) -> None:
        """Invalidate the attributes of an inode in the kernel."""
        _invalidate(number, True)

    def close(self) -> None:
        """Close the connection. The caller unmounts, since pyfuse3 would hold the GIL for that."""
        pyfuse3.close(unmount=False)


class _OpenFile:
    """An open file handle. All its writes are attributed to the process that opened it."""

    __slots__ = ("appends", "number", "opener")

    def __init__(self, number: InodeId, flags: int, opener: int) -> None:
        self.number = number
        self.appends = bool(flags & os.O_APPEND)
        self.opener = opener


class _Handlers:
    """Translates pyfuse3's calls for ``PmxcfsOperations``. They may only raise FUSEError."""

    def __init__(self, requests: RequestRunner, workers: Workers) -> None:
        self._requests = requests
        self._workers = workers
        self._fs = requests.operations
        self._files: dict[int, _OpenFile] = {}
        self._directory_openers: dict[int, int] = {}
        self._last_handle = self._last_thread = self._last_process = 0
        self._missing = EntryAttributes()  # the id 0 means ENOENT, without an exception
        self._missing.entry_timeout = 0

    # Each read of a file causes these three requests, so they avoid the overhead of ``_answer``.

    async def lookup(self, parent: InodeId, name: bytes, ctx: RequestContext) -> EntryAttributes:
        began_ns, self._workers.expects_more = perf_counter_ns(), True
        try:
            shown = self._fs.lookup(parent, name)
            entry = self._missing if shown is None else _entry(shown)
        except Exception as error:
            raise self._refusal("lookup", began_ns, error) from None
        self._requests.count("lookup", began_ns, ENOENT if shown is None else 0)
        return entry

    async def open(self, number: InodeId, flags: int, ctx: RequestContext) -> FileInfo:
        if flags & os.O_TRUNC:
            await self._run(
                "open", self._fs.setattr(number, AttributeChanges(size=0), ctx.pid), ctx.pid
            )
        else:
            began_ns, self._workers.expects_more = perf_counter_ns(), True
            try:
                self._fs.inodes.get(number)
            except Exception as error:
                raise self._refusal("open", began_ns, error) from None
            self._requests.count("open", began_ns, 0)
        handle = self._new_handle(number, flags, ctx.pid)
        if self._fs.is_strict:
            handle.direct_io = True  # the kernel then refuses a shared mmap
        return handle

    async def release(self, fh: int) -> None:
        began_ns, self._workers.expects_more = perf_counter_ns(), True
        del self._files[fh]
        self._requests.count("release", began_ns, 0)

    async def forget(self, inode_list: Sequence[tuple[InodeId, int]]) -> None:
        for number, lookups in inode_list:
            self._fs.inodes.forget(number, lookups)

    async def getattr(self, number: InodeId, ctx: RequestContext) -> EntryAttributes:
        return _attributes(self._answer("getattr", self._fs.getattr, number))

    async def setattr(
        self,
        number: InodeId,
        attr: EntryAttributes,
        fields: pyfuse3.SetattrFields,
        fh: int | None,
        ctx: RequestContext,
    ) -> EntryAttributes:
        setting = self._set_attributes(number, attr, fields, ctx.pid)
        return _attributes(await self._run("setattr", setting, ctx.pid))

    async def _set_attributes(
        self, number: InodeId, attr: EntryAttributes, fields: pyfuse3.SetattrFields, caller: int
    ) -> Stat:
        shown = self._fs.inodes.attributes(self._fs.inodes.get(number))
        wanted = AttributeChanges(
            mode=attr.st_mode if fields.update_mode else None,
            uid=attr.st_uid if fields.update_uid else None,
            gid=attr.st_gid if fields.update_gid else None,
            size=attr.st_size if fields.update_size else None,
            mtime_s=_mtime_s(attr, shown) if fields.update_mtime else None,
        )
        return await self._fs.setattr(number, wanted, caller)

    async def readlink(self, number: InodeId, ctx: RequestContext) -> object:
        return self._answer("readlink", self._fs.readlink, number)

    async def statfs(self, ctx: RequestContext) -> pyfuse3.StatvfsData:
        usage, numbers = self._answer("statfs", self._fs.statfs), pyfuse3.StatvfsData()
        numbers.f_bsize = numbers.f_frsize = BLOCK_SIZE_BYTES
        numbers.f_blocks, numbers.f_files = usage.blocks, usage.inodes
        numbers.f_bfree = numbers.f_bavail = usage.blocks_free
        numbers.f_ffree = numbers.f_favail = usage.inodes_free
        numbers.f_namemax = STATFS_NAME_BYTES
        return numbers

    async def opendir(self, number: InodeId, ctx: RequestContext) -> int:
        handle: int = self._answer("opendir", self._fs.opendir, number)
        self._directory_openers[handle] = ctx.pid
        return handle

    async def readdir(self, fh: int, start_id: int, token: object) -> None:
        self._answer("readdir", self._list, fh, start_id, token)

    async def releasedir(self, fh: int) -> None:
        del self._directory_openers[fh]
        self._answer("releasedir", self._fs.releasedir, fh)

    async def mkdir(
        self, parent: InodeId, name: bytes, mode: int, ctx: RequestContext
    ) -> EntryAttributes:
        return _entry(await self._run("mkdir", self._fs.mkdir(parent, name, ctx.pid), ctx.pid))

    async def rmdir(self, parent: InodeId, name: bytes, ctx: RequestContext) -> None:
        await self._run("rmdir", self._remove_directory(parent, name, ctx.pid), ctx.pid)

    async def _remove_directory(self, parent: InodeId, name: bytes, caller: int) -> None:
        if self._fs.is_strict and self._has_open_orphan(parent, name):
            raise OperationError(ENOTEMPTY)
        await self._fs.remove(parent, name, EntryType.DIRECTORY, caller)

    async def unlink(self, parent: InodeId, name: bytes, ctx: RequestContext) -> None:
        await self._run("unlink", self._fs.remove(parent, name, EntryType.FILE, ctx.pid), ctx.pid)

    async def rename(
        self, old: InodeId, name: bytes, to: InodeId, new: bytes, flags: int, ctx: RequestContext
    ) -> None:
        await self._run("rename", self._fs.rename(old, name, to, new, flags, ctx.pid), ctx.pid)

    async def mknod(
        self, parent: InodeId, name: bytes, mode: int, rdev: int, ctx: RequestContext
    ) -> EntryAttributes:
        creating = self._fs.create(parent, name, mode, ctx.pid)
        return _entry(await self._run("mknod", creating, ctx.pid))

    async def create(
        self, parent: InodeId, name: bytes, mode: int, flags: int, ctx: RequestContext
    ) -> tuple[FileInfo, EntryAttributes]:
        made: Stat = await self._run(
            "create", self._fs.create(parent, name, mode, ctx.pid), ctx.pid
        )
        return self._new_handle(made.number, flags, ctx.pid), _entry(made)

    async def read(self, fh: int, off: int, size: int) -> object:
        return self._answer("read", self._fs.read, self._files[fh].number, off, size)

    async def write(self, fh: int, off: int, buf: bytes) -> object:
        file = self._files[fh]
        writing = self._fs.write(file.number, off, buf, file.appends, file.opener)
        return await self._run("write", writing, file.opener)

    async def listxattr(self, number: InodeId, ctx: RequestContext) -> list[bytes]:
        if self._fs.is_strict:
            raise FUSEError(EOPNOTSUPP)
        return []

    async def fsync(self, fh: int, datasync: bool) -> None:
        file = self._files[fh]
        await self._run_in_task("fsync", self._fs.fsync(file.number), file.opener)

    async def fsyncdir(self, fh: int, datasync: bool) -> None:
        await self._run_in_task("fsyncdir", self._fs.fsyncdir(), self._directory_openers[fh])

    def _has_open_orphan(self, parent: InodeId, name: bytes) -> bool:
        """Whether a deleted file of a directory is still open. The C daemon only hides it."""
        inodes = self._fs.inodes
        prefix = inodes.directory(parent).below(name) + b"/"
        files = (inodes.file(opened.number) for opened in self._files.values())
        return any(file.is_orphan and file.path.startswith(prefix) for file in files)

    def _new_handle(self, number: InodeId, flags: int, thread: int) -> FileInfo:
        if flags & os.O_ACCMODE and thread != self._last_thread:  # it may end before the write
            self._last_thread, self._last_process = thread, process_of(PROC, thread)[1]
        opener = self._last_process if thread == self._last_thread else thread
        self._last_handle += 1
        self._files[self._last_handle] = _OpenFile(number, flags, opener)
        return FileInfo(self._last_handle)  # with keep_cache

    def _list(self, handle: int, offset: int, token: object) -> None:
        """Add directory entries to a READDIRPLUS reply until its buffer is full.

        Each entry except ``.`` and ``..`` increments its inode's lookup count, as a LOOKUP does.
        """
        (directory, listing), inodes = self._fs.readdir(handle, offset), self._fs.inodes
        for index in range(offset, len(listing.names)):
            name = listing.names[index]
            if index < 2:
                dot = (directory.parent or directory) if index else directory
                _add_to_listing(token, name, _attributes(inodes.attributes(dot)), index + 1)
                continue
            found = inodes.lookup(directory, name, is_listed=True)
            if found is not None and not _add_to_listing(token, name, _entry(found), index + 1):
                inodes.forget(found.number, 1)
                break

    def _answer(self, name: str, handler: Callable[..., object], *arguments: object) -> Any:  # noqa: ANN401
        """Return the result of a request that never waits."""
        began_ns, self._workers.expects_more = perf_counter_ns(), True
        try:
            result = handler(*arguments)
        except Exception as error:
            raise self._refusal(name, began_ns, error) from None
        self._requests.count(name, began_ns, 0)
        return result

    def _refusal(self, name: str, began_ns: int, error: Exception) -> FUSEError:
        errno = errno_of(error)
        self._requests.count(name, began_ns, errno)
        return FUSEError(errno)

    def _run(self, name: str, handler: Handler, caller: int) -> Future[Any]:
        """Start a request that may wait for corosync. Its worker waits for the result."""
        self._workers.clear_alarm()
        result: Future[Any] = Future()
        self._requests.run(result, name, _reply, handler, caller)
        return result

    def _run_in_task(self, name: str, handler: Handler, caller: int) -> Future[Any]:
        result: Future[Any] = Future()
        self._requests.run_in_task(result, name, _reply, handler, caller)
        return result


def _reply(request: Future[Any], result: object) -> None:
    request.set(result)


def _refuse(request: Future[Any], errno: int) -> None:
    request.fail(FUSEError(errno))


def _mtime_s(wanted: EntryAttributes, shown: Stat) -> int:
    """Return the mtime that a SETATTR request should set, in whole seconds.

    This is the time in ``wanted``, rounded down. If that time is less than half a second before a
    directory's current mtime (in ``shown``), the directory keeps its mtime.
    """
    mtime_s, nanoseconds = divmod(int(wanted.st_mtime_ns), NANOSECONDS)
    # For ``touch``, pyfuse3 reports the kernel's coarse clock, which lags behind the daemon's.
    # Renewing a lock directory would then fail, since a lock's mtime must not decrease. So a time
    # less than half a second before the current mtime is rounded up to that mtime.
    lags = nanoseconds > NANOSECONDS // 2 and mtime_s + 1 == shown.mtime_s
    return shown.mtime_s if lags and stat.S_ISDIR(shown.st_mode) else mtime_s


def _attributes(shown: Stat) -> EntryAttributes:
    """Return the attributes for a reply. Don't change them: they are kept for the next one."""
    attributes: EntryAttributes | None = shown.converted
    if attributes is None:
        attributes = shown.converted = _converted(shown, shown.st_ino, shown.timeout_s)
    return attributes


def _entry(shown: Stat) -> EntryAttributes:
    """Return the attributes for a reply that gives the kernel an id, in ``st_ino``.

    If the id is another number, the attributes expire at once, so that GETATTR corrects them.
    """
    return (
        _attributes(shown) if shown.number == shown.st_ino else _converted(shown, shown.number, 0)
    )


def _converted(shown: Stat, st_ino: int, timeout_s: int) -> EntryAttributes:
    attributes = EntryAttributes()
    attributes.st_ino, attributes.st_gid = st_ino, shown.st_gid
    attributes.st_mode, attributes.st_nlink = shown.st_mode, shown.st_nlink
    attributes.st_size, attributes.st_blocks = shown.st_size, shown.st_blocks
    attributes.st_atime_ns = attributes.st_ctime_ns = shown.mtime_s * NANOSECONDS
    attributes.st_mtime_ns = shown.mtime_s * NANOSECONDS + shown.nanoseconds
    attributes.attr_timeout, attributes.entry_timeout = timeout_s, shown.name_timeout_s
    return attributes
