"""Reconnecting uses the C daemon's intervals, and logs only the first failure of a series."""

from itertools import pairwise
from types import SimpleNamespace

import pytest
import trio

from pmxcfs.daemon.corosync.handle import ANSWER_S_MAX, Code, CorosyncError
from pmxcfs.daemon.corosync.reconnecting import BACKOFF_RESET_S, GAP_S, Outage, ServiceClient
from tests.support.log_capture import capture_logs


async def connect(client):
    """Make a connection attempt that succeeds, and ends immediately."""

    async def use(handle):
        await trio.lowlevel.checkpoint()

    handle = SimpleNamespace(open=lambda: None, close=lambda: None)
    await client.attempt(handle, use)


@pytest.fixture(autouse=True)
def _without_threads(monkeypatch):
    """Avoid worker threads, because the mock clock would jump while one runs."""

    async def call_here(call, *arguments):
        await trio.lowlevel.checkpoint()
        return call(*arguments)

    monkeypatch.setattr("pmxcfs.daemon.corosync.handle.in_worker", call_here)


def make():
    return ServiceClient("test")


async def test_the_first_attempt_comes_at_once(autojump_clock):
    began_s = trio.current_time()
    await make().wait_for_next_attempt()
    assert trio.current_time() == began_s


@pytest.mark.parametrize(("is_there", "gap_s"), [(True, 6.0), (False, 0.5)])
async def test_failing_service_is_retried_every_six_seconds_and_absent_one_sooner(
    autojump_clock, is_there, gap_s
):
    client = make()
    attempts_s = []
    for _ in range(3):
        await client.wait_for_next_attempt()
        attempts_s.append(trio.current_time())
        if is_there:
            await connect(client)
    gaps_s = [later - earlier for earlier, later in pairwise(attempts_s)]
    assert gaps_s == [gap_s, gap_s]


async def test_a_service_that_had_been_up_is_tried_after_a_second(autojump_clock):
    client = make()
    await client.wait_for_next_attempt()
    await connect(client)
    await trio.sleep(3600)
    ended_s = trio.current_time()
    await client.wait_for_next_attempt()
    assert trio.current_time() == ended_s + 1.0


async def test_only_the_first_failure_of_a_series_is_logged():
    client = make()
    with capture_logs() as lines:
        for _ in range(3):
            client.note_failure(CorosyncError(Code.TIMEOUT, "cpg_initialize"))
        client.note_success()
        client.note_success()
        client.note_failure(CorosyncError(Code.TIMEOUT, "cpg_dispatch"))
    assert [line["log_level"] for line in lines] == ["warning", "info", "warning"]


@pytest.mark.parametrize(("absent_s", "levels"), [(5, []), (60, ["warning", "info"])])
async def test_short_absence_of_corosync_logs_no_warning(autojump_clock, absent_s, levels):
    client = make()
    with capture_logs() as lines:
        for _ in range(absent_s):
            client.note_failure(CorosyncError(Code.LIBRARY, "cpg_initialize"))
            await trio.sleep(1)
        client.note_success()
    assert [line["log_level"] for line in lines] == levels


async def test_first_leave_rejoins_after_one_second(autojump_clock):
    assert await _pauses_after_leaving(1, stays_s=60) == [1.0]


async def test_pause_after_repeated_leaves_does_not_grow(autojump_clock):
    with capture_logs() as lines:
        pauses_s = await _pauses_after_leaving(7, stays_s=60)
    assert pauses_s == [1.0] + [6.0] * 6
    told = [(line["log_level"], line["times"], line["pause_s"]) for line in lines]
    assert told == [("warning", times, pauses_s[times - 1]) for times in range(2, 8)]
    assert {line["event"] for line in lines} == {
        "left the process group repeatedly, backing off before rejoining"
    }


@pytest.mark.parametrize(("after_s", "pause_s"), [(0, 1.0), (3, 3.0)])
async def test_only_one_pause_is_shortened(autojump_clock, nursery, after_s, pause_s):
    async def shorten():
        await trio.sleep(after_s)
        client.shorten_pause()

    client, attempts_s = make(), []
    for number in range(3):
        await client.wait_for_next_attempt()
        attempts_s.append(trio.current_time())
        await connect(client)
        client.note_left()
        if number == 0:
            nursery.start_soon(shorten)
    assert attempts_s == [0, pause_s, pause_s + GAP_S]


async def test_long_membership_resets_the_backoff(autojump_clock):
    """The time counts from one leave to the next, including one second outside the group."""
    with capture_logs() as lines:
        assert await _pauses_after_leaving(3, stays_s=BACKOFF_RESET_S - 1) == [1.0, 1.0, 1.0]
    assert lines == []


async def test_error_is_reported_from_first_failure_until_recovery(monkeypatch):
    client, clock = make(), [100.5]
    monkeypatch.setattr("time.time", lambda: clock[0])
    client.note_failure(CorosyncError(2, "cpg_initialize"))
    client.note_failure(CorosyncError(6, "cpg_join"))
    told = [client.trouble]
    client.note_success()
    told.append(client.trouble)
    clock[0] = 200.5
    client.note_failure(CorosyncError(2, "cpg_dispatch"))
    told.append(client.trouble)
    assert told == [
        Outage(str(CorosyncError(6, "cpg_join")), 100),
        None,
        Outage(str(CorosyncError(2, "cpg_dispatch")), 200),
    ]


def test_connect_timeout_is_logged_with_the_time_waited():
    client = make()
    with capture_logs() as lines:
        client.note_slow_connect()
    (line,) = lines
    assert (line["log_level"], line["waited_s"]) == ("warning", ANSWER_S_MAX)
    assert "corosync is not responding" in line["event"]
    assert "corosync is not responding" in client.trouble.sentence


async def _pauses_after_leaving(times, stays_s):
    client, pauses_s = make(), []
    await client.wait_for_next_attempt()
    for _ in range(times):
        await connect(client)
        await trio.sleep(stays_s)
        left_s = trio.current_time()
        client.note_left()
        await client.wait_for_next_attempt()
        pauses_s.append(trio.current_time() - left_s)
    return pauses_s


async def test_backoff_is_measured_from_the_leave_that_caused_it(autojump_clock):
    client = make()
    for _ in range(5):
        await client.wait_for_next_attempt()
        await connect(client)
        client.note_left()
    await client.wait_for_next_attempt()
    await trio.sleep(30 * 24 * 3600)
    began_s = trio.current_time()
    await client.wait_for_next_attempt()  # rejoined after a leave that affected no other node
    assert trio.current_time() - began_s <= GAP_S
