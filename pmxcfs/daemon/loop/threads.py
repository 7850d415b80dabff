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
    if is_in_runner():
        assert thread is not None, "a direct job needs a thread of its own"
        loop = getattr(of_this_thread, "loop", None)
        work = _ThreadCall(partial(call, *arguments), None, loop)
        if not thread.try_submit(work.run):
            raise RuntimeError("the thread of a direct job is busy")
        return cast("Result", await work.done)
    await trio.lowlevel.checkpoint_if_cancelled()
    work = _ThreadCall(partial(call, *arguments), limiter)
    if limiter is not None:
        await limiter.acquire_on_behalf_of(work)
    try:
        if thread is None or not thread.try_submit(work.run):
            await _start(work)
    except BaseException:
        work.free()
        raise
    with trio.CancelScope(shield=not abandon_on_cancel):
        result = await work.done
    return cast("Result", result)


class _ThreadCall:
    """A blocking function call that runs in a worker thread.

    Args:
        loop: the daemon's event loop, if the result is to reach it without trio.
    """

    def __init__(
        self,
        call: Callable[[], Any],
        limiter: trio.CapacityLimiter | None,
        loop: Any = None,  # noqa: ANN401
    ) -> None:
        self.done: Future[Any] = Future()
        self._call = call
        self._limiter = limiter
        self._call_soon: Callable[[Callable[[], None]], None] = (
            trio.lowlevel.current_trio_token().run_sync_soon if loop is None else loop.call_soon
        )

    def run(self, on_return: _OnReturn) -> None:
        """Call the function in the current worker thread, then wake whoever waits for it."""
        try:
            deliver = partial(self.done.set, self._call())
        except BaseException as error:
            deliver = partial(self.done.fail, error)
        on_return()
        with suppress(trio.RunFinishedError):
            self._call_soon(partial(self._end, deliver))

    def _end(self, deliver: Callable[[], None]) -> None:
        self.free()
        deliver()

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
        threading.Thread(target=self._run, name="reserve", daemon=True).start()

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
