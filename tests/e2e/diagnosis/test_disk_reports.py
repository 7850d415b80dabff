"""What `explain` says about a sick disk, on its own node and on the others."""

import json

import pytest
from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.disks import PowerOff
from pmxcfs_lab.faults.split_brain import ForcedQuorum
from pmxcfs_lab.faults.stalls import DiskStall
from pmxcfs_lab.provider import Capability

pytestmark = [
    pytest.mark.lab_has(Capability.NAMESPACES),
    pytest.mark.pmxcfs(disk=True, fresh=True),
]

WITHIN_S = 40 * PATIENCE


@pytest.fixture
def lab(pmxcfs_cluster):
    return pmxcfs_cluster


def shell(lab, node, script):
    return lab.run(node, "sh", "-ec", script).decode()


def wait_for_findings(lab, node, *codes, without=()):
    def check():
        report = json.loads(lab.exec(node, "pmxcfs-ctl", "explain", "--json").stdout)
        findings = [report["error"]] if "error" in report else report["causes"] + report["concerns"]
        assert {each["code"] for each in findings} & {*codes, *without} == {*codes}

    eventually(check, within_s=WITHIN_S)


@pytest.mark.tier("release")
def test_other_nodes_report_a_stalled_disk_and_the_changes_that_it_cannot_save(lab):
    stall, split = DiskStall("node3"), ForcedQuorum((("node1",),))
    troubles = ("disk-elsewhere", "unsaved-elsewhere")
    Active(lab).inject(stall)
    split.split(lab)
    shell(lab, "node2", "echo lost >/etc/pve/minority")
    shell(lab, "node1", "for name in $(seq 20); do echo won >/etc/pve/$name; done")
    lab.reconnect()
    wait_for_findings(lab, "node1", *troubles)
    assert "a reboot or reset loses them" in shell(lab, "node1", "cat /etc/pve/.clusterlog")
    stall.heal(lab)
    wait_for_findings(lab, "node1", "unmerged-elsewhere", without=troubles)


@pytest.mark.tier("release")
def test_a_forced_quorum_on_top_of_a_stall_is_shown_and_healed(lab):
    Active(lab).inject(DiskStall("node2"))
    Active(lab).inject(ForcedQuorum((("node1",),)))
    assert sorted(lab.groups()) == [("node1",), ("node2", "node3")]
    shell(lab, "node3", "echo merged >/etc/pve/minority")
    shell(lab, "node1", "for name in $(seq 20); do echo won >/etc/pve/$name; done")
    Active(lab).heal_all()
    assert shell(lab, "node1", "cat /etc/pve/minority") == "merged\n"


def test_a_node_whose_disk_is_behind_is_not_writable(lab):
    def is_writable():
        report = json.loads(lab.exec("node1", "pmxcfs-ctl", "status", "--json").stdout)
        return report["status"]["writable"]

    Active(lab).inject(DiskStall("node1"))
    shell(lab, "node2", "echo text >/etc/pve/file")
    wait_for_findings(lab, "node1", "disk-silent", "disk-behind")
    assert not is_writable()
    Active(lab).heal_all()
    assert is_writable()


@pytest.mark.tier("release")
@pytest.mark.pmxcfs(nodes=2)  # the other node makes the change
def test_a_daemon_that_was_killed_during_a_stall_is_not_blamed(lab):
    Active(lab).inject(DiskStall("node1"))
    shell(lab, "node2", "echo text >/etc/pve/file")
    shell(lab, "node1", "timeout 1 sync /etc/pve/.debug || true")
    lab.kill("node1", ["pmxcfs"])
    wait_for_findings(lab, "node1", "exit-blocked")


@pytest.mark.tier("release")
@pytest.mark.pmxcfs(nodes=2)  # the other node makes the change
def test_a_full_run_directory_is_reported_until_it_has_space_again(lab):
    lab.stop("node1", ["pmxcfs"])
    shell(lab, "node1", "mount -t tmpfs -o size=256k,mode=755 small /run/pve-cluster")
    lab.start("node1", ["pmxcfs"])
    lab.wait()
    Active(lab).inject(DiskStall("node1"))
    lab.exec("node1", "dd", "if=/dev/zero", "of=/run/pve-cluster/filler")
    shell(lab, "node2", "seq 9999 >/etc/pve/file")
    wait_for_findings(lab, "node1", "spool")
    shell(lab, "node1", "rm /run/pve-cluster/filler")
    Active(lab).heal_all()
    wait_for_findings(lab, "node1", without=["spool"])


@pytest.mark.pmxcfs(nodes=1)
def test_the_history_survives_a_power_failure(lab):
    shell(lab, "node1", "for name in $(seq 50); do seq $name >/etc/pve/file$name; done")
    lab.stop("node1", ["pmxcfs"])
    lab.start("node1", ["pmxcfs"])
    lab.wait()
    shell(lab, "node1", "rm /etc/pve/file1*; pmxcfs-ctl history")
    Active(lab).inject(PowerOff(("node1",), keep=0.5))
    Active(lab).heal_all()
    assert "file50" in shell(lab, "node1", "pmxcfs-ctl history file50")
    assert "unusable" not in shell(lab, "node1", "ls /var/lib/pve-cluster")


@pytest.mark.tier("release")
@pytest.mark.pmxcfs(nodes=1, disk=False)
def test_a_lack_of_inodes_is_reported_until_files_are_removed(lab):
    state = "/var/lib/pve-cluster"
    lab.stop("node1", ["pmxcfs"])
    shell(lab, "node1", f"mount -t tmpfs -o nr_inodes=99,mode=755 few {state}")
    lab.start("node1", ["pmxcfs"])
    shell(lab, "node1", f"until ls {state}/config.db; do sleep 1; done")
    shell(lab, "node1", f"mkdir {state}/mail; cd {state}/mail; touch $(seq 99) || true")
    wait_for_findings(lab, "node1", "disk-inodes")
    shell(lab, "node1", f"rm -r {state}/mail")
    wait_for_findings(lab, "node1", without=["disk-inodes"])
