"""The lab's stalled disks and flapping links do what they say, and leave nothing behind."""

import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.disks import DiskFull, PowerOff
from pmxcfs_lab.faults.flapping import Flap
from pmxcfs_lab.faults.stalls import ColdCache, DiskStall, RootFreeze, SlowSyncs
from pmxcfs_lab.host.processes import kill_namespace, pid_of
from pmxcfs_lab.provider import Capability

pytestmark = pytest.mark.lab_has(Capability.NAMESPACES)

WITHIN_S = 60 * PATIENCE
STATE = "/var/lib/pve-cluster"

LIGHT = {"disk": True, "local": True}
MACHINE = {"disk": True, "image": "debian", "root_disk": True}
SETTINGS = [
    pytest.param(LIGHT, id="light"),
    pytest.param(MACHINE, id="machine", marks=pytest.mark.tier("release")),
]

EXPIRE_WATCHDOG = """
import fcntl, struct
fcntl.ioctl(open("/dev/watchdog", "wb"), 0xC0045706, struct.pack("i", 1))  # WDIOC_SETTIMEOUT
"""


@pytest.fixture
def lab(request, pmxcfs_clusters):
    lab = pmxcfs_clusters.make(1, **getattr(request, "param", MACHINE))
    yield lab
    pmxcfs_clusters.remove(lab)
    assert lab.name not in subprocess.check_output(["losetup", "--all"], text=True)
    assert list(Path("/sys/fs/cgroup").glob(f"*/pmxcfs-lab.{lab.name}.*")) == []


@contextmanager
def blocked(lab, *argv):
    """Start a command that must hang, and that must end because of the `with` block."""
    process = subprocess.Popen(lab.attach_argv("node1", argv), stdin=subprocess.DEVNULL)
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(1)
    yield process
    process.wait(WITHIN_S)


@pytest.mark.parametrize("lab", SETTINGS, indirect=True)
def test_disk_faults_combine_and_a_stalled_lab_can_be_removed(lab):
    active, slow = Active(lab), SlowSyncs("node1", 3600)
    lab.run("node1", "touch", f"{STATE}/one", f"{STATE}/other")
    active.inject(slow)
    with blocked(lab, "sync", f"{STATE}/one") as sync:
        lab.run("node1", "sh", "-c", f"echo text >{STATE}/other")
        active.inject(DiskFull("node1"))
        assert sync.poll() is None
        active.heal(slow)
    assert sync.returncode == 0
    assert b"No space left" in lab.exec("node1", "touch", f"{STATE}/new").stderr
    active.inject(DiskStall("node1"))
    with blocked(lab, "rm", f"{STATE}/one"):
        lab.down()


@pytest.mark.parametrize("lab", SETTINGS, indirect=True)
def test_a_power_failure_empties_the_run_directory_and_a_kill_does_not(lab):
    active, path = Active(lab), "/run/pve-cluster/marker"
    lab.run("node1", "touch", path)
    active.inject(DiskStall("node1"))
    lab.kill("node1")
    assert lab.exec("node1", "test", "-e", path).exit_status == 0
    active.inject(PowerOff(("node1",)))
    assert lab.exec("node1", "test", "-e", path).exit_status == 1
    active.heal_all()


@pytest.mark.tier("release")
def test_a_frozen_root_lasts_until_healing_a_reset_a_power_off_or_the_end(lab):
    def reset():
        lab.exec("node1", "python3", "-Bc", EXPIRE_WATCHDOG)

    for end in (Active(lab).heal_all, reset, lambda: lab.power_off("node1"), lab.down):
        lab.boot("node1")
        Active(lab).heal_all()
        Active(lab).inject(RootFreeze("node1"))
        with blocked(lab, "touch", "/usr/new"):
            end()
        if end is reset:
            lab.wait()
            assert list(lab.fenced()) == ["node1"]


@pytest.mark.tier("release")
def test_killing_a_machine_ends_its_programs_while_systemd_waits_for_the_frozen_root(lab):
    """Otherwise they would run on after the thaw, and write what a real reset loses."""

    def systemd_waits():
        assert b"disk sleep" in lab.run("node1", "cat", "/proc/1/status")

    lab.run("node1", "systemctl", "is-system-running", "--wait")
    Active(lab).inject(RootFreeze("node1"))
    with blocked(lab, "systemctl", "mask", "any.service"):
        eventually(systemd_waits, within_s=WITHIN_S)
        with blocked(lab, "sleep", "infinity"):
            kill_namespace(pid_of(lab.layout.process("node1")))


@pytest.mark.tier("release")
def test_a_thaw_from_inside_the_machine_is_noticed(lab):
    active = Active(lab)
    active.inject(RootFreeze("node1"))
    assert active.lapses() == []
    lab.run("node1", "fsfreeze", "--unfreeze", "/")
    [lapse] = active.lapses()
    assert "was thawed" in lapse


@pytest.mark.tier("release")
def test_a_cold_cache_makes_services_read_their_files_again_and_slowly(lab):
    folder, count = "/var/tmp/files", 30
    lab.run("node1", "sh", "-c", f"mkdir {folder}; seq {count} | split -l1 - {folder}/")
    Active(lab).inject(ColdCache("node1", reads_per_s=10))
    began_s = time.monotonic()
    read = ("systemd-run", "--wait", "sh", "-c", f"cat {folder}/*")
    lab.run("node1", *read, timeout_s=3 * WITHIN_S)
    assert time.monotonic() - began_s > 0.8 * count / 10
    Active(lab).heal_all()


@pytest.mark.parametrize("switch", [False, pytest.param(True, marks=pytest.mark.tier("release"))])
def test_a_link_flaps_until_it_is_healed(pmxcfs_clusters, switch):
    lab = pmxcfs_clusters.make(2, local=True, switch=switch)
    fault = Flap(("node2",), down_s=0.5, up_s=0.5)
    Active(lab).inject(fault)
    for is_cut in (True, False, True):

        def has_changed(is_cut=is_cut):
            assert bool(lab.links().shapes()) == is_cut

        eventually(has_changed, within_s=WITHIN_S)
    Active(lab).heal(fault)
    assert (lab.links().shapes(), pid_of(lab.layout.link_process("node2"))) == ({}, None)
    pmxcfs_clusters.remove(lab)
