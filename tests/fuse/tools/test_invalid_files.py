"""`explain` names the files that Proxmox VE cannot parse."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.daemon import WITHIN_S, Daemon
from tests.support.proxmox_mock import install_perl_mock

GUEST = "nodes/testnode/qemu-server/100.conf"


@pytest.fixture
def running(tmp_path):
    daemon = Daemon(tmp_path)
    daemon.start("-l")
    yield daemon
    assert daemon.stop() == 0


def explain(daemon, perl_library, *options):
    command = [sys.executable, "-m", "pmxcfs.tools.ctl", "explain", "--run-dir", daemon.run_dir]
    return subprocess.run(
        [*command, *options],
        env={**os.environ, "PERL5LIB": perl_library},
        capture_output=True,
        text=True,
        timeout=4 * WITHIN_S,
    )


def test_a_stray_letter_is_reported_with_its_line_until_it_is_removed(running, tmp_path_factory):
    proxmox = install_perl_mock(tmp_path_factory.mktemp("perl"))
    (running.mountpoint / "storage.cfg").write_text("good: 1\nxpassword: hunter2\n")
    explained = explain(running, proxmox)
    assert explained.returncode == 1
    assert "cannot parse storage.cfg, line 2" in explained.stdout
    assert "hunter2" not in explained.stdout
    (running.mountpoint / "storage.cfg").write_text("good: 1\n")
    assert explain(running, proxmox).returncode == 0


def test_a_repair_says_that_it_reverts_later_changes(running, tmp_path_factory):
    proxmox = install_perl_mock(tmp_path_factory.mktemp("perl"))
    for text in ("good: 1\n", "xgood: 1\n", "xgood: 1\ngood: 2\n"):
        (running.mountpoint / "storage.cfg.tmp.1").write_text(text)
        (running.mountpoint / "storage.cfg.tmp.1").rename(running.mountpoint / "storage.cfg")
    [finding] = json.loads(explain(running, proxmox, "--json").stdout)["concerns"]
    assert finding["fix"].startswith("pmxcfs-ctl undo --before ")
    assert "also reverts 1 later change" in finding["details"][-1]


def test_modules_that_do_not_load_are_reported_as_no_check(running, tmp_path_factory):
    folder = tmp_path_factory.mktemp("perl")
    proxmox = install_perl_mock(folder)
    (folder / "PVE/API2.pm").write_text("die;\n")
    said = json.loads(explain(running, proxmox, "--json").stdout)
    assert "files-not-checked" in [each["code"] for each in said["notices"]]


@pytest.mark.needs("perl")
def test_proxmox_itself_finds_a_stray_letter_in_a_guest_and_in_a_storage(running):
    (running.mountpoint / GUEST).parent.mkdir(parents=True)
    (running.mountpoint / GUEST).write_text("cores: 2\nxmemory: 64\n")
    (running.mountpoint / "storage.cfg").write_text("dir: aa\n\tpath /a\nx\tcontent iso\n")
    said = json.loads(explain(running, os.environ["PVE_PERL_LIB"], "--json").stdout)
    places = [each["sentence"].partition("parse ")[2] for each in said["concerns"]]
    assert places == [f"{GUEST}, line 2", "storage.cfg, line 3"]
