"""Real corosync satisfies the CPG contract that the simulated group implements."""

from contextlib import ExitStack

import pytest

from pmxcfs.daemon.replication.events import ConfigurationChange, Delivered
from tests.cluster.corosyncs import SETTLED_WITHIN_S
from tests.support.cpg_contract import check_contract

pytestmark = pytest.mark.needs("root", "corosync")


@pytest.fixture
def members(corosyncs):
    """One member on each node, all in one configuration."""
    with ExitStack() as stack:
        one, two, three = (stack.enter_context(corosyncs.member(n)) for n in corosyncs.node_ids)
        for member in (one, two, three):
            member.await_members(one.me, two.me, three.me)
        yield one, two, three


def judge(members, *, is_settled):
    logs = {member.me: member.log for member in members}
    check_contract(logs, {member.me: member.sent for member in members}, is_settled=is_settled)


def test_messages_of_three_senders_are_totally_ordered(members):
    for number, member in enumerate(members):
        member.send(f"m{number}", 200)
    for member in members:
        member.await_delivered(600)
    judge(members, is_settled=True)


def test_fragmented_messages_arrive_complete_and_in_order(members):
    for number, member in enumerate(members):
        member.send(f"small{number}", 5)
        member.send(f"large{number}", 2, pad=2_500_000)
        member.send(f"late{number}", 5)
    for member in members:
        member.await_delivered(36)
    judge(members, is_settled=True)


def test_members_on_one_side_of_a_partition_receive_the_same_messages(corosyncs, members):
    one, two, three = members
    for number, member in enumerate(members):
        member.send(f"before{number}", 1500)
    one.await_delivered(100)
    corosyncs.partition([1, 2], [3])
    for number, member in enumerate(members):
        member.send(f"cut{number}", 100)
    for member in (one, two):
        member.await_members(one.me, two.me)
    three.await_members(three.me)
    corosyncs.partition([1, 2, 3])
    for number, member in enumerate(members):
        member.send(f"healing{number}", 100)
    for member in members:
        member.await_members(*(other.me for other in members))
    for number, member in enumerate(members):
        member.send(f"after{number}", 10)
    for member in members:
        member.wait_for(lambda events: _has_all_last(events, 3, 9), "all last messages", 60)
    judge(members, is_settled=True)


def _has_all_last(events, senders, last):
    heard = {event.data for event in events if isinstance(event, Delivered)}
    return all(f"after{number}-{last}".encode() in heard for number in range(senders))


def test_messages_of_killed_member_reach_all_members_or_none(members):
    one, two, three = members
    three.send("doomed", 3000)
    three.await_delivered(100)
    three.kill()
    for member in (one, two):
        member.await_members(one.me, two.me)
        member.send(f"after-{member.me.node_id}", 20)
    for member in (one, two):
        member.wait_for(lambda events: _count_after(events) == 40, "all messages of the living")
    judge((one, two, three), is_settled=False)
    judge_settled_among(one, two, three)


def _count_after(events):
    heard = [event.data for event in events if isinstance(event, Delivered)]
    return sum(data.startswith(b"after-") for data in heard)


def judge_settled_among(one, two, gone):
    sent = {member.me: member.sent for member in (one, two, gone)}
    check_contract({one.me: one.log, two.me: two.log}, sent, is_settled=True)


def test_leave_notification_is_the_last_event_of_a_member(members):
    one, two, three = members
    three.send("last-words", 50)
    three.await_delivered(50)
    three.leave(permanently=True)
    three.wait_for(lambda events: three.me not in three.members, "a change without us")
    for member in (one, two):
        member.await_members(one.me, two.me)
        member.send(f"alone-{member.me.node_id}", 10)
    for member in (one, two):
        member.await_delivered(70)
    judge(members, is_settled=True)
    last = three.log[-1]
    assert isinstance(last, ConfigurationChange)
    assert last.left == (three.me,)


def test_trailing_nul_is_part_of_the_group_name(corosyncs):
    with (
        corosyncs.member(1, group="named\\0") as with_nul,
        corosyncs.member(2, group="named") as without_nul,
        corosyncs.member(3, group="named\\0") as other_with_nul,
    ):
        with_nul.await_members(with_nul.me, other_with_nul.me)
        without_nul.await_members(without_nul.me)


def test_messages_deferred_by_busy_corosync_arrive_once_and_in_order(corosyncs, members):
    one, two, three = members
    before = [changes_of(member.log) for member in members]
    corosyncs.pause(3)
    one.send("busy", 60, pad=1_000_000)
    two.send("beside", 20)
    one.process.wait_until(lambda: one.retries() > 0, "corosync says TRY_AGAIN", 20)
    corosyncs.resume(3)
    for member in (one, two):
        member.await_delivered(80)
        heard = [event.data for event in member.log if isinstance(event, Delivered)]
        for name in (b"busy", b"beside"):
            numbers = [
                int(data.split(b"-")[1].partition(b"+")[0]) for data in heard if name in data
            ]
            assert numbers == sorted(set(numbers)), "once, and in order"
    for member in members:
        member.await_members(*(other.me for other in members))
    # Corosync fragments large messages. If a fragment precedes a merge, only one side receives the
    # message.
    three.wait_for(
        lambda _: three.count(Delivered) >= 80 or changes_of(three.log) > before[2],
        "all messages, or a change of the group",
        SETTLED_WITHIN_S,
    )
    # Read once, because a membership change may still arrive.
    logs = {member.me: member.log for member in members}
    if [changes_of(log) for log in logs.values()] == before:
        check_contract(logs, {member.me: member.sent for member in members}, is_settled=True)


def changes_of(log):
    """Return the number of membership changes that a member has received."""
    return sum(isinstance(event, ConfigurationChange) for event in log)


def test_rejoining_member_receives_only_messages_sent_after_rejoin(members):
    one, two, three = members
    three.send("before", 20)
    three.await_delivered(20)
    three.leave(permanently=False)
    for member in (one, two):
        member.await_members(one.me, two.me)
        member.send(f"between-{member.me.node_id}", 10)
        member.await_delivered(30)
    for member in members:
        member.await_members(*(other.me for other in members))
    three.send("again", 20)
    for member in (one, two):
        member.await_delivered(60)
    three.await_delivered(40)
    judge(members, is_settled=True)
    heard = [event.data for event in three.log if isinstance(event, Delivered)]
    assert not [data for data in heard if data.startswith(b"between")]


def test_ring_merge_reports_only_the_other_side_as_joined(corosyncs, members):
    one, two, three = members
    everybody = {member.me for member in members}
    corosyncs.partition([1], [2, 3])
    one.await_members(one.me)
    for member in (two, three):
        member.await_members(two.me, three.me)
    told = {member.me: len(member.log) for member in members}
    corosyncs.partition([1, 2, 3])
    for member in members:
        member.await_members(*everybody)
    joined = {
        member.me: {
            other
            for event in member.log[told[member.me] :]
            if isinstance(event, ConfigurationChange)
            for other in event.joined
        }
        for member in members
    }
    others = {two.me, three.me}
    assert joined == {one.me: others, two.me: {one.me}, three.me: {one.me}}
    judge(members, is_settled=True)
