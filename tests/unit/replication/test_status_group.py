"""One node's reactions to the events of the status group."""

from pmxcfs.ids import NodeId
from pmxcfs.replication.core import Mode
from pmxcfs.replication.events import (
    ConfigurationChange,
    Connected,
    Delivered,
    Disconnected,
    LeaveGroup,
    Multicast,
)
from pmxcfs.replication.monitor import SILENCE_S_MAX, RingChanged, TimePassed
from pmxcfs.replication.status_group import RecordMetrics, StatusNode
from pmxcfs.status.state import ClusterStatus
from tests.unit.replication.replica import member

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
