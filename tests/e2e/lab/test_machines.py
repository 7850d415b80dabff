"""Nodes that are full machines with systemd, and their images."""

import errno
import json
import os
import secrets
import socket
import subprocess
import sys

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.disks import DiskSlow
from pmxcfs_lab.faults.services import Hang, Kill
from pmxcfs_lab.host import processes
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.provider import Capability
from pmxcfs_lab.providers.machines import booting, keeper

from tests.support.repetition import require_conclusive

pytestmark = [
    pytest.mark.machines,
    pytest.mark.lab_has(Capability.NAMESPACES),
    pytest.mark.pmxcfs(image="debian"),
]

WITHIN_S = 60 * PATIENCE

MAKE_REPOSITORY = """
mkdir -p hello/DEBIAN hello/usr/share repository
printf '%s\\n' 'Package: lab-hello' 'Version: 1' 'Architecture: all' 'Maintainer: a <a@b>' \\
    'Description: a test' >hello/DEBIAN/control
echo hello >hello/usr/share/lab-hello
dpkg-deb --build hello repository/hello.deb
cd repository
{
    cat ../hello/DEBIAN/control
    echo "Filename: ./hello.deb"
    echo "Size: $(stat -c %s hello.deb)"
    echo "SHA256: $(sha256sum <hello.deb | cut -d' ' -f1)"
} >Packages
"""

USE_WATCHDOG = """
import fcntl, struct, sys, time
with open("/dev/watchdog", "wb", buffering=0) as file:
    for option in sys.argv[2:]:
        fcntl.ioctl(file, 0x80045704, struct.pack("i", int(option)))  # WDIOC_SETOPTIONS
    file.write(sys.argv[1].encode())
    fcntl.ioctl(file, 0xC0045706, struct.pack("i", 2))  # WDIOC_SETTIMEOUT
"""
DISABLE, ENABLE = "1", "2"

HANGING_API = """
import http.server, os, signal, ssl, sys
server = http.server.HTTPServer(("", 8006), http.server.BaseHTTPRequestHandler)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(sys.argv[1])
server.socket = tls.wrap_socket(server.socket, server_side=True)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
if os.fork() == 0:
    signal.sigwait([signal.SIGUSR1])
    server.serve_forever()
"""


def succeed(*words):
    argv = [sys.executable, "-m", "pmxcfs_lab", *map(str, words)]
    done = subprocess.run(
        argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=10 * WITHIN_S
    )
    require_conclusive(done)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def play(inventory, tmp_path, node, tasks):
    path = tmp_path / "play.yml"
    path.write_text(json.dumps([{"hosts": node, "gather_facts": False, "tasks": tasks}]))
    done = subprocess.run(
        [sys.executable, "-m", "ansible", "playbook", "-i", inventory, path],
        env={
            **os.environ,
            "ANSIBLE_HOME": str(tmp_path),
            "LC_ALL": "C.UTF-8",
            "ANSIBLE_SSH_ARGS": "",
        },
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=5 * WITHIN_S,
    )
    return done.stdout + done.stderr


def boot_id(lab, node):
    return lab.run(node, "cat", "/proc/sys/kernel/random/boot_id")


def test_ssh_reaches_a_machine_whose_systemd_runs_the_daemons(pmxcfs_cluster):
    command = "hostname; systemctl is-active pve-cluster corosync; systemctl is-system-running"
    said = succeed("--lab", pmxcfs_cluster.name, "ssh", 2, command)
    assert said.split() == ["node2", "active", "active", "running"]


def test_ports_bind_to_loopback_and_password_is_the_root_password(pmxcfs_cluster):
    access = json.loads(succeed("--lab", pmxcfs_cluster.name, "access", 1, "--json"))
    pmxcfs_cluster.run("node1", "systemd-run", "-u", "web", "python3", "-m", "http.server", "8006")

    def listen_on_loopback():
        for port in (access["ssh_port"], access["api_port"]):
            listed = subprocess.check_output(["ss", "-Hltn", f"sport = {port}"], text=True)
            assert [line.split()[3] for line in listed.splitlines()] == [f"127.0.0.1:{port}"]

    eventually(listen_on_loopback, within_s=WITHIN_S)
    pmxcfs_cluster.boot("node1")  # a server without TLS counts as ready
    pmxcfs_cluster.run("node1", "systemctl", "stop", "web")
    is_roots = 'my $hash = (getpwnam "root")[1]; exit(crypt($ARGV[0], $hash) ne $hash)'
    pmxcfs_cluster.run("node1", "perl", "-e", is_roots, access["password"])


def test_each_machine_has_its_own_host_keys(pmxcfs_cluster):
    show = "cut -d' ' -f2 /etc/ssh/ssh_host_*_key.pub"
    keys = [key for node in "123" for key in pmxcfs_cluster.run(node, "sh", "-c", show).split()]
    assert len(set(keys)) == len(keys) >= 3


def test_a_service_cannot_create_device_files(pmxcfs_cluster):
    make = ("systemd-run", "--pipe", "mknod", "/run/null", "c", "1", "3")
    assert b"not permitted" in pmxcfs_cluster.exec("node1", *make).stderr


@pytest.mark.tier("release")
def test_the_api_port_is_open_only_while_a_server_listens_even_in_a_partition(pmxcfs_cluster):
    pmxcfs_cluster.partition("3")
    access = pmxcfs_cluster.access("node3")

    def answers():
        with socket.socket() as connection:
            assert connection.connect_ex((access.host, access.api_port)) == 0
            connection.sendall(b"HEAD / HTTP/1.0\r\n\r\n")
            assert connection.recv(12) == b"HTTP/1.0 200"

    def refuses():
        with socket.socket() as connection:
            assert connection.connect_ex((access.host, access.api_port)) == errno.ECONNREFUSED

    refuses()
    for unit in ("first", "second"):
        pmxcfs_cluster.run(
            "node3", "systemd-run", "-u", unit, "python3", "-m", "http.server", "8006"
        )
        eventually(answers, within_s=WITHIN_S)
        pmxcfs_cluster.run("node3", "systemctl", "stop", unit)
        eventually(refuses, within_s=WITHIN_S)


@pytest.mark.tier("release")
def test_up_waits_until_the_api_answers(pmxcfs_cluster, tmp_path, monkeypatch):
    lab, pem = pmxcfs_cluster, tmp_path / "api.pem"
    request = f"openssl req -x509 -newkey ed25519 -nodes -subj /CN=api -keyout {pem} -out {pem}"
    subprocess.run(request.split(), check=True, capture_output=True)
    server = ("python3", "-c", HANGING_API, str(pem))
    lab.run("node1", "systemd-run", "-u", "api", "--service-type=forking", *server)
    with monkeypatch.context() as patch:
        patch.setattr(booting, "BOOTED_WITHIN_S", 0)
        patch.setattr(booting, "ANSWER_WITHIN_S", 3 * PATIENCE)
        with pytest.raises(LabError, match="API listens on port 8006, but does not answer"):
            lab.up(lab.plan)
    lab.run("node1", "systemctl", "kill", "--signal=USR1", "api")
    lab.up(lab.plan)
    lab.run("node1", "systemctl", "stop", "api")


@pytest.mark.tier("release")
def test_up_waits_for_an_enabled_service_that_is_starting(pmxcfs_cluster):
    lab, unit = pmxcfs_cluster, "/run/systemd/system/slow.service"
    text = b"[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=sleep 8\n"
    lab.run("node1", "tee", unit, stdin=text)
    lab.run("node1", "systemctl", "add-wants", "--runtime", "multi-user.target", "slow")
    lab.run("node1", "systemctl", "start", "--no-block", "slow")
    lab.up(lab.plan)
    assert lab.exec("node1", "systemctl", "is-active", "slow").stdout == b"active\n"


@pytest.mark.tier("release")
def test_up_names_failed_units_even_if_systemd_keeps_restarting_them(pmxcfs_cluster):
    said = []
    lab = open_lab(pmxcfs_cluster.name, said.append)
    start = ("systemd-run", "--service-type=forking")
    endless = ("-pRestart=on-failure", "-pStartLimitIntervalSec=0")
    lab.exec("node1", *start, "-u", "once", "false")
    lab.exec("node1", *start, *endless, "-u", "always", "sh", "-c", "sleep 1; false")
    lab.up(lab.plan)
    lab.run("node1", "sh", "-c", "systemctl stop always && systemctl reset-failed")
    assert "node1: once.service has failed" in said
    assert "node1: always.service has failed, and systemd is restarting it" in said


@pytest.mark.tier("release")
def test_up_fails_while_a_service_that_the_image_enables_fails(pmxcfs_cluster):
    lab, unit = pmxcfs_cluster, "/etc/systemd/system/api.service"
    slowly = "Type=forking\nExecStart=sh -c 'sleep 1; false'\nRestart=always\n"
    endless = "[Unit]\nStartLimitIntervalSec=0\n[Install]\nWantedBy=multi-user.target\n"
    lab.write(2, unit, f"{endless}[Service]\n{slowly}")
    lab.run(2, "systemctl", "enable", "--now", "--no-block", "api")
    try:
        with pytest.raises(LabError, match=r"node2: api\.service has failed"):
            lab.up(lab.plan)
    finally:
        lab.run(2, "sh", "-c", f"systemctl disable --now api; rm {unit}; systemctl reset-failed")


def test_all_nodes_have_the_key_that_proxmox_gives_to_a_new_node(pmxcfs_cluster):
    [key] = {pmxcfs_cluster.run(node, "cat", "/etc/corosync/authkey") for node in "123"}
    assert len(key) == 256


def test_systemd_does_not_undo_a_fault(pmxcfs_cluster):
    active = Active(pmxcfs_cluster)
    active.inject(Kill("node2", "pmxcfs"))
    active.inject(Hang("node3"))
    rows = pmxcfs_cluster.quick_statuses(["2", "3"])
    assert [(row.corosync, row.pmxcfs) for row in rows] == [
        ("up", "exited 137"),
        ("up", "no answer"),
    ]
    active.heal_all()


def test_a_machine_keeps_its_files_ports_and_partition_through_a_power_cycle(pmxcfs_cluster):
    lab = pmxcfs_cluster
    lab.run("node3", "touch", "/usr/local/kept")
    access, first = lab.access("node3"), boot_id(lab, "node3")
    lab.power_off("node3")
    lab.partition("3")
    lab.wait(["node1", "node2"])
    lab.boot("node3")
    assert (lab.access("node3"), boot_id(lab, "node3") != first) == (access, True)
    lab.run("node3", "rm", "/usr/local/kept")
    assert lab.exec("node3", "timeout", "2", "bash", "-c", "</dev/tcp/node1/22").exit_status == 124
    lab.reconnect()
    lab.wait()


@pytest.mark.tier("release")
def test_machines_recover_from_simultaneous_reboots(pmxcfs_cluster):
    lab = pmxcfs_cluster
    lab.run("node1", "sh", "-c", "echo kept >/etc/pve/file")
    before = {node: boot_id(lab, node) for node in ("node1", "node2")}
    lab.run("node1", "systemctl", "--no-block", "reboot")
    lab.reboot("node2")
    lab.wait()
    assert [node for node in before if boot_id(lab, node) == before[node]] == []
    assert lab.run("node1", "cat", "/etc/pve/file") == b"kept\n"


def test_only_a_watchdog_that_was_left_running_resets_its_machine(pmxcfs_cluster):
    lab = pmxcfs_cluster
    before = {node: boot_id(lab, node) for node in lab.plan.names}
    lab.run("node1", "python3", "-c", USE_WATCHDOG, "V")
    lab.run("node2", "python3", "-c", USE_WATCHDOG, "x", DISABLE)
    lab.exec("node3", "python3", "-c", USE_WATCHDOG, "x", DISABLE, ENABLE)

    def is_fenced():
        assert "node3" in lab.fenced()

    eventually(is_fenced, within_s=WITHIN_S, every_s=0.001)
    lab.boot("node3")
    lab.wait(within_s=WITHIN_S)
    assert [node for node in before if boot_id(lab, node) != before[node]] == ["node3"]
    assert list(lab.fenced(clear=True)) == ["node3"]
    assert lab.fenced() == {}


@pytest.mark.tier("release")
def test_nothing_waits_for_the_watchdog_once_its_server_is_killed(pmxcfs_cluster):
    """`down` kills the server first, and a caller that it has not answered cannot be killed."""
    lab = pmxcfs_cluster
    for record in keeper.pid_files(lab.layout.run, "node3"):
        processes.kill_and_wait(record, as_group=True)
    try:
        opened = lab.exec("node3", "timeout", "20", "sh", "-c", ": >/dev/watchdog")
    finally:
        lab.power_off("node3")
        lab.boot("node3")
    assert b"not connected" in opened.stderr


@pytest.mark.tier("release")
def test_ansible_reboots_a_machine_and_continues(pmxcfs_inventory, tmp_path):
    tasks = [{"reboot": {}}, {"systemd_service": {"name": "pve-cluster", "state": "restarted"}}]
    said = play(pmxcfs_inventory, tmp_path, "node3", tasks)
    assert "changed=2 " in said, said


@pytest.mark.tier("release")
def test_a_machine_that_shut_down_is_booted_for_the_next_test(pmxcfs_cluster, pmxcfs_clusters):
    def is_off():
        assert "node2" not in pmxcfs_cluster.running()

    pmxcfs_cluster.run("node2", "systemctl", "--no-block", "poweroff")
    eventually(is_off, within_s=WITHIN_S)
    pmxcfs_cluster.wait(["node1", "node3"])
    is_off()
    assert pmxcfs_clusters.shared(image="debian") is pmxcfs_cluster
    assert len(pmxcfs_cluster.running()) == 3
    pmxcfs_clusters.remove(pmxcfs_cluster)


@pytest.mark.tier("release")
@pytest.mark.pmxcfs(nodes=1, disk=True, fresh=True)
def test_a_disk_fault_that_a_reboot_has_ended_is_noticed(pmxcfs_cluster):
    active = Active(pmxcfs_cluster)
    active.inject(DiskSlow("node1", 1.0))
    assert active.lapses() == []
    pmxcfs_cluster.reboot("node1")
    [lapse] = active.lapses()
    assert "the disk of node1 was reset" in lapse


@pytest.mark.tier("release")
@pytest.mark.pmxcfs(nodes=1, bare=True)
def test_a_role_finds_its_address_and_installs_from_a_shared_folder(
    pmxcfs_cluster, pmxcfs_inventory, tmp_path
):
    subprocess.run(["sh", "-ec", MAKE_REPOSITORY], cwd=tmp_path, check=True, umask=0o22)
    source = f"echo deb [trusted=yes] file:{tmp_path}/repository ./ >/etc/apt/sources.list"
    tasks = [
        {"setup": {"gather_subset": ["!all", "network"]}},
        {"assert": {"that": "ansible_facts.default_ipv4.address == pmxcfs_address"}},
        {"shell": source},
        {"apt": {"name": "lab-hello", "update_cache": True}},
    ]
    said = play(pmxcfs_inventory, tmp_path, "node1", tasks)
    assert pmxcfs_cluster.exec("node1", "cat", "/usr/share/lab-hello").stdout == b"hello\n", said


@pytest.mark.tier("release")
def test_run_on_machines_produces_a_verdict(tmp_path):
    words = ["--scenario", "calm", "--minutes", 0.1, "--nodes", 2, "--folder", tmp_path / "run"]
    assert "verdict: ok" in succeed("run", "--image", "debian", *words)


@pytest.mark.tier("release")
def test_image_includes_extra_packages_and_the_current_daemon(tmp_path, pmxcfs_clusters):
    subprocess.run(["sh", "-ec", MAKE_REPOSITORY], cwd=tmp_path, check=True, umask=0o22)
    name, source = (
        f"test-{secrets.token_hex(4)}",
        f"deb [trusted=yes] file:{tmp_path}/repository ./",
    )
    succeed("image", name, "--source", source, "--package", "lab-hello")
    try:
        assert f"{name}: pmxcfs " in succeed("images")
        lab = pmxcfs_clusters.make(1, image=name, disk=True, strict=True)
        assert lab.run("node1", "cat", "/usr/share/lab-hello") == b"hello\n"
        lab.run("node1", "pmxcfs-ctl", "status")
        lab.run("node1", "test", "-d", "/etc/ssl/private")
        # It stays strict when a role sets options of its own.
        lab.write("node1", "/etc/default/pmxcfs", b'DAEMON_OPTS="--history 256"\n')
        lab.run("node1", "systemctl", "restart", "pve-cluster")
        lab.wait()
        assert b"not permitted" in lab.exec("node1", "chmod", "755", "/etc/pve").stderr
        pmxcfs_clusters.remove(lab)
    finally:
        succeed("image", name, "--remove")
    assert name not in succeed("images")
