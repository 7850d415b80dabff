"""All nodes show the same status under any fault, and planted bugs are found."""

import pytest

from tests.sim.checkers.checker import ViolationError
from tests.sim.checkers.status import check_settled
from tests.sim.status_soak import run_status
from tests.sim.world.actions import perform
from tests.sim.world.status_cluster import StatusWorld


@pytest.mark.parametrize("node_count", [3, 4, 5])
@pytest.mark.parametrize("seed", range(6))
def test_all_nodes_show_the_same_status_under_any_fault(seed, node_count):
    assert run_status(f"seeded/{seed}", 250, node_count)["entries logged"] > 0


def test_values_and_log_converge_after_a_partition_heals():
    world = StatusWorld(3)
    for line in (
        "settle",
        "tick 1",
        "partition 1,2|3 0",
        "publish 1 kv/a v1",
        "log 1 left",
        "tick 1",
        "publish 3 kv/b v2",
        "log 3 right",
        "read 1 20",
        "read 2 20",
        "read 3 20",
        "settle",
    ):
        perform(world, line)
    for process in world.processes.values():
        messages = [entry.message for entry in process.node.status.log.entries()]
        assert messages[:2] == [b"right", b"left"]
        assert len(messages) == 5


def test_settled_check_fails_for_an_unsynchronised_cluster():
    with pytest.raises(ViolationError, match="is in mode START"):
        check_settled(StatusWorld(3))
