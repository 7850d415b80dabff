"""Faults at a chosen call, the expired lock, and the other situations that take one line.

These tests also pass with `--pmxcfs-binary` for the C daemon, and with `--pmxcfs-image debian`.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from pmxcfs_lab import LabError, LabWarning, wait_until
from pmxcfs_lab.remote_access import shell_argv

pytestmark = [pytest.mark.pmxcfs(strict=True), pytest.mark.lab_has("calls")]

LOCK = "/etc/pve/priv/lock/job"
TRACERS = "grep -l '^TracerPid:.[1-9]' /proc/[0-9]*/status 2>/dev/null; true"


class Caller:
    """caller.c, running on a node."""

    def __init__(self, process):
        self.process = process
        self.pid = int(self.answer())

    def send(self, line):
        self.process.stdin.write(f"{line}\n")
        self.process.stdin.flush()

    def answer(self):
        return self.process.stdout.readline().strip()

    def __call__(self, line):
        self.send(line)
        return self.answer()


@pytest.fixture(scope="module")
def static_program(tmp_path_factory):
    path = tmp_path_factory.mktemp("static") / "caller"
    source = Path(__file__).with_name("caller.c")
    subprocess.run(["gcc", "-static", "-pthread", "-o", path, source], check=True)
    return path


@pytest.fixture
def lab(pmxcfs_cluster):
    return pmxcfs_cluster


@pytest.fixture
def caller(lab, static_program):
    argv = lab.attach_argv(1, [str(static_program)])
    with subprocess.Popen(
        argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        yield Caller(process)
        process.stdin.close()


def sh(lab, node, script):
    return lab.exec(node, "sh", "-c", script)


def test_a_running_static_program_meets_each_kind_of_fault(lab, caller):
    def journal():
        lab.wait()
        return lab.run(2, "cat", "/etc/pve/journal")

    with lab.fault("call_fails", node=1, path="journal", error="ENOSPC") as fault:
        assert [caller("append"), caller("append")] == ["ENOSPC", "ok"]
    assert journal() == b"x"
    [call] = fault.calls()
    assert (call.op, call.path, call.pid) == ("write", "/etc/pve/journal", caller.pid)

    with lab.fault("call_uncertain", node=1, path="/etc/pve/journal", skip=1, times=2):
        assert [caller("append") for _ in range(4)] == ["ok", "EIO", "EIO", "ok"]
    assert journal() == b"xxxxx"

    with lab.fault("call_held", node=1, op="mkdir", path="race") as held:
        caller.send("mkdir race")
        assert held.wait_for_call().program == "caller"
        assert caller("mkdir race") == "ok"  # another thread, in the same directory
    assert caller.answer() == "EEXIST"
    wait_until(lambda: not sh(lab, 1, TRACERS).stdout)
    assert sum("by caller on node1" in event for event in lab.events()) == 4


def test_an_uncertain_call_has_always_taken_effect_and_leaks_no_descriptor(lab, caller):
    descriptors = ("ls", f"/proc/{caller.pid}/fd")
    before = lab.run(1, *descriptors)
    with lab.fault("call_uncertain", node=1, path="*", program="caller"):
        assert sh(lab, 1, "mkdir /etc/pve/other")
        assert [caller("create journal"), caller("create new")] == ["EEXIST", "EIO"]
    assert lab.exec(1, "test", "-e", "/etc/pve/new")
    assert lab.run(1, *descriptors) == before


def test_a_new_command_cannot_escape_whichever_way_it_names_the_file(lab):
    lab.run(1, "mkdir", "-p", "/etc/pve/nodes/node1/lxc")
    lab.run(1, "ln", "-sfn", "/etc/pve/local", "/run/link")
    scripts = (
        "exec mkdir /etc/pve/nodes/node1/d",
        "cd /etc/pve/local && mkdir .//d/",
        "cd /etc && mkdir pve/lxc/../d",
        "mkdir /run/link/d",
    )
    with lab.fault("call_fails", node=1, path="local/d", times=0):
        for script in scripts:
            assert b"Input/output error" in sh(lab, 1, script).stderr, script
        assert sh(lab, 2, "mkdir /etc/pve/nodes/node1/d")


def test_a_held_call_survives_a_freeze_and_a_restart_of_the_daemon_but_not_a_kill(lab, caller):
    with lab.fault("call_held", node=1, op="mkdir", path="d?", times=0, when="after") as held:
        caller.send("mkdir d1")
        held.wait_for_call()
        assert lab.exec(1, "test", "-d", "/etc/pve/d1")
        sh(lab, 1, f"kill -STOP {caller.pid}; sleep 0.1; kill -CONT {caller.pid}")
        lab.fault("stop", node=1, service="pmxcfs").heal()
        caller.send("mkdir /etc/pve/d2")
        wait_until(lambda: len(held.calls()) == 2)
        daemons = [state["pid"] for state in lab.services(1).values()]
        traced = sh(lab, 1, TRACERS).stdout.decode()
        assert not [pid for pid in daemons if f"/{pid}/" in traced]
        sh(lab, 1, f"kill -KILL {caller.pid}")
        assert caller.answer() == ""


def test_a_fault_that_hits_no_call_is_an_error(lab):
    with pytest.raises(LabError, match="node1 saw no `rename` of /etc/pve/typo"):
        lab.fault("call_fails", node=1, op="rename", path="typo").heal()
    with lab.fault("call_fails", node=1, path="typo", required=False) as fault:
        assert fault.calls() == []
    with pytest.raises(LabError, match="not a path below /etc/pve"):
        lab.fault("call_fails", node=1, path="/etc/hosts")


def test_only_an_unlock_request_frees_a_stale_lock_and_only_that_lock(lab):
    request = ("touch", "-c", "-d", "@0", LOCK)
    with lab.fault("stale_lock", lock="job"):
        lab.exec(3, "touch", "-c", LOCK)
        assert not lab.exec(2, "mkdir", LOCK)
        lab.exec_all(*request)
        wait_until(lambda: lab.exec(2, "mkdir", LOCK))
        for _ in range(3):
            lab.exec_all(*request)
    assert lab.run_all("ls", "-A", "/etc/pve/priv") == dict.fromkeys(lab.plan.names, b"lock\n")
    assert lab.exec_all("test", "-d", LOCK)


@pytest.mark.tier("release")
def test_the_command_line_holds_a_call_while_other_nodes_race(lab):
    program = [sys.executable, "-Pm", "pmxcfs_lab", "--lab", lab.name]

    def command(*words, status=0):
        done = subprocess.run([*program, *words], capture_output=True, text=True, check=False)
        assert done.returncode == status, done.stderr
        return done.stdout + done.stderr

    mkdir = ("--", "mkdir", "/etc/pve/race")
    command("fault", "call_held", "node=1", "path=race")
    with subprocess.Popen([*program, "exec", "1", *mkdir]) as late:
        assert json.loads(command("wait-for-call", "--json"))["call"]["op"] == "mkdir"
        assert command("exec", "2,3", *mkdir, status=1).count("File exists") == 1
        command("heal")
    assert late.returncode == 1
    command("fault", "call_fails", "node=1", "path=typo")
    assert "had no effect" in command("heal", status=1)


@pytest.mark.tier("release")
@pytest.mark.lab_has("namespaces")
@pytest.mark.pmxcfs(image="debian")
def test_a_machines_units_and_ssh_sessions_are_hit_and_a_power_cut_ends_a_held_call(lab):
    sandboxed = ("systemd-run", "--wait", "-pPrivateTmp=yes", "-pNoNewPrivileges=yes")
    with lab.fault("call_fails", node=1, path="d", times=2) as fault:
        assert not lab.exec(1, *sandboxed, "mkdir", "/etc/pve/d")
        assert subprocess.run(shell_argv(lab, "node1", ["mkdir /etc/pve/d"])).returncode == 1
        assert len(fault.calls()) == 2
    held = lab.fault("call_held", node=1, path="d")
    lab.run(1, "systemd-run", "mkdir", "/etc/pve/d")
    held.wait_for_call()
    lab.power_off(1)
    with pytest.warns(LabWarning, match="tracer of node1 has ended"):
        held.heal()
    lab.boot(1)
    lab.wait()
    assert lab.exec(1, "mkdir", "/etc/pve/d")
