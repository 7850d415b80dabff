"""The connection to the kernel through pyfuse3, with a task for each request.

pyfuse3 omits some of the kernel's information, which this module works around:

- A write has no open flags and no pid. So both are saved in the file handle at OPEN.
- A LOOKUP reply has one field for both the FUSE node id and ``st_ino``, which differ in pmxcfs. The
  field gets the node id. The reply's attributes expire at once, so GETATTR corrects ``st_ino``.
- Interrupts are not reported. So the signals of waiting callers are polled.
- Setting the mtime to "now" looks like setting an explicit time, see ``_mtime_s``.
- pyfuse3's read of ``/dev/fuse`` can block, see ``read_timeout``.
"""

# pyfuse3 declares plain integers where these methods take ids.
# mypy: disable-error-code="override"

import os
import stat
from collections.abc import Callable, Coroutine, Sequence
from errno import EINTR, EINVAL, ENOENT, ENOTEMPTY, EOPNOTSUPP
from itertools import count
from pathlib import Path
from time import perf_counter_ns
from typing import Any, NamedTuple, TypeVar

import pyfuse3
import trio
from pyfuse3 import EntryAttributes, FileInfo, RequestContext

from pmxcfs.errors import OperationError
from pmxcfs.fuse.attributes import BLOCK_SIZE_BYTES, NANOSECONDS, STATFS_NAME_BYTES, InodeId, Stat
from pmxcfs.fuse.operations import AttributeChanges, PmxcfsOperations
from pmxcfs.fuse.read_timeout import ReadTimeout
from pmxcfs.fuse.requests import CHECK_PERIOD_S, GRACE_S, errno_of, is_being_killed
from pmxcfs.loop.event_loop import callback_scheduler
from pmxcfs.node.callers import CALLERS_MAX
from pmxcfs.tree.entry import EntryType

R = TypeVar("R")

REQUESTS_AT_ONCE_MAX = 2 * CALLERS_MAX
"""The maximum number of pyfuse3's worker tasks. Pending changes can never occupy all of them."""


class Pyfuse3Connection:
    """The kernel connection through pyfuse3; raises OSError if mounting fails."""

    def __init__(
        self, operations: PmxcfsOperations, mountpoint: Path, options: tuple[str, ...]
    ) -> None:
        self._timeout = ReadTimeout()
        try:
            pyfuse3.init(_Handlers(operations, self._timeout), str(mountpoint), set(options))
        except RuntimeError as error:
            raise OSError(EINVAL, str(error)) from error

    async def serve(self) -> None:
        """Answer FUSE requests until stopped or unmounted."""
        with self._timeout.applied():
            await pyfuse3.main(max_tasks=REQUESTS_AT_ONCE_MAX)

    def stop(self) -> None:
        """Stop reading new FUSE requests from the kernel."""
        pyfuse3.terminate()

    def invalidate_attributes(self, number: InodeId) -> None:
        """Invalidate the attributes of an inode in the kernel."""
        pyfuse3.invalidate_inode(number, attr_only=True)

    def close(self) -> None:
        """Unmount the file system."""
        pyfuse3.close(unmount=True)


class _OpenFile(NamedTuple):
    """The state of an open file handle: its FUSE node id, O_APPEND, and the opener's pid.

    pyfuse3 does not report which process writes, so all writes are attributed to the opener.
    """

    number: InodeId
    appends: bool
    opener: int


class _Handlers(pyfuse3.Operations):
    """The pyfuse3 request handlers, which forward FUSE requests to ``PmxcfsOperations``.

    pyfuse3 answers requests that have no handler here with ENOSYS.
    """

    supports_dot_lookup = False
    enable_writeback_cache = False

    def __init__(self, operations: PmxcfsOperations, timeout: ReadTimeout) -> None:
        super().__init__()
        self._fs = operations
        self._timeout = timeout
        self._files: dict[int, _OpenFile] = {}
        self._directory_openers: dict[int, int] = {}
        self._handles = count()
        self._loop = callback_scheduler()
        self._waiting: dict[trio.CancelScope, int] = {}
        self._signalled: set[trio.CancelScope] = set()
        self._is_check_scheduled = False

    async def lookup(self, parent: InodeId, name: bytes, ctx: RequestContext) -> EntryAttributes:
        def found() -> Stat:
            attributes = self._fs.lookup(parent, name)
            if attributes is None:
                raise OperationError(ENOENT)
            return attributes

        return _entry(await self._answer("lookup", found))

    async def forget(self, inode_list: Sequence[tuple[InodeId, int]]) -> None:
        for number, lookups in inode_list:
            self._fs.inodes.forget(number, lookups)

    async def getattr(self, number: InodeId, ctx: RequestContext) -> EntryAttributes:
        return _attributes(await self._answer("getattr", self._fs.getattr, number))

    async def setattr(
        self,
        number: InodeId,
        attr: EntryAttributes,
        fields: pyfuse3.SetattrFields,
        fh: int | None,
        ctx: RequestContext,
    ) -> EntryAttributes:
        async def set_attributes() -> Stat:
            shown = self._fs.inodes.attributes(self._fs.inodes.get(number))
            wanted = AttributeChanges(
                mode=attr.st_mode if fields.update_mode else None,
                uid=attr.st_uid if fields.update_uid else None,
                gid=attr.st_gid if fields.update_gid else None,
                size=attr.st_size if fields.update_size else None,
                mtime_s=_mtime_s(attr, shown) if fields.update_mtime else None,
            )
            return await self._fs.setattr(number, wanted, ctx.pid)

        return _attributes(await self._wait("setattr", set_attributes(), ctx.pid))

    async def readlink(self, number: InodeId, ctx: RequestContext) -> bytes:
        return await self._answer("readlink", self._fs.readlink, number)

    async def statfs(self, ctx: RequestContext) -> pyfuse3.StatvfsData:
        usage, numbers = await self._answer("statfs", self._fs.statfs), pyfuse3.StatvfsData()
        numbers.f_bsize = numbers.f_frsize = BLOCK_SIZE_BYTES
        numbers.f_blocks, numbers.f_files = usage.blocks, usage.inodes
        numbers.f_bfree = numbers.f_bavail = usage.blocks_free
        numbers.f_ffree = numbers.f_favail = usage.inodes_free
        numbers.f_namemax = STATFS_NAME_BYTES
        return numbers

    async def opendir(self, number: InodeId, ctx: RequestContext) -> int:
        handle = await self._answer("opendir", self._fs.opendir, number)
        self._directory_openers[handle] = ctx.pid
        return handle

    async def readdir(self, fh: int, start_id: int, token: pyfuse3.ReaddirToken) -> None:
        await self._answer("readdir", self._list, fh, start_id, token)

    async def releasedir(self, fh: int) -> None:
        del self._directory_openers[fh]
        await self._answer("releasedir", self._fs.releasedir, fh)

    async def mkdir(
        self, parent: InodeId, name: bytes, mode: int, ctx: RequestContext
    ) -> EntryAttributes:
        return _entry(await self._wait("mkdir", self._fs.mkdir(parent, name, ctx.pid), ctx.pid))

    async def rmdir(self, parent: InodeId, name: bytes, ctx: RequestContext) -> None:
        async def remove() -> None:
            if self._fs.is_strict and self._has_open_orphan(parent, name):
                raise OperationError(ENOTEMPTY)
            await self._fs.remove(parent, name, EntryType.DIRECTORY, ctx.pid)

        await self._wait("rmdir", remove(), ctx.pid)

    async def unlink(self, parent: InodeId, name: bytes, ctx: RequestContext) -> None:
        await self._wait("unlink", self._fs.remove(parent, name, EntryType.FILE, ctx.pid), ctx.pid)

    async def rename(
        self, old: InodeId, name: bytes, to: InodeId, new: bytes, flags: int, ctx: RequestContext
    ) -> None:
        await self._wait("rename", self._fs.rename(old, name, to, new, flags, ctx.pid), ctx.pid)

    async def mknod(
        self, parent: InodeId, name: bytes, mode: int, rdev: int, ctx: RequestContext
    ) -> EntryAttributes:
        creating = self._fs.create(parent, name, mode, ctx.pid)
        return _entry(await self._wait("mknod", creating, ctx.pid))

    async def create(
        self, parent: InodeId, name: bytes, mode: int, flags: int, ctx: RequestContext
    ) -> tuple[FileInfo, EntryAttributes]:
        made = await self._wait("create", self._fs.create(parent, name, mode, ctx.pid), ctx.pid)
        return self._new_handle(made.number, flags, ctx.pid), _entry(made)

    async def open(self, number: InodeId, flags: int, ctx: RequestContext) -> FileInfo:
        if flags & os.O_TRUNC:
            await self._wait(
                "open", self._fs.setattr(number, AttributeChanges(size=0), ctx.pid), ctx.pid
            )
        else:
            await self._answer("open", self._fs.inodes.get, number)
        handle = self._new_handle(number, flags, ctx.pid)
        handle.direct_io = self._fs.is_strict  # the kernel then refuses a shared mmap
        return handle

    async def release(self, fh: int) -> None:
        await self._answer("release", self._files.pop, fh)

    async def read(self, fh: int, off: int, size: int) -> bytes:
        return await self._answer("read", self._fs.read, self._files[fh].number, off, size)

    async def write(self, fh: int, off: int, buf: bytes) -> int:
        number, appends, opener = self._files[fh]
        return await self._wait("write", self._fs.write(number, off, buf, appends, opener), opener)

    async def listxattr(self, number: InodeId, ctx: RequestContext) -> Sequence[bytes]:
        if self._fs.is_strict:
            raise pyfuse3.FUSEError(EOPNOTSUPP)
        return ()

    async def fsync(self, fh: int, datasync: bool) -> None:
        await self._wait("fsync", self._fs.fsync(self._files[fh].number), self._files[fh].opener)

    async def fsyncdir(self, fh: int, datasync: bool) -> None:
        await self._wait("fsyncdir", self._fs.fsyncdir(), self._directory_openers[fh])

    def _has_open_orphan(self, parent: InodeId, name: bytes) -> bool:
        """Whether a deleted file of a directory is still open. The C daemon only hides it."""
        inodes = self._fs.inodes
        prefix = inodes.directory(parent).below(name) + b"/"
        files = (inodes.file(opened.number) for opened in self._files.values())
        return any(file.is_orphan and file.path.startswith(prefix) for file in files)

    def _new_handle(self, number: InodeId, flags: int, opener: int) -> FileInfo:
        handle = next(self._handles)
        self._files[handle] = _OpenFile(number, bool(flags & os.O_APPEND), opener)
        return FileInfo(fh=handle, keep_cache=True)

    def _list(self, handle: int, offset: int, token: pyfuse3.ReaddirToken) -> None:
        """Add directory entries to a READDIR reply until its buffer is full.

        Each entry except ``.`` and ``..`` increments its inode's lookup count, as a LOOKUP does.
        """
        (directory, listing), inodes = self._fs.readdir(handle, offset), self._fs.inodes
        for index in range(offset, len(listing.names)):
            name, is_dot = listing.names[index], index < 2
            found = inodes.attributes(directory) if is_dot else inodes.lookup(directory, name)
            if found and not pyfuse3.readdir_reply(token, name, _entry(found), index + 1):
                if not is_dot:
                    inodes.forget(found.number, 1)
                break

    async def _answer(self, name: str, handler: Callable[..., R], *arguments: object) -> R:
        """Run the handler of a request that never waits, and record the request in the metrics."""

        async def run() -> R:
            return handler(*arguments)

        return await self._run_measured(name, run())

    async def _wait(self, name: str, handler: Coroutine[Any, Any, R], caller: int) -> R:
        """Run the handler of a request that may wait, and record the request in the metrics.

        The request fails with EINTR if the calling process is killed meanwhile.
        """
        with trio.CancelScope() as scope:
            self._waiting[scope] = caller
            self._schedule_check()
            try:
                return await self._run_measured(name, handler)
            finally:
                del self._waiting[scope]
        raise pyfuse3.FUSEError(EINTR)

    async def _run_measured(self, name: str, handler: Coroutine[Any, Any, R]) -> R:
        began_ns, errno = perf_counter_ns(), EINTR
        try:
            with self._timeout.suspended():
                result, errno = await handler, 0
        except Exception as error:  # pyfuse3 would end the mount for anything but FUSEError
            errno = errno_of(error)
            raise pyfuse3.FUSEError(errno) from None
        finally:
            self._fs.requests.note(name, perf_counter_ns() - began_ns, errno)
        return result

    def _schedule_check(self) -> None:
        """Schedule a check of the pending requests for timeouts and killed callers.

        Also raise this thread to corosync's scheduling priority for a short time, so that corosync
        does not keep preempting it while requests are pending.
        """
        self._loop.raise_priority()
        if not self._is_check_scheduled:
            self._is_check_scheduled = True
            self._loop.call_later(CHECK_PERIOD_S, self._keep_priority)
            self._loop.call_later(GRACE_S, self._check_pending)

    def _keep_priority(self) -> None:
        """Renew the event loop thread's temporary priority boost if requests are still pending."""
        if self._waiting:
            self._loop.raise_priority()

    def _check_pending(self) -> None:
        """Fail the waiting requests that have timed out, or whose calling process is being killed.

        A process counts as being killed if it has a pending fatal signal at two consecutive checks.
        """
        self._is_check_scheduled = False
        self._fs.end_overdue()
        waiting = self._waiting.items()
        signalled = {scope for scope, caller in waiting if is_being_killed(caller, unseen=False)}
        for scope in signalled & self._signalled:
            scope.cancel()
        self._signalled = signalled
        if self._waiting:
            self._schedule_check()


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
    attributes = EntryAttributes()
    attributes.st_ino, attributes.st_gid = shown.st_ino, shown.st_gid
    attributes.st_mode, attributes.st_nlink = shown.st_mode, shown.st_nlink
    attributes.st_size, attributes.st_blocks = shown.st_size, shown.st_blocks
    attributes.st_atime_ns = attributes.st_ctime_ns = shown.mtime_s * NANOSECONDS
    attributes.st_mtime_ns = shown.mtime_s * NANOSECONDS + shown.nanoseconds
    attributes.attr_timeout, attributes.entry_timeout = shown.timeout_s, shown.name_timeout_s
    return attributes


def _entry(shown: Stat) -> EntryAttributes:
    attributes = _attributes(shown)
    attributes.st_ino, attributes.attr_timeout = shown.number, 0
    return attributes
