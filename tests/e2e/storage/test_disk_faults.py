"""The documented fsync guarantee holds under disk faults and power loss in a real lab."""

import time

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.disks import (
    BitFlips,
    DiskErrors,
    DiskFull,
    DiskSlow,
    LostWrites,
    PowerOff,
    TornWrites,
)
from pmxcfs_lab.plan import Options
from pmxcfs_lab.repairing import repair

from pmxcfs.daemon.storage.schedule import QUIET_S
from tests.e2e.nodes import PYTHON

FELT_WITHIN_S = 30.0
COUNT = 20

WRITE = """
import os, sys
first, count, is_synced = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3] == "fsync"
for number in range(first, first + count):
    file = os.open(f"/etc/pve/file{number}", os.O_CREAT | os.O_WRONLY)
    os.write(file, f"text of {number}".encode() * 100)
    if is_synced:
        os.fsync(file)
    os.close(file)
"""

READ = """
import os, sys
for number in range(int(sys.argv[1]), int(sys.argv[1]) + int(sys.argv[2])):
    try:
        with open(f"/etc/pve/file{number}") as file:
            text = file.read()
    except FileNotFoundError:
        print("missing")
    else:
        print("whole" if text == f"text of {number}" * 100 else f"part {len(text)}")
"""


@pytest.fixture(scope="module")
def fragile(make_lab):
    return make_lab(3, options=Options(disk=True))


@pytest.fixture
def lab(fragile):
    repair(fragile)
    yield fragile
    Active(fragile).heal_all()
    fragile.trees_are_equal()


def write(lab, node, first, how, count=COUNT):
    return lab.exec(node, PYTHON, "-c", WRITE, str(first), str(count), how)


def read(lab, node, first):
    done = lab.exec(node, PYTHON, "-c", READ, str(first), str(COUNT))
    return done.stdout.decode().splitlines()


def with_fault(lab, fault):
    active = Active(lab)
    active.inject(fault)
    active.heal(fault)


@pytest.mark.parametrize("keep", [pytest.param(0.0, marks=pytest.mark.tier("release")), 0.5])
def test_fsynced_writes_survive_cluster_wide_power_loss(lab, keep):
    assert write(lab, "node1", 100, "fsync").exit_status == 0
    write(lab, "node2", 200, "not")
    with_fault(lab, PowerOff(lab.plan.names, seed=7, keep=keep))
    assert read(lab, "node3", 100) == ["whole"] * COUNT


def test_power_loss_drops_unsynced_writes_atomically_and_in_order(lab):
    assert write(lab, "node1", 300, "fsync", 1).exit_status == 0
    assert write(lab, "node1", 301, "not", COUNT - 1).exit_status == 0
    with_fault(lab, PowerOff(lab.plan.names))
    found = read(lab, "node1", 300)
    assert found[0] == "whole"
    assert found == sorted(found, reverse=True), "a later change is there and an earlier one is not"
    assert "missing" in found, "the layer took nothing away"


@pytest.mark.tier("release")
@pytest.mark.parametrize("fault", [LostWrites("node2"), TornWrites("node2", seed=3)])
def test_node_recovers_lost_unsynced_writes_from_peers(lab, fault):
    assert write(lab, "node2", 400, "not").exit_status == 0
    with_fault(lab, fault)
    assert read(lab, "node2", 400) == ["whole"] * COUNT


@pytest.mark.tier("release")
def test_systemctl_starts_the_daemon_on_the_simulated_disk_after_a_power_failure(lab):
    LostWrites("node3").inject(lab)
    lab.run("node3", "systemctl", "start", "pve-cluster")
    assert b"lab-disk /var/lib/pve-cluster " in lab.run("node3", "cat", "/proc/mounts")
    repair(lab)
    assert write(lab, "node3", 450, "fsync").exit_status == 0


@pytest.mark.tier("release")
def test_full_disk_blocks_changes_on_one_node_until_space_is_freed(lab):
    active = Active(lab)
    active.inject(DiskFull("node3"))
    blocks = lab.exec("node3", "stat", "-f", "-c", "%a", "/var/lib/pve-cluster").stdout
    assert blocks == b"0\n"
    refused = lab.exec("node3", "touch", "/var/lib/pve-cluster/new")
    assert b"No space left" in refused.stderr
    assert write(lab, "node1", 500, "not").exit_status == 0
    active.heal(DiskFull("node3"))
    assert read(lab, "node3", 500) == ["whole"] * COUNT


@pytest.mark.tier("release")
def test_disk_write_errors_affect_only_their_node(lab):
    active = Active(lab)
    assert write(lab, "node3", 600, "not").exit_status == 0
    active.inject(DiskErrors("node3", ("write", "fsync")))
    time.sleep(1.2 * QUIET_S)  # a checkpoint is due now
    assert read(lab, "node3", 600) == ["whole"] * COUNT

    def is_felt():
        assert write(lab, "node3", 620, "not", 1).exit_status != 0

    eventually(is_felt, within_s=FELT_WITHIN_S)
    assert read(lab, "node2", 600) == ["whole"] * COUNT
    active.heal(DiskErrors("node3", ("write", "fsync")))
    assert read(lab, "node3", 600) == ["whole"] * COUNT


@pytest.mark.tier("release")
def test_a_slow_disk_delays_its_node(lab):
    active = Active(lab)
    active.inject(DiskSlow("node2", delay_ms=100.0))
    timed = lab.exec("node2", PYTHON, "-c", TIMED_SYNC)
    assert float(timed.stdout) >= 0.1
    active.heal(DiskSlow("node2", delay_ms=100.0))


TIMED_SYNC = """
import os, time
file = os.open("/var/lib/pve-cluster/timed", os.O_CREAT | os.O_WRONLY)
began_s = time.monotonic()
os.fsync(file)
print(time.monotonic() - began_s)
os.unlink("/var/lib/pve-cluster/timed")
"""


@pytest.mark.tier("release")
@pytest.mark.parametrize("file", ["config.db", "config.db-wal"])
def test_bit_flips_on_one_node_do_not_spread(lab, file):
    assert write(lab, "node1", 700, "not").exit_status == 0
    active = Active(lab)
    active.inject(BitFlips("node2", file, bits=64, seed=5))
    assert read(lab, "node1", 700) == ["whole"] * COUNT
    active.heal(BitFlips("node2", file, bits=64, seed=5))
    assert read(lab, "node2", 700) == ["whole"] * COUNT
