"""Traces a daemon's system calls under a broad workload: none may make its loop wait for a disk.

A stalled disk only reveals the accesses that miss the kernel's caches. The trace shows all of them.
"""

import re
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.provider import Capability, Service

from pmxcfs.daemon.ipc.protocol import RequestId
from tests.e2e.nodes import ask, tell

pytestmark = pytest.mark.lab_has(Capability.NAMESPACES)

NODE, PEER = "node1", "node2"
DAEMON = [Service.PMXCFS]
WITHIN_S = 60

IN_MEMORY = re.compile(r"/(proc|sys|dev|run)(/|$)|/memfd:")
CALLS = "%file,%desc,%process"
DATA_CALLS = re.compile(r"p?(read|write)(v|64|v2)?|send.*|recv.*")
"""The calls whose strings are data, and not paths."""

FILES = """
cd /etc/pve
mkdir -p priv/lock/a nodes/node1/lxc nodes/node2/lxc
touch priv/lock/a
echo 'hostname: a' >new && sync new . && mv new nodes/node1/lxc/100.conf
! touch nodes/node2/lxc/100.conf
head -c 1000000 /dev/urandom | dd of=large bs=32K iflag=fullblock status=none
echo 1 >.debug; mkdir "$(printf 'a\\001\\377')"; echo 0 >.debug
cat .members .version .vmlist .clusterlog .rrd; ls -lR; df .
bash -c 'exec -a "pvedaemon worker" mkdir from-the-web'
echo 'totem {' >new; ! mv new corosync.conf
sed 's/config_version: .*/config_version: 99/' corosync.conf >new && mv new corosync.conf
sync corosync.conf
touch /var/lib/pve-cluster/config.db  # makes the daemon check and write it now
"""

CONTROL = """
import json, socket
for request in "status unmerged values debug log watch metrics history unknown".split():
    with socket.socket(socket.AF_UNIX) as client:
        client.connect("/run/pve-cluster/control.sock")
        client.sendall(json.dumps({"version": 1, "request": request}).encode() + b"\\n")
        assert client.makefile().readline()
"""


class Call(NamedTuple):
    thread: int
    name: str
    files: list[str]
    """The paths among its arguments that are on a disk."""
    holds_gil: bool
    text: str


class Trace(NamedTuple):
    loop: int
    helpers: list[int]
    calls: list[Call]


def children_of(lab, pid):
    listed = lab.exec(NODE, "sh", "-c", f"cat /proc/{pid}/task/*/children").stdout
    return [int(word) for word in listed.split()]


def parse(text):
    marked = set()
    for thread, name, rest in re.findall(r"^(\d+) +(\w+)\((.*)", text, re.MULTILINE):
        if rest.startswith('-1, "GIL"'):
            marked.add(thread)
            continue
        paths = re.findall(r"\d<(/[^>]*)>", rest)
        if not DATA_CALLS.fullmatch(name):
            paths += re.findall(r'"(/[^"]*)"', rest)
        files = [path for path in paths if not IN_MEMORY.match(path)]
        yield Call(int(thread), name, files, thread in marked, f"{name}({rest}")
        marked.discard(thread)


def work(lab, helpers):
    """Use every interface of the daemon, and make it lose and regain everything around it."""
    lab.run(NODE, "sh", "-ec", FILES)
    ask(lab, NODE, [(number, b"") for number in (*RequestId, 99)])
    tell(lab, NODE, "log", "a message")
    tell(lab, NODE, "set", "rrd/pve2-storage/node1/local", f"{int(time.time())}:2:1")
    lab.run(NODE, "sh", "-c", f"kill -9 {' '.join(map(str, helpers))}")
    # A split brain that this node loses, so that it keeps its tree and copies the other one.
    lab.stop(PEER, DAEMON)
    lab.run(NODE, "mkdir", "/etc/pve/lost")
    lab.stop(NODE, [Service.COROSYNC])
    lab.start(PEER, DAEMON, local=True)
    lab.wait([PEER], alone=True)
    lab.run(PEER, "mkdir", *(f"/etc/pve/won{number}" for number in range(9)))
    lab.stop(PEER, DAEMON)
    lab.start(PEER, DAEMON)
    lab.start(NODE)
    lab.wait()

    def has_stored():
        files = "/var/lib/pve-cluster/config.db.lost-* /var/lib/rrdcached/db/*/node1/local"
        assert lab.exec(NODE, "sh", "-c", f"ls {files}").exit_status == 0

    eventually(has_stored, within_s=WITHIN_S)
    lab.run(NODE, lab.interpreter, "-c", CONTROL)
    lab.exec(NODE, "sync", "/etc/pve")  # fails, since a change was lost


@pytest.fixture(scope="module")
def trace(make_lab, tmp_path_factory):
    lab, folder = make_lab(2), tmp_path_factory.mktemp("trace")
    marker, output = folder / "gil_marker.so", folder / "calls"
    source = Path(__file__).with_name("gil_marker.c")
    subprocess.run(["gcc", "-shared", "-fPIC", "-w", "-o", marker, source], check=True)
    lab.run(NODE, "mkdir", "-p", "/var/lib/rrdcached/db")
    lab.stop(NODE, DAEMON)
    lab.start(NODE, DAEMON, environment={"LD_PRELOAD": str(marker)})
    lab.wait()
    loop = lab.services(NODE)["pmxcfs"]["pid"]
    helpers = children_of(lab, loop)

    def helpers_have_started():
        for pid in helpers:
            assert b"poll" in lab.run(NODE, "cat", f"/proc/{pid}/wchan")

    eventually(helpers_have_started, within_s=WITHIN_S)
    pids = ",".join(map(str, (loop, *helpers)))
    command = f"echo $$; exec strace -f -y -b execve -e trace={CALLS} -o {output} -p {pids} 2>&1"
    argv = lab.attach_argv(NODE, ["sh", "-c", command])
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as strace:
        tracer = int(strace.stdout.readline())
        try:
            for _ in (loop, *helpers):
                assert "attached" in strace.stdout.readline()
            work(lab, helpers)
        finally:
            lab.exec(NODE, "sh", "-c", f"kill {tracer}")
            strace.communicate()
    return Trace(loop, helpers, list(parse(output.read_text())))


def accesses(trace, is_selected):
    """Return the selected disk accesses, one to a line."""
    calls = (call for call in trace.calls if call.files and is_selected(call))
    return "\n".join(sorted({f"{call.name} {call.files[0]}" for call in calls}))


def test_the_trace_shows_disk_accesses_and_the_gil(trace):
    assert "history.db" in accesses(trace, lambda call: call.thread != trace.loop)
    assert {trace.loop, *trace.helpers} <= {call.thread for call in trace.calls}
    assert any(call.holds_gil for call in trace.calls)


def test_the_event_loop_never_accesses_a_disk(trace):
    found = accesses(trace, lambda call: call.thread == trace.loop)
    assert not found, found


def test_the_ipc_proxy_and_the_membership_guard_never_access_a_disk(trace):
    found = accesses(trace, lambda call: call.thread in trace.helpers)
    assert not found, found


def test_no_thread_accesses_a_disk_while_it_holds_the_gil(trace):
    """apsw closes files with the GIL, but local file systems need no disk for that."""
    found = accesses(trace, lambda call: call.holds_gil and call.name != "close")
    assert not found, found


def test_no_thread_loads_code_or_the_time_zone(trace):
    loading = re.compile(r"^open.*\.(so|pyc?)\b|localtime")
    found = accesses(trace, lambda call: loading.search(call.text))
    assert not found, found


def test_only_the_indexes_of_sqlite_are_mapped(trace):
    """A page fault that waits for a disk can block other threads' changes of the memory map."""
    found = accesses(trace, lambda call: call.name == "mmap" and "-shm" not in call.files[0])
    assert not found, found


def test_the_daemon_never_copies_its_memory_map(trace):
    """fork() holds the GIL, and waits for the page faults of all threads. vfork() does not wait."""
    clones = [call.text for call in trace.calls if call.name in ("fork", "clone", "clone3")]
    assert [text for text in clones if "CLONE_VM" not in text] == []
