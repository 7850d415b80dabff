"""Replacing a host's database: what is stopped, kept and reported when a step fails."""

from errno import ENOSPC
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, call, patch

import pytest

from pmxcfs.core.errors import CommandError, FullDiskError
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.planner.plan import FileChange, Replacement
from pmxcfs.tools.restore import database_swap, restore_points
from pmxcfs.tools.system import host

USERS = FileChange(b"user.cfg", None, b"user:a@pve:1:0::::::\n")


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Return a standalone host whose files are temporary, and whose services are a mock."""
    state, systemctl = tmp_path / "state", Mock()
    (tmp_path / "pve").mkdir()
    monkeypatch.setattr(database_swap, "STATE_DIR", state)
    monkeypatch.setattr(database_swap, "DATABASE", state / "config.db")
    monkeypatch.setattr(database_swap, "MOUNTPOINT", tmp_path / "pve")
    monkeypatch.setattr(host, "CONF", tmp_path / "corosync/corosync.conf")
    monkeypatch.setattr(host, "KEY", tmp_path / "corosync/authkey")
    monkeypatch.setattr(host, "systemctl", systemctl)
    monkeypatch.setattr(host, "wait_until", Mock())
    monkeypatch.setattr(database_swap.running, "run_tool", Mock())
    return SimpleNamespace(state=state, systemctl=systemctl, mount=tmp_path / "pve")


def restore(last_check=lambda: None):
    return database_swap.replace_host(Replacement(Tree.new()), [USERS], last_check)


def test_nothing_is_stopped_if_the_new_database_does_not_fit(machine):
    full = patch.object(database_swap.snapshots, "build", side_effect=FullDiskError("full"))
    with full, pytest.raises(FullDiskError):
        restore()
    assert machine.systemctl.mock_calls == []
    assert list(machine.state.iterdir()) == []


def test_nothing_is_stopped_if_the_last_check_refuses(machine):
    with pytest.raises(CommandError, match="a guest runs"):
        restore(Mock(side_effect=CommandError("a guest runs")))
    assert machine.systemctl.mock_calls == []
    assert list(machine.state.iterdir()) == []


@pytest.mark.parametrize("error", [FullDiskError("full"), OSError(ENOSPC, "full")])
def test_a_failure_after_the_stop_says_that_the_service_is_stopped(machine, error):
    failing = patch.object(database_swap.snapshots, "restore", side_effect=error)
    with failing, pytest.raises(CommandError, match=r"full\. pve-cluster is stopped"):
        restore()
    assert machine.systemctl.mock_calls == [call("stop", host.PMXCFS)]


def test_a_restore_fails_unless_the_mount_serves_the_restored_files(machine):
    (machine.mount / "user.cfg").write_bytes(b"other")
    with pytest.raises(CommandError, match=r"user\.cfg is not the backup's"):
        restore()
    assert machine.systemctl.mock_calls == [call("stop", host.PMXCFS), call("start", host.PMXCFS)]
    (machine.mount / "user.cfg").write_bytes(USERS.after)
    assert [path.parent for path in restore()] == [machine.state]


def test_an_incomplete_restore_point_is_removed(database):
    before = set(database.parent.iterdir())
    full = patch.object(restore_points, "write_atomically", side_effect=OSError(ENOSPC, "full"))
    with full, pytest.raises(OSError, match="full"):
        restore_points.keep([USERS], database)
    assert not any(map(Path.is_dir, set(database.parent.iterdir()) - before))


def test_no_restore_point_is_made_of_a_database_that_the_daemon_has_lost(database):
    lost = patch.object(restore_points.process, "has_lost", return_value=True)
    with lost, pytest.raises(CommandError, match="removed or replaced"):
        restore_points.keep([USERS], database)
