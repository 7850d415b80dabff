"""After guests have vanished, `explain` names them, and its advice brings them back."""

import json
import shlex
import subprocess
import sys
import time

import pytest

from tests.support.daemon import WITHIN_S, Daemon

GUESTS = (
    "mkdir -p nodes/testnode/lxc; for n in 100 101; do echo $n >nodes/testnode/lxc/$n.conf; done"
)


@pytest.fixture
def running(tmp_path):
    daemon = Daemon(tmp_path)
    daemon.start("-l")
    shell(f"{GUESTS}; echo kept >storage.cfg", daemon.mountpoint)
    yield daemon
    assert daemon.stop() == 0


def shell(script, directory):
    subprocess.run(["sh", "-ec", script], cwd=directory, check=True, start_new_session=True)


def tool(name, *arguments):
    command = [sys.executable, "-m", f"pmxcfs.tools.{name}", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=4 * WITHIN_S)


def losses(daemon):
    said = json.loads(tool("ctl", "explain", "--json", "--run-dir", daemon.run_dir).stdout)
    findings = (*said["concerns"], *said["notices"])
    return [each for each in findings if each["code"].startswith("guests-")]


def test_guests_that_rm_rf_has_removed_are_named_until_undo_has_restored_them(running):
    shell("cd nodes; mkdir -p b/lxc; echo unwanted >b/lxc/102.conf; rm b/lxc/*", running.mountpoint)
    assert not losses(running), "the removal of one file is taken as intended"
    shell("rm -rf nodes/testnode *.cfg", running.mountpoint)
    [loss] = losses(running)
    assert "2 guests (100, 101)" in loss["sentence"]
    places = ("--state-dir", running.state_dir, "--mountpoint", running.mountpoint)
    undone = tool("ctl", *shlex.split(loss["fix"])[1:], "--yes", *places)
    print(undone.stdout, undone.stderr)
    assert (running.mountpoint / "nodes/testnode/lxc/101.conf").read_text() == "101\n"
    assert not losses(running)


def test_explain_fails_if_all_guests_were_removed_at_once(running):
    shell("rm nodes/*/*/*.conf", running.mountpoint)
    explained = tool("ctl", "explain", "--run-dir", running.run_dir)
    assert explained.returncode == 1
    assert "2 guests (100, 101)" in explained.stdout


def test_the_guests_in_the_dump_of_a_join_are_named_even_if_their_vmid_is_taken(running, tmp_path):
    assert running.stop() == 0
    dump = f"backup/config-{int(time.time())}.sql.gz"
    shell(f"mkdir backup; sqlite3 config.db .dump | gzip >{dump}; rm config.db", running.state_dir)
    running.start("-l")
    shell("mkdir -p nodes/other/lxc; : >nodes/other/lxc/100.conf", running.mountpoint)
    [loss] = losses(running)
    assert "2 guests (100, 101)" in loss["sentence"]
    assert "another node now uses 100" in loss["details"][-1]
    tool("db", *shlex.split(loss["fix"])[1:-1], tmp_path / "old")
    assert (tmp_path / "old/nodes/testnode/lxc/101.conf").read_text() == "101\n"


def test_check_warns_of_a_copy_of_a_running_daemons_database_without_its_wal(running, tmp_path):
    def warns(files):
        shell(f"rm -rf copy; mkdir copy; cp {files} copy", tmp_path)
        return "no-log" in tool("db", "check", tmp_path / "copy/config.db").stdout

    assert running.stop() == 0
    assert not warns("state/config.db")
    running.start("-l")
    shell("cd nodes/testnode/lxc; echo new >102.conf; sync 102.conf", running.mountpoint)
    assert warns("state/config.db")
    assert not warns("state/config.db state/config.db-wal")
