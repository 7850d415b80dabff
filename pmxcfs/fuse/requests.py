"""Runs FUSE requests directly in libfuse's callback, and tracks those that have to wait.

A request that waits for corosync to deliver its change is suspended, and resumed when the result
arrives. Only a request that waits for the disk gets a trio task.

Waiting callers can be interrupted. The kernel reports an interrupt only once per request, and does
not name the signal. So this module reads the caller's pending signals from /proc, and only aborts
the request for a fatal signal or SIGINT. A handled signal such as SIGALRM must not abort it, or a
program that takes a lock would not know whether it got the lock.
"""

import signal
from collections.abc import Callable, Coroutine
from errno import EINTR, EIO
from pathlib import Path
from time import perf_counter_ns
from typing import TYPE_CHECKING, Any

import trio

from pmxcfs._libfuse import lib
from pmxcfs.errors import OperationError
from pmxcfs.fuse.operations import PmxcfsOperations
from pmxcfs.log import get_logger
from pmxcfs.loop.coroutines import CoroutineRunner
from pmxcfs.loop.event_loop import callback_scheduler

if TYPE_CHECKING:
    from pmxcfs._libfuse import CData

log = get_logger("main")

GRACE_S = 1.0
"""How long a request may continue after its caller got a signal. Most changes finish by then."""

CHECK_PERIOD_S = 0.5
"""How often to check for callers that have timed out or were interrupted."""

Handler = Coroutine[Any, Any, Any]
Reply = Callable[["CData", Any], object]
"""A function that sends the result of a handler to the kernel."""


class _PendingRequest:
    """A FUSE request that is waiting for its result.

    Attributes:
        cancel: aborts the wait, so that the request fails with EINTR.
        interrupted: (thread id, time) once the kernel has reported that the calling thread got a
            signal (FUSE_INTERRUPT); None until then.
    """

    def __init__(self, cancel: Callable[[], None]) -> None:
        self.cancel = cancel
        self.interrupted: tuple[int, float] | None = None


class RequestRunner:
    """Runs the handlers of FUSE requests, sends their replies, and tracks pending requests.

    Args:
        spawn: runs a coroutine function in a task.

    Attributes:
        waiting: the requests that wait for corosync to deliver a change, or for the disk.
    """

    def __init__(
        self, operations: PmxcfsOperations, spawn: Callable[[Callable[[], Handler]], None]
    ) -> None:
        self.operations = operations
        self._spawn = spawn
        self._loop = callback_scheduler()
        self.waiting: dict[CData, _PendingRequest] = {}
        self._is_check_scheduled = False
        self._one_answered: trio.Event | None = None

    def answer(
        self,
        request: "CData",
        name: str,
        reply: Reply,
        handler: Callable[..., Any],
        *arguments: object,
    ) -> None:
        """Answer a FUSE request at once, with the result or the error of ``handler(*arguments)``.

        ``reply`` is the function that sends the result to the kernel. ``name`` labels the request
        in the metrics.
        """
        began_ns, errno = perf_counter_ns(), 0
        try:
            reply(request, handler(*arguments))
        except Exception as error:
            errno = _refuse(request, error)
        self.operations.requests.note(name, perf_counter_ns() - began_ns, errno)

    def run(self, request: "CData", name: str, reply: Reply, handler: Handler) -> None:
        """Run a FUSE request's handler without a trio task.

        If the handler has to wait for corosync to deliver its change, it is resumed later.
        """
        runner = CoroutineRunner(self._answer(request, name, reply, handler, perf_counter_ns()))
        runner.run()
        if runner.awaited is not None:
            self._wait(request, runner.interrupt)

    def run_in_task(self, request: "CData", name: str, reply: Reply, handler: Handler) -> None:
        """Run a FUSE request's handler in a new trio task.

        Use this instead of ``run`` for handlers that wait for disk I/O, which requires a task.
        """
        began_ns = perf_counter_ns()
        scope = trio.CancelScope()
        self._wait(request, scope.cancel)

        async def result() -> object:
            with scope:
                return await handler
            raise OperationError(EINTR)

        self._spawn(lambda: self._answer(request, name, reply, result(), began_ns))

    async def _answer(
        self, request: "CData", name: str, reply: Reply, handler: Handler, began_ns: int
    ) -> None:
        """Answer a request with the result or the error of its handler."""
        errno = 0
        try:
            reply(request, await handler)
        except Exception as error:
            errno = _refuse(request, error)
        except trio.Cancelled:  # unmounting; the session still exists for the reply
            _refuse(request, OperationError(EINTR))
            self._end(request)
            raise
        if self.waiting:
            self._end(request)
        self.operations.requests.note(name, perf_counter_ns() - began_ns, errno)

    # Pending requests

    async def all_answered(self) -> None:
        """Wait until no request is pending. Call this once no new requests are being read."""
        while self.waiting:
            self._one_answered = trio.Event()
            await self._one_answered.wait()

    def cancel_all(self) -> None:
        """Answer all waiting requests with EINTR before the file system is unmounted."""
        for waiting in list(self.waiting.values()):
            waiting.cancel()

    def on_interrupt(self, request: "CData", thread: int) -> None:
        """Handle the kernel's notification that the caller of a pending request got a signal."""
        self.waiting[request].interrupted = thread, trio.current_time()

    def _schedule_check(self) -> None:
        """Schedule a check of the pending requests for timeouts and killed callers.

        Also raise this thread to corosync's scheduling priority for a short time, so that corosync
        does not keep preempting it while requests are pending.
        """
        self._loop.raise_priority()
        if not self._is_check_scheduled:
            self._is_check_scheduled = True
            self._loop.call_later(CHECK_PERIOD_S, self._check_pending)

    def _check_pending(self) -> None:
        """Fail the pending requests that have timed out, or whose process is being killed.

        If any requests remain pending, schedule the next check.
        """
        self._is_check_scheduled = False
        if self.waiting:
            self.operations.end_overdue()
            self._end_interrupted()
        if self.waiting:
            self._schedule_check()

    def _end_interrupted(self) -> None:
        """Abort the pending requests of processes that are being killed; they fail with EINTR."""
        # After the kernel has reported a signal, the request gets GRACE_S more seconds to finish.
        latest_s = trio.current_time() - GRACE_S
        for waiting in list(self.waiting.values()):
            if waiting.interrupted is not None:
                thread, since_s = waiting.interrupted
                if since_s <= latest_s and is_being_killed(thread):
                    waiting.cancel()

    def _wait(self, request: "CData", cancel: Callable[[], None]) -> None:
        """Record that a FUSE request is waiting for its result; this call does not block.

        ``cancel`` makes the request fail with EINTR. The runner calls it if the requesting process
        is being killed, or before unmounting.
        """
        self.waiting[request] = _PendingRequest(cancel)
        self._schedule_check()
        lib.pmxcfs_let_wait(request)

    def _end(self, request: "CData") -> None:
        """Remove an answered request from ``waiting`` if it is there, and wake ``all_answered``."""
        if self.waiting.pop(request, None) is not None and self._one_answered is not None:
            self._one_answered.set()


def _refuse(request: "CData", error: Exception) -> int:
    errno = errno_of(error)
    lib.fuse_reply_err(request, errno)
    return errno


def errno_of(error: Exception) -> int:
    """Return the errno for a failed request. An unexpected exception is logged, and maps to EIO."""
    if isinstance(error, OperationError):
        return error.errno
    log.error("a FUSE request failed unexpectedly", exc_info=error)
    return EIO


_HARMLESS = {
    signal.SIGCHLD,
    signal.SIGCONT,
    signal.SIGSTOP,
    signal.SIGTSTP,
    signal.SIGTTIN,
    signal.SIGTTOU,
    signal.SIGURG,
    signal.SIGWINCH,
}
"""Signals that do not terminate a program that has no handler for them; see signal(7)."""
_HARMLESS_BITS = sum(1 << (number - 1) for number in _HARMLESS)
_SIGINT_BITS = 1 << (signal.SIGINT - 1)


def is_being_killed(thread: int, *, unseen: bool = True) -> bool:
    """Whether a thread has a pending signal that will kill it. Ctrl-C (SIGINT) counts too.

    SIGINT counts even if the program handles it. Return ``unseen`` if the thread is not in /proc,
    because it has exited or is in another pid namespace.
    """
    try:
        lines = Path(f"/proc/{thread}/status").read_bytes().split(b"\n")  # names may be non-UTF-8
    except OSError:
        return unseen
    bits = {
        name: int(value, 16)
        for name, _, value in (line.partition(b":") for line in lines)
        if name in (b"SigPnd", b"ShdPnd", b"SigBlk", b"SigIgn", b"SigCgt")
    }
    pending = (bits[b"SigPnd"] | bits[b"ShdPnd"]) & ~bits[b"SigBlk"] & ~bits[b"SigIgn"]
    handled = bits[b"SigCgt"] & ~_SIGINT_BITS
    return bool(pending & ~handled & ~_HARMLESS_BITS)
