"""What a restore reads from Proxmox VE. The samples have the formats of version 9."""

from pmxcfs.tools.system import task_log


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


def test_a_task_that_is_named_after_two_disks_is_read():
    log = b"UPID:pve:00001234:00005678:00000009:qmmove:100-scsi1>101-scsi1:root@pam: 00000009 OK\n"
    assert task_log.tasks_in(log) == [(9, "qmmove", 0)]


def test_equal_tasks_of_one_second_all_count_but_once_for_all_logs(tmp_path, monkeypatch):
    monkeypatch.setattr(task_log, "DIRECTORY", tmp_path)
    line = "UPID:a:0000000{}:00000001:0000000A:qmsnapshot:100:root@pam: 0000000B OK\n"
    for name in ("index", "active"):
        (tmp_path / name).write_text(line.format(1) + line.format(2))
    assert [each.type for each in task_log.read_tasks(b"")] == ["qmsnapshot"] * 2
