"""Startup checks report each obstacle with the commands that fix it."""

import os
import subprocess
from pathlib import Path

import pytest

from pmxcfs.core.host import start_checks
from pmxcfs.core.host.instance import StartError
from pmxcfs.core.host.start_checks import check_host, check_mount, raise_first
from pmxcfs.core.options import Options


def test_files_in_the_unmounted_mount_point_are_reported_with_a_working_command(
    tmp_path,
):
    mountpoint = tmp_path / "my pve"
    mountpoint.mkdir()
    for number in range(7):
        (mountpoint / f"{number}.cfg").touch()
    (obstacle,) = check_mount(mountpoint, tmp_path / "pid")
    assert "0.cfg, 1.cfg, 2.cfg, 3.cfg, 4.cfg and 2 more" in obstacle.sentence
    found = tmp_path / "found"
    for command in obstacle.commands:
        command = command.replace("/root/found-below-mount", str(found))
        subprocess.run(command, shell=True, check=True)
    assert len(list(found.iterdir())) == 7
    assert list(check_mount(mountpoint, tmp_path / "pid")) == []


def test_non_root_user_is_refused(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(StartError, match="only root can start pmxcfs: use sudo"):
        raise_first(check_host(Options("node1")))


@pytest.mark.needs("root")
@pytest.mark.parametrize("which", ["state_dir", "run_dir"])
@pytest.mark.parametrize(("owner", "mode"), [(33, 0o750), (0, 0o770), (0, 0o1777)])
def test_a_directory_that_others_have_written_to_is_refused(tmp_path, which, owner, mode):
    directory = tmp_path / which
    directory.mkdir()
    directory.chmod(mode)
    (directory / "planted").touch()
    os.chown(directory / "planted", 33, 33)
    os.chown(directory, owner, 33)
    options = Options("node1", state_dir=tmp_path / "state_dir", run_dir=tmp_path / "run_dir")
    with pytest.raises(StartError, match=rf"other than root can write to .*{which}: chown root"):
        raise_first(check_host(options))
    assert directory.stat().st_uid == owner


@pytest.mark.needs("root")
def test_missing_group_prevents_startup(monkeypatch):
    monkeypatch.setattr(start_checks, "GROUP_NAME", "no-such-group")
    with pytest.raises(StartError, match="there is no group no-such-group: groupadd --system"):
        raise_first(check_host(Options("node1")))


@pytest.mark.needs("root", "fuse")
@pytest.mark.parametrize(
    ("field", "value", "said"),
    [
        (3, 1, r"is full: only 4096 bytes are free: df -h"),
        (6, 0, r"has no free inodes: .*: df -i"),
        (8, os.ST_RDONLY, r"is read-only: dmesg"),
    ],
)
def test_unwritable_disk_is_reported_before_sqlite_fails(tmp_path, monkeypatch, field, value, said):
    options = Options("node1", state_dir=tmp_path, run_dir=tmp_path)
    raise_first(check_host(options))
    disk = list(os.statvfs(tmp_path))
    disk[field] = value
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result(disk))
    with pytest.raises(StartError, match=f"the file system containing .* {said}"):
        raise_first(check_host(options))


@pytest.mark.parametrize(
    ("has_cluster", "is_readable", "words"),
    [
        (True, True, "the others' copy"),
        (False, True, "repair it"),
        (False, False, "Restore a single host"),
        (True, False, "No other node is left"),
    ],
)
def test_a_damaged_database_gets_the_recipe_for_its_case(has_cluster, is_readable, words):
    database = Path("/x/config.db")
    advice = start_checks.repair_advice(database, has_cluster=has_cluster, is_readable=is_readable)
    assert words in str(advice)
    assert advice.commands == (f"pmxcfs-db check {database}",)
