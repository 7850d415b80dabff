"""Replication of the status between connected nodes."""

import pytest

from pmxcfs.core.ids import NodeId
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.virtual_files import members_text
from tests.sim.world.status_cluster import StatusWorld
from tests.support.message_headers import NormalHeader

ONE, TWO, THREE = (NodeId(number) for number in (1, 2, 3))


@pytest.fixture
def world():
    """Return a cluster of three, in which node 3 does not run."""
    made = StatusWorld()
    made.settle()
    made.kill(THREE)
    while any(made.read(node_id) for node_id in (ONE, TWO)):
        pass
    return made


def values(process, node_id):
    table = process.node.status.values.get(node_id)
    return {key: value.data for key, value in table.values.items()} if table else {}


def log(process):
    return [entry.message for entry in process.node.status.log.entries()]


def test_members_know_each_others_values_addresses_and_log(world):
    world.publish(TWO, b"kv/x", b"1")
    world.log(TWO, b"text")
    world.read(ONE, 9)
    one = world.processes[ONE]
    text = members_text(one.node.status)
    assert b'"node2": { "id": 2, "online": 1, "ip": "10.0.0.2"}' in text
    assert b'"node3": { "id": 3, "online": 0, "ip": "10.0.0.3"}' in text
    assert (values(one, TWO), log(one)[0]) == ({b"kv/x": b"1"}, b"text")
    assert one.node.status.clock_ahead_s[TWO] == 0


def test_own_messages_are_not_applied_again(world):
    world.publish(ONE, b"kv/x", b"1")
    world.log(ONE, b"once")
    world.read(ONE, 9)
    status = world.processes[ONE].node.status
    assert status.own_values.values[b"kv/x"].version == 0
    assert values(world.processes[ONE], ONE) == {}
    assert log(world.processes[ONE]).count(b"once") == 1


def test_updates_during_a_synchronisation_reach_the_other_nodes(world):
    for key in (b"kv/old", b"kv/again"):
        world.publish(ONE, key, b"1")
    world.restart(THREE)
    while world.processes[ONE].node.mode is Mode.SYNCED:
        world.read(ONE)
    world.read(ONE)  # SYNC_START, which makes it send its log
    world.log(ONE, b"meanwhile")
    for key, value in ((b"new", b"1"), (b"old", b""), (b"again", b""), (b"again", b"2")):
        world.publish(ONE, b"kv/" + key, value)
    world.publish(ONE, b"rrd/k", b"1:2\0")
    world.settle()
    for node_id in (TWO, THREE):
        process = world.processes[node_id]
        assert values(process, ONE) == {b"kv/new": b"1", b"kv/again": b"2"}
        assert b"meanwhile" in log(process)
        assert process.node.status.metrics.dump(world.now_s).text == b"k:1:2\n"


@pytest.mark.parametrize(
    ("subtype", "payload"), [(1, b"k" * 300), (2, b""), (3, bytes(60)), (9, b"?"), (1, b"rrd/k")]
)
def test_malformed_message_does_not_make_a_member_leave(world, subtype, payload):
    data = NormalHeader(subtype, 0, world.now_s - 60, 99).encode() + payload
    world.cpg.multicast(world.processes[TWO].me, data)
    world.read(ONE, 9)
    assert world.processes[ONE].node.mode is Mode.SYNCED
    assert world.processes[ONE].node.status.clock_ahead_s[TWO] == -60
