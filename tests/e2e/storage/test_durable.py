"""fsync waits for a majority of the disks with a timeout, or reports a weaker guarantee."""

import json
import os
import time
from functools import partial

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.disks import DiskFull
from pmxcfs_lab.faults.stalls import DiskStall
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Capability, Service
from pmxcfs_lab.testinfra_backend import connect

from pmxcfs.core.options import FSYNC_WAIT_S
from pmxcfs.daemon.replication.fsync.guarantee import FALLBACK_DELAY_S
from tests.e2e.nodes import PYTHON, stopped

FILL_LOG = "for i in $(seq 9); do dd if=/dev/zero of=/etc/pve/$i bs=1M count=1; done"

SLACK_S = 3.0
WITHIN_S = 60.0

SAVE = """
import errno, json, os, sys, time
name, text, how = sys.argv[1:]
flags = os.O_CREAT | os.O_WRONLY | (os.O_SYNC if how == "O_SYNC" else 0)
file = os.open("/etc/pve/" + name, flags)
began_s = time.monotonic()
try:
    os.write(file, text.encode())
    if how != "O_SYNC":
        getattr(os, how)(file)
    result = "done"
except OSError as error:
    result = errno.errorcode[error.errno]
print(json.dumps([result, time.monotonic() - began_s]))
"""

LATE = """
import errno, json, os, time
file = os.open("/etc/pve/late", os.O_CREAT | os.O_WRONLY)
os.write(file, b"early")
print("written", flush=True)
while not os.path.exists("/tmp/go"):
    time.sleep(0.05)
began_s = time.monotonic()
try:
    os.fsync(file)
    result = "done"
except OSError as error:
    result = errno.errorcode[error.errno]
print(json.dumps([result, time.monotonic() - began_s]))
"""

JUNK = """
import random, select
from pmxcfs.daemon.corosync.cpg import CpgHandle
from pmxcfs.daemon.corosync.group_member import DURABLE_GROUP
from pmxcfs.daemon.corosync.handle import Code, CorosyncError
from pmxcfs.daemon.replication.core import Point
from pmxcfs.daemon.replication.fsync.messages import Message, FsyncMessageType
chance, handle = random.Random(1), CpgHandle()
def persist(request, argument):
    while True:
        try:
            return request(argument)
        except CorosyncError as error:
            if error.code != Code.TRY_AGAIN:
                raise
handle.open()
persist(handle.join, DURABLE_GROUP)
while not any(handle.me in getattr(event, "members", ()) for event in handle.dispatch()):
    select.select([handle.fd], [], [], 1)
for number in range(2000):
    kind = chance.choice(list(FsyncMessageType))
    point = Point(chance.getrandbits(64), chance.randbytes(16))
    data = bytearray(Message(kind, point).encode())
    if number % 3 == 0:
        data[chance.randrange(len(data))] ^= 1 << chance.randrange(8)
    elif number % 3 == 1:
        data = chance.randbytes(chance.randrange(5000))
    persist(handle.multicast, bytes(data))
    handle.dispatch()
persist(handle.leave, DURABLE_GROUP)
handle.close()
print("done")
"""

STATUS = """
import json, socket
with socket.socket(socket.AF_UNIX) as connection:
    connection.connect("/run/pve-cluster/status.sock")
    print(json.loads(connection.makefile("rb").readline())["fsync"])
"""


def save(node, name, how="fsync"):
    """Write and fsync a file; return "done" or the errno's name, and the duration."""
    result = node.run("%s -c %s %s %s %s", PYTHON, SAVE, name, f"text of {name}", how)
    assert result.rc == 0, result.stderr
    word, took_s = json.loads(result.stdout)
    return word, took_s


def promise(node):
    result = node.run("%s -c %s", PYTHON, STATUS)
    assert result.rc == 0, result.stderr
    return result.stdout.strip()


def wait_for_promise(node, word):
    def check():
        assert promise(node) == word

    eventually(check, within_s=WITHIN_S)


def _is_read_only(node):
    assert node.run("touch /etc/pve/probe").rc != 0


@pytest.mark.parametrize("how", ["fsync", "fdatasync", "O_SYNC"])
def test_fsync_returns_when_one_of_three_daemons_hangs(lab, nodes, how):
    wait_for_promise(nodes["node1"], "majority")
    with stopped(lab, "node3"):
        word, took_s = save(nodes["node1"], f"by-majority-{how}", how)
        assert word == "done"
        assert took_s < SLACK_S
        assert promise(nodes["node1"]) == "majority"
    lab.wait()
    lab.trees_are_equal()


def test_fsync_times_out_with_eio_when_two_of_three_daemons_hang(lab, nodes):
    wait_for_promise(nodes["node1"], "majority")
    with stopped(lab, "node2", "node3"):
        word, took_s = save(nodes["node1"], "without-majority")
        assert word == "EIO"
        assert FSYNC_WAIT_S - 1 < took_s < FSYNC_WAIT_S + SLACK_S
        line = lab.wait_for_log("node1", "fsync timed out waiting")
        assert "waits_for=['node2 (id 2)', 'node3 (id 3)']" in line
    lab.wait()
    assert save(nodes["node1"], "with-majority")[0] == "done"
    lab.trees_are_equal()


@pytest.mark.tier("release")
def test_fsync_fails_on_an_isolated_node(lab, nodes):
    wait_for_promise(nodes["node3"], "majority")
    command = f'rm -f /tmp/go /tmp/late; {PYTHON} -c "$0" >/tmp/late 2>&1 & echo $!'
    assert lab.exec("node3", "sh", "-c", command, LATE).exit_status == 0

    def shows(text):
        assert text in lab.exec("node3", "cat", "/tmp/late").stdout.decode()

    eventually(partial(shows, "written"), within_s=WITHIN_S)
    lab.partition("3")
    eventually(partial(_is_read_only, nodes["node3"]), within_s=WITHIN_S)
    lab.exec("node3", "touch", "/tmp/go")
    eventually(partial(shows, "["), within_s=FSYNC_WAIT_S + 2 * SLACK_S)
    last = lab.exec("node3", "cat", "/tmp/late").stdout.decode().splitlines()[-1]
    word, took_s = json.loads(last)
    assert promise(nodes["node3"]) == "nothing"
    assert word == "EIO"
    assert took_s < FSYNC_WAIT_S + SLACK_S
    lab.wait_for_log("node3", "waits_for=['quorum']")
    lab.heal()
    lab.wait()
    assert save(nodes["node3"], "healed")[0] == "done"
    lab.trees_are_equal()


def test_fsynced_write_survives_loss_of_the_writing_node(lab, nodes):
    """The two other nodes are stopped immediately.

    No power is lost here, so their unsynced data survives. The simulator tests its loss too.
    """
    wait_for_promise(nodes["node1"], "majority")
    assert save(nodes["node1"], "outlives")[0] == "done"
    lab.kill("node1")
    lab.wait(["node2", "node3"])
    assert nodes["node2"].run("cat /etc/pve/outlives").stdout == "text of outlives"
    lab.start("node1")
    lab.wait()
    lab.trees_are_equal()


def test_garbage_in_fsync_group_is_ignored_with_bounded_logging(lab, nodes):
    wait_for_promise(nodes["node1"], "majority")
    before = {name: lab.logs(name)["pmxcfs"].stat().st_size for name in nodes}
    done = lab.exec("node3", PYTHON, "-c", JUNK)
    assert done.stdout == b"done\n", done.stderr.decode()
    for name, node in nodes.items():
        assert save(node, f"after-nonsense-{name}")[0] == "done"
        lab.wait_for_log(name, "of the fsync group")
        said = lab.logs(name)["pmxcfs"].read_bytes()[before[name] :].decode()
        assert said.count("of the fsync group") in (1, 2), said
        assert "leaving the group" not in said
        assert "Traceback" not in said
    lab.trees_are_equal()


def test_fsync_falls_back_to_local_disk_after_long_absence_of_peers(lab, nodes):
    """Corosync runs on all nodes, so they are quorate, but two of the daemons are stopped."""
    lab.stop("node1", [Service.PMXCFS])  # earlier tests have used its budget for slow calls
    lab.start("node1", [Service.PMXCFS])
    lab.wait()
    wait_for_promise(nodes["node1"], "majority")
    for name in ("node2", "node3"):
        lab.stop(name, [Service.PMXCFS])
    word, took_s = save(nodes["node1"], "alone")
    assert word == "done"
    assert took_s > FALLBACK_DELAY_S - 2 * SLACK_S
    wait_for_promise(nodes["node1"], "this node")
    word, took_s = save(nodes["node1"], "alone-again")
    assert (word, took_s < SLACK_S) == ("done", True)
    lab.wait_for_log("node1", "fsync only waits for this node's disk")
    for name in ("node2", "node3"):
        lab.start(name, [Service.PMXCFS])
    lab.wait()
    wait_for_promise(nodes["node1"], "majority")
    lab.trees_are_equal()


@pytest.mark.lab_has(Capability.NAMESPACES)
@pytest.mark.parametrize(
    "fault", [DiskStall, pytest.param(DiskFull, marks=pytest.mark.tier("release"))]
)
def test_vim_saves_although_the_disk_of_the_only_other_node_is_sick(make_lab, fault):
    lab = make_lab(2, options=Options(disk=True))
    lab.wait(within_s=WITHIN_S)
    node1 = connect(lab, "node1")
    wait_for_promise(node1, "majority")
    lab.run("node1", "sh", "-c", "echo old >/etc/pve/file")
    Active(lab).inject(fault("node2"))
    lab.run("node1", "sh", "-c", FILL_LOG)
    edit = node1.run("vim -u NONE -i NONE -Nes -c s/old/new/ -c wq -c cq /etc/pve/file")
    assert (edit.rc, lab.run("node2", "cat", "/etc/pve/file")) == (0, b"new\n")
    assert promise(node1) == "this node"
    lab.wait_for_log("node1", "their disks are late")
    assert "\npmxcfs_fsync_late_disks_total 1" in node1.run("pmxcfs-ctl metrics").stdout
    Active(lab).heal_all()
    wait_for_promise(node1, "majority")
    lab.down()


@pytest.mark.needs("reference")
def test_fsync_majority_in_mixed_cluster_needs_two_of_our_daemons(
    make_lab,
):
    lab = make_lab(3, binaries={"node2": os.environ["PMXCFS_REFERENCE"]})
    lab.wait(within_s=WITHIN_S)
    node1 = connect(lab, "node1")
    wait_for_promise(node1, "majority")
    word, took_s = save(node1, "beside-the-reference")
    assert (word, took_s < SLACK_S) == ("done", True)
    groups = node1.run("corosync-cpgtool").stdout.partition("pmxcfs_durable_v1")[2]
    assert f"({lab.plan.address('node2')})" not in groups.partition("pve_")[0]
    lab.stop("node3", [Service.PMXCFS])
    wait_for_promise(node1, "this node")
    began_s = time.monotonic()
    assert save(node1, "only-one-of-ours")[0] == "done"
    assert time.monotonic() - began_s < 2 * SLACK_S
    lab.start("node3", [Service.PMXCFS])
    lab.wait(within_s=WITHIN_S)
    wait_for_promise(node1, "majority")
    lab.trees_are_equal()
