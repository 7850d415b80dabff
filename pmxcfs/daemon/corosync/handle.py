"""Common code for all connections to corosync: error codes, life cycle and threading.

A connection has two directions. *Requests* (open, join, send, leave, close) share one channel to
corosync, so only one may be in progress at a time. Most of them block, indefinitely if corosync
hangs. They therefore run in a worker thread, and the connection is aborted after a timeout.
*Dispatch* reads another channel, never blocks, and runs in the event loop's thread, even while a
request is in progress.
"""

import os
import select
import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from types import TracebackType
from typing import Any, ClassVar, Final, Generic, TypeVar, TypeVarTuple, Unpack

import trio

from pmxcfs.daemon._corosync import ffi, lib
from pmxcfs.daemon.loop.threads import in_thread

DISPATCH_EVENTS_MAX = 64
"""The maximum number of events per dispatch: enough to commit them efficiently in one batch, and
few enough not to delay other work.
"""

ANSWER_S_MAX = 10.0
"""The timeout for a request to corosync, after which the connection is aborted."""
CLOSE_S_MAX = 2.0
"""The timeout for leaving a group or closing a connection, after which it is aborted."""

Received = TypeVar("Received")
Result = TypeVar("Result")
Arguments = TypeVarTuple("Arguments")


class Code(IntEnum):
    """The corosync error codes that the daemon handles. Success is 1, not 0."""

    OK = 1
    LIBRARY = 2
    TIMEOUT = 5
    TRY_AGAIN = 6
    INVALID_PARAM = 7
    NO_MEMORY = 8
    BAD_HANDLE = 9
    BUSY = 10
    ACCESS = 11
    NOT_EXIST = 12
    NAME_TOO_LONG = 13
    EXIST = 14
    INTERRUPT = 16
    NOT_SUPPORTED = 19
    TOO_BIG = 26
    NO_SECTIONS = 27


_DESCRIPTIONS = {
    Code.LIBRARY: "corosync is not running, or the connection was lost",
    Code.TIMEOUT: "corosync is not responding: it is hung, or this host is overloaded",
    Code.TRY_AGAIN: "corosync is busy",
    Code.BUSY: "the previous join or leave request is still in progress",
    Code.INTERRUPT: "a membership change or a signal interrupted the request",
    Code.INVALID_PARAM: "corosync refused an argument",
    Code.NO_MEMORY: "out of memory, or /dev/shm is full",
    Code.BAD_HANDLE: "the connection is closed",
    Code.ACCESS: "corosync does not allow this user to connect",
    Code.NOT_EXIST: "no such group, key or service",
    Code.EXIST: "this daemon is already in the process group",
    Code.TOO_BIG: "the message is too big",
}


_TEMPORARY = {Code.TRY_AGAIN, Code.BUSY, Code.INTERRUPT}


class CorosyncError(Exception):
    """A call to a corosync library failed.

    Attributes:
        code: corosync's error number, see ``Code``.
        is_temporary: whether the request had no effect and may succeed later.
    """

    def __init__(self, code: int, call: str) -> None:
        super().__init__(code, call)
        self.code = code
        self.call = call
        # Not a property, because mypyc's code for a property of an exception crashes.
        self.is_temporary = code in _TEMPORARY

    def __str__(self) -> str:
        if self.code not in set(Code):
            return f"{self.call} failed: {self.code}"
        code = Code(self.code)
        meaning = f", {_DESCRIPTIONS[code]}" if code in _DESCRIPTIONS else ""
        return f"{self.call} failed: {self.code} ({code.name}{meaning})"


def check(code: int, call: str) -> None:
    """Raise CorosyncError unless ``code`` is success."""
    if code != Code.OK:
        raise CorosyncError(code, call)


class Handle(ABC, Generic[Received]):
    """A connection to a corosync service. Each instance is opened and closed only once.

    ``service`` is the prefix of the library's functions: cpg, quorum or cmap.

    Attributes:
        fd: a file descriptor that becomes readable when events are ready for ``dispatch``.
    """

    _table_lock: ClassVar[threading.Lock] = threading.Lock()
    """The libraries' handle tables are not thread-safe for concurrent opening and closing."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._dispatch: Any = ffi.addressof(lib, f"{service}_dispatch")
        self._requests = threading.Lock()
        self._id: int | None = None
        self._fault: CorosyncError | None = None
        self._socket: socket.socket | None = None
        self.fd = -1

    def open(self) -> None:
        """Connect to corosync; blocks. If this raises CorosyncError, the handle stays closed."""
        with self._requests:
            with self._table_lock:
                self._id = self._initialize()
            try:
                self.fd = self._get_fd(self._id)
                self._socket = socket.socket(fileno=os.dup(self.fd))
                self._set_up(self._id)
            except CorosyncError:
                self._finalize(self._id)
                raise

    def close(self) -> None:
        """Disconnect from corosync, unless the handle is already closed. Blocks.

        Waits for a request in progress. ``dispatch`` must not be called afterwards.
        """
        with self._requests:
            if self._id is not None:
                self._tear_down(self._id)
                self._finalize(self._id)

    def abort(self) -> None:
        """Abort the connection, as if corosync had died. Never blocks; does nothing if closed.

        Requests in progress fail instead of blocking forever. Data that corosync has not read yet
        is discarded, so that a stuck message is not sent hours later.
        """
        if self._socket is not None:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    def has_unread(self) -> bool:
        """Whether corosync has sent events that ``dispatch`` has not returned yet."""
        poll = select.poll()
        poll.register(self.fd, select.POLLIN)
        return bool(poll.poll(0))

    def dispatch(self) -> list[Received]:
        """Return the events that corosync has sent, at most ``DISPATCH_EVENTS_MAX``. Never blocks.

        A list shorter than that maximum means that no further events are pending.

        Raises:
            CorosyncError: the connection is lost. This is only raised after earlier calls have
                returned all events that arrived before the loss.
        """
        handle_id = self._open_id("dispatch")
        received: list[Received] = []
        if self._fault is None:
            callbacks.received = received
            callbacks.failure = None
            code = lib.pmxcfs_dispatch(self._dispatch, handle_id, DISPATCH_EVENTS_MAX)
            if callbacks.failure is not None:
                raise callbacks.failure
            if code and code not in _TEMPORARY:
                self._fault = CorosyncError(code, f"{self._service}_dispatch")
        if self._fault is not None and not received:
            raise self._fault
        return received

    @abstractmethod
    def _initialize(self) -> int:
        """Hook for subclasses: connect to the corosync service, and return its library handle."""

    @abstractmethod
    def _set_up(self, handle_id: int) -> None:
        """Hook for subclasses: make the first requests on a new connection, such as subscribing."""

    def _tear_down(self, handle_id: int) -> None:
        """Hook for subclasses: make any last requests before closing; failures are ignored."""

    def _open_id(self, what: str) -> int:
        if self._id is None:
            raise CorosyncError(Code.BAD_HANDLE, f"{self._service}_{what}")
        return self._id

    def _get_fd(self, handle_id: int) -> int:
        fd = ffi.new("int *")
        call = f"{self._service}_fd_get"
        check(getattr(lib, call)(handle_id, fd), call)
        return int(fd[0])

    def _finalize(self, handle_id: int) -> None:
        """Release the library handle. Errors are ignored, as the handle is freed in any case."""
        self._id = None
        with self._table_lock:
            getattr(lib, f"{self._service}_finalize")(handle_id)
        if self._socket is not None:
            self._socket.close()


class _Callbacks:
    """Collects the events that the C callbacks produce during one call of ``Handle.dispatch``."""

    def __init__(self) -> None:
        self.received: list[Any] = []
        self.failure: BaseException | None = None


callbacks: Final = _Callbacks()


def callback_failed(
    kind: type[BaseException], failure: BaseException, trace: TracebackType
) -> None:
    """Save an exception from a C callback, so that ``dispatch`` can raise it.

    The exception must not be ignored, because the event that the callback was handling is lost.
    """
    callbacks.failure = failure


async def in_worker(call: Callable[[Unpack[Arguments]], Result], *arguments: *Arguments) -> Result:
    """Run a blocking call in a thread. If cancelled, return at once and abandon the thread.

    An abandoned thread does not keep the process from exiting.
    """
    return await in_thread(call, *arguments, abandon_on_cancel=True)


async def request_with_timeout(
    handle: Handle[Any],
    request: Callable[[Unpack[Arguments]], Result],
    *arguments: *Arguments,
    within_s: float = ANSWER_S_MAX,
) -> Result:
    """Run a corosync request in a thread.

    On timeout, abort the connection and raise CorosyncError. The handle must still be closed.
    """
    with trio.move_on_after(within_s):
        return await in_worker(request, *arguments)
    handle.abort()
    raise CorosyncError(Code.TIMEOUT, f"corosync's {request.__name__}")


def call_with_late_warning(
    call: Callable[[], Result], after_s: float, on_late: Callable[[], None]
) -> Result:
    """Run ``call`` and return its result.

    If it is still running after ``after_s`` seconds, a timer thread calls ``on_late``.
    """
    timer = threading.Timer(after_s, on_late)
    timer.daemon = True
    timer.start()
    try:
        return call()
    finally:
        timer.cancel()


async def close_with_timeout(handle: Handle[Any], within_s: float) -> bool:
    """Close a corosync connection, even if this task is cancelled.

    Return whether it closed within ``within_s`` seconds. If it did not, the connection is aborted.
    """
    with trio.move_on_after(within_s, shield=True):
        await in_worker(handle.close)
        return True
    handle.abort()
    return False
