"""Clocks and periodic tasks, including the ticks that state machines need to detect timeouts.

A task with a 10 s period runs when the clock reaches a multiple of 10 s. Such tasks therefore run
together, and an idle daemon rarely wakes up.
"""

import time
from collections.abc import Callable, Sequence
from typing import Protocol

import trio

from pmxcfs.daemon.process import logging
from pmxcfs.daemon.process.heap import Heap
from pmxcfs.daemon.replication.monitor import TimePassed
from pmxcfs.daemon.replication.replica import VerifyDue


def now_s() -> int:
    """Return the current UNIX time in whole seconds."""
    return int(time.time())


def steady_s() -> float:
    """Return the monotonic time since boot, including time spent suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


IDLE_PERIOD_S = 10.0
"""The interval of periodic tasks that are not urgent."""


async def sleep_until_tick(period_s: float) -> None:
    """Sleep until trio's clock reaches the next multiple of ``period_s``.

    Periodic tasks that use this wake up together, so an idle daemon wakes up less often.
    """
    await trio.sleep_until(next_tick_s(period_s))


def next_tick_s(period_s: float) -> float:
    """Return the next time on trio's clock that is a multiple of ``period_s``."""
    return (trio.current_time() // period_s + 1) * period_s


PERIOD_S = 1.0
VERIFY_PERIOD_S = 3600
STEP_S_MAX = 2.0
"""The largest time step that is reported. A longer one means that this process was suspended."""


class TimeListener(Protocol):
    """An object that receives timer ticks (``TimePassed`` events), to detect timeouts."""

    @property
    def needs_time(self) -> bool:
        """Whether a timeout is pending, so that the timer must send a tick every second."""

    def feed(self, events: Sequence[TimePassed], /) -> None:
        """Process an event that says how much time has passed."""


class Ticker:
    """Sends timer ticks (``TimePassed`` events) to its listeners.

    It ticks every second while a listener has a timeout pending, and rarely otherwise.
    """

    def __init__(self, *listeners: TimeListener) -> None:
        self._listeners = listeners
        self._is_waiting = trio.Event()

    def speed_up(self) -> None:
        """Switch from the slow idle rate to one tick per second, as a timeout has started."""
        self._is_waiting.set()

    async def run(self) -> None:
        """Send ``TimePassed`` events to the listeners until cancelled."""
        while True:
            while any(listener.needs_time for listener in self._listeners):
                began_s = trio.current_time()
                await sleep_until_tick(PERIOD_S)
                self._notify(min(trio.current_time() - began_s, STEP_S_MAX))
            self._is_waiting = trio.Event()
            with trio.move_on_at(next_tick_s(IDLE_PERIOD_S)) as idling:
                await self._is_waiting.wait()
            if idling.cancelled_caught:
                self._notify(PERIOD_S)  # not the full idle period: a timeout may have just started

    def _notify(self, passed_s: float) -> None:
        for listener in self._listeners:
            listener.feed([TimePassed(passed_s)])


async def verify_periodically(tell: Callable[[Sequence[VerifyDue]], None]) -> None:
    """Make the cluster's nodes compare their tree checksums once an hour, until cancelled.

    ``tell`` passes the hourly ``VerifyDue`` event to this node's replication state machine.
    """
    while True:
        await trio.sleep(VERIFY_PERIOD_S)
        tell([VerifyDue()])


async def tidy_periodically() -> None:
    """Log the counts of suppressed messages, and return unused memory, until cancelled."""
    heap = Heap()
    while True:
        await sleep_until_tick(IDLE_PERIOD_S)
        logging.log_suppressed_counts()
        heap.trim()
