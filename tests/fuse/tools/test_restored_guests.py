"""A mount shows the guests that ``pmxcfs-db`` says it has kept."""

import json
import os
import subprocess
from random import Random

import pytest

from tests.support.command_line import CommandLine
from tests.support.guest_inputs import assert_accounted_for, convert


@pytest.fixture
def run(monkeypatch, capsys):
    return CommandLine(monkeypatch, capsys)


def visible_guests(mount):
    listed = {int(vmid) for vmid in json.loads((mount / ".vmlist").read_text()).get("ids", {})}
    readable = {path.name for path in mount.glob("nodes/*/*/*.conf") if path.is_file()}
    assert {f"{vmid}.conf" for vmid in listed} <= readable
    return listed


def add_guests(daemon, vmids):
    directory = daemon.mountpoint / "nodes" / daemon.node_name / "qemu-server"
    directory.mkdir(parents=True)
    for vmid in vmids:
        (directory / f"{vmid}.conf").write_text(f"name: {vmid}\n")


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "6"))))
def test_every_guest_is_visible_or_in_the_report(run, new_daemon, tmp_path, seed):
    daemon = new_daemon()
    daemon.state_dir.mkdir(mode=0o750)
    vmids, output = convert(run, Random(seed), tmp_path, daemon.state_dir / "config.db")
    daemon.start("-l")
    assert_accounted_for(vmids, visible_guests(daemon.mountpoint), output)


def test_repair_keeps_the_guests_of_a_node_that_was_renamed_with_sql(run, new_daemon, tmp_path):
    daemon = new_daemon()
    database = daemon.state_dir / "config.db"
    for daemon.node_name, vmids in (("alpha", range(100, 110)), ("beta", ())):
        daemon.start("-l")
        add_guests(daemon, vmids)
        daemon.stop()
    rename = "UPDATE tree SET name='beta' WHERE name='alpha'"
    subprocess.run(["sqlite3", database, rename], check=True)
    assert "10 guests (10 on beta)" in run("repair", "--yes", database, tmp_path / "new.db").out
    assert run("restore", tmp_path / "new.db", database).status == 0
    daemon.start("-l")
    assert len(list((daemon.mountpoint / "qemu-server").iterdir())) == 10


@pytest.mark.parametrize(
    "script",
    ["rsync -aL --exclude /nodes mnt/ backup || [ $? = 23 ]", "tar chzf backup mnt || [ $? = 1 ]"],
)
def test_a_copy_of_a_mount_that_followed_its_links_is_restored(run, new_daemon, tmp_path, script):
    daemon = new_daemon()
    daemon.start("-l")
    add_guests(daemon, (100, 101, 102))
    subprocess.run(["sh", "-c", script], cwd=tmp_path, check=True)  # lxc and openvz dangle
    daemon.stop()
    result = run("restore", tmp_path / "backup", daemon.state_dir / "config.db")
    assert result.status == 0, result.out + result.err
    daemon.start("-l")
    assert len(list((daemon.mountpoint / "qemu-server").iterdir())) == 3
