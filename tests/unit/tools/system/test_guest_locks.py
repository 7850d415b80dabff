"""A guest's lock is stale unless a task that can hold it is alive."""

import os

import pytest

from pmxcfs.core.host import procfs
from pmxcfs.tools.system import task_log
from pmxcfs.tools.system.guest_locks import stale_locks

GUEST = "nodes/a/lxc/100.conf"


@pytest.mark.parametrize(
    ("lock", "task", "state", "is_stale"),
    [
        ("snapshot", "vzsnapshot:100", "runs", False),
        ("snapshot", "vzsnapshot:100", "died", True),
        ("snapshot", "vzsnapshot:1001", "runs", True),
        ("snapshot", "vncproxy:100", "runs", True),
        ("snapshot", "vzdump:", "runs", True),
        ("backup", "vzdump:", "runs", False),
        ("backup", "vzdump:101", "runs", True),
        ("create", "vzclone:900", "runs", False),
        ("mounted", "vzstop:100", "died", False),
        ("suspended", "qmsuspend:100", "died", False),
        ("migrate", "vzstart:7", "died", False),
        ("migrate", "vzstart:7", "died yesterday", True),
    ],
)
def test_a_lock_is_judged_by_the_running_tasks(tmp_path, monkeypatch, lock, task, state, is_stale):
    monkeypatch.setattr(task_log, "DIRECTORY", tmp_path)
    (tmp_path / GUEST).parent.mkdir(parents=True)
    (tmp_path / GUEST).write_text(f"lock: {lock}\n")
    if state == "died yesterday":
        os.utime(tmp_path / GUEST, (1, 1))
    start = int(procfs.identity_of(procfs.PROC, os.getpid())[2]) + (state != "runs")
    (tmp_path / "active").write_text(
        f"UPID:a:{os.getpid():08X}:{start:08X}:6B000000:{task}:r@pam: 0"
    )
    assert stale_locks(tmp_path, "a") == ({GUEST.encode(): lock} if is_stale else {})


def test_without_a_task_log_nothing_is_known(tmp_path, monkeypatch):
    monkeypatch.setattr(task_log, "DIRECTORY", tmp_path / "missing")
    assert stale_locks(tmp_path, "a") is None
