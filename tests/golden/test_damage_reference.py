"""The C daemon opens the databases that our tools write, in a lab of one node."""

import os
import secrets
import subprocess
import sys

import pytest

from pmxcfs.tools.db.repair import perform_repair
from pmxcfs.tools.offline import snapshots
from pmxcfs.tools.offline.backup_reader import open_backup
from pmxcfs.tools.offline.check import examine
from pmxcfs.tools.offline.snapshots import build
from tests.support.damage import DAMAGES, make_sound

pytestmark = pytest.mark.needs("root", "fuse", "reference")

CHOSEN = ("a bit flipped", "first page destroyed", "no version row", "VM id twice")


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(snapshots, "PAUSE_S", 0.0001)


@pytest.fixture
def on_the_reference():
    """Yield a function that starts the C daemon on a database, and runs a shell command."""
    lab = [sys.executable, "-m", "pmxcfs_lab", "--lab", f"db{secrets.token_hex(3)}"]
    binary = f"1={os.environ['PMXCFS_REFERENCE']}"

    def run(database, command):
        arguments = ["--nodes", "1", "--local", "--binary", binary, "--database", str(database)]
        call(*lab, "up", *arguments)
        return call(*lab, "exec", "1", "--", "sh", "-c", command)

    yield run
    call(*lab, "down")


def call(*command):
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=100)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.parametrize("name", CHOSEN)
def test_c_daemon_opens_a_repaired_database(tmp_path, name, on_the_reference):
    (damage,) = (damage for damage in DAMAGES if damage.name == name)
    make_sound(tmp_path / "config.db")
    damage.inflict(tmp_path / "config.db")
    found = examine(tmp_path / "config.db")
    perform_repair(found, tmp_path / "new.db")
    guests = sum(1 for entry in found.tree.entries() if entry.name in (b"100.conf", b"101.conf"))
    shown = on_the_reference(
        tmp_path / "new.db", "cat /etc/pve/storage.cfg /etc/pve/.vmlist; echo x > /etc/pve/new"
    )
    assert shown.startswith("dir: local\n")
    assert shown.count('"type"') == guests


def test_c_daemon_opens_an_imported_database(tmp_path, on_the_reference):
    source = tmp_path / "source"
    (source / "nodes" / "n1" / "lxc").mkdir(parents=True)
    (source / "nodes/n1/lxc/104.conf").write_text("memory: 1\n")
    with open_backup(source) as backup:
        build(backup.found.tree, tmp_path / "new.db")
    shown = on_the_reference(
        tmp_path / "new.db", "cat /etc/pve/nodes/n1/lxc/104.conf /etc/pve/.vmlist"
    )
    assert shown.startswith("memory: 1\n")
    assert '"104": { "node": "n1", "type": "lxc"' in shown
