"""The connection to the kernel through pyfuse3.

``pyfuse3_hooks`` supplies the fields of a request that pyfuse3 omits. A LOOKUP reply has one field
for both the id and ``st_ino``, see ``_entry``.

pyfuse3's workers run in the event loop's callbacks, at a fifth of the cost of trio tasks.
pyfuse3 reaches its scheduler through the attribute ``pyfuse3.trio``. Its own asyncio support
replaces that attribute, and so does this module. That is not a documented interface, so
pyproject.toml limits the version, and ``Workers.check`` tries it at each start.
"""

import os
from collections.abc import Callable, Coroutine, Sequence
from errno import ENOENT, ENOEXEC, EOPNOTSUPP
from os import O_APPEND, O_DSYNC
from pathlib import Path
from time import perf_counter_ns
from typing import Any, Final

from pmxcfs.core.tree.entry import EntryType
from pmxcfs.daemon._libfuse import lib
from pmxcfs.daemon.fuse.attributes import (
    BLOCK_SIZE_BYTES,
    NANOSECONDS,
    STATFS_NAME_BYTES,
    AttributeChanges,
    InodeId,
    Stat,
)
from pmxcfs.daemon.fuse.operations import PmxcfsOperations
from pmxcfs.daemon.fuse.pyfuse3_hooks import (
    EntryAttributes,
    FileInfo,
    FUSEError,
    RequestContext,
    mount,
    pyfuse3,
)
from pmxcfs.daemon.fuse.requests import Handler, RequestRunner, errno_of
from pmxcfs.daemon.loop.coroutines import CoroutineRunner, Future

_IDLE_MAX: Final = 4
_WORKERS_MAX: Final = 2**31 - 1  # so that waiting requests never keep a read from its worker

_begin_turn: Final[Callable[[], None]] = lib.pmxcfs_begin_turn
_request_follows: Final[Callable[[int], bool]] = lib.pmxcfs_request_follows


class _ClosedError(Exception):
    """Ends an idle worker."""


class _NoBlock:
    """An ``async with`` block that does nothing."""

    async def __aenter__(self) -> object:
        return self

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        pass


class Workers(_NoBlock):
    """Stands in for trio and for its nursery. Create it before ``pyfuse3.init``.

    Attributes:
        descriptor: that of ``/dev/fuse``, once the workers have started.
        expects_more: a handler sets this if its caller will send the next request at once.
    """

    def __init__(self) -> None:
        self.descriptor = -1
        self.expects_more = False
        self.name = "worker"
        self.lowlevel = self
        self.Lock = _NoBlock  # only one worker at a time is resumed to read
        self.ClosedResourceError = _ClosedError
        self._idle: list[Future[bool]] = []
        self._count = 0
        self._error: Exception | None = None
        vars(pyfuse3)["trio"] = self

    def start(self) -> None:
        """Start the first worker. pyfuse3 adds one whenever the last idle one gets a request.

        Raises:
            OSError: pyfuse3 does not behave as this class expects.
        """
        self.start_soon(lambda: pyfuse3.main(min_tasks=_IDLE_MAX, max_tasks=_WORKERS_MAX))
        self._expect(1)
        os.set_blocking(self.descriptor, False)  # the kernel can withdraw a request

    def check(self) -> None:
        """Start and end a worker, to find an incompatible pyfuse3 before the mount is used."""
        self.start()
        self.notify_closing(self.descriptor)
        self._expect(0)

    def _expect(self, idle: int) -> None:
        if self._error is not None or not self._count == len(self._idle) == idle:
            raise OSError(
                ENOEXEC,
                f"pyfuse3 {pyfuse3.__version__} does not work with this version of pmxcfs "
                f"({self._error or 'it schedules its workers differently'}): install the version "
                "that pmxcfs requires, or start it with --fuse-binding=lowlevel",
            )

    def take_request(self) -> bool:
        """Let idle workers process the next requests. Return false once the session has ended."""
        _begin_turn()
        while self._idle and self._error is None:
            self.expects_more = False
            self._idle.pop().set(True)
            if not (self.expects_more and _request_follows(self.descriptor)):
                break
        if self._error is not None:
            raise self._error
        return bool(self._idle)

    # What pyfuse3 calls

    def current_trio_token(self) -> None:
        """Return nothing, since no other thread calls pyfuse3."""

    def current_task(self) -> object:
        """Return an object with a ``name``, for pyfuse3's debug messages."""
        return self

    def open_nursery(self) -> object:
        """Return an object with ``start_soon``, whose block does not wait for the workers."""
        return self

    def start_soon(
        self, work: Callable[..., Coroutine[Any, Any, None]], *arguments: object, name: str = ""
    ) -> None:
        """Run a new worker until it is idle."""
        work = getattr(work, "__wrapped__", work)  # the interpreted wrapper only serves trio
        CoroutineRunner(self._work(work, arguments)).run()

    async def _work(
        self, work: Callable[..., Coroutine[Any, Any, None]], arguments: tuple[object, ...]
    ) -> None:
        self._count += 1
        try:
            await work(*arguments)
        except Exception as error:
            self._error = error
        self._count -= 1

    async def wait_readable(self, descriptor: int) -> None:
        """Suspend the calling worker until it is chosen to read a request."""
        self.descriptor = descriptor
        is_chosen: Future[bool] = Future()
        self._idle.append(is_chosen)
        if not await is_chosen:
            raise _ClosedError

    def notify_closing(self, descriptor: int) -> None:
        """End the idle workers."""
        idle, self._idle = self._idle, []
        for is_chosen in idle:
            is_chosen.set(False)


_REQUESTS: Final = """
    create forget fsync fsyncdir getattr listxattr lookup mkdir mknod open opendir read readlink
    release releasedir rename rmdir setattr statfs unlink write
"""
"""The requests that have a handler. pyfuse3 answers all others with ENOSYS."""

_invalidate: Final[Callable[[Any, bool], None]] = pyfuse3.invalidate_inode
_request: Final[Any] = lib.pmxcfs_request
"""The omitted fields. They are only valid until the handler first waits."""


class Pyfuse3Connection:
    """The kernel connection through pyfuse3; raises OSError if mounting fails."""

    def __init__(
        self, operations: PmxcfsOperations, mountpoint: Path, options: tuple[str, ...]
    ) -> None:
        self._workers = Workers()
        self.requests = RequestRunner(operations, _refuse)
        # A compiled class cannot inherit from pyfuse3's.
        handlers = _Handlers(self.requests, self._workers)
        table = pyfuse3.Operations()
        vars(table).update({name: getattr(handlers, name) for name in _REQUESTS.split()})
        mount(table, mountpoint, options)
        try:
            self._workers.check()
        except OSError:
            pyfuse3.close(unmount=True)
            raise

    async def serve(self) -> None:
        """Answer FUSE requests until stopped or unmounted."""
        self._workers.start()
        try:
            await self.requests.serve(self._workers.descriptor, self._workers.take_request)
        finally:
            self._workers.notify_closing(self._workers.descriptor)

    def invalidate_attributes(self, number: InodeId) -> None:
        """Invalidate the attributes of an inode in the kernel."""
        _invalidate(number, True)

    def close(self) -> None:
        """Close the connection. The caller unmounts, since pyfuse3 would hold the GIL for that."""
        pyfuse3.close(unmount=False)


class _Handlers:
    """Translates pyfuse3's calls for ``PmxcfsOperations``. They may only raise FUSEError."""

    def __init__(self, requests: RequestRunner, workers: Workers) -> None:
        self._requests = requests
        self._workers = workers
        self._fs = requests.operations
        self._missing = EntryAttributes()  # the id 0 means ENOENT, without an exception
        self._missing.entry_timeout = 0

    # Each read of a file causes these three requests, so they avoid the overhead of ``_answer``.

    async def lookup(self, parent: InodeId, name: bytes, ctx: RequestContext) -> EntryAttributes:
        if self._fs.descriptors.pins and self._fs.must_delay_lookup(parent, name):
            return _entry(await self._run("lookup", self._fs.delayed_lookup(name), ctx.pid))
        began_ns = perf_counter_ns()
        self._workers.expects_more = True
        try:
            shown = self._fs.lookup(parent, name)
            entry = self._missing if shown is None else _entry(shown)
        except Exception as error:
            raise self._refusal("lookup", began_ns, error) from None
        self._requests.count("lookup", began_ns, ENOENT if shown is None else 0)
        return entry

    async def open(self, number: InodeId, flags: int, ctx: RequestContext) -> FileInfo:
        began_ns = perf_counter_ns()
        self._workers.expects_more = True
        try:
            handle = self._fs.open(number)
        except Exception as error:
            raise self._refusal("open", began_ns, error) from None
        self._requests.count("open", began_ns, 0)
        return _opened(handle)

    async def release(self, fh: int) -> None:
        began_ns = perf_counter_ns()
        self._workers.expects_more = True
        try:
            self._fs.descriptors.release(fh)
        except Exception as error:
            raise self._refusal("release", began_ns, error) from None
        self._requests.count("release", began_ns, 0)

    async def forget(self, inode_list: Sequence[tuple[InodeId, int]]) -> None:
        for number, lookups in inode_list:
            try:
                self._fs.inodes.forget(number, lookups)
            except Exception as error:
                errno_of(error)  # logs it; this request has no reply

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
        wanted = AttributeChanges(
            mode=attr.st_mode if fields.update_mode else None,
            uid=attr.st_uid if fields.update_uid else None,
            gid=attr.st_gid if fields.update_gid else None,
            size=attr.st_size if fields.update_size else None,
            mtime_s=attr.st_mtime_ns // NANOSECONDS if fields.update_mtime else None,
        )
        setting = self._fs.setattr(number, wanted, ctx.pid)
        return _attributes(await self._run("setattr", setting, ctx.pid))

    async def readlink(self, number: InodeId, ctx: RequestContext) -> object:
        return self._answer("readlink", self._fs.readlink, number)

    async def statfs(self, ctx: RequestContext) -> pyfuse3.StatvfsData:
        usage = self._answer("statfs", self._fs.statfs)
        numbers = pyfuse3.StatvfsData()
        numbers.f_bsize = numbers.f_frsize = BLOCK_SIZE_BYTES
        numbers.f_blocks = usage.blocks
        numbers.f_files = usage.inodes
        numbers.f_bfree = numbers.f_bavail = usage.blocks_free
        numbers.f_ffree = numbers.f_favail = usage.inodes_free
        numbers.f_namemax = STATFS_NAME_BYTES
        return numbers

    async def opendir(self, number: InodeId, ctx: RequestContext) -> object:
        return self._answer("opendir", self._fs.listings.open, number)

    async def releasedir(self, fh: int) -> None:
        self._answer("releasedir", self._fs.listings.release, fh)

    async def mkdir(
        self, parent: InodeId, name: bytes, mode: int, ctx: RequestContext
    ) -> EntryAttributes:
        return _entry(await self._run("mkdir", self._fs.mkdir(parent, name, ctx.pid), ctx.pid))

    async def rmdir(self, parent: InodeId, name: bytes, ctx: RequestContext) -> None:
        removing = self._fs.remove(parent, name, EntryType.DIRECTORY, ctx.pid)
        await self._run("rmdir", removing, ctx.pid)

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
        creating = self._fs.create(parent, name, mode, ctx.pid, flags)
        made: Stat = await self._run("create", creating, ctx.pid)
        return _opened(made.number), _entry(made)

    async def read(self, fh: int, off: int, size: int) -> object:
        if _request.lists:
            return self._answer("readdir", self._fs.listings.read, fh, off, size)
        return self._answer("read", self._fs.descriptors.read, fh, off, size, _request.is_direct)

    async def write(self, fh: int, off: int, buf: bytes) -> object:
        caller: int = _request.caller
        flags: int = _request.flags
        appends = bool(flags & O_APPEND)
        if flags & O_DSYNC:
            syncing = self._fs.write_and_sync(fh, off, buf, appends, caller)
            return await self._run_in_task("write", syncing, caller)
        writing = self._fs.write(fh, off, buf, appends, caller)
        return await self._run("write", writing, caller)

    async def listxattr(self, number: InodeId, ctx: RequestContext) -> list[bytes]:
        if self._fs.is_strict:
            raise FUSEError(EOPNOTSUPP)
        return []

    async def fsync(self, fh: int, datasync: bool) -> None:
        await self._run_in_task("fsync", self._fs.fsync(fh), _request.caller)

    async def fsyncdir(self, fh: int, datasync: bool) -> None:
        await self._run_in_task("fsyncdir", self._fs.fsyncdir(), _request.caller)

    def _answer(self, name: str, handler: Callable[..., object], *arguments: object) -> Any:  # noqa: ANN401
        """Return the result of a request that never waits."""
        began_ns = perf_counter_ns()
        self._workers.expects_more = True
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
        result: Future[Any] = Future()
        self._requests.run(result, name, _reply, handler, caller)
        self._workers.expects_more = result.is_done  # on a standalone node, the save goes on
        return result

    def _run_in_task(self, name: str, handler: Handler, caller: int) -> Future[Any]:
        result: Future[Any] = Future()
        self._requests.run_in_task(result, name, _reply, handler, caller)
        return result


def _reply(request: Future[Any], result: object) -> None:
    request.set(result)


def _refuse(request: Future[Any], errno: int) -> None:
    request.fail(FUSEError(errno))


def _opened(handle: int) -> FileInfo:
    opened = FileInfo(handle)
    opened.direct_io = True
    opened.keep_cache = False  # of the pages that a mapping or ``sendfile`` has read
    return opened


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
    attributes.st_ino = st_ino
    attributes.st_blksize = 0  # the kernel then shows its page size, as with the C daemon
    attributes.st_gid = shown.st_gid
    attributes.st_mode = shown.st_mode
    attributes.st_nlink = shown.st_nlink
    attributes.st_size = shown.st_size
    attributes.st_blocks = shown.st_blocks
    mtime_ns = shown.mtime_s * NANOSECONDS
    attributes.st_atime_ns = attributes.st_mtime_ns = attributes.st_ctime_ns = mtime_ns
    attributes.attr_timeout = timeout_s
    attributes.entry_timeout = shown.name_timeout_s
    return attributes
