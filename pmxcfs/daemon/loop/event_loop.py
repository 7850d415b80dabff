"""The daemon's event loop. It serves the busiest descriptors itself, and runs trio in guest mode.

A write to a file wakes the daemon several times within a millisecond: for the FUSE request, for the
corosync message that replicates it, and for the next FUSE request. Trio needs about forty function
calls and two system calls per wakeup. So this loop handles requests and messages with plain
callbacks. Everything else runs in trio tasks, and trio waits for their I/O in a separate thread
("guest mode").

Changes from other nodes are handled before any request, so a request sees all changes that have
already arrived. Their status messages are handled after the requests, one batch in each turn.

Make blocking calls with ``threads.in_thread``, not with trio's functions for threads and processes.
Those can make the event loop fail when the system is at its process limit.
"""

# Why trio's functions are unsafe: trio takes a thread from its thread cache for each wait for I/O.
# Between two waits, such a function could take that thread. The next wait then needs a new one.

import os
import select
import sys
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import copy_context
from enum import Enum
from functools import partial
from heapq import heappop, heappush
from time import monotonic
from typing import Protocol, TypeVar, TypeVarTuple, Unpack, cast

import trio

from pmxcfs.daemon.loop.cleanup import with_cleanup
from pmxcfs.daemon.loop.coroutines import CoroutineRunner, Future
from pmxcfs.daemon.loop.threads import ReserveThread, of_this_thread, reserve_of_run
from pmxcfs.daemon.process.boost import LoopPriority

READY_MAX = 16
"""The maximum number of events per epoll call. By default, Python allocates room for a thousand."""

SWITCH_INTERVAL_S = 0.001
"""How long another thread may hold the GIL while the loop waits for it. Python's default is 5 ms,
which is longer than most changes take. A waiting thread wakes once in each interval, so with a
shorter one the loop takes the CPU from a preempted thread that it is waiting for.
"""

Result = TypeVar("Result")
Arguments = TypeVarTuple("Arguments")


class Rank(Enum):
    """The order in which readable descriptors are served. Tasks run after all of them."""

    FIRST = 0
    NORMAL = 1
    BACKGROUND = 2


class _Outcome(Protocol):
    """The result or the exception with which a run of trio ended."""

    def unwrap(self) -> object:
        """Return the main task's result, or raise its exception."""


def run(main: Callable[[Unpack[Arguments]], Awaitable[Result]], *arguments: *Arguments) -> Result:
    """Run a task and everything that it starts, like ``trio.run``."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    loop = _Loop()
    reserve = ReserveThread()
    try:
        trio.lowlevel.start_guest_run(
            main,
            *arguments,
            run_sync_soon_threadsafe=loop.call_from_thread,
            run_sync_soon_not_threadsafe=loop.calls.append,
            done_callback=loop.end,
        )
        reserve_of_run.set(reserve)
        of_this_thread.loop = loop
        return cast("Result", loop.run().unwrap())
    finally:
        of_this_thread.loop = None
        reserve.close()
        loop.close()


async def serve_readable(
    descriptor: int, serve: Callable[[], bool], *, rank: Rank = Rank.NORMAL
) -> None:
    """Call a function whenever a descriptor is readable, until it returns false.

    Exceptions from the callback propagate to the caller. The callback must not block, and is called
    again if it leaves data unread.

    Args:
        descriptor: must stay open until this returns.
        serve: the callback. It runs outside of any task.
        rank: its precedence over other work.
    """
    loop: _Loop | None = getattr(of_this_thread, "loop", None)
    if loop is None:  # running under plain trio.run
        await trio.lowlevel.wait_readable(descriptor)
        while serve():
            await trio.lowlevel.wait_readable(descriptor)
        await trio.lowlevel.checkpoint()  # other tasks run first, as below
        return
    server = _ReadHandler(serve, rank)
    loop.add(descriptor, server)
    try:
        await server.ended.wait()
    finally:
        loop.remove(descriptor, server)
    if server.error is not None:
        raise server.error


class CallbackScheduler:
    """Runs callbacks after a delay. It can be used from code that is not async.

    The daemon's event loop subclasses it. This base class is the fallback under plain ``trio.run``,
    and starts a system task for each callback, with the context variables of its creator.
    """

    def __init__(self) -> None:
        self._context = copy_context()

    def call_later(self, delay_s: float, call: Callable[[], object]) -> None:
        """Schedule ``call`` to run after ``delay_s`` seconds. The callback must not raise."""

        async def wait() -> None:
            await trio.sleep(delay_s)
            call()

        trio.lowlevel.spawn_system_task(wait, context=self._context.copy())

    def call_next(self, call: Callable[[], object]) -> None:
        """Run ``call`` once the running callbacks have returned. It must not raise."""
        self.call_later(0.0, call)

    def raise_priority(self) -> None:
        """Do nothing; the daemon's event loop overrides this to raise its scheduling priority."""


def callback_scheduler() -> CallbackScheduler:
    """Return the scheduler of the running event loop."""
    loop: _Loop | None = getattr(of_this_thread, "loop", None)
    return loop or CallbackScheduler()


class _ReadHandler:
    """The callback for a readable file descriptor, and its state.

    ``ended`` is set once the callback has finished for good, and ``error`` holds its exception, if
    any.
    """

    def __init__(self, serve: Callable[[], bool], rank: Rank) -> None:
        self.serve = serve
        self.rank = rank
        self.ended = trio.Event()
        self.error: Exception | None = None


class _Loop(CallbackScheduler):
    """Calls the callback of each readable descriptor, and runs trio when it has work to do.

    Attributes:
        calls: the queue of callbacks to run next: trio's, and timers that are due.
    """

    def __init__(self) -> None:
        super().__init__()
        self.calls: deque[Callable[[], object]] = deque()
        self._servers: dict[int, _ReadHandler] = {}
        self._order: dict[int, int] = {}
        self._poll = select.epoll()
        self._priority = LoopPriority(self.call_later)
        self._wakeup_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        # Each write is an edge, so the counter need not be read.
        self._poll.register(self._wakeup_fd, select.EPOLLIN | select.EPOLLET)
        self._next: deque[Callable[[], object]] = deque()
        self._timers: list[tuple[float, int, Callable[[], object]]] = []  # a heap
        self._last_timer = 0
        self._outcome: _Outcome | None = None

    def call_from_thread(self, call: Callable[[], object]) -> None:
        """Run ``call`` in the event loop's thread; trio uses this from its I/O thread.

        Block until the loop has run ``call`` and has no other callbacks left to run. This keeps
        trio from stopping its I/O thread as idle.
        """
        # Blocking keeps the I/O thread from counting as idle while the loop is stalled, for example
        # by a slow disk. trio stops a thread after ten idle seconds, and would fail if the system
        # refused to start a new one.
        is_over = threading.Lock()
        is_over.acquire()

        def release_thread() -> None:
            if self.calls:  # trio may not have given its I/O thread new work yet
                self.calls.append(release_thread)
            else:
                is_over.release()

        self.calls.extend((call, release_thread))
        os.eventfd_write(self._wakeup_fd, 1)
        is_over.acquire()

    def call_soon(self, call: Callable[[], object]) -> None:
        """Run ``call`` in the event loop's thread, and don't wait for it. Any thread may call."""
        self.calls.append(call)
        os.eventfd_write(self._wakeup_fd, 1)

    def call_later(self, delay_s: float, call: Callable[[], object]) -> None:
        """Schedule ``call`` to run after ``delay_s`` seconds. The callback must not raise."""
        self._last_timer += 1
        heappush(self._timers, (monotonic() + delay_s, self._last_timer, call))

    def call_next(self, call: Callable[[], object]) -> None:
        """Run ``call`` before the loop polls again. It must not raise."""
        self._next.append(call)

    def raise_priority(self) -> None:
        """Temporarily raise the scheduling priority of the loop's thread."""
        self._priority.raise_temporarily()

    def end(self, outcome: _Outcome) -> None:
        """Record the outcome of trio's run, which ends the loop."""
        self._outcome = outcome

    def add(self, descriptor: int, server: _ReadHandler) -> None:
        """Call ``server.serve()`` from now on whenever the file descriptor is readable."""
        self._servers[descriptor] = server
        self._poll.register(descriptor, select.EPOLLIN)
        self._order[descriptor] = server.rank.value

    def remove(self, descriptor: int, server: _ReadHandler) -> None:
        """Stop polling a descriptor, if ``server`` is still its registered read handler."""
        if self._servers.get(descriptor) is server:
            del self._servers[descriptor], self._order[descriptor]
            with suppress(OSError):  # it was closed too early, which must not stop the loop
                self._poll.unregister(descriptor)
            server.ended.set()

    def run(self) -> _Outcome:
        """Run the event loop until trio's main task finishes; return its result or exception."""
        while self._outcome is None:
            ready = self._poll.poll(self._wait_s(), READY_MAX)
            if len(ready) > 1:
                ready.sort(key=lambda event: self._order.get(event[0], 0))
            for descriptor, _ in ready:
                self._serve(descriptor)
            for _ in range(len(self.calls)):
                self.calls.popleft()()
            while self._next:
                self._next.popleft()()
        return self._outcome

    def _wait_s(self) -> float | None:
        """Return how long the loop may sleep; None if no call is scheduled."""
        timers = self._timers
        now_s = monotonic()
        while timers and timers[0][0] <= now_s:
            self.calls.append(heappop(timers)[2])
        if self.calls or self._next:
            return 0.0
        return timers[0][0] - now_s if timers else None

    def _serve(self, descriptor: int) -> None:
        server = self._servers.get(descriptor)
        if server is None:  # it was just removed, or this is the loop's own wakeup eventfd
            return
        try:
            if server.serve():
                return
        except Exception as error:
            server.error = error
        self.remove(descriptor, server)

    def close(self) -> None:
        """Close the loop's file descriptors."""
        self._poll.close()
        os.close(self._wakeup_fd)


async def run_directly(job: Callable[[], Awaitable[None]], ask_to_end: Callable[[], None]) -> None:
    """Run a frequent job directly in the event loop, and raise what it raises.

    Each time that a trio task wakes, trio's own thread has to be interrupted and started again.
    That costs more than a small commit. A direct job can only wait for a ``Future``, an ``Alarm``,
    a ``FairLock`` and ``in_thread``. Tasks can use all of these too. A cancellation calls
    ``ask_to_end``, and waits for the job's end.

    The job runs in a ``CoroutineRunner`` under plain ``trio.run`` as well, so tests and simulators
    have the same limits as the daemon. ``tests/unit/daemon/loop/test_direct.py`` checks the
    branches that no test reaches.
    """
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

    # Like a task, the job only runs in the middle of the code that wakes it if that asks for it.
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
