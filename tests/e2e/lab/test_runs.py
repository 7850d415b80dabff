"""Scenario runs: a seeded run satisfies all invariants, and a planted bug is found."""

import json
import os
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
from pmxcfs_lab import wait_until
from pmxcfs_lab.faults.catalogue import to_json
from pmxcfs_lab.host.record import existing_labs
from pmxcfs_lab.plan import make_plan
from pmxcfs_lab.provider import MOUNTS, Capability
from pmxcfs_lab.runs.run_format import fault_events, read_faults, read_history, read_run
from pmxcfs_lab.runs.scenario import BRISK

from tests.e2e.nodes import REPOSITORY
from tests.e2e.runs import lab_command

EARLIER = REPOSITORY / "tests" / "unit" / "lab" / "runs" / "earlier_run"

SEED = 11

SAYS_NOTHING = ("progress", "keeping", "merging")
"""The checks that are inconclusive in this run.

It is too short to judge progress, and has no local-mode edits or forced quorum.
"""

pytestmark = pytest.mark.lab_has(Capability.NAMESPACES)


@dataclass(frozen=True, slots=True)
class Performed:
    """A finished run, and the output of its command."""

    folder: Path
    said: str


def perform(folder, *options):
    return lab_command("run", "--folder", str(folder), *options)


@pytest.fixture(scope="module")
def seeded(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs") / "seeded"
    completed = perform(folder, "--scenario", BRISK.name, "--seed", str(SEED))
    if completed.returncode != 0:
        # Print the violations last, because long output is often truncated to its end.
        pytest.fail(completed.stderr + completed.stdout, pytrace=False)
    return Performed(folder, completed.stdout)


OWN_CLIENT = """
from pmxcfs_lab.runs.scenario import Scenario
from pmxcfs_lab.runs.traffic import Program, Reads

def run(session):
    session.call("look", "nodes", lambda: session.mount.names("nodes"), shows=str)
    raise RuntimeError("a mistake")

scenario = Scenario("own", "it fails", traffic=(Program(__file__, on=("node1",)), Reads()))
"""


def test_failing_custom_client_fails_the_run(tmp_path, monkeypatch):
    monkeypatch.setenv(MOUNTS, str(tmp_path))  # for containers
    (tmp_path / "own.py").write_text(OWN_CLIENT)
    path = os.path.relpath(tmp_path / "own.py", REPOSITORY)
    folder = tmp_path / "run"
    completed = perform(folder, "--scenario", path, "--minutes", "0.1", "--nodes", "1")
    assert completed.returncode == 3, completed.stdout + completed.stderr
    assert "a mistake" in completed.stderr
    assert "Traceback" in (folder / "clients/program-node1.log").read_text()
    (violation,) = read_run(folder).violations
    assert (violation.validator, violation.node) == ("traffic", "node1")
    assert (folder / "nodes/node1/pmxcfs.log").exists()
    assert [path for path in [folder, *folder.rglob("*")] if path.stat().st_mode & 0o077] == []


@pytest.mark.tier("release")
def test_seeded_run_passes_and_injects_the_scheduled_faults(seeded):
    folder = seeded.folder
    run = read_run(folder)
    assert run.verdict == "ok"
    assert run.command in seeded.said
    schedule = BRISK.schedule(SEED, make_plan("lab", BRISK.nodes), BRISK.seconds)
    injected = [event.fault for event in read_faults(folder) if event.event == "inject"]
    assert injected == [json.loads(json.dumps(to_json(fault))) for _, _, fault in schedule]
    assert len(injected) >= 2
    for invariant in run.invariants:
        assert invariant.examined > 0 or invariant.validator in SAYS_NOTHING, invariant


@pytest.mark.tier("release")
def test_replay_of_first_release_run_has_same_faults_and_verdict(tmp_path):
    again = tmp_path / "again"
    completed = lab_command("replay", str(EARLIER), "--folder", str(again))
    assert completed.returncode == 0, completed.stdout + completed.stderr
    assert read_run(again).verdict == "ok"
    events = fault_events(again)
    assert events == fault_events(EARLIER)
    assert "heal" in {event.event for event in events}
    assert all(event.frame is not None for event in events)


@pytest.mark.tier("release")
def test_run_detects_two_holders_of_a_lock(tmp_path):
    folder = tmp_path / "run"
    completed = perform(folder, "--seed", "1", "--plant", "holders")
    assert completed.returncode == 0, completed.stdout + completed.stderr
    assert "holders" in {violation.validator for violation in read_run(folder).violations}


@pytest.mark.tier("release")
def test_a_planted_daemon_and_systemctl_start_from_a_path_with_a_space(tmp_path, monkeypatch):
    (tmp_path / "my venv").symlink_to(sys.prefix)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "my venv/bin/python"))
    client = {"kind": "command", "line": "systemctl is-active corosync"}
    file = tmp_path / "lab.yml"
    file.write_text(json.dumps({"nodes": 1, "run": {"seconds": 3, "traffic": [client]}}))
    completed = perform(tmp_path / "run", "-f", str(file), "--plant", "holders")
    assert "not detected" in completed.stdout, completed.stderr  # no client takes a lock
    assert "command-node1 failed" not in completed.stdout


SLOW_CLIENT = """
import time
from pmxcfs_lab import During, Program, Scenario

def run(session):
    time.sleep(8)
    while session.goes_on(0.1):
        session.call("look", "x", lambda: session.mount.names("nowhere"))

scenario = Scenario("slow", "", (Program(__file__),), (During(4, 1, "held_lock"),), 1, seconds=6)
"""


@pytest.mark.tier("release")
def test_faults_wait_for_a_slow_client_and_its_useless_calls_are_not_ok(tmp_path):
    (tmp_path / "own.py").write_text(SLOW_CLIENT)
    folder = tmp_path / "run"
    completed = perform(
        folder, "--scenario", str(tmp_path / "own.py"), "--plant", "holders", "--minutes", "0.1"
    )
    assert completed.returncode == 3
    assert next(read_history(folder)).t < next(read_faults(folder)).t
    for words in ("calls of the client program-node1 failed", "not detected", "verdict: violated"):
        assert words in completed.stdout


def run_of_file(tmp_path, **run):
    (tmp_path / "lab.yml").write_text(json.dumps({"nodes": 1, "run": run}))
    completed = perform(tmp_path / "run", "-f", str(tmp_path / "lab.yml"))
    assert completed.returncode == 3, completed.stdout + completed.stderr
    return " ".join(violation.text for violation in read_run(tmp_path / "run").violations)


@pytest.mark.tier("release")
def test_a_client_that_stops_working_fails_the_run(tmp_path):
    client = {"kind": "command", "line": "mkdir /etc/pve/once", "every_s": 0.2}
    assert "command-node1 last worked at" in run_of_file(tmp_path, seconds=8, traffic=[client])


@pytest.mark.tier("release")
def test_a_named_fault_without_effect_fails_the_run(tmp_path):
    faults = [
        {"at_s": 2, "for_s": 3, "fault": "stop node=1"},
        {"at_s": 3, "for_s": 1, "fault": "hang node=1"},
    ]
    text = run_of_file(tmp_path, seconds=5, traffic=["updates"], faults=faults)
    assert "would change nothing: node1 runs no pmxcfs" in text


COMMANDS = {
    "run": ["run", "-n1", "--scenario=calm"],
    "with": ["with", "-n1", "--", "sh", "-c", "sh -c 'echo running; sleep 600; :'; :"],
}


@pytest.mark.parametrize(
    ("verb", "ending"),
    [
        ("run", signal.SIGKILL),
        pytest.param("run", signal.SIGINT, marks=pytest.mark.tier("release")),
        pytest.param("run", signal.SIGHUP, marks=pytest.mark.tier("release")),
        pytest.param("with", signal.SIGKILL, marks=pytest.mark.tier("release")),
        pytest.param("with", signal.SIGHUP, marks=pytest.mark.tier("release")),
    ],
)
def test_nothing_stays_after_a_signal(tmp_path, verb, ending):
    name = f"e2e-{os.getpid()}-ended"
    argv = ["env", "--default-signal", sys.executable, "-m", "pmxcfs_lab", "--lab", name]
    with subprocess.Popen(
        [*argv, *COMMANDS[verb]],
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        process_group=0,
    ) as process:
        assert any(b"running" in line for line in process.stdout)
        assert name in existing_labs()
        (os.killpg if ending == signal.SIGINT else os.kill)(process.pid, ending)
        output, _ = process.communicate(timeout=120)  # until no process has it open
    assert b"KeyboardInterrupt" not in output
    wait_until(lambda: name not in existing_labs(), within_s=120)
    assert subprocess.run(["pgrep", "-af", f"/{name}/"], capture_output=True).stdout == b""
