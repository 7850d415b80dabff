"""Runs frequent disk calls in a thread, and reports their end without waking trio.

A task that awaits ``in_thread`` wakes trio and its I/O thread twice. On a busy host, that takes
more CPU time than to apply and store a change.
"""

from collections.abc import Callable
from contextvars import copy_context
from functools import partial

import trio

from pmxcfs.loop.event_loop import threadsafe_scheduler
from pmxcfs.loop.threads import ReserveThread, ThreadJob, in_thread

OnEnd = Callable[[BaseException | None], None]


class CallbackThread:
    """A thread for one call at a time. Exceptions of the callbacks are raised in ``nursery``.

    Use it in ``async with``. The block's end waits for the current call, even if cancelled.

    Attributes:
        is_open: whether the block is still running.
    """

    def __init__(self, nursery: trio.Nursery) -> None:
        self.is_open = True
        self._nursery = nursery
        self._context = copy_context()
        self._worker = ReserveThread()
        self._schedule = threadsafe_scheduler()
        self._ended: trio.Event | None = None

    def start(self, call: Callable[[], object], on_end: OnEnd) -> None:
        """Start a call. The event loop later passes its exception, or None, to ``on_end``."""
        if self._schedule is None:  # running under plain trio.run
            self._context.run(self._nursery.start_soon, partial(self._call_in_task, call, on_end))
            return
        self._ended = trio.Event()
        job = _Job(call, self._schedule, partial(self._end, self._ended, on_end))
        is_accepted = self._worker.try_submit(job)
        assert is_accepted, "the previous call has not ended"

    async def __aenter__(self) -> None:
        pass

    async def __aexit__(self, *_: object) -> None:
        self.is_open = False
        with trio.CancelScope(shield=True):
            while self._ended is not None:
                await self._ended.wait()
        self._worker.close()

    def _end(self, ended: trio.Event, on_end: OnEnd, error: BaseException | None) -> None:
        self._ended = None
        ended.set()
        try:
            on_end(error)
        except BaseException as unexpected:
            self._nursery.start_soon(_raise, unexpected)

    async def _call_in_task(self, call: Callable[[], object], on_end: OnEnd) -> None:
        try:
            await in_thread(call, thread=self._worker)
        except BaseException as error:
            on_end(error)
        else:
            on_end(None)


class _Job(ThreadJob):
    """A call whose end is reported by a callback in the event loop."""

    def __init__(
        self,
        call: Callable[[], object],
        schedule: Callable[[Callable[[], object]], None],
        on_end: OnEnd,
    ) -> None:
        self._call = call
        self._schedule = schedule
        self._on_end = on_end

    def run(self, on_return: Callable[[], None]) -> None:
        """Make the call in the current thread, and schedule the callback."""
        failure: BaseException | None = None
        try:
            self._call()
        except BaseException as error:
            failure = error
        on_return()
        self._schedule(partial(self._on_end, failure))


async def _raise(error: BaseException) -> None:
    raise error
