"""Two nodes and a QDevice: the side that gets the device's vote stays writable."""

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.links import Isolate
from pmxcfs_lab.faults.services import Kill
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Capability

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
