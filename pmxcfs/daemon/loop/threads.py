"""Runs blocking calls in threads, even when the system refuses to start a new thread.

If the machine has reached its process limit, for example because of a fork bomb, the file system
must still work. So one thread is kept in reserve to run the blocking calls that ``fsync`` and the
daemon's shutdown need.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, TypeVar, TypeVarTuple, Unpack, cast

import trio

from pmxcfs.core.log import get_logger
from pmxcfs.daemon.loop.coroutines import Future, is_in_runner

log = get_logger("main")

THREAD_RETRY_S = 0.5

BRIEF_WAIT_S: Final = 0.001
"""How long the event loop waits for the call of a direct job, before it serves others meanwhile.
Most commits end sooner, and need no turn of the loop then, nor any contest for the GIL."""

Result = TypeVar("Result")
Arguments = TypeVarTuple("Arguments")

_OnReturn = Callable[[], None]
_Work = Callable[[_OnReturn], None]
"""Runs in a thread, and calls its argument to free the thread before it reports its result."""


async def in_thread(
    call: Callable[[Unpack[Arguments]], Result],
    *arguments: *Arguments,
    abandon_on_cancel: bool = False,
    limiter: trio.CapacityLimiter | None = None,
    thread: "ReserveThread | None" = None,
) -> Result:
    """Run a blocking call in a new thread, and return its result.

    If the system refuses to start a thread, use a spare one that was started in advance. If that is
    busy, keep retrying.

    Args:
        abandon_on_cancel: whether to return at once when cancelled, while the thread continues.
        limiter: limits the number of threads, including abandoned ones.
        thread: used instead of a new thread if it is free, which is faster. A direct job (see
            ``run_directly``) has to pass a free one.
    """
    work = _ThreadCall(partial(call, *arguments) if arguments else call, limiter)
    if is_in_runner():
        assert thread is not None, "a direct job needs a thread of its own"
        if not thread.try_submit(work.run):
            raise RuntimeError("the thread of a direct job is busy")
        if not work.ends_within(BRIEF_WAIT_S):
            await work.end(getattr(of_this_thread, "loop", None))
        return cast("Result", work.result())
    await trio.lowlevel.checkpoint_if_cancelled()
    if limiter is not None:
        await limiter.acquire_on_behalf_of(work)
    ended = work.end(None)
    try:
        if thread is None or not thread.try_submit(work.run):
            await _start(work)
    except BaseException:
        work.free()
        raise
    with trio.CancelScope(shield=not abandon_on_cancel):
        await ended
    return cast("Result", work.result())


class _ThreadCall:
    """A blocking function call that runs in a worker thread."""

    def __init__(self, call: Callable[..., Any], limiter: trio.CapacityLimiter | None) -> None:
        self._call = call
        self._limiter = limiter
        self._result: Any = None
        self._error: BaseException | None = None
        self._running = threading.Lock()
        self._running.acquire()
        self._reports: list[Callable[[], None]] = []

    def run(self, on_return: _OnReturn) -> None:
        """Call the function in the current worker thread, then wake whoever waits for it."""
        try:
            self._result = self._call()
        except BaseException as error:
            self._error = error
        on_return()
        self._running.release()
        self._report()

    def ends_within(self, time_s: float) -> bool:
        """Block for at most this long, and return whether the call has ended."""
        return self._running.acquire(True, time_s)

    def end(self, loop: Any) -> Future[None]:  # noqa: ANN401
        """Return a future for the call's end. With the daemon's ``loop``, trio is not involved."""
        ended: Future[None] = Future()
        token = trio.lowlevel.current_trio_token() if loop is None else None
        call_soon = loop.call_soon if token is None else token.run_sync_soon
        self._reports.append(partial(call_soon, partial(self._end, ended)))
        if not self._running.locked():  # the thread may have missed the report
            self._report()
        return ended

    def _report(self) -> None:
        """Both threads may get here, but only one can take the report."""
        if self._reports:
            with suppress(IndexError, trio.RunFinishedError):
                self._reports.pop()()

    def _end(self, ended: Future[None]) -> None:
        self.free()
        ended.set(None)

    def result(self) -> Any:  # noqa: ANN401
        """Return the result of the call that has ended, or raise its exception."""
        if self._error is None:
            return self._result
        try:
            raise self._error
        finally:
            self._error = None  # its traceback refers to this object

    def free(self) -> None:
        """Release this call's slot in the thread limiter, if any."""
        if self._limiter is not None:
            self._limiter.release_on_behalf_of(self)


async def _start(work: _ThreadCall) -> None:
    """Start ``work`` in a new thread.

    If the system refuses, use the spare thread that was started in advance. If that is busy, sleep
    and try again.
    """
    reserve = reserve_of_run.get(None)
    is_logged = False
    while True:
        try:
            return threading.Thread(target=work.run, args=(lambda: None,), daemon=True).start()
        except RuntimeError:  # the only possible reason is that there are too many threads
            if reserve is not None and reserve.try_submit(work.run):
                return None
            if not is_logged:
                log.warning("cannot start a thread because of the process limit, retrying")
        is_logged = True
        await trio.sleep(THREAD_RETRY_S)


class ReserveThread:
    """A thread started in advance, which runs blocking calls when no new thread can be started."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[_Work | None] = SimpleQueue()
        self._is_busy = threading.Lock()
        worker = threading.Thread(target=self._run, name="reserve", daemon=True)
        worker.start()
        self.native_id = worker.native_id or 0

    def try_submit(self, call: _Work) -> bool:
        """Hand ``call`` to the reserve thread and return true; return false if that is busy."""
        is_free = self._is_busy.acquire(blocking=False)
        if is_free:
            self._calls.put(call)
        return is_free

    def close(self) -> None:
        """Stop the reserve thread once it has finished its current call."""
        self._calls.put(None)

    def _run(self) -> None:
        while (call := self._calls.get()) is not None:
            call(self._is_busy.release)
            call = None  # free its arguments while waiting for the next


reserve_of_run: trio.lowlevel.RunVar[ReserveThread | None] = trio.lowlevel.RunVar("reserve")
"""The reserve thread of the daemon's event loop; unset under plain ``trio.run``."""

of_this_thread: Final = threading.local()
"""Its ``loop`` is the daemon's event loop, if this thread runs it. A ``RunVar`` is much slower."""
