"""One node's reactions to the events of the status group."""

import pytest

from pmxcfs.core.ids import NodeId
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.events import (
    ConfigurationChange,
    Connected,
    Delivered,
    Disconnected,
    LeaveGroup,
    Multicast,
    SendFailed,
)
from pmxcfs.daemon.replication.monitor import SILENCE_S_MAX, RingChanged, TimePassed
from pmxcfs.daemon.replication.status_group import RecordMetrics, StatusNode
from pmxcfs.daemon.status.state import ClusterStatus
from tests.unit.daemon.replication.replica import member

ONE = NodeId(1)


def test_a_value_that_must_wait_for_a_repeated_message_is_sent_after_it():
    node, members = StatusNode(ClusterStatus("node1")), [member(number) for number in (1, 2, 3)]
    node.step(Connected(members[0]), 0)
    node.step(ConfigurationChange(tuple(members[:1])), 0)
    (repeated,) = node.publish(b"kv/x", b"1", 0)
    assert isinstance(repeated, Multicast)
    back = Delivered(members[0], repeated.data)
    node.step(ConfigurationChange(tuple(members[:2]), joined=(members[1],)), 0)
    node.step(back, 0)
    assert repeated in node.step(ConfigurationChange(tuple(members), joined=(members[2],)), 0)
    node.step(ConfigurationChange(tuple(members[:1])), 0)
    assert node.publish(b"kv/y", b"2", 0) == []
    (late,) = node.step(back, 0)
    assert isinstance(late, Multicast)
    assert b"kv/y" in late.data


def test_metrics_are_recorded_and_a_stale_member_is_excluded():
    node, one = StatusNode(ClusterStatus("node1")), member(1)
    members = ConfigurationChange((one, member(3)), joined=(one,))
    for event in (Connected(one), members, RingChanged(frozenset({ONE}))):
        node.step(event, 0)
    assert [type(effect) for effect in node.publish(b"rrd/k", b"1:2\0", 0)] == [RecordMetrics]
    assert LeaveGroup(permanently=False) in node.step(TimePassed(SILENCE_S_MAX), 0)
    for event in (Disconnected(), Connected(one), members):
        node.step(event, 0)
    assert node.mode is Mode.SYNCED


def sent(effects):
    return [effect.data for effect in effects if isinstance(effect, Multicast)]


def flooded():
    """Return a node that has published two rounds of 1000 samples, and what it has sent so far."""
    node, messages = StatusNode(ClusterStatus("node1")), []
    node.step(Connected(member(1)), 0)
    node.step(ConfigurationChange((member(1),)), 0)
    for text in (b"old\0", b"new\0"):
        for guest in range(1000):
            messages += sent(node.publish(b"rrd/%d" % guest, text, 0))
    return node, messages


def test_a_flood_of_samples_neither_fills_corosyncs_queue_nor_delays_other_values():
    node, messages = flooded()
    assert 0 < len(messages) < 100
    assert sent(node.publish(b"kv/x", b"1", 0))
    assert sent(node.log(priority=6, ident=b"root", tag=b"t", text=b"hi", pid=1, now_s=0))


@pytest.mark.parametrize("outcome", [lambda data: Delivered(member(1), data), SendFailed])
def test_the_newest_sample_of_each_guest_is_sent_and_the_others_are_counted(outcome):
    node, messages = flooded()
    done = []
    while messages:
        done.append(messages.pop(0))
        messages += sent(node.step(outcome(done[-1]), 0))
    assert sum(data.endswith(b"new\0") for data in done) == 1000
    assert node.coalesced == 2000 - len(done) > 900


def test_samples_that_were_lost_with_a_connection_do_not_block_later_ones():
    node, _ = flooded()
    node.step(Disconnected(), 0)
    node.step(Connected(member(1)), 0)
    assert sent(node.step(ConfigurationChange((member(1),)), 0))
