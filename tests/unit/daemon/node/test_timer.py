"""The timer reports elapsed time to the drivers, except time in which the process was stalled."""

import pytest
import trio
import trio.testing

from pmxcfs.daemon.node.timer import (
    IDLE_PERIOD_S,
    PERIOD_S,
    STEP_S_MAX,
    Ticker,
    verify_periodically,
)
from pmxcfs.daemon.replication.replica import VerifyDue


class Listener:
    """Records timer ticks, and requests them for as long as the test specifies."""

    def __init__(self, *, needs_time):
        self.needs_time = needs_time
        self.told = []

    def feed(self, events):
        self.told += [(trio.current_time(), event.passed_s) for event in events]


async def test_timer_ticks_every_second_while_a_listener_waits(autojump_clock):
    waiting, idle = Listener(needs_time=True), Listener(needs_time=False)
    with trio.move_on_after(10 * PERIOD_S + 0.01):
        await Ticker(waiting, idle).run()
    assert [passed_s for _, passed_s in waiting.told] == pytest.approx([PERIOD_S] * 10)
    assert idle.told == waiting.told


async def test_idle_timer_ticks_rarely_and_reports_one_period(autojump_clock):
    idle = Listener(needs_time=False)
    with trio.move_on_after(3 * IDLE_PERIOD_S + 0.01):
        await Ticker(idle).run()
    assert len(idle.told) == 3
    assert {passed_s for _, passed_s in idle.told} == {PERIOD_S}


async def test_new_wait_is_timed_from_its_start(autojump_clock, nursery):
    listener = Listener(needs_time=False)
    clockwork = Ticker(listener)
    nursery.start_soon(clockwork.run)
    began_s = (trio.current_time() // IDLE_PERIOD_S + 1) * IDLE_PERIOD_S + 1.5
    await trio.sleep_until(began_s)
    listener.told.clear()
    listener.needs_time = True
    clockwork.speed_up()
    await trio.sleep(3.1)
    assert [passed_s for _, passed_s in listener.told] == pytest.approx([0.5, 1.0, 1.0])
    listener.needs_time = False
    await trio.sleep(1.0)  # lets the current period finish
    listener.told.clear()
    await trio.sleep(IDLE_PERIOD_S / 5)
    assert not listener.told


async def test_elapsed_time_after_a_long_pause_is_capped(mock_clock):
    listener = Listener(needs_time=True)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Ticker(listener).run)
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(100.0)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert [passed_s for _, passed_s in listener.told] == [STEP_S_MAX]


async def test_tree_verification_is_due_every_hour(autojump_clock):
    due_s = []

    def note(events):
        assert events == [VerifyDue()]
        due_s.append(trio.current_time() - began_s)

    began_s = trio.current_time()
    with trio.move_on_after(3 * 3600 + 1):
        await verify_periodically(note)
    assert due_s == pytest.approx([3600, 7200, 10800])
