"""Runs coroutines directly, to save the CPU time of starting a trio task for each.

This suits the handlers of FUSE requests, most of which never wait. A ``CoroutineRunner`` runs one
coroutine. If the coroutine awaits a ``Future``, it is resumed when the result arrives.
"""

from collections import deque
from collections.abc import Callable, Coroutine, Generator
from errno import EINTR
from functools import partial
from typing import Any, Final, Generic, TypeVar

import trio

from pmxcfs.core.errors import OperationError

Result = TypeVar("Result")


class Future(Generic[Result]):
    """A result that may arrive later. It can be awaited in a trio task or a CoroutineRunner.

    Args:
        resumes_at_once: whether even a runner with ``call_soon`` resumes inside ``set``.
    """

    __slots__ = ("_error", "_on_done", "is_done", "result", "resumes_at_once")

    result: Result

    def __init__(self, resumes_at_once: bool = False) -> None:
        self.is_done = False
        self.resumes_at_once = resumes_at_once
        self._error: BaseException | None = None
        self._on_done: Callable[[], None] | None = None

    def set(self, result: Result) -> None:
        """Set the result; call this only once.

        The completion callback runs inside this call, so a coroutine that waits in a
        ``CoroutineRunner`` resumes before this returns. A waiting trio task is only woken.
        """
        self.is_done = True
        self.result = result
        if self._on_done is not None:
            self._on_done()

    def fail(self, error: BaseException) -> None:
        """Like ``set``, but make the ``await`` raise an exception."""
        self.is_done = True
        self._error = error
        if self._on_done is not None:
            self._on_done()

    def then(self, on_done: Callable[[], None]) -> None:
        """Set the callback to run on completion. The future must not be done yet."""
        self._on_done = on_done

    def __await__(self) -> Generator[Any, Any, Result]:
        if not self.is_done:
            if _running:
                yield self
            else:
                yield from self._wait_in_task().__await__()
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # its traceback refers to this object
        return self.result

    async def _wait_in_task(self) -> None:
        done = trio.Event()
        self.then(done.set)
        await done.wait()


_running: "Final[list[CoroutineRunner]]" = []
"""The stack of the runners that are active right now. It is empty while a task runs."""


def is_in_runner() -> bool:
    """Whether the caller runs in a ``CoroutineRunner``, and so can only await futures."""
    return bool(_running)


class CoroutineRunner:
    """Runs a coroutine directly, without the overhead of a trio task.

    The coroutine must deliver its result itself, for example by replying to a FUSE request. Return
    values are not supported, because each would cost a StopIteration exception.

    Args:
        coroutine: may only await futures, and must not return a value or raise.
        call_soon: schedules its resumption. Without that, it resumes inside ``Future.set``.

    Attributes:
        awaited: the future that it waits for; None while it runs, and after it has finished.
    """

    __slots__ = ("_call_soon", "_parts", "awaited")

    def __init__(
        self,
        coroutine: Coroutine[Future[Any], None, None],
        call_soon: Callable[[Callable[[], None]], None] | None = None,
    ) -> None:
        self._call_soon = call_soon
        self._parts = coroutine.__await__()
        self.awaited: Future[Any] | None = None

    def run(self, error: Exception | None = None) -> None:
        """Run until the coroutine awaits a pending future, or finishes.

        An ``error`` is first raised in it, at its ``await``.
        """
        _running.append(self)
        try:
            awaited: object = next(self._parts, None) if error is None else self._parts.throw(error)
        except StopIteration:
            awaited = None
        finally:
            _running.pop()
        self.awaited = None
        if isinstance(awaited, Future):
            self.awaited = awaited
            if self._call_soon is None or awaited.resumes_at_once:
                awaited.then(self.run)
            else:
                awaited.then(partial(self._call_soon, self.run))
        elif awaited is not None:
            sentence = f"a coroutine outside a trio task can only await a Future, not {awaited!r}"
            self.run(TypeError(sentence))

    def interrupt(self) -> None:
        """Raise ``OperationError(EINTR)`` in the waiting coroutine, at its ``await``.

        If the awaited future completes later, its result is ignored.
        """
        assert self.awaited is not None, "only a waiting coroutine can be interrupted"
        self.awaited.then(_ignore)
        self.run(OperationError(EINTR))


def _ignore() -> None:
    """Do nothing; the completion callback of a future whose waiting coroutine was interrupted."""


class FairLock:
    """A first-come, first-served lock that both tasks and direct jobs can wait for."""

    def __init__(self) -> None:
        self._queue: deque[Future[None]] = deque()

    async def __aenter__(self) -> None:
        turn: Future[None] = Future()
        self._queue.append(turn)
        if len(self._queue) > 1:
            try:
                await turn
            except trio.Cancelled:
                self._leave(turn)
                raise

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        self._leave(self._queue[0])

    def _leave(self, turn: Future[None]) -> None:
        was_first = self._queue[0] is turn
        self._queue.remove(turn)
        if was_first and self._queue:
            self._queue[0].set(None)
