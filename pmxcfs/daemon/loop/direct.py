"""Runs a frequent job directly in the event loop, with a timer and a lock that it can wait for.

Each time that a trio task wakes, trio's own thread has to be interrupted and started again. That
costs more than a small commit. A direct job can only wait for a ``Future``, an ``Alarm``, a
``FairLock`` and ``in_thread``. Tasks can use all of these too.

The job runs in a ``CoroutineRunner`` under plain ``trio.run`` as well, so tests and simulators have
the same limits as the daemon. ``tests/unit/daemon/loop/test_direct.py`` checks the branches that no
test reaches.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from pmxcfs.daemon.loop.cleanup import with_cleanup
from pmxcfs.daemon.loop.coroutines import CoroutineRunner, Future
from pmxcfs.daemon.loop.event_loop import CallbackScheduler, callback_scheduler


async def run_directly(job: Callable[[], Awaitable[None]], ask_to_end: Callable[[], None]) -> None:
    """Run a job to its end, and raise what it raises. A cancellation calls ``ask_to_end``."""
    ended = trio.Event()
    errors: list[Exception] = []

    async def run() -> None:
        try:
            await job()
        except Exception as error:
            errors.append(error)
        ended.set()

    async def finish() -> None:
        ask_to_end()
        with trio.CancelScope(shield=True):
            await ended.wait()
        if errors:
            raise errors[0]

    # Like a task, the job never runs in the middle of the code that wakes it.
    call_next = callback_scheduler().call_next
    call_next(CoroutineRunner(run(), call_next).run)
    await with_cleanup(ended.wait, finish)


class Alarm:
    """Lets one job sleep until a deadline that can move. Call ``update`` if it may be earlier.

    Args:
        due_s: returns the deadline by ``clock``; None if there is none.
    """

    def __init__(self, due_s: Callable[[], float | None], clock: Callable[[], float]) -> None:
        self._due_s = due_s
        self._clock = clock
        self._scheduler: CallbackScheduler | None = None
        self._sleeper: Future[None] | None = None
        self._timers_s: list[float] = []

    @property
    def is_due(self) -> bool:
        """Whether the deadline has come."""
        due_s = self._due_s()
        return due_s is not None and due_s <= self._clock()

    async def wait(self) -> None:
        """Return when the deadline has come."""
        if self._scheduler is None:
            self._scheduler = callback_scheduler()
        while not self.is_due:
            sleeper: Future[None] = Future()
            self._sleeper = sleeper
            self.update()
            await sleeper

    def update(self) -> None:
        """Wake the job if the deadline has come, or else make sure that a timer will."""
        sleeper = self._sleeper
        if sleeper is None or self._scheduler is None:
            return
        due_s = self._due_s()
        if due_s is None:
            return
        delay_s = due_s - self._clock()
        if delay_s <= 0:
            self._sleeper = None
            sleeper.set(None)
        elif not self._timers_s or due_s < min(self._timers_s):
            self._timers_s.append(due_s)
            self._scheduler.call_later(delay_s, partial(self._on_timer, due_s))

    def _on_timer(self, due_s: float) -> None:
        self._timers_s.remove(due_s)
        self.update()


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
