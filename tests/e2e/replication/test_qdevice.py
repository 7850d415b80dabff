"""Two nodes and a QDevice: the side that gets the device's vote stays writable."""

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.links import Isolate
from pmxcfs_lab.faults.services import Kill
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Capability
from pmxcfs_lab.repairing import repair

pytestmark = pytest.mark.lab_has(Capability.NAMESPACES)

FELT_WITHIN_S = 40.0


@pytest.fixture(scope="module")
def pair(make_lab):
    return make_lab(2, options=Options(qdevice=True))


def test_surviving_node_of_two_stays_writable(pair):
    active = Active(pair)
    active.inject(Kill("node1"))
    pair.wait(["node2"], within_s=FELT_WITHIN_S)
    assert pair.exec("node2", "sh", "-c", "echo on > /etc/pve/goes").exit_status == 0
    active.heal(Kill("node1"))
    assert pair.exec("node1", "cat", "/etc/pve/goes").stdout == b"on\n"
    pair.trees_are_equal()


@pytest.mark.tier("release")
def test_a_node_that_reaches_neither_the_other_nor_the_device_loses_quorum(pair):
    active = Active(pair)
    active.inject(Isolate("node1"))

    def only_the_other():
        assert [row.quorate for row in pair.statuses()] == [False, True]

    eventually(only_the_other, within_s=FELT_WITHIN_S)
    active.heal(Isolate("node1"))
    pair.trees_are_equal()


def wait_for_votes(pair, count):
    def are_counted():
        words = pair.exec("node1", "corosync-quorumtool", "-s").stdout.decode().split()
        assert f"Total votes: {count}" in " ".join(words)

    eventually(are_counted, within_s=FELT_WITHIN_S)


def test_the_device_votes_again_after_a_kill_and_a_start_or_after_a_stop_and_a_reset(pair):
    wait_for_votes(pair, 3)
    pair.kill("qnetd")
    assert not pair.exec("qnetd", "pidof", "corosync-qnetd")
    wait_for_votes(pair, 2)
    pair.kill("qnetd")  # as on a node, a daemon that has already exited is accepted
    pair.start("qnetd")
    wait_for_votes(pair, 3)
    pair.stop("qnetd")
    wait_for_votes(pair, 2)
    repair(pair)
    wait_for_votes(pair, 3)


def test_operations_that_need_a_cluster_node_refuse_the_device(pair, tmp_path):
    for operation in (
        lambda: pair.kill("qnetd", "pmxcfs"),
        lambda: pair.start("qnetd", local=True),
        lambda: pair.wait_for_quorum_loss("qnetd"),
        lambda: pair.wait("1,2,qnetd"),
        lambda: pair.snapshot("qnetd", tmp_path / "copy.db"),
        lambda: pair.recover("qnetd"),
        lambda: pair.remove("qnetd"),
    ):
        with pytest.raises(LabError, match="qnetd is the QDevice server"):
            operation()
