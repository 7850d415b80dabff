"""A save that was acknowledged on a sick disk survives the loss of all daemons and of ``/run``.

The C daemon takes the same steps, as a control. ``tests/sim/test_live.py`` has all combinations.
"""

import os

import pytest
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.disks import DiskFull
from pmxcfs_lab.faults.stalls import DiskStall
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Capability, Service

pytestmark = pytest.mark.lab_has(Capability.NAMESPACES)

NODES = ("node1", "node2")
DAEMON = [Service.PMXCFS]
DAEMONS = ["python", pytest.param("c", marks=pytest.mark.needs("reference"))]

SAVE = "(mkdir /etc/pve/saved && touch /run/acknowledged) >/dev/null 2>&1 & sleep 3"


def reset_all(lab):
    for node in NODES:
        lab.kill(node, DAEMON)
        lab.run(node, "sh", "-c", "rm -f /run/pve-cluster/config.db-spool*")
    Active(lab).heal_all(waits=False)
    for node in NODES:
        lab.start(node, DAEMON)
    lab.wait()


@pytest.mark.parametrize("daemon", DAEMONS)
def test_a_full_disk_beside_a_frozen_member_loses_no_acknowledged_save(make_lab, daemon):
    binaries = dict.fromkeys(NODES, os.environ["PMXCFS_REFERENCE"]) if daemon == "c" else {}
    lab = make_lab(2, binaries=binaries, options=Options(disk=True))
    Active(lab).inject(DiskFull("node1"))
    lab.signal("node2", DAEMON, "SIGSTOP")
    lab.run("node1", "sh", "-c", SAVE)
    is_acknowledged = lab.exec("node1", "test", "-e", "/run/acknowledged").exit_status == 0
    reset_all(lab)
    is_stored = lab.exec("node1", "test", "-e", "/etc/pve/saved").exit_status == 0
    lab.down()
    assert is_stored or not is_acknowledged


def test_a_node_with_a_stalled_disk_saves_through_the_other_member(make_lab):
    lab = make_lab(2, options=Options(disk=True))
    Active(lab).inject(DiskStall("node1"))
    lab.run("node1", "sh", "-ec", "for name in $(seq 50); do mkdir /etc/pve/$name; done")
    reset_all(lab)
    lab.run("node1", "test", "-e", "/etc/pve/50")
    lab.down()
