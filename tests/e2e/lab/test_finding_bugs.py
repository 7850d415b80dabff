"""A user's wrong program fails its test or its run, and the output says why, without secrets."""

import json
import re
import secrets
import subprocess
import sys
from pathlib import Path

import pytest
from pmxcfs_lab.provider import Capability
from pmxcfs_lab.runs.run_format import read_run

from tests.e2e.nodes import PROVIDER

pytestmark = pytest.mark.lab_has(Capability.SHARED_FOLDERS)

SECRET = "hunter2-" + "password"

TESTS = """
import pytest
from pmxcfs_lab import wait_until

AGENT = "until [ -e /etc/pve/crash ]; do sleep 0.1; done; echo out of ideas; exit 7"
pytestmark = pytest.mark.pmxcfs(nodes=2, services={"agent": {"command": AGENT, "on": 2}})

def test_crash(pmxcfs_cluster):
    pmxcfs_cluster.write(1, "/etc/pve/crash", "")
    wait_until(lambda: not pmxcfs_cluster.service(2, "agent").is_running)

def test_leaves_a_writer(pmxcfs_cluster):
    assert pmxcfs_cluster.service(2, "agent").is_running
    loop = "while sleep 0.2; do touch /etc/pve/done; done"
    pmxcfs_cluster.run(1, "sh", "-c", f"setsid sh -c '{loop}' >/dev/null 2>&1 &")

def test_lost_update(pmxcfs_cluster):
    pmxcfs_cluster.run(1, "sh", "-c", "sleep 0.5; test ! -e /etc/pve/done; mkdir /etc/pve/priv")
    pmxcfs_cluster.write(1, "/etc/pve/priv/token", "hunter2-" + "password")
    pmxcfs_cluster.write(1, "/etc/pve/agent.cfg", "password: hunter2-" + "password")
    draft = "cd /etc/pve; echo me $0$1 >a.tmp; sleep 0.1; echo more >>a.tmp; mv a.tmp priv/a"
    pmxcfs_cluster.run(1, "sh", "-c", draft, "hunter2-", "password")
    save = "cd /etc/pve; echo $0 >draft$$; sleep 0.1; mv draft$$ table"
    for row in ("7001 b", "7001 a"):
        pmxcfs_cluster.run(1, "sh", "-c", save, row)
    with pmxcfs_cluster.fault("stale_lock", lock="table"):
        pass
    pmxcfs_cluster.run(1, "tee", "/etc/pve/counter", stdin="4")
    pmxcfs_cluster.run(1, "tee", "/etc/pve/counter", stdin="5")
    with pmxcfs_cluster.fault("hang", node=2, service="agent"):
        pmxcfs_cluster.run(2, "dd", "of=/etc/pve/counter", stdin="5")
        assert pmxcfs_cluster.run(2, "cat", "/etc/pve/counter") == b"6"
"""


def run_pytest(folder, tests, *options):
    (folder / "test_own.py").write_text(tests)
    argv = [sys.executable, "-m", "pytest", "-p", "no:hypothesispytest", "-p", "no:trio"]
    argv += [f"--pmxcfs-provider={PROVIDER}", "--show-capture=no", *options]
    return subprocess.run(argv, cwd=folder, capture_output=True, text=True).stdout


def lab(folder, *words):
    argv = [sys.executable, "-Pm", "pmxcfs_lab", "--lab", f"bugs-{secrets.token_hex(4)}", *words]
    return subprocess.run(argv, cwd=folder, capture_output=True, text=True)


def assert_no_secret(folder):
    files = [path for path in folder.rglob("*") if path.is_file()]
    assert any(path.name == "pmxcfs.log" for path in files)
    assert [path for path in files if SECRET.encode() in path.read_bytes()] == []
    assert [path for path in files if ".db" in path.name or path.suffix == ".pcap"] == []


def assert_in_order(text, *patterns):
    assert re.search(".*".join(patterns), text, re.S), text


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("project")
    return folder, run_pytest(folder, TESTS)


def test_an_exit_fails_only_the_test_in_which_it_happens(project):
    folder, said = project
    assert "2 failed, 1 passed" in said, said
    assert 'node2: "agent" exited with status 7. Its log ends with:\n    out of ideas' in said
    [log] = folder.glob("build/evidence/*/test_crash/node2/service-agent.log")
    assert "out of ideas" in log.read_text()


def test_a_process_that_a_test_has_left_is_killed_and_named(project):
    assert "test_own.py::test_leaves_a_writer: node1: sh -c while sleep 0.2" in project[1]


def test_a_failure_shows_the_changes_with_their_authors_and_the_faults_between_them(project):
    report = project[1].partition("_ test_lost_update _")[2]
    assert_in_order(
        report,
        r"node1 tee +write counter: 4 -> 5\n",
        r"\*\*\* injected hang node=node2 service=agent\n",
        r"node2 dd +write counter: the same content again\n",
    )
    assert " crash" not in report.partition("What happened:")[2].partition("The logs are")[0]


def test_a_save_through_a_temporary_file_is_one_line(project):
    lines = [line for line in project[1].splitlines() if re.match(r"[\d:.]+ +node1 .*table", line)]
    assert len(lines) == 2, lines
    assert lines[1].endswith("write table: 7001 b -> 7001 a")


def test_the_evidence_and_the_report_have_no_secret(project):
    folder, said = project
    assert "priv/token" in said
    assert SECRET not in said
    assert_no_secret(folder / "build")


RACE = """
n=$(cat /etc/pve/counter) && sleep 0.2 && echo $((n + 1)) >/etc/pve/counter.$$ &&
    mv /etc/pve/counter.$$ /etc/pve/counter && echo "$n" >>/etc/pve/given-$(hostname)
"""
UNIQUE = """all=$(sort /etc/pve/given-*) &&
    ! echo "$all" | uniq -d | sed 's/$/ from the counter was given twice/' | grep ."""
FILES = {"counter": "1\n", "given-none": "", "priv/token": SECRET}


def run(folder, *options, nodes=2, services=None, daemon="", **section):
    content = {
        "nodes": nodes,
        "daemon": daemon,
        "files": FILES,
        "services": services or {},
        "run": section,
    }
    (folder / "lab.yml").write_text(json.dumps(content))
    return lab(folder, "run", "-f", "lab.yml", "--seed", "5", "--folder", "run", *options)


def test_the_users_invariant_decides_the_verdict_and_the_report_tells_why(tmp_path):
    (tmp_path / "race.sh").write_text(RACE)
    services = {"allocator": "while :; do sh race.sh; done"}
    done = run(tmp_path, services=services, seconds=3, checks={"unique": UNIQUE})
    assert done.returncode == 3, done.stdout + done.stderr
    said = ('The check "unique" failed', "was given twice", "What led to it", " mv +write counter")
    assert_in_order(done.stdout, *said, "verdict: violated", "--seed 5")
    assert "survival:" not in done.stdout  # it had nothing to examine
    assert [each.validator for each in read_run(tmp_path / "run").violations] == ["unique"]
    assert "write counter" in (tmp_path / "run/report.html").read_text()
    assert_no_secret(tmp_path / "run")
    assert lab(tmp_path, "judge", "run").returncode == 3


@pytest.mark.tier("release")
def test_without_a_history_the_report_has_the_last_changes_before_the_violation(tmp_path):
    services = {"agent": "while sleep 0.2; do date >/etc/pve/beat; done"}
    options = ("--check", "test ! -e /etc/pve/beat")
    done = run(
        tmp_path, *options, nodes=1, services=services, daemon="--history 0", seconds=3, traffic=[]
    )
    assert_in_order(done.stdout, "No node keeps a history", "!!! The", "node1 +last change of beat")
    assert_no_secret(tmp_path / "run")


def test_a_command_that_fails_without_a_fault_an_exit_and_a_blind_check_are_violations(tmp_path):
    line = "if [ -e /etc/pve/odd ]; then rm /etc/pve/odd; else touch /etc/pve/odd; false; fi"
    (tmp_path / "odd.sh").write_text(line)
    traffic = [
        {"kind": "command", "line": "sh odd.sh", "every_s": 0.1},
        {"kind": "command", "line": line.replace("odd", "may"), "name": "may", "may_fail": True},
    ]
    checks = {
        "blind": "! sort /etc/pve/mistyped-* | uniq -d | grep .",
        "warns-once": "test -e /run/warned || { touch /run/warned; echo not yet >&2; }",
    }
    services = {"agent": "sleep 2"}
    done = run(tmp_path, nodes=1, services=services, seconds=3, traffic=traffic, checks=checks)
    assert done.returncode == 3, done.stdout + done.stderr
    texts = sorted(each.text for each in read_run(tmp_path / "run").violations)
    [blind] = [each for each in texts if each.startswith("The check")]
    assert_in_order(blind, '"blind" wrote to stderr in every round', "sort: .*mistyped")
    texts.remove(blind)
    assert len(texts) == 2
    assert "of the client command-node1 failed while there was no fault" in texts[0]
    assert 'node1: "agent" exited with status 0' in texts[1]


CHAOS = """
import pytest
from pmxcfs_lab import During

pytestmark = pytest.mark.pmxcfs(nodes=1)
LOCKER = "mkdir /etc/pve/lock || touch /etc/pve/stuck; trap 'rmdir /etc/pve/lock; exit' TERM; "

def is_not_stuck(lab, node):
    assert not lab.exec(node, "test", "-e", "/etc/pve/stuck"), "the lock was left behind"

@pytest.mark.parametrize("kind", ["stop", "kill"])
def test_lock(pmxcfs_cluster, pmxcfs_run, kind):
    pmxcfs_cluster.spawn(1, "sh", "-c", LOCKER + "while :; do sleep 0.1; done", name="locker")
    faults = [During(1, 0.5, f"{kind} node=1")]
    pmxcfs_run(checks=[is_not_stuck], faults=faults, seconds=2)
    assert pmxcfs_cluster.service(1, "locker").is_running
"""


@pytest.mark.tier("release")
def test_a_test_runs_faults_against_its_own_process_and_function(tmp_path):
    said = run_pytest(tmp_path, CHAOS, "--pmxcfs-seed=9")
    assert "1 failed, 1 passed" in said, said
    assert_in_order(
        said,
        "verdict: violated, with the seed 9",
        'The check "is_not_stuck" failed on node1: the lock was left behind',
        r"\*\*\* kill node=node1",
        "create stuck",
        re.escape("to repeat it: pytest 'test_own.py::test_lock[kill]' --pmxcfs-seed=9"),
    )
    assert Path(re.findall(r"report: (\S+html)", said)[0]).exists()


SCRIPT = """
set -e
pmxcfs-lab spawn 1 --name once -- sh -c 'echo result; exit 4'
pmxcfs-lab wait-for-exit 1 once || echo "status $?"
pmxcfs-lab spawn 1 --name agent -- sh -c 'echo started; until [ -e /etc/pve/crash ]; do sleep 0.1; done; exit 7'
pmxcfs-lab wait-for-log 1 started --service agent
pmxcfs-lab fault kill node=1 service=agent
pmxcfs-lab heal
pmxcfs-lab wait-for-log 1 started --service agent
pmxcfs-lab exec 1 -- touch /etc/pve/crash
until pmxcfs-lab status | grep -q 'exited with'; do :; done
pmxcfs-lab reset
"""  # noqa: E501


@pytest.mark.tier("release")
def test_a_script_controls_programs_and_no_reset_hides_an_exit_from_with(tmp_path):
    done = lab(tmp_path, "with", "-n1", "--", "sh", "-c", SCRIPT)
    assert done.returncode == 3, done.stdout + done.stderr
    assert "result\nstatus 4\n" in done.stdout
    exits = done.stderr.partition("a program has exited:")[2]
    assert '"agent" exited with status 7' in exits
    assert "once" not in exits
