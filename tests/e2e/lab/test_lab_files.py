"""Labs from files: the gallery, and the faults that clients meet."""

import json
import os
import socket
import subprocess
import time

import pytest
from pmxcfs_lab import Capability, LabError, open_lab, wait_until

from tests.e2e.nodes import REPOSITORY
from tests.e2e.runs import lab_command

MARKS = {"mixed": [pytest.mark.needs("reference")]}
GALLERY = [
    pytest.param(path, id=path.stem, marks=MARKS.get(path.stem, []))
    for path in sorted(REPOSITORY.glob("examples/labs/*.yml"))
]

LAB = """
nodes: [{name: pve1, id: 4, ports: {7000: 0}}]
strict: true
files: {priv/note: first}
guests: 2
"""

ECHO = """
import socketserver
class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(99):
            self.request.sendall(data)
socketserver.ThreadingTCPServer(("127.0.0.1", 7000), Echo).serve_forever()
"""

pytestmark = pytest.mark.lab_has(Capability.NAMES, Capability.PORTS)


def ask(*words):
    completed = lab_command(*map(str, words), "--json")
    assert completed.returncode == 0, completed.stderr + completed.stdout
    return json.loads(completed.stdout)


@pytest.mark.tier("release")
@pytest.mark.lab_has(Capability.NAMESPACES)
@pytest.mark.parametrize("path", GALLERY)
def test_each_lab_of_the_gallery_passes_its_run(path, tmp_path):
    run = ask("run", "-f", path, "--seed", 1, "--folder", tmp_path)
    assert (run["verdict"], run["scenario"], run["nodes"][0]) == ("ok", path.stem, "pve1")
    assert '"heal"' in (tmp_path / "faults.jsonl").read_text()


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    path, name = tmp_path_factory.mktemp("file") / "lab.yml", f"e2e-{os.getpid()}-file"
    path.write_text(LAB)
    try:
        ask("--lab", name, "up", "-f", path)
        lab = open_lab(name)
        lab.run(
            4,
            "sh",
            "-c",
            'setsid -f "$0" -c "$1" </dev/null >/dev/null 2>&1',
            lab.interpreter,
            ECHO,
        )
        wait_until(lambda: outcome(lab) == "answered")
        yield lab
    finally:
        open_lab(name).down()
    assert subprocess.run(["pgrep", "-af", f"/{name}/"], capture_output=True).stdout == b""


def test_the_daemon_of_a_strict_file_refuses_chmod(lab):
    assert b"not permitted" in lab.exec(4, "chmod", "644", "/etc/pve/priv/note").stderr


def connect(lab, within_s=60):
    return socket.create_connection(("127.0.0.1", lab.ports("pve1")[7000]), within_s)


def echo(connection):
    connection.sendall(b"answered")
    return connection.recv(99).decode()


def outcome(lab, within_s=60):
    try:
        with connect(lab, within_s) as connection:
            return echo(connection)
    except OSError as error:
        return type(error)


@pytest.mark.parametrize(
    ("kind", "error"),
    [("port_refused", ConnectionRefusedError), ("port_reset", ConnectionResetError)],
)
def test_a_cut_port_fails_new_and_open_connections(lab, kind, error):
    with connect(lab) as before:
        assert echo(before)
        with lab.fault(kind, node=4, port=7000):
            assert outcome(lab) is error
            with pytest.raises(ConnectionResetError):
                before.recv(1)
    assert outcome(lab) == "answered"


def test_a_silent_port_answers_after_it_is_healed(lab):
    with connect(lab) as patient:
        with lab.fault("port_silent", node="pve1"):
            patient.sendall(b"late")
            assert outcome(lab, within_s=0.5) is TimeoutError
        assert patient.recv(99) == b"late"


def test_a_slow_port_answers_late(lab):
    with lab.fault("port_slow", node="pve1", delay_ms=500):
        began_s = time.monotonic()
        assert outcome(lab) == "answered"
        assert time.monotonic() - began_s >= 0.5


@pytest.mark.tier("release")
def test_a_held_lock_is_renewed_and_that_of_another_holder_is_left_alone(lab):
    lock = "/etc/pve/priv/lock/file-user_cfg"
    with lab.fault("held_lock", node="pve1"):
        first = lab.run(4, "stat", "-c%Y", lock)
        wait_until(lambda: lab.run(4, "stat", "-c%Y", lock) > first, every_s=1)
    lab.run(4, "mkdir", lock)
    with pytest.raises(LabError, match="did not get the lock"):
        lab.fault("held_lock", node="pve1")
    lab.run(4, "rmdir", lock)


@pytest.mark.parametrize(
    "lasting", ["", pytest.param("echo >>/etc/hosts", marks=pytest.mark.tier("release"))]
)
def test_reset_brings_back_the_first_files(lab, lasting):
    show = ("sh", "-c", "cd /etc/pve; find nodes priv/note -type f | sort | xargs tail; ls")
    before = lab.run(4, *show)
    changes = "echo second, longer >priv/note; mkdir nodes/pve1/lxc new; rm qemu-server/100.conf"
    lab.run(4, "sh", "-ec", f"cd /etc/pve; {changes}; touch lxc/100.conf; {lasting}")
    lab.kill(4, "pmxcfs")
    assert ask("--lab", lab.name, "reset")["recreated"] == bool(lasting)
    assert lab.run(4, *show) == before
    assert ask("--lab", lab.name, "save")["files"] == {"priv/note": "first"}


@pytest.mark.tier("release")
def test_with_passes_on_a_failure_saves_the_logs_and_removes_its_lab(tmp_path):
    script = "echo $LAB; pmxcfs-lab exec 1 -- sh -c 'exit 7'"
    completed = lab_command("with", "-n1", f"--evidence={tmp_path}", "--", "sh", "-c", script)
    name = completed.stdout.strip()
    assert completed.returncode == 7
    assert "ready" in (tmp_path / name / "node1/pmxcfs.log").read_text()
    assert name not in ask("list")["labs"]
