"""Short three-node scenarios for the behaviour that users of a cluster rely on."""

from errno import EACCES, EIO

import pytest

from pmxcfs.core.ids import NodeId
from pmxcfs.daemon.replication.tree_group import DiskState
from tests.sim.world.cluster import World

ONE, TWO, THREE = (NodeId(number) for number in (1, 2, 3))

EVERYTHING = 100
"""A count that exceeds the number of pending events."""


@pytest.fixture
def world():
    return World(3)


def texts(world, path):
    return [world.text(node_id, path) for node_id in world.nodes]


def result(world, node_id):
    return world.last_request[node_id].result


def test_losing_corosync_fails_pending_callers_immediately(world):
    world.write(ONE, "/a", "v1")
    world.disconnect(ONE)
    assert result(world, ONE) is not None
    world.write(ONE, "/a", "v2")
    assert result(world, ONE) == -EACCES
    world.reconnect(ONE)
    world.settle()
    assert len(set(texts(world, "/a"))) == 1


@pytest.mark.parametrize(
    ("point", "is_made"),
    [("send-before", False), ("send-after", True), ("commit-before", True), ("commit-after", True)],
)
def test_node_may_crash_at_any_point_of_a_change(world, point, is_made):
    world.doom(ONE, point)
    world.mkdir(ONE, "/d")
    world.settle()
    assert world.nodes[ONE].process is None
    world.restart(ONE)
    world.settle()
    found = [
        node.running.replica.memdb.tree.find(b"d") is not None for node in world.nodes.values()
    ]
    assert found == [is_made] * 3


def test_node_that_refuses_its_own_changes_still_has_the_newest_tree_for_the_others(world):
    world.stop(TWO)
    world.stop(THREE)
    world.settle()
    world.set_disk(ONE, "busy")
    world.write(ONE, "/only-here", "v2")
    world.deliver(ONE, EVERYTHING)
    world.lose_patience(ONE)
    world.mkdir(ONE, "/d")
    assert result(world, ONE) == -EIO
    world.restart(TWO)
    world.tell_quorum(TWO, is_quorate=True)
    for node_id in (ONE, TWO) * 5:
        world.deliver(node_id, EVERYTHING)
    assert world.text(TWO, "/only-here") == "v2"


def test_node_with_failed_disk_leaves_permanently_and_others_continue(world):
    world.set_disk(ONE, "broken")
    world.mkdir(ONE, "/d")
    world.deliver(ONE)
    world.settle()
    world.mkdir(ONE, "/e")
    world.write(TWO, "/b", "v3")
    world.settle()
    assert result(world, ONE) == -EIO
    assert world.nodes[ONE].running.replica.disk is DiskState.FAILED
    assert [world.text(node_id, "/b") for node_id in (TWO, THREE)] == ["v3", "v3"]


def test_temporary_file_renamed_during_a_partition_has_its_content_on_all_nodes(world):
    """The write reached only its sender and is rolled back, but the rename reaches all nodes."""
    world.write(THREE, "/file", "v1")
    world.write(THREE, "/draft", "")
    world.settle()
    world.write(THREE, "/draft", "v2")
    world.isolate(THREE, keep=0)
    for node_id in (ONE, TWO):
        world.deliver(node_id, EVERYTHING)
    for number in range(3):
        world.write(ONE, "/other", f"v{number}")
        for node_id in (ONE, TWO):
            world.deliver(node_id, EVERYTHING)
    world.heal()
    world.deliver(THREE)
    assert result(world, THREE) == len("v2")
    world.rename(THREE, "/draft", "/file")
    assert result(world, THREE) is None
    world.settle()
    assert result(world, THREE) == -EIO
    assert texts(world, "/file") == ["v2", "v2", "v2"]


def test_rolling_restart_creates_no_kept_trees(world):
    for number, node_id in enumerate(list(world.nodes) * 2):
        for other in world.nodes:
            world.write(other, "/state", f"of {other}, {number}")
            world.settle()
        world.write(node_id, "/last", str(number))  # overwritten by the other nodes' writes
        world.settle()
        node = world.nodes[node_id]
        node.running.replica.on_stopping()
        node.lose_group()
        world.kill(node_id)
        world.settle()
        for other in world.nodes.keys() - {node_id}:
            world.write(other, "/last", f"of {other} after {number}")
            world.settle()
        world.restart(node_id)
        world.settle()
    assert [node.kept for node in world.nodes.values()] == [0, 0, 0]
