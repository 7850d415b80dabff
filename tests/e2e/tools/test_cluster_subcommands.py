"""The subcommands of ``pmxcfs-ctl cluster`` survive kills, slow disks and dead hosts."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.plan import Options

from tests.e2e.recipes import Cook

WITHIN_S = 40.0


def state_of(cook, node):
    return cook.shell(node, "pmxcfs-ctl status").stdout.decode()


def is_well(cook, *nodes):
    """Assert that these nodes are writable, and have all votes."""
    for node in nodes:
        text = state_of(cook, node)
        assert "state     writable" in text, text
        assert f"{len(nodes)} of {len(nodes)} vote" in text, text


def is_read_only(cook, node):
    assert "READ-ONLY" in state_of(cook, node)


@pytest.mark.tier("release")
def test_cluster_subcommands_can_be_interrupted_and_repeated(make_lab):
    lab = make_lab(2, options=Options(sample=True))
    cook = Cook(lab)

    def repeat(node, command, stdin=b""):
        """Run and kill a command with increasing delays, until it finishes before the kill."""
        for tenths in range(10, 300, 15):
            ended = cook.shell(node, f"timeout -s KILL {tenths / 10} {command}", stdin)
            if ended.exit_status == 0:
                return
            assert b"Traceback" not in ended.stdout, ended.stdout
        raise AssertionError(f"{command}: {ended.stdout!r}")

    cook.run("node1", "echo kept >/etc/pve/greeting")
    repeat("node1", "pmxcfs-ctl cluster create demo")
    eventually(partial(is_well, cook, "node1"), within_s=WITHIN_S)
    cook.run("node1", "timeout -s KILL 1.5 pmxcfs-ctl cluster invite node2 10.97.0.2 || true")
    invitation = cook.run("node1", "pmxcfs-ctl cluster invite node2 10.97.0.2")
    repeat("node2", "pmxcfs-ctl cluster join --yes", invitation)
    eventually(partial(is_well, cook, "node1", "node2"), within_s=WITHIN_S)
    assert cook.run("node2", "cat /etc/pve/greeting") == b"kept\n"
    repeat("node2", "pmxcfs-ctl cluster leave --yes")
    eventually(partial(is_well, cook, "node1"), within_s=WITHIN_S)
    assert "no cluster" in state_of(cook, "node2")
    assert cook.run("node2", "cat /etc/pve/greeting") == b"kept\n"


@pytest.mark.tier("release")
def test_leave_can_be_repeated_after_its_local_mode_daemon_was_killed(make_lab):
    cook = Cook(make_lab(1, options=Options(sample=True)))
    cook.run("node1", "echo kept >/etc/pve/greeting && pmxcfs-ctl cluster create demo")
    cook.run("node1", "systemctl stop pve-cluster corosync && pmxcfs -l >/dev/null 2>&1")
    cook.run("node1", "kill -KILL $(cat /run/pve-cluster.pid)")
    cook.run("node1", "while stat -f /etc/pve; do sleep 0.1; done; grep /etc/pve /proc/mounts")
    cook.run("node1", "pmxcfs-ctl cluster leave --yes")
    assert "no cluster" in state_of(cook, "node1")
    assert cook.run("node1", "cat /etc/pve/greeting") == b"kept\n"


@pytest.mark.tier("release")
def test_unused_invitation_does_not_affect_quorum_and_can_be_revoked(
    make_lab,
):
    lab = make_lab(1, options=Options(sample=True))
    cook = Cook(lab)
    cook.run("node1", "pmxcfs-ctl cluster create demo")
    first = cook.run("node1", "pmxcfs-ctl cluster invite node2 10.97.0.2").split(b'"conf"')[1]
    again = cook.run("node1", "pmxcfs-ctl cluster invite node2 10.97.0.2").split(b'"conf"')[1]
    assert first.split(b'"key"')[0] == again.split(b'"key"')[0]
    cook.run("node1", "touch /etc/pve/still-writable")
    cook.run("node1", "pmxcfs-ctl cluster remove node2 --yes")
    assert b"node2" not in cook.run("node1", "cat /etc/pve/corosync.conf")
    cook.run("node1", "touch /etc/pve/writable")


def test_a_node_that_is_only_cut_off_does_not_force_quorum_to_remove_a_host(make_lab):
    """Like a firewall, the lab's partition lets ARP pass."""
    cook = Cook(lab := make_lab(2))
    lab.partition("2")
    eventually(partial(is_read_only, cook, "node1"), within_s=WITHIN_S)
    refused = cook.shell("node1", "pmxcfs-ctl cluster remove node2 --yes")
    assert refused.exit_status == 1
    assert b"node2 answers" in refused.stdout
    cook.run("node1", "grep node2 /etc/pve/corosync.conf && ! touch /etc/pve/forced")
    lab.down()


@pytest.mark.tier("release")
def test_dead_host_is_removed_once_confirmed_off_and_can_rejoin(
    make_lab,
):
    lab = make_lab(2, options=Options(crypto=True))
    cook = Cook(lab)
    lab.kill("node2")
    cook.run("node2", "ip link set eth0 down")
    eventually(partial(is_read_only, cook, "node1"), within_s=WITHIN_S)
    on_terminal = "script -qec 'pmxcfs-ctl cluster remove node2' /dev/null"
    refused = cook.shell("node1", on_terminal, b"no\n")
    assert refused.exit_status == 1
    for words in (b"split brain", b"Have you powered off node2?", b"nothing was changed"):
        assert words in refused.stdout, refused.stdout
    removed = cook.shell("node1", on_terminal, b"yes\n")
    assert removed.exit_status == 0, removed.stdout
    is_well(cook, "node1")
    cook.run("node1", "echo new >/etc/pve/greeting")

    cook.run("node2", "ip link set eth0 up")
    lab.start("node2")  # with the old corosync.conf, as after a repair of the host
    invitation = cook.run("node1", "pmxcfs-ctl cluster invite node2 10.97.0.2")
    cook.run("node1", "ip link set eth0 down")
    cook.run("node2", "ip neigh flush dev eth0")
    failed = cook.shell("node2", "pmxcfs-ctl cluster join --yes", invitation)
    assert b"does not reach node1" in failed.stdout, failed.stdout
    assert b"before-join" not in cook.run("node2", "ls /var/lib/pve-cluster")
    cook.run("node1", "ip link set eth0 up")
    joined = cook.shell("node2", "pmxcfs-ctl cluster join --yes", invitation)
    assert joined.exit_status == 0, joined.stdout
    eventually(partial(is_well, cook, "node1", "node2"), within_s=WITHIN_S)
    assert cook.run("node2", "cat /etc/pve/greeting") == b"new\n"


LOCK_DATABASE = """
import os, sqlite3, time
connection = sqlite3.connect("/var/lib/pve-cluster/config.db", isolation_level=None, timeout=30)
connection.execute("BEGIN IMMEDIATE")
open("/run/locked", "w").close()
while os.path.exists("/run/locked"):
    time.sleep(0.1)
"""


def test_join_has_the_files_of_the_cluster_before_the_database_has_them(make_lab):
    cook = Cook(make_lab(2, options=Options(crypto=True)))
    invitation = cook.run("node1", "pmxcfs-ctl cluster invite node2 10.97.0.2")
    cook.run("node2", "systemctl stop pve-cluster corosync && rm /var/lib/pve-cluster/config.db*")
    cook.run("node1", "systemctl stop pve-cluster")  # delays the synchronisation

    def until(command):
        cook.until("node2", command, within_s=WITHIN_S)

    with ThreadPoolExecutor() as pool:
        join = pool.submit(cook.shell, "node2", "pmxcfs-ctl cluster join --yes", invitation)
        until("pmxcfs-ctl status | grep READ-ONLY")
        lock = pool.submit(cook.shell, "node2", "python3 -", LOCK_DATABASE.encode())
        try:
            until("test -e /run/locked")
            cook.run("node1", "systemctl start pve-cluster")
            assert join.result().exit_status == 0, join.result().stdout
            assert b"config_version: 0" not in cook.run("node2", "cat /etc/pve/corosync.conf")
        finally:
            cook.run("node2", "rm -f /run/locked")
    assert lock.result().exit_status == 0
    assert b"= 0" not in cook.run("node2", "corosync-cmapctl -g totem.config_version")
