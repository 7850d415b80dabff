"""Every fault has its intended effect on a real lab, and the lab recovers after healing."""

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.links import Halves, Isolate, Partition
from pmxcfs_lab.faults.services import Hang, Kill, RestartStorm, Stop

FELT_WITHIN_S = 30.0


def quorate(lab):
    return {row.name for row in lab.statuses() if row.quorate}


def running(lab, node):
    (row,) = lab.statuses([node])
    return row.corosync, row.pmxcfs


@pytest.mark.parametrize(
    ("fault", "left"),
    [
        (Isolate("node1"), {"node2", "node3"}),
        pytest.param(Halves(("node3",)), {"node1", "node2"}, marks=pytest.mark.tier("release")),
        pytest.param(Partition((("node1",), ("node2",))), set(), marks=pytest.mark.tier("release")),
    ],
)
def test_only_a_side_with_a_majority_stays_quorate(lab, nodes, fault, left):
    active = Active(lab)
    active.inject(fault)

    def is_felt():
        assert quorate(lab) == left

    eventually(is_felt, within_s=FELT_WITHIN_S)
    active.heal(fault)
    assert quorate(lab) == set(lab.plan.names)
    lab.trees_are_equal()


@pytest.mark.parametrize(
    ("fault", "seen"),
    [
        pytest.param(
            Kill("node2", "pmxcfs"), ("up", "exited 137"), marks=pytest.mark.tier("release")
        ),
        (Stop("node2"), ("down", "down")),
    ],
)
def test_stopped_daemons_run_again_after_healing(lab, nodes, fault, seen):
    active = Active(lab)
    active.inject(fault)
    assert running(lab, "node2") == seen
    active.heal(fault)
    assert running(lab, "node2") == ("up", "up")
    lab.trees_are_equal()


@pytest.mark.tier("release")
def test_hung_daemon_stays_running_but_unresponsive(lab, nodes):
    active = Active(lab)
    active.inject(Hang("node3"))
    assert running(lab, "node3") == ("up", "no answer")
    active.heal(Hang("node3"))
    assert nodes["node3"].run("echo on > /etc/pve/goes").rc == 0
    lab.trees_are_equal()


@pytest.mark.tier("release")
def test_node_with_hung_corosync_loses_quorum(lab, nodes):
    active = Active(lab)
    active.inject(Hang("node1", "corosync"))
    lab.wait(["node2", "node3"], within_s=FELT_WITHIN_S)
    active.heal(Hang("node1", "corosync"))
    assert quorate(lab) == set(lab.plan.names)
    lab.trees_are_equal()


@pytest.mark.tier("release")
def test_trees_are_equal_after_a_restart_storm(lab, nodes):
    active = Active(lab)
    before = nodes["node2"].run("pidof corosync").stdout
    active.inject(RestartStorm("node2", times=2))
    assert nodes["node2"].run("pidof corosync").stdout not in ("", before)
    active.heal(RestartStorm("node2", times=2))
    lab.trees_are_equal()
