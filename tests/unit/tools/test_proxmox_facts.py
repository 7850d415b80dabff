"""What a restore reads from Proxmox VE. The samples have the formats of version 9."""

import time

from pmxcfs.tools.plans.evidence import Volume
from pmxcfs.tools.system import task_log, volumes

TABLE = """\
Volid                            Format  Type            Size VMID
local:100/vm-100-disk-0.qcow2    qcow2   images       1048576 100
local:101/subvol-101-disk-0      subvol  rootdir            - 101
local:backup/vzdump-qemu-100.vma vma     backup           512 100
local:iso/debian.iso             iso     iso           653312
"""


def test_a_listing_has_only_the_volumes_of_guests():
    assert volumes.parse_table(TABLE) == {
        "local:100/vm-100-disk-0.qcow2": Volume(100, 1048576),
        "local:101/subvol-101-disk-0": Volume(101, 0),
    }


CONTENT = (
    '[{"content":"images","ctime":1799071929,"format":"qcow2","parent":null,"size":1048576,'
    '"used":266240,"vmid":100,"volid":"tank:100/vm-100-disk-0.qcow2"},{"content":"iso",'
    '"ctime":1799071933,"format":"iso","size":65536,"volid":"tank:iso/debian.iso"}]'
)
"""Two entries that pvesh 9.2.11 has printed for a storage's content."""


def test_the_listing_of_another_node_has_only_the_volumes_of_guests():
    assert volumes.parse_json(CONTENT) == {"tank:100/vm-100-disk-0.qcow2": Volume(100, 1048576)}


def test_unexpected_output_is_no_answer_and_not_an_empty_storage():
    assert volumes.parse_table(TABLE.partition("\n")[0]) == {}
    assert [volumes.parse_table(""), volumes.parse_json(""), volumes.parse_json("[1]")] == [
        None
    ] * 3


def test_a_storage_that_hangs_is_no_answer(tmp_path, monkeypatch):
    (tmp_path / "pvesm").write_text("#!/bin/sh\nexec sleep 60\n")
    (tmp_path / "pvesm").chmod(0o755)
    monkeypatch.setattr(volumes, "_PATH", str(tmp_path))
    monkeypatch.setattr(volumes, "ANSWER_S_MAX", 0.1)
    began_s = time.monotonic()
    assert volumes.VolumeLister("pve")("pve", b"nas") is None
    assert time.monotonic() - began_s < 30


def test_failed_tasks_are_left_out_of_all_three_logs(tmp_path, monkeypatch):
    def upid(start_s, kind, node="pve"):
        return f"UPID:{node}:00001234:00005678:{start_s:08X}:{kind}:100:root@pam:"

    monkeypatch.setattr(task_log, "DIRECTORY", tmp_path)
    index = f"{upid(1, 'qmsnapshot')} 00000002 OK\n{upid(2, 'qmdestroy')} 00000002 VM is running\n"
    (tmp_path / "index").write_text(index)
    (tmp_path / "active").write_text(
        f"{upid(4, 'qmmove')} 0\n{upid(1, 'qmsnapshot')} 1 00000002 OK\n"
    )
    cluster_log = f'{{"msg": "end task {upid(3, "resize", "other")} OK"}}'.encode()
    assert [each.type for each in task_log.read_tasks(cluster_log)] == [
        "qmsnapshot",
        "resize",
        "qmmove",
    ]
