"""Writes acknowledged by fsync survive any fault, and planted bugs are found."""

import pytest

from pmxcfs.core.ids import NodeId
from tests.sim.durable_soak import run_durable
from tests.sim.world.actions import perform
from tests.sim.world.durable_cluster import DurableWorld

ONE, TWO, THREE = (NodeId(number) for number in (1, 2, 3))


@pytest.fixture
def world():
    return DurableWorld(3)


@pytest.mark.parametrize("node_count", [3, 4, 5])
@pytest.mark.parametrize("seed", range(8))
def test_fsynced_writes_survive(seed, node_count):
    run_durable(f"seeded/{seed}", 400, node_count)


def test_seeded_runs_acknowledge_enough_fsyncs():
    assert sum(run_durable(f"seeded/{seed}", 400)["fsyncs acknowledged"] for seed in range(14)) > 40


def acknowledge(world, node_id, path, text):
    """Write a file, deliver the answer, and run an fsync to completion."""
    world.write(node_id, path, text)
    world.settle()
    world.fsync(node_id)
    world.settle()
    assert not world.durable(node_id).fsyncs


def test_write_synced_by_a_majority_survives_cluster_wide_power_loss(world):
    acknowledge(world, ONE, "/a", "v1")
    for node_id in world.nodes:
        world.cut_power(node_id)
    for node_id in (TWO, THREE):
        world.restart(node_id)
    world.settle()
    assert [world.text(node_id, "/a") for node_id in (TWO, THREE)] == ["v1", "v1"]


def test_unsynced_write_may_be_lost_in_cluster_wide_power_loss(world):
    world.write(ONE, "/a", "v1")
    world.settle()
    for node_id in world.nodes:
        world.cut_power(node_id)
    for node_id in world.nodes:
        world.restart(node_id)
    world.settle()
    assert world.text(ONE, "/a") is None


def lose_to_a_node_that_was_cut_off(world):
    """Make a change that the majority has acknowledged lose a synchronisation.

    Node 3 is isolated with five of its own messages in flight, which only it receives. These are
    more changes than the majority makes before the partition heals.
    """
    world.write(THREE, "/b", "v0")
    world.settle()
    for number in range(5):
        world.write(THREE, "/b", f"v{number}")
    world.partition([[ONE, TWO], [THREE]], keep=0)
    world.deliver(THREE, 5)
    for node_id in (ONE, TWO):
        world.tell_quorum(node_id, is_quorate=True)
    world.settle()
    acknowledge(world, ONE, "/a", "v1")
    world.heal()
    world.settle()


def test_isolated_node_with_higher_version_overrides_fsynced_write_and_trees_are_kept(world):
    """A corner case of the leader rule: the longest history wins, whatever it contains."""
    lose_to_a_node_that_was_cut_off(world)
    assert [world.text(node_id, "/a") for node_id in world.nodes] == [None, None, None]
    assert world.fsynced.overruled_count == 1
    assert [world.nodes[node_id].kept for node_id in world.nodes] == [1, 1, 0]


HALF_A_CLUSTER_MEETS_WHO_WAS_AWAY = """
write 1 /c v2
crash 2
doom 3 send-after
touch 4 /c 0
settle
touch 4 /c 0
restart 2
deliver 4
power-cut 1 0
crash 4 keep 1
restart 3
restart 1
settle
write 2 /c v16
settle
fsync 3
settle
delete 3 /priv/lock/a
tick 130
restart 4
settle
"""
"""Three of four nodes make a change and sync it, and then the third leaves briefly.

Meanwhile the fourth returns with more changes of its own, and wins. Neither pair of nodes is a
majority, so no node can have shown the change to the fourth.
"""


def test_fsynced_write_overridden_in_half_of_a_cluster_is_in_kept_trees():
    world = DurableWorld(4)
    for line in HALF_A_CLUSTER_MEETS_WHO_WAS_AWAY.split("\n"):
        if line:
            perform(world, line)
    assert world.fsynced.overruled_count == 1
    assert [world.nodes[node_id].kept for node_id in world.nodes] == [1, 1, 1, 0]
