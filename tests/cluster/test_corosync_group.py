"""Group membership with real corosync: leaving, rejoining, and a killed or stopped corosync."""

import pytest

from pmxcfs.daemon.replication.events import (
    ConfigurationChange,
    Connected,
    Delivered,
    Disconnected,
    SendFailed,
)

pytestmark = [pytest.mark.tier("quick"), pytest.mark.needs("root", "corosync")]

LAG_S_MAX = 5.0
"""The event loop's allowed lag on a loaded machine. A blocked loop would lag forever."""


@pytest.fixture
def member(corosyncs):
    with corosyncs.member(1) as process:
        process.await_members(process.me)
        yield process


def kinds(events):
    return [type(event) for event in events]


def test_member_rejoins_after_corosync_is_killed_and_restarted(corosyncs, member):
    corosyncs.kill(1)
    member.wait_for(lambda events: Disconnected in kinds(events), "disconnected")
    corosyncs.start(1)
    member.wait_for(lambda events: kinds(events).count(ConfigurationChange) >= 2, "joined again")
    assert kinds(member.events[:3]) == [Connected, ConfigurationChange, Disconnected]
    assert kinds(member.events[-2:]) == [Connected, ConfigurationChange]
    member.send("again", 3)
    member.await_delivered(3)


def test_a_group_that_starts_before_corosync_is_joined_later(corosyncs):
    corosyncs.kill(1)
    with corosyncs.member(1) as member:
        member.send("too-early", 2)
        member.wait_for(lambda events: kinds(events) == [SendFailed, SendFailed], "refusals")
        corosyncs.start(1)
        member.wait_for(lambda events: ConfigurationChange in kinds(events), "joined")


def test_admission_does_not_hold_for_a_restarted_corosync(corosyncs):
    with corosyncs.member(1, admission="manual") as member:
        member.process.await_line("asks")
        corosyncs.kill(1)
        corosyncs.make_whole()
        member.process.order(do="admit")
        member.wait_for(lambda events: len(events) >= 2, "the outcome of the join")
        assert kinds(member.events) == [Connected, Disconnected]
        member.process.await_line("asks")
        member.process.order(do="admit")
        member.await_members(member.me)


def test_leaving_member_is_notified_and_rejoins(member):
    member.leave(permanently=False)
    member.wait_for(lambda events: kinds(events).count(Connected) == 2, "connected again")
    member.await_members(member.me)
    assert kinds(member.events) == [
        *(Connected, ConfigurationChange, ConfigurationChange, Disconnected),
        *(Connected, ConfigurationChange),
    ]
    assert member.me not in _changes(member)[1].members
    member.send("back", 1)
    member.await_delivered(1)


def test_member_does_not_rejoin_after_permanent_leave(member):
    member.leave(permanently=True)
    member.wait_for(lambda events: Disconnected in kinds(events), "disconnected")
    member.send("unheard", 1)
    member.wait_for(lambda events: kinds(events)[-1] is SendFailed, "a refusal")
    member.process.order(do="cancel")
    member.process.await_line("cancelled_in_s")
    assert kinds(member.events).count(Connected) == 1


def test_a_cancelled_member_leaves_the_group(corosyncs, member):
    with corosyncs.member(2) as other:
        other.await_members(member.me, other.me)
        member.process.order(do="cancel")
        other.await_members(other.me)
        assert member.process.await_line("cancelled_in_s") < LAG_S_MAX
    assert kinds(member.events)[-1] is Disconnected


@pytest.mark.parametrize(
    ("count", "pad_bytes"), [(1000, 0), (2, 3_000_000)], ids=["many", "in pieces"]
)
def test_stopped_corosync_blocks_neither_event_loop_nor_exit(corosyncs, member, count, pad_bytes):
    corosyncs.pause(1)
    try:
        member.send("stuck", count, pad=pad_bytes)
        member.process.await_line("done")
        member.process.order(do="lag")
        assert member.process.await_line("lag_s") < LAG_S_MAX
        member.process.order(do="cancel")
        assert member.process.await_line("cancelled_in_s") < 1.0 + LAG_S_MAX
        assert member.process.end(within_s=20.0) == 0
    finally:
        corosyncs.resume(1)


def test_messages_to_stopped_corosync_are_delivered_or_reported_as_failed(corosyncs):
    with corosyncs.member(1, stall=0.3) as member:
        member.await_members(member.me)
        corosyncs.pause(1)
        try:
            member.send("m", 1000)
            member.wait_for(lambda events: SendFailed in kinds(events), "failures")
        finally:
            corosyncs.resume(1)
        member.send("later", 1)
        member.wait_for(lambda events: _texts(events, Delivered)[-1:] == [b"later-0"], "the last")
        delivered = _texts(member.events, Delivered)
        failed = _texts(member.events, SendFailed)
        assert delivered[:-1] + failed == member.sent[:-1]
        assert failed


def test_queued_messages_are_delivered_after_corosync_resumes(corosyncs, member):
    corosyncs.pause(1)
    try:
        member.send("m", 1000)
        member.process.await_line("done")
    finally:
        corosyncs.resume(1)
    member.await_delivered(1000)
    assert _texts(member.events, Delivered) == member.sent


def _texts(events, kind):
    return [event.data for event in events if isinstance(event, kind)]


def _changes(member):
    return [event for event in member.events if isinstance(event, ConfigurationChange)]
