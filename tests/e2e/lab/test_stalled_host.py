"""A frozen lab makes a run or a test inconclusive. It neither passes nor blames the cluster."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest
from pmxcfs_lab.provider import Capability

pytestmark = pytest.mark.lab_has(Capability.NAMESPACES)

MARK = "FROZEN_BY_TEST"


def processes_of(mark):
    """Return the processes that have inherited this value of MARK, and their descendants."""
    found = set()
    for path in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):
            if f"{MARK}={mark}".encode() in path.read_bytes().split(b"\0"):
                found.add(int(path.parent.name))
    pending = list(found)
    while pending:
        with suppress(OSError):
            for path in Path(f"/proc/{pending.pop()}/task").glob("*/children"):
                children = set(map(int, path.read_text().split())) - found
                found |= children
                pending += children
    return found


def freeze(mark, seconds):
    stopped = processes_of(mark)
    try:
        for pid in stopped:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
        time.sleep(seconds)
    finally:
        for pid in [*stopped, *stopped]:  # `unshare` stops itself again while its child is stopped
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


def frozen_run(folder, seconds, *options):
    """Freeze a run with all its nodes when its clients have started; return status and JSON."""
    with subprocess.Popen(
        [sys.executable, "-m", "pmxcfs_lab", "run", "--json", f"--folder={folder}", *options],
        env=os.environ | {MARK: str(folder)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert any("clients for" in line for line in process.stderr)
        time.sleep(2)
        freeze(folder, seconds)
        output, errors = process.communicate()
    print(errors)
    return process.returncode, json.loads(output)


@pytest.mark.tier("release")
def test_a_frozen_run_is_inconclusive(tmp_path):
    file = tmp_path / "lab.yml"
    file.write_text(json.dumps({"nodes": 1, "run": {"seconds": 20, "traffic": ["renewals"]}}))
    status, run = frozen_run(tmp_path / "run", 12, f"--file={file}")
    assert (status, run["verdict"], run["violations"]) == (5, "inconclusive", [])
    assert run["stalled_s"] > 11


@pytest.mark.tier("release")
def test_a_calm_cluster_that_is_frozen_for_25_s_is_not_blamed(tmp_path):
    status, run = frozen_run(tmp_path / "run", 25, "--scenario=calm", "--minutes=0.8")
    assert (status, run["verdict"], run["violations"]) == (5, "inconclusive", [])


@pytest.mark.tier("release")
def test_a_frozen_run_still_finds_lost_data(tmp_path):
    status, run = frozen_run(tmp_path / "run", 25, "--plant=survival", "--seed=1")
    assert (status, run["verdict"]) == (0, "violated")
    assert run["inconclusive"]


STALLED_TESTS = """
import os, subprocess
import pytest
from pmxcfs_lab import eventually, wait_until

pytestmark = pytest.mark.pmxcfs(nodes=1, local=True)

def stall():
    subprocess.run(f"kill -STOP {os.getpid()}; sleep 2; kill -CONT {os.getpid()}", shell=True)

def stall_and_fail():
    stall()
    assert False

def test_times_out(pmxcfs_cluster):
    eventually(stall_and_fail, within_s=1)

def test_asserts_first(pmxcfs_cluster):
    try:
        assert False
    finally:
        wait_until(stall, within_s=1)
"""


def test_the_plugin_labels_a_timeout_in_a_stall_and_still_fails(tmp_path):
    (tmp_path / "test_it.py").write_text(STALLED_TESTS)
    options = ["-p", "no:hypothesispytest", "-p", "no:trio", "--junitxml=junit.xml"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options], cwd=tmp_path, capture_output=True, text=True
    )
    assert done.returncode == 1
    assert "2 failed" in done.stdout
    assert "inconclusive: these tests timed out" in done.stdout
    timed_out, asserted = ET.parse(tmp_path / "junit.xml").iter("testcase")
    verdict = "properties/property[@name='pmxcfs_verdict']"
    assert timed_out.find(verdict).get("value") == "inconclusive"
    assert timed_out.find("failure").get("message").startswith("INCONCLUSIVE")
    assert asserted.find(verdict) is None
