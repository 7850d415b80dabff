"""Replication and recovery on three nodes with real corosync, under node and link failures."""

import subprocess
from contextlib import suppress

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.provider import Service

from tests.e2e.nodes import (
    PYTHON,
    SETTLES_WITHIN_S,
    end,
    errno_of_create,
    exists,
    read,
    run,
    stopped,
    tell,
    wait_for_quorum,
    wait_for_size,
    wait_for_text,
    wait_until_gone,
    write,
)
from tests.support.clock_jumps import ClockJumpDaemon

pytestmark = pytest.mark.tier("quick")

RESTLESS = """
import os, sys, threading
is_over = threading.Event()
threading.Thread(target=lambda: (sys.stdin.read(), is_over.set()), daemon=True).start()
while not is_over.is_set():
    try:
        os.utime(sys.argv[1])
    except OSError:
        pass
"""
"""A script that rewrites a file continuously, ignoring errors, until standard input ends."""

EAGER = """
import itertools
for number in itertools.count():
    try:
        open(f"/etc/pve/eager{number}", "x").close()
    except OSError:
        break
    if number == 2:  # the last two may never reach the other nodes
        print("begun", flush=True)
print(number)
"""
"""A script that creates files until that is refused, and prints their number."""

SENT_WITHIN_S = 5.0

STATE = "/var/lib/pve-cluster"
LOG = "/var/log/pmxcfs.log"

ON_SMALL_DISK = f"""
rm -rf /run/copy
cp -a {STATE} /run/copy && mount -t tmpfs -o size=16m tmpfs {STATE} && cp -a /run/copy/. {STATE}
"""

WAIT_FOR_MOUNT = "until mountpoint -q /etc/pve; do sleep 0.1; done"

LET_HOURS_PASS = """
import socket, sys, time
log = open("/var/log/pmxcfs.log")
log.seek(0, 2)
said = ""
while sys.argv[1] not in said:
    with open(sys.argv[2], "a") as leaps:
        leaps.write("+")
    with socket.socket(socket.AF_UNIX) as client:
        client.connect("/run/pve-cluster/status.sock")
        client.recv(1)
    time.sleep(0.02)
    said += log.read()
print(said)
"""
"""A script that advances the daemon's clock until the daemon logs a given message.

It also sends requests, because the daemon only reads its clock when it handles one.
"""


def test_appends_are_visible_on_all_nodes(lab, nodes):
    written = 0
    write(nodes["node1"], "turns", "")
    for name, node in nodes.items():
        wait_for_size(node, "turns", written)
        written += len(run(node, "echo %s | tee -a /etc/pve/turns", name))
    for reader in nodes.values():
        wait_for_text(reader, "turns", "node1\nnode2\nnode3\n")
    lab.trees_are_equal()


def test_vmid_in_use_is_refused_on_another_node(lab, nodes):
    for name in ("node1", "node2"):
        run(nodes["node1"], "mkdir -p /etc/pve/nodes/%s/qemu-server", name)
    write(nodes["node1"], "nodes/node1/qemu-server/100.conf", "memory: 512")

    refused = errno_of_create(nodes["node2"], "nodes/node2/qemu-server/100.conf")

    assert refused == "EEXIST"

    def is_listed():
        assert '"100": { "node": "node1", "type": "qemu"' in read(nodes["node3"], ".vmlist")

    eventually(is_listed, within_s=SETTLES_WITHIN_S)
    lab.trees_are_equal()


def cut_off_while_it_writes(lab):
    """Isolate node 3; return how many files it created before it became read-only."""
    argv = lab.attach_argv("node3", [PYTHON, "-c", EAGER])
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as eager:
        assert eager.stdout is not None
        eager.stdout.readline()
        lab.partition("1,2", "3")
        return int(eager.stdout.read())


def test_isolated_node_is_read_only_and_rejoins(lab, nodes, mixture):
    write(nodes["node1"], "before", "known to all")

    accepted = cut_off_while_it_writes(lab)
    lab.wait(["node1", "node2"])

    # Only node 3 received its last messages. It now blocks writes until quorum is reported.
    assert exists(nodes["node1"], f"eager{accepted - 3}")
    assert not exists(nodes["node3"], f"eager{accepted}")
    assert errno_of_create(nodes["node3"], "refused") == "EACCES"
    assert read(nodes["node3"], "before") == "known to all"
    write(nodes["node2"], "meanwhile", "the majority goes on")
    wait_for_text(nodes["node1"], "meanwhile", "the majority goes on")
    assert not exists(nodes["node3"], "meanwhile")
    for name in {"node1", "node2"} & set(mixture.ours):  # for a merge
        run(
            nodes[name],
            f"timeout 30 sh -c 'until ls {STATE}/config.db.common-*; do sleep 0.1; done'",
        )

    lab.reconnect()
    lab.wait(within_s=SETTLES_WITHIN_S)
    wait_for_text(nodes["node3"], "meanwhile", "the majority goes on")
    assert not exists(nodes["node3"], "refused")
    write(nodes["node3"], "after", "writable again")
    lab.trees_are_equal()


def test_node_catches_up_after_sigkill(lab, nodes):
    write(nodes["node2"], "mine", "written by the victim")
    lab.kill("node2")
    lab.wait(["node1", "node3"], within_s=SETTLES_WITHIN_S)
    write(nodes["node1"], "missed", "while node2 was dead")
    run(nodes["node3"], "rm /etc/pve/mine")

    lab.start("node2")
    lab.wait(within_s=SETTLES_WITHIN_S)

    assert read(nodes["node2"], "missed") == "while node2 was dead"
    wait_until_gone(nodes["node2"], "mine")
    assert "config.db.lost-" not in run(nodes["node2"], f"ls {STATE}"), "it merely missed changes"
    lab.trees_are_equal()


def test_killed_daemon_remounts_over_its_dead_mount(lab, nodes):
    lab.kill("node3", [Service.PMXCFS])
    dead = nodes["node3"].run("ls /etc/pve")
    assert "not connected" in dead.stderr

    lab.start("node3", [Service.PMXCFS])
    lab.wait(within_s=SETTLES_WITHIN_S)
    lab.trees_are_equal()


def test_mount_is_read_only_until_killed_corosync_restarts(lab, nodes):
    lab.kill("node1", [Service.COROSYNC])
    wait_for_quorum(lab, "node1", expected=False)
    assert errno_of_create(nodes["node1"], "refused") == "EACCES"

    lab.start("node1", [Service.COROSYNC])
    lab.wait(within_s=SETTLES_WITHIN_S)
    write(nodes["node1"], "again", "without a restart of the daemon")
    lab.trees_are_equal()


@pytest.mark.tier("ci")
def test_daemon_survives_corosync_crash_during_a_write(lab, nodes):
    write(nodes["node1"], "busy", "")
    argv = lab.attach_argv("node1", [PYTHON, "-c", RESTLESS, "/etc/pve/busy"])
    restless = subprocess.Popen(argv, stdin=subprocess.PIPE)
    try:
        for _ in range(2):
            lab.kill("node1", [Service.COROSYNC])
            wait_for_quorum(lab, "node1", expected=False)
            lab.start("node1", [Service.COROSYNC])
            wait_for_quorum(lab, "node1", expected=True)
    finally:
        restless.communicate(timeout=SETTLES_WITHIN_S)
    write(nodes["node1"], "again", "without a restart of the daemon")
    lab.trees_are_equal()


def test_node_with_deleted_database_resynchronises(lab, nodes):
    write(nodes["node1"], "precious", "only in config.db")
    end(lab, "node3")
    run(nodes["node3"], "rm /var/lib/pve-cluster/config.db*")

    lab.start("node3")
    lab.wait(within_s=SETTLES_WITHIN_S)

    assert read(nodes["node3"], "precious") == "only in config.db"
    lab.trees_are_equal()


@pytest.mark.tier("ci")
def test_fsync_waits_for_a_majority_unless_only_one_daemon_is_left(lab, nodes, mixture):
    write(nodes["node1"], "synced", "by two or three nodes")
    run(nodes["node1"], "sync /etc/pve/synced")
    if not mixture.theirs:  # a C daemon confirms nothing
        script = "echo by two >/etc/pve/synced && echo written && sync /etc/pve/synced"
        argv = lab.attach_argv("node1", ["sh", "-c", script])
        with stopped(lab, "node3"):
            with stopped(lab, "node2"):
                saving = subprocess.Popen(argv, stdout=subprocess.PIPE)
                saving.stdout.readline()
                with suppress(subprocess.TimeoutExpired):
                    saving.wait(1)
                without_a_majority = saving.returncode
            saving.communicate(timeout=SETTLES_WITHIN_S)
        assert (without_a_majority, saving.returncode) == (None, 0)
        lab.wait()
    for name in ("node2", "node3"):
        write(nodes[name], "synced", f"by {name} at last")
        end(lab, name, [Service.PMXCFS])
    write(nodes["node1"], "synced", "by one")
    run(nodes["node1"], "sync /etc/pve/synced")


def test_published_values_are_sent_immediately(lab, nodes):
    """They must not wait for the group's next event, which may come ten seconds later."""
    for key in ("kv/first", "kv/second"):
        tell(lab, "node1", "set", key, "value")

        def is_there(key=key):
            assert key in read(nodes["node2"], ".version")
            assert f'"ip": "{lab.plan.address("node1")}"' in read(nodes["node2"], ".members")

        eventually(is_there, within_s=SENT_WITHIN_S)


@pytest.mark.tier("ci")
def test_node_with_full_disk_follows_the_cluster_and_keeps_its_tree_later(lab, nodes, tmp_path):
    """The node also compares its tree with the other nodes' every hour."""
    node, leaping = nodes["node1"], ClockJumpDaemon(tmp_path, PYTHON)

    def let_hours_pass(until):
        """Advance the clock until the daemon logs `until`; return its log of that period."""
        words = PYTHON, LET_HOURS_PASS, until, str(leaping.leaps)
        return run(node, "timeout 60 %s -c %s %s %s", *words)

    end(lab, "node1")
    run(node, ON_SMALL_DISK)
    try:
        lab.start("node1", [Service.PMXCFS], local=True)
        run(node, f"{WAIT_FOR_MOUNT}; echo precious >/etc/pve/alone")
        end(lab, "node1", [Service.PMXCFS])
        run(nodes["node2"], "for i in $(seq 9); do echo $i >/etc/pve/newer; done")
        lab.start("node1", [Service.PMXCFS], program=str(leaping.program))
        run(node, f"{WAIT_FOR_MOUNT}; ! cat /dev/zero >{STATE}/filler")
        lab.start("node1", [Service.COROSYNC])
        wait_for_text(node, "newer", "9\n")
        let_hours_pass("refusing changes until it works again")
        write(nodes["node2"], "newest", "the others go on")
        wait_for_text(node, "newest", "the others go on")
        assert "only in memory" in node.run("pmxcfs-ctl merge --yes").stderr
        assert "only in memory" in node.run("pmxcfs-ctl explain").stdout
        run(node, f"rm {STATE}/filler")
        eventually(lambda: node.run("touch /etc/pve/accepted").succeeded, within_s=60)
        lab.wait()
        assert "config.db.lost-" in run(node, f"ls {STATE}")
        let_hours_pass("notice: data verification successful")
    finally:
        end(lab, "node1", [Service.PMXCFS])
        run(node, f"umount {STATE}")


@pytest.mark.tier("ci")
def test_node_started_on_full_disk_serves_reads_and_recovers_when_space_is_freed(
    lab, nodes, tmp_path
):
    node = nodes["node1"]
    write(node, "before", "the crash")
    lab.kill("node1", [Service.PMXCFS])
    run(node, f"{ON_SMALL_DISK} rm -f {STATE}/*-shm; ! cat /dev/zero >{STATE}/filler")
    try:
        ours = ClockJumpDaemon(tmp_path, PYTHON).program  # also where node1 runs the C daemon
        lab.start("node1", [Service.PMXCFS], program=str(ours))
        run(node, "timeout 60 sh -c 'until test -e /etc/pve/.version; do sleep 0.1; done'")
        wait_for_text(node, "before", "the crash")
        write(nodes["node2"], "after", "the others go on")
        assert "Input/output error" in node.run("touch /etc/pve/refused").stderr
        run(node, f"rm {STATE}/filler")
        lab.wait()
        wait_for_text(node, "after", "the others go on")
    finally:
        end(lab, "node1", [Service.PMXCFS])
        run(node, f"umount {STATE}")


@pytest.fixture
def copied_database(lab, nodes, mixture, tmp_path):
    """The config.db of a node that was stopped for the copy."""
    write(nodes["node1"], "kept", "for a rainy day")
    lab.trees_are_equal()
    end(lab, "node2", [Service.PMXCFS])
    copy = tmp_path / "config.db"
    copy.write_bytes(lab.exec("node2", "cat", "/var/lib/pve-cluster/config.db").stdout)
    if lab.plan.node("node2").binary:  # the C daemon may have been killed, and have left a log
        log = lab.exec("node2", "cat", "/var/lib/pve-cluster/config.db-wal").stdout
        copy.with_name("config.db-wal").write_bytes(log)
    lab.start("node2", [Service.PMXCFS])
    lab.wait()
    return copy


def test_copied_database_serves_the_same_tree_on_a_standalone_node(lab, copied_database, make_lab):
    elsewhere = make_lab(1, {"node1": copied_database}, local=True)

    assert elsewhere.trees()["node1"] == lab.trees()["node2"]
    assert elsewhere.exec("node1", "sh", "-c", "echo writable > /etc/pve/alone").exit_status == 0
    lab.trees_are_equal()
