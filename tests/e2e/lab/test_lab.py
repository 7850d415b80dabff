"""The lab's lifecycle: startup, repair and complete cleanup, even after processes are killed."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.catalogue import from_words
from pmxcfs_lab.host import processes
from pmxcfs_lab.host.record import Layout
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.provider import Capability

PROGRAM = [sys.executable, "-P", "-m", "pmxcfs_lab"]

MOMENTS = [
    "switch.process",
    "node1.process",
    "node1/agent/agent.sock",
    "node2.process",
    "node2/agent/agent.sock",
]
"""Files that appear in this order while a two-node lab is built."""


@pytest.fixture
def name():
    """The name of a lab that is removed after the test, whatever its state."""
    name = f"e2e-{os.getpid()}-cli"
    yield name
    open_lab(name, print).down()


def call(name, *arguments, **environment):
    return subprocess.run(
        [*PROGRAM, "--lab", name, *arguments],
        capture_output=True,
        text=True,
        timeout=120,
        env={**os.environ, **environment},
        check=False,
    )


def succeed(name, *arguments, **environment):
    completed = call(name, *arguments, **environment)
    assert completed.returncode == 0, completed.stdout + completed.stderr
    return completed.stdout


def traces(name):
    """Return everything on this machine that belongs to the lab: files, processes, mounts."""
    layout = Layout(name)
    found = [str(path) for path in (layout.state, layout.run) if path.exists()]
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            command = path.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except (FileNotFoundError, ProcessLookupError):
            continue
        if f"/{name}/" in command:
            found.append(command)
    found += [line for line in Path("/proc/mounts").read_text().splitlines() if name in line]
    return found


def links():
    return subprocess.run(["ip", "-br", "link"], capture_output=True, text=True, check=True).stdout


@pytest.mark.lab_has(Capability.NAMESPACES)
def test_lab_keeps_running_after_up_and_is_invisible_on_the_host(name):
    links_before, pve_before = links(), Path("/etc/pve").exists()
    said = succeed(name, "up", "--nodes", "1")
    assert f"--lab {name} status" in said
    assert "synced" in succeed(name, "status")
    assert links() == links_before
    assert Path("/etc/pve").exists() == pve_before
    assert [line for line in Path("/proc/mounts").read_text().splitlines() if name in line] == []

    succeed(name, "down")
    assert traces(name) == []


@pytest.mark.lab_has(Capability.NAMESPACES)
def test_repeated_up_keeps_running_nodes(name):
    succeed(name, "up", "--nodes", "1")
    succeed(name, "exec", "1", "--", "sh", "-c", "echo kept > /etc/pve/file")
    process = processes.pid_of(Layout(name).process("node1"))
    succeed(name, "up", "--nodes", "1")
    assert processes.pid_of(Layout(name).process("node1")) == process
    assert succeed(name, "exec", "1", "--", "cat", "/etc/pve/file") == "kept\n"


@pytest.mark.lab_has(Capability.NAMESPACES)
def test_python_files_in_the_current_directory_are_not_imported(name, tmp_path, monkeypatch):
    for module in ("token", "json"):
        (tmp_path / f"{module}.py").write_text("raise SystemExit('the wrong module')")
    monkeypatch.chdir(tmp_path)
    succeed(name, "up", "--nodes", "1", "--switch")
    succeed(name, "exec", "1", "--", "env", "-C", str(tmp_path), "systemctl", "status", "corosync")


@pytest.mark.lab_has(Capability.NAMESPACES)
def test_ctrl_c_during_up_removes_the_new_lab_and_says_so(name):
    argv = [*PROGRAM, "--lab", name, "up", "--nodes", "2"]
    with subprocess.Popen(argv, stderr=subprocess.PIPE, text=True, process_group=0) as command:
        assert any("starting the daemons" in line for line in command.stderr)
        os.killpg(command.pid, signal.SIGINT)
        assert "removing the unfinished lab" in command.stderr.read()
    assert command.returncode != 0
    assert traces(name) == []


def killed_up(name, moment):
    """Begin to build a lab and kill the command as soon as a socket or a process has appeared."""
    layout = Layout(name)
    is_process = moment.endswith(".process")
    with subprocess.Popen(
        [*PROGRAM, "--lab", name, "up", "--nodes", "2"],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    ) as command:

        def check():
            # A process's record file is created before the process starts.
            if is_process:
                assert processes.pid_of(layout.run / moment)
            else:
                assert (layout.state / moment).exists()

        eventually(check, within_s=20, every_s=0.001)
        command.kill()


@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.lab_has(Capability.NAMESPACES)
def test_down_cleans_up_after_a_killed_up(name, moment):
    killed_up(name, moment)
    layout = Layout(name)
    running = [processes.pid_of(layout.process(one)) for one in layout.recorded_processes()]
    assert any(running)
    succeed(name, "down")
    assert traces(name) == []
    assert not any(Path(f"/proc/{pid}/exe").exists() for pid in running)


@pytest.mark.parametrize("moment", ["switch.process", "node2/agent/agent.sock"])
@pytest.mark.lab_has(Capability.NAMESPACES)
def test_up_rebuilds_after_a_killed_up(name, moment):
    killed_up(name, moment)
    succeed(name, "up", "--nodes", "2")
    assert succeed(name, "status").count("synced") == 2


@pytest.mark.lab_has(Capability.NAMESPACES)
def test_node_with_killed_init_is_recreated_with_its_data(name):
    succeed(name, "up", "--nodes", "1")
    succeed(name, "exec", "1", "--", "sh", "-c", "echo kept >/etc/pve/file; sync /etc/pve/file")
    pid = processes.pid_of(Layout(name).process("node1"))
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    assert "no answer" in succeed(name, "status")

    succeed(name, "up", "--nodes", "1")
    assert succeed(name, "exec", "1", "--", "cat", "/etc/pve/file") == "kept\n"


@pytest.mark.tier("release")
@pytest.mark.lab_has(Capability.NAMESPACES)
def test_lab_with_killed_switch_is_recreated_with_its_data(name):
    succeed(name, "up", "--nodes", "2")
    succeed(name, "exec", "2", "--", "sh", "-c", "echo kept > /etc/pve/file")
    pid = processes.pid_of(Layout(name).process("switch"))
    assert pid is not None
    os.kill(pid, signal.SIGKILL)

    succeed(name, "up", "--nodes", "2")
    assert succeed(name, "exec", "1", "--", "cat", "/etc/pve/file") == "kept\n"


@pytest.mark.lab_has(Capability.NAMESPACES)
def test_node_has_its_own_processes_hostname_and_shared_memory(name):
    succeed(name, "up", "--nodes", "1")
    assert succeed(name, "exec", "1", "--", "hostname") == "node1\n"
    assert succeed(name, "exec", "1", "--", "getent", "hosts", "node1").startswith("10.97.0.1 ")
    assert "pmxcfs_lab.node.init" in succeed(name, "exec", "1", "--", "cat", "/proc/1/cmdline")
    succeed(name, "exec", "1", "--", "touch", "/dev/shm/inside", "/etc/inside", "/run/inside")
    for path in ("/dev/shm/inside", "/etc/inside", "/run/inside"):
        assert not Path(path).exists()


@pytest.mark.tier("release")
@pytest.mark.lab_has(Capability.NAMESPACES)
@pytest.mark.parametrize("victims", [(), ("switch",), ("node1", "qnetd")])
def test_down_cleans_up_a_lab_with_all_features(name, victims):
    everything = ["--crypto", "--links", "2", "--qdevice", "--switch", "--disk"]
    succeed(name, "up", "--nodes", "2", *everything)
    succeed(name, "fault", "link_quality", "delay_ms=5")
    for victim in victims:
        pid = processes.pid_of(Layout(name).process(victim))
        assert pid is not None
        os.kill(pid, signal.SIGKILL)
    succeed(name, "down")
    assert traces(name) == []


def test_exec_returns_the_exit_status_of_the_command(name):
    succeed(name, "up", "--nodes", "1", "--local")
    assert call(name, "exec", "node1", "--", "sh", "-c", "exit 7").returncode == 7


def test_two_labs_side_by_side_do_not_see_each_other(make_lab):
    one = make_lab(2)
    two = make_lab(2)
    for lab, text in ((one, "one"), (two, "two")):
        write = lab.exec("node1", "sh", "-c", f"echo {text} > /etc/pve/which")
        assert write.exit_status == 0
    assert one.exec("node2", "cat", "/etc/pve/which").stdout == b"one\n"
    assert two.exec("node2", "cat", "/etc/pve/which").stdout == b"two\n"
    two.partition("1")
    one.wait()
    assert len(one.groups()) == 1
    one.trees_are_equal()


@pytest.mark.tier("release")
@pytest.mark.lab_has(Capability.NAMESPACES)
def test_twenty_nodes_come_up(make_lab):
    lab = make_lab(20)
    lab.trees_are_equal()


@pytest.mark.lab_has(Capability.NAMESPACES)
def test_nodes_started_in_a_chroot_see_that_root(name, tmp_path):
    program = " ".join([*PROGRAM, "--lab", name])
    script = f"""
        mount --rbind / {tmp_path} && mount --make-rslave {tmp_path}
        exec chroot {tmp_path} sh -ec '
            {program} up --nodes 1 --local >&2
            {program} exec 1 -- cat /etc/hosts
            {program} down >&2'"""
    ended = subprocess.run(
        ["unshare", "--mount", "sh", "-ec", script],
        capture_output=True,
        text=True,
        timeout=120,
        env={**os.environ, "PYTHONPATH": ":".join(sys.path)},
        check=False,
    )
    assert "10.97.0.1 node1" in ended.stdout, ended.stderr


@pytest.mark.tier("release")
@pytest.mark.pmxcfs(nodes=1)
@pytest.mark.parametrize("kind", ["kill", "hang", "edit_alone"])
def test_status_notices_that_a_restart_on_the_node_has_ended_a_fault(pmxcfs_cluster, kind):
    lab = pmxcfs_cluster
    Active(lab).inject(from_words(kind, ["node=1"]))
    assert Active(lab).lapses() == []
    lab.signal("node1", ["pmxcfs"], "SIGCONT")
    lab.run("node1", "systemctl", "restart", "corosync", "pve-cluster")
    [lapse] = json.loads(succeed(lab.name, "status", "--json"))["lapses"]
    assert lapse.startswith(kind)
    assert f"NO LONGER IN FORCE: {lapse}" in succeed(lab.name, "status")


@pytest.mark.tier("release")
@pytest.mark.lab_has(Capability.RESIZE)
@pytest.mark.pmxcfs(nodes=2, fresh=True)
def test_join_and_remove_keep_what_a_test_has_edited(pmxcfs_cluster):
    lab, path = pmxcfs_cluster, "/etc/pve/corosync.conf"
    edited = lab.run("node1", "cat", path).replace(b"token: 1000", b"token: 1500")
    lab.write("node1", path, edited.replace(b"config_version: 1", b"config_version: 2"))
    lab.run("node2", "sh", "-c", "printf '10.97.0.77 backup' >>/etc/hosts")
    lab.join("node5")
    assert lab.run("node2", "cat", "/etc/hosts").endswith(b"10.97.0.77 backup\n10.97.0.5 node5\n")
    assert b"= 1500" in lab.run("node5", "corosync-cmapctl", "-g", "totem.token")
    assert b"nodeid: 5" in lab.run("node5", "cat", path)
    lab.remove("node5")
    assert lab.run("node1", "cat", path) == edited.replace(
        b"config_version: 1", b"config_version: 4"
    )
