"""Runs the FUSE requests of either binding, counts them, and tracks those that have to wait.

A request that waits for corosync to deliver its change is suspended, and resumed when the result
arrives. Only a request that waits for the disk gets a trio task.

Waiting callers can be interrupted. The kernel does not name the signal, and pyfuse3 does not report
interrupts at all. So the caller's pending signals are checked, and only a fatal one or SIGINT
aborts the request. A handled signal such as SIGALRM must not, or a program that takes a lock would
not know whether it got the lock.
"""

from collections.abc import Callable, Coroutine
from errno import EINTR, EIO
from time import perf_counter_ns
from typing import Any

import trio

from pmxcfs.core.errors import OperationError
from pmxcfs.core.log import get_logger
from pmxcfs.daemon.fuse.operations import PmxcfsOperations
from pmxcfs.daemon.loop.coroutines import CoroutineRunner
from pmxcfs.daemon.loop.event_loop import callback_scheduler, serve_readable
from pmxcfs.daemon.process.pending_signals import is_being_killed

log = get_logger("main")

GRACE_S = 1.0
"""How long a request waits before a signal can abort it. Most changes finish by then."""

CHECK_PERIOD_S = 0.5
"""How often to check for callers that have timed out or were interrupted."""

Request = Any
"""The object by which a binding identifies a request."""
Handler = Coroutine[Any, Any, Any]
Reply = Callable[[Request, Any], object]
"""A function that sends the result of a handler, or an errno, to the kernel."""


class _PendingRequest:
    """A FUSE request that is waiting for its result.

    Attributes:
        cancel: aborts the wait, so that the request fails with EINTR.
        caller: the id of the calling thread; 0 if it is in another pid namespace.
        waited_s: how long it has waited at least. Reading trio's clock would slow each change.
        is_interrupted: whether the kernel has reported that the caller got a signal.
    """

    def __init__(self, cancel: Callable[[], None], caller: int) -> None:
        self.cancel = cancel
        self.caller = caller
        self.waited_s = 0.0
        self.is_interrupted = False


class RequestRunner:
    """Runs the handlers of FUSE requests, sends their replies, and tracks pending requests.

    A request's ``name`` labels it in the metrics, and ``reply`` sends its result to the kernel.

    Args:
        refuse: sends an errno to the kernel.
        on_waiting: called with each request that cannot be answered at once.

    Attributes:
        waiting: the requests that wait for corosync to deliver a change, or for the disk.
    """

    def __init__(
        self,
        operations: PmxcfsOperations,
        refuse: Reply,
        on_waiting: Callable[[Request], object] | None = None,
    ) -> None:
        self.operations = operations
        self.waiting: dict[Request, _PendingRequest] = {}
        self._send_errno = refuse
        self._on_waiting = on_waiting
        self._loop = callback_scheduler()
        self._reading_scope = trio.CancelScope()
        self._is_check_scheduled = False
        self._one_answered: trio.Event | None = None
        self._tasks: trio.Nursery | None = None

    async def serve(self, descriptor: int, take_request: Callable[[], bool]) -> None:
        """Call ``take_request`` for each request, until it returns false or ``stop`` is called.

        Then wait for the pending requests. If this is cancelled, they fail with EINTR.
        """
        async with trio.open_nursery() as tasks:
            self._tasks = tasks
            try:
                with self._reading_scope:
                    await serve_readable(descriptor, take_request)
                while self.waiting:
                    self._one_answered = trio.Event()
                    await self._one_answered.wait()
            finally:
                for waiting in list(self.waiting.values()):  # while replies can still be sent
                    waiting.cancel()

    def stop(self) -> None:
        """Stop reading new FUSE requests from the kernel."""
        self._reading_scope.cancel()

    def answer(
        self,
        request: Request,
        name: str,
        reply: Reply,
        handler: Callable[..., Any],
        *arguments: object,
    ) -> None:
        """Answer a FUSE request at once, with the result or error of ``handler(*arguments)``."""
        began_ns = perf_counter_ns()
        errno = 0
        try:
            reply(request, handler(*arguments))
        except Exception as error:
            errno = self._refuse(request, error)
        self.count(name, began_ns, errno)

    def run(self, request: Request, name: str, reply: Reply, handler: Handler, caller: int) -> None:
        """Run a FUSE request's handler without a trio task.

        If the handler has to wait for corosync to deliver its change, it is resumed later.
        """
        runner = CoroutineRunner(self._answer(request, name, reply, handler, perf_counter_ns()))
        runner.run()
        if runner.awaited is not None:
            self._wait(request, runner.interrupt, caller)

    def run_in_task(
        self, request: Request, name: str, reply: Reply, handler: Handler, caller: int
    ) -> None:
        """Run a FUSE request's handler in a new trio task, which waiting for the disk requires."""
        assert self._tasks is not None, "requests are only read while serving"
        scope = trio.CancelScope()

        async def result() -> object:
            with scope:
                return await handler
            raise OperationError(EINTR)

        began_ns = perf_counter_ns()
        self._tasks.start_soon(lambda: self._answer(request, name, reply, result(), began_ns))
        self._wait(request, scope.cancel, caller)

    def count(self, name: str, began_ns: int, errno: int) -> None:
        """Record an answered request in the metrics; ``errno`` is 0 if it succeeded."""
        self.operations.requests.note(name, perf_counter_ns() - began_ns, errno)

    async def _answer(
        self, request: Request, name: str, reply: Reply, handler: Handler, began_ns: int
    ) -> None:
        """Answer a request with the result or the error of its handler."""
        errno = 0
        try:
            reply(request, await handler)
        except Exception as error:
            errno = self._refuse(request, error)
        except trio.Cancelled:  # unmounting; the session still exists for the reply
            self._send_errno(request, EINTR)
            self._end(request)
            raise
        if self.waiting:
            self._end(request)
        self.count(name, began_ns, errno)

    def _refuse(self, request: Request, error: Exception) -> int:
        errno = errno_of(error)
        self._send_errno(request, errno)
        return errno

    # Pending requests

    def on_interrupt(self, request: Request) -> None:
        """Handle the kernel's notification that the caller of a pending request got a signal."""
        self.waiting[request].is_interrupted = True

    def _schedule_check(self) -> None:
        """Schedule a check of the pending requests for timeouts and killed callers.

        Also raise the priority of this thread for a short time.
        """
        if not self._is_check_scheduled:
            self._loop.raise_priority()
            self._is_check_scheduled = True
            self._loop.call_later(CHECK_PERIOD_S, self._check_pending)

    def _check_pending(self) -> None:
        """Fail the pending requests that have timed out, or whose process is being killed.

        If any requests remain pending, schedule the next check.
        """
        self._is_check_scheduled = False
        if self.waiting:
            self.operations.driver.end_overdue()
        for request, waiting in list(self.waiting.items()):
            is_due = waiting.waited_s >= GRACE_S and request in self.waiting
            waiting.waited_s += CHECK_PERIOD_S
            if is_due and is_being_killed(waiting.caller, unseen=waiting.is_interrupted):
                waiting.cancel()
        if self.waiting:
            self._schedule_check()

    def _wait(self, request: Request, cancel: Callable[[], None], caller: int) -> None:
        """Record that a FUSE request is waiting for its result; this call does not block."""
        self.waiting[request] = _PendingRequest(cancel, caller)
        self._schedule_check()
        if self._on_waiting is not None:
            self._on_waiting(request)

    def _end(self, request: Request) -> None:
        """Remove an answered request from ``waiting`` if it is there, and wake ``serve``."""
        if self.waiting.pop(request, None) is not None and self._one_answered is not None:
            self._one_answered.set()


def errno_of(error: Exception) -> int:
    """Return the errno for a failed request. An unexpected exception is logged, and maps to EIO."""
    if isinstance(error, OperationError):
        return error.errno
    log.error("a FUSE request failed unexpectedly", exc_info=error)
    return EIO
