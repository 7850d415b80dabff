"""Timeouts: a hung daemon or corosync blocks callers only for a bounded time.

A hang is a SIGSTOP that lasts longer than the timeouts of the waiting side.
"""

import json
import time
from functools import partial

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Service

from pmxcfs.daemon.replication.gate import CALLERS_MAX
from pmxcfs.daemon.replication.monitor import OWN_MESSAGE_S_MAX, STALL_S_MAX
from tests.e2e.nodes import PYTHON, stopped

GONE_S_MAX = 4.0
"""The time in which a killed or interrupted caller must exit. The grace period is one second."""

LOOK_S_MAX = 2.0
"""A read that takes longer than this counts as blocked."""

SLACK_S = 3.0
CROWD_S_MAX = 1.5 * OWN_MESSAGE_S_MAX
"""The time limit for hundreds of concurrent callers. Timing out in turns took twice the bound."""

EXIT_S_MAX = 10.0
"""The unit's TimeoutStopSec."""

LOOK = """
import json, os, socket, sys, time
began_s = time.monotonic()
names = os.listdir("/etc/pve")
sizes = [os.lstat("/etc/pve/" + name).st_size for name in names]
text = open("/etc/pve/before").read()
texts = [len(open("/etc/pve/" + name).read()) for name in (".version", ".members", ".vmlist")]
with socket.socket(socket.AF_UNIX) as connection:
    connection.connect("/run/pve-cluster/status.sock")
    status = json.loads(connection.makefile("rb").readline())
print(json.dumps([time.monotonic() - began_s, text, min(texts), status["sync"]]))
"""

ASK = """
import errno, json, os, sys, time
began_s = time.monotonic()
try:
    os.close(os.open("/etc/pve/" + sys.argv[1], os.O_CREAT | os.O_EXCL | os.O_WRONLY))
    result = "done"
except OSError as error:
    result = errno.errorcode[error.errno]
print(json.dumps([result, time.monotonic() - began_s]))
"""

CROWD = """
import errno, json, os, sys, threading, time
from collections import Counter
files, new = int(sys.argv[1]), int(sys.argv[2])
results, began_s = Counter(), time.monotonic()
def ask(act, *arguments):
    try:
        act(*arguments)
        results["done"] += 1
    except OSError as error:
        results[errno.errorcode[error.errno]] += 1
def write(number):
    with open(f"/etc/pve/crowd/{number}", "wb", buffering=0) as file:
        file.write(b"late")
def create(number):
    os.close(os.open(f"/etc/pve/crowd/new/{number}", os.O_CREAT | os.O_EXCL | os.O_WRONLY))
def prepare():
    os.makedirs("/etc/pve/crowd/new")
    for number in range(files):
        open(f"/etc/pve/crowd/{number}", "wb").close()
threads = [threading.Thread(target=ask, args=(write, number)) for number in range(files)]
threads += [threading.Thread(target=ask, args=(create, number)) for number in range(new)]
if sys.argv[3] == "prepare":
    prepare()
else:
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    print(json.dumps([results, time.monotonic() - began_s]))
"""
"""A script that writes many files, and creates files in one directory.

The kernel serialises the creations.
"""


CALLERS = {
    "mkdir": "os.mkdir('made')",
    "write": "os.write(os.open('f', os.O_WRONLY), b'late')",
    "fsync": "os.fsync(os.open('f', os.O_RDWR))",
}
"""Each caller has its own directory, because the kernel's inode locks would serialise them."""
CALLER = """
import os, signal, sys
signal.signal(signal.SIGINT, signal.default_int_handler)
os.chdir(sys.argv[2])
print("asks", flush=True)
exec(sys.argv[1])
print("answered")
"""


def look(node, within_s=LOOK_S_MAX):
    """Read everything that is readable; return the sync state. Fail if that is slow."""
    result = node.run("timeout 20 %s -c %s", PYTHON, LOOK)
    assert result.rc == 0, result.stderr
    took_s, text, shortest, word = json.loads(result.stdout)
    assert took_s < within_s, f"reading took {took_s} s"
    assert (text, shortest > 0) == ("known to all", True)
    return str(word)


def ask(node, name):
    """Create a file; return "done" or the errno's name, and the duration."""
    result = node.run("%s -c %s %s", PYTHON, ASK, name)
    assert result.rc == 0, result.stderr
    word, took_s = json.loads(result.stdout)
    return word, took_s


def is_busy(node):
    assert ask(node, "early")[0] == "EBUSY"


def start(lab, node, script, *arguments, output):
    """Start a script in the background on a node; return its process id."""
    command = f'{PYTHON} -c "$0" "$@" >{output} 2>&1 & echo $!'
    completed = lab.exec(node, "sh", "-c", command, script, *arguments)
    return int(completed.stdout)


def is_gone(lab, node, pid):
    return lab.exec(node, "test", "-e", f"/proc/{pid}").exit_status != 0


def gone(lab, node, pid):
    assert is_gone(lab, node, pid)


def log_of(lab, node):
    return lab.logs(node)["pmxcfs"].read_text()


@pytest.fixture(autouse=True)
def before(nodes):
    result = nodes["node1"].run("printf 'known to all' > /etc/pve/before")
    assert result.rc == 0, result.stderr


def test_hung_daemon_does_not_block_reads_and_writes_fail_with_errno(lab, nodes):
    with stopped(lab, "node3"):
        assert ask(nodes["node1"], "while-it-hangs")[0] == "done"
        lab.stop("node2", [Service.PMXCFS])
        assert look(nodes["node1"]) == "start-sync"
        word, took_s = ask(nodes["node1"], "first")
        assert word == "EBUSY"
        assert took_s < STALL_S_MAX + SLACK_S
        assert look(nodes["node1"]) == "start-sync"
        assert ask(nodes["node1"], "next")[0] == "EBUSY"
        lab.wait_for_log("node1", "waits_for=['node3 (id 3, pid")

        lab.start("node2", [Service.PMXCFS])
        eventually(lambda: look(nodes["node2"]), within_s=20)
        eventually(partial(is_busy, nodes["node2"]), within_s=20)  # the startup wait is over
        word, took_s = ask(nodes["node2"], "second")
        assert word == "EBUSY"
        assert took_s < STALL_S_MAX + SLACK_S
    lab.wait()
    assert ask(nodes["node1"], "after")[0] == "done"
    assert [nodes["node3"].run("test -e /etc/pve/%s", name).rc for name in ("first", "after")] == [
        1,
        0,
    ]
    lab.trees_are_equal()


def waits_in_the_kernel(lab, node, pid):
    """Fail unless a process is blocked in a request to the mount."""
    assert b"fuse" in lab.exec(node, "cat", f"/proc/{pid}/stack").stdout


def test_blocked_caller_exits_promptly_when_killed_or_interrupted(lab, nodes):
    cases = [(name, signal) for name in CALLERS for signal in ("KILL", "INT")]
    for name, signal in cases:
        home = f"/etc/pve/{name}-{signal}"
        assert nodes["node1"].run("mkdir %s && touch %s", home, f"{home}/f").rc == 0
    with stopped(lab, "node1", service=Service.COROSYNC):
        callers = [
            (start(lab, "node1", CALLER, CALLERS[name], home, output=output), signal)
            for name, signal in cases
            for home, output in [(f"/etc/pve/{name}-{signal}", f"/tmp/{name}-{signal}")]
        ]
        for pid, _ in callers:
            eventually(partial(waits_in_the_kernel, lab, "node1", pid), within_s=10)
        began_s = time.monotonic()
        for pid, signal in callers:
            lab.exec("node1", "kill", f"-{signal}", str(pid))
        for pid, _ in callers:
            eventually(partial(gone, lab, "node1", pid), within_s=GONE_S_MAX)
        assert time.monotonic() - began_s < GONE_S_MAX
        for name in CALLERS:
            said = lab.exec("node1", "cat", f"/tmp/{name}-INT").stdout
            assert b"KeyboardInterrupt" in said
            assert b"answered" not in said
        look(nodes["node1"])
    # lab.wait() alone may return before the resumed corosync has noticed that it was excluded.
    eventually(lambda: nodes["node1"].run("printf again > /etc/pve/before").rc == 0)
    lab.wait()
    assert ask(nodes["node1"], "after-them")[0] == "done"
    lab.trees_are_equal()


def test_hung_corosync_times_out_writers_and_does_not_block_shutdown(lab, nodes):
    files, new = CALLERS_MAX + 50, 20
    lab.exec("node1", PYTHON, "-c", CROWD, str(files), str(new), "prepare")
    with stopped(lab, "node1", service=Service.COROSYNC):
        started_s = time.monotonic()
        start(lab, "node1", CROWD, str(files), str(new), "ask", output="/tmp/crowd")
        victim = start(lab, "node1", ASK, "crowd/victim", output="/tmp/victim")
        for _ in range(3):  # a read queues behind the arriving crowd, but must not wait with it
            look(nodes["node1"], within_s=OWN_MESSAGE_S_MAX / 2)
        lab.exec("node1", "kill", "-KILL", str(victim))

        def crowd_is_answered():
            assert lab.exec("node1", "cat", "/tmp/crowd").stdout != b""

        eventually(crowd_is_answered, within_s=CROWD_S_MAX + SLACK_S)
        results, took_s = json.loads(lab.exec("node1", "cat", "/tmp/crowd").stdout)
        assert sum(results.values()) == files + new
        assert set(results) == {"EBUSY", "EIO"}
        assert took_s < CROWD_S_MAX

        def victim_is_gone():
            assert is_gone(lab, "node1", victim)

        eventually(victim_is_gone, within_s=SLACK_S)  # its request may be queued behind the others
        assert time.monotonic() - started_s < CROWD_S_MAX + 3 * SLACK_S
        lab.wait_for_log("node1", "waits_for=['corosync']")
        look(nodes["node1"])

        began_s = time.monotonic()
        lab.stop("node1", [Service.PMXCFS])
        assert time.monotonic() - began_s < EXIT_S_MAX
    lab.wait(["node2", "node3"])
    lab.start("node1")
    lab.wait()
    assert ask(nodes["node1"], "after-crowd")[0] == "done"
    lab.trees_are_equal()


def test_daemon_has_a_higher_priority_while_a_change_is_pending(lab, nodes):
    def is_urgent(*, expected):
        command = "cat /etc/pve/.version && cut -d ' ' -f 19 /proc/$(cat /run/pve-cluster.pid)/stat"
        told = nodes["node1"].run(command).stdout
        assert told.endswith("-10\n") is expected, told

    eventually(partial(is_urgent, expected=False), within_s=SLACK_S)
    with stopped(lab, "node1", service=Service.COROSYNC):
        start(lab, "node1", ASK, "waits", output="/dev/null")
        eventually(partial(is_urgent, expected=True), within_s=SLACK_S)
    eventually(partial(is_urgent, expected=False), within_s=SLACK_S)


POLICY_UNDER_STATUS_TRAFFIC = """
import os, pathlib, time
from pmxcfs_lab.ipc_client import SET_STATUS, IpcConnection
daemon, pid = IpcConnection(), int(pathlib.Path("/run/pve-cluster.pid").read_text())
ordinary = 0
while ordinary < 20:
    assert daemon.ask(SET_STATUS, b"kv/traffic".ljust(256, bytes(1)))[0] == 0
    time.sleep(0.03)
    is_ordinary = os.getpriority(os.PRIO_PROCESS, pid) >= 0
    ordinary = ordinary + 1 if is_ordinary else 0
print("ordinary")
"""


def test_status_traffic_leaves_the_daemon_at_its_ordinary_priority(lab):
    assert lab.run("node1", lab.interpreter, "-c", POLICY_UNDER_STATUS_TRAFFIC) == b"ordinary\n"


@pytest.mark.tier("release")
def test_daemon_rejoins_after_corosync_hang_without_sending_expired_changes(lab, nodes):
    with stopped(lab, "node2", service=Service.COROSYNC):
        assert ask(nodes["node2"], "late")[0] in ("EIO", "EBUSY")

        def has_given_up():
            assert "aborting the connection" in log_of(lab, "node2") or "TIMEOUT" in log_of(
                lab, "node2"
            )

        eventually(has_given_up, within_s=20)
        look(nodes["node2"])
    lab.wait()
    assert [node.run("test -e /etc/pve/late").rc for node in nodes.values()] == [1, 1, 1]
    assert ask(nodes["node2"], "in-time")[0] == "done"
    lab.trees_are_equal()


@pytest.mark.tier("release")
def test_change_waits_for_corosync_to_evict_a_dead_node(
    make_lab,
):
    """The timeouts are as long as the default ones of a 30-node cluster."""
    lab = make_lab(3, options=Options(token_ms=20_000))
    lab.kill("node3")
    began_s = time.monotonic()
    changed = lab.exec("node1", "mkdir", "/etc/pve/after-its-death", timeout_s=90)
    assert (changed.exit_status, changed.stderr) == (0, b"")
    assert time.monotonic() - began_s > OWN_MESSAGE_S_MAX
