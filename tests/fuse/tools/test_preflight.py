"""The pre-flight check and the signs of a newer Proxmox VE, beside a running daemon."""

import json
import shutil
import subprocess
import sys

import pytest

from tests.support.daemon import WITHIN_S, Daemon
from tests.support.daemon_tools import connect
from tests.support.polling import until


@pytest.fixture
def running(tmp_path):
    daemon = Daemon(tmp_path)
    daemon.start("-l")
    yield daemon
    assert daemon.stop() == 0


def codes_from(*arguments, keys):
    """Run pmxcfs-ctl, and return its exit status and the codes of some kinds of findings."""
    command = [sys.executable, "-m", "pmxcfs.tools.ctl", *arguments, "--json"]
    ended = subprocess.run(command, capture_output=True, timeout=4 * WITHIN_S, check=False)
    report = json.loads(ended.stdout)
    return ended.returncode, *([each["code"] for each in report[key]] for key in keys)


def test_preflight_warns_of_ha_and_fails_only_for_an_obstacle(running, tmp_path):
    file, keys = tmp_path / "options", ("obstacles", "warnings")
    file.write_text(f'# It\'s a comment.\nDAEMON_OPTS="{" ".join(running.options)} --new"\n')
    (running.mountpoint / "ha").mkdir()
    (running.mountpoint / "ha/resources.cfg").write_text("vm: 100\n\tstate started\n")
    check, warnings = ("preflight", "--options-file", file), ["options", "ha-active"]
    assert codes_from(*check, keys=keys) == (0, [], warnings)
    running.state_dir.chmod(0o775)
    assert codes_from(*check, keys=keys) == (0, [], warnings), "a start corrects that"
    (running.state_dir / "foreign").touch()
    shutil.chown(running.state_dir / "foreign", "www-data")
    assert codes_from(*check, keys=keys) == (1, ["directory"], warnings)


def test_preflight_warns_of_a_disk_that_is_nearly_full(tmp_path):
    daemon, file = Daemon(tmp_path), tmp_path / "options"
    file.write_text(f'DAEMON_OPTS="{" ".join(daemon.options)}"\n')
    daemon.state_dir.mkdir(exist_ok=True)
    mount = ["mount", "-t", "tmpfs", "-o", "size=1m,mode=750", "none", daemon.state_dir]
    subprocess.run(mount, check=True)
    try:
        result = codes_from("preflight", "--options-file", file, keys=["warnings"])
    finally:
        subprocess.run(["umount", daemon.state_dir], check=True)
    assert result == (0, ["disk-nearly-full", "not-running"])


def test_an_unknown_ipc_request_is_logged_and_explained(running):
    client = connect(running)
    client.ask(14)
    client.close()
    status, concerns = codes_from("explain", "--run-dir", running.run_dir, keys=["concerns"])
    assert status == 1
    assert "unknown-request" in concerns
    until(lambda: any("unknown IPC request" in line and "id=14" in line for line in running.log))


def test_explain_warns_before_the_metrics_outgrow_the_buffer_of_proxmox(running):
    explain, client = ("explain", "--run-dir", running.run_dir), connect(running)
    assert "metrics-size" not in codes_from(*explain, keys=["notices"])[1]
    for guest in range(220):
        client.ask(4, (b"rrd/%d" % guest).ljust(256, b"\0") + b"1" * 4000 + b"\0")
    error, _ = client.ask(10)
    client.close()
    assert not error, "the request for all metrics still works"
    assert "metrics-size" in codes_from(*explain, keys=["notices"])[1]
