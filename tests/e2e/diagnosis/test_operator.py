"""pmxcfs-ctl reports the correct cause of a failure immediately.

Each fault is real: a network partition, a stopped or killed corosync, a stopped daemon, a full
disk.
"""

import json
import re
import time
from functools import partial
from subprocess import PIPE, Popen

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.provider import Service

from tests.e2e.nodes import PYTHON, run, stopped, write

WITHIN_S = 30.0
ANSWER_S_MAX = 30.0
"""The time limit of a command: a few seconds for corosync, the rest for Python's startup."""

CTL = f"{PYTHON} -m pmxcfs.tools.ctl"
STATE = "/var/lib/pve-cluster"
ENDS = ("done", "gave_up", "failed")


def ctl(node, arguments, user="root"):
    """Run pmxcfs-ctl on a node; return its exit status and output. Fail if it is slow."""
    began_s = time.monotonic()
    prefix = "" if user == "root" else f"setpriv --reuid={user} --regid={user} --clear-groups "
    result = node.run(f"{prefix}{CTL} {arguments}")
    assert time.monotonic() - began_s < ANSWER_S_MAX
    return result.rc, result.stdout


def address_of(lab):
    return lab.plan.address("node3")


def explained(node):
    """Return the causes that `explain` reports on a node, by code."""
    _, text = ctl(node, "explain --json")
    return {cause["code"]: cause for cause in json.loads(text)["causes"]}


def wait_for_causes(node, *codes, within_s=WITHIN_S):
    """Wait until a node reports exactly these causes, and return them."""

    def check():
        assert set(explained(node)) == set(codes)

    eventually(check, within_s=within_s)
    return explained(node)


def test_healthy_cluster_is_reported_as_writable(nodes):
    def check():
        for node in nodes.values():
            assert ctl(node, "status")[0] == 0
            assert ctl(node, "explain")[1].splitlines()[0].endswith(" is writable.")

    eventually(check, within_s=WITHIN_S)


def metrics_of(node):
    """Return a node's Prometheus samples, keyed by name and labels."""
    status, text = ctl(node, "metrics")
    assert status == 0
    lines = [line for line in text.splitlines() if not line.startswith("#")]
    return {name: float(value) for name, _, value in (line.rpartition(" ") for line in lines)}


def test_metrics_cover_the_cluster_and_all_groups(nodes):
    run(nodes["node1"], "echo measured > /etc/pve/measured")
    for name, node in nodes.items():
        now = metrics_of(node)
        assert now['pmxcfs_nodes{state="online"}'] == now["pmxcfs_members"] == 3
        assert now["pmxcfs_standalone"] == 0
        for group in ("tree", "status"):
            assert now[f'pmxcfs_synced{{group="{group}"}}'] == 1
            assert now[f'pmxcfs_group_messages_sent_total{{group="{group}"}}'] > 0
            assert now[f'pmxcfs_group_messages_delivered_total{{group="{group}"}}'] > 3
        assert now["pmxcfs_applied_bytes_total"] >= len("measured\n"), name


def test_reading_metrics_probes_members_for_responsiveness(nodes):
    def has_asked():
        now = metrics_of(nodes["node1"])
        assert now['pmxcfs_group_messages_delivered_total{group="durable"}'] > 2
        assert now["pmxcfs_silent_members"] == 0

    eventually(has_asked, within_s=WITHIN_S)


def test_missing_nodes_are_reported_on_both_sides_of_a_partition(lab, nodes):
    lab.partition("1,2", "3")
    cause = wait_for_causes(nodes["node3"], "no-quorum")["no-quorum"]
    assert cause["sentence"] == "no quorum: this node sees 1 of 3 votes and needs 2"
    assert "1 more vote from node1 or node2" in cause["details"][-2]
    assert "may be working without this node" in cause["details"][-1]
    status, text = ctl(nodes["node3"], "status")
    assert status == 1
    assert "READ-ONLY: no quorum" in text
    status, text = ctl(nodes["node1"], "explain")
    assert status == 1
    assert "node1 is writable." in text
    assert "some nodes do not take part in replication: node3" in text
    assert "if one more vote is lost" in text


def test_hung_corosync_is_reported_before_the_daemon_notices(lab, nodes):
    with stopped(lab, "node2", service=Service.COROSYNC):
        [cause] = explained(nodes["node2"]).values()
        assert cause["code"] == "corosync-hangs"
        assert any(command.startswith("kill -CONT") for command in cause["commands"])
        assert "NOT RESPONDING" in ctl(nodes["node2"], "status")[1]


def test_dead_corosync_is_reported_with_start_command(lab, nodes):
    lab.kill("node2", [Service.COROSYNC])
    [cause] = explained(nodes["node2"]).values()
    assert cause["code"] == "corosync-dead"
    assert "systemctl start corosync" in cause["commands"]
    assert "corosync  not running" in ctl(nodes["node2"], "status")[1]


@pytest.mark.tier("release")
def test_hung_peer_is_reported_on_other_nodes_and_locally(lab, nodes):
    def node3_is_blamed():  # the advice only names a node once the wait is long
        cause = wait_for_causes(nodes["node1"], "not-synced")["not-synced"]
        assert "waiting for node3 (id 3, pid" in cause["details"][0]
        assert any(each.startswith(f"ssh {address_of(lab)} ") for each in cause["commands"])

    with stopped(lab, "node3"):
        lab.stop("node2", [Service.PMXCFS])
        eventually(node3_is_blamed, within_s=WITHIN_S)
        status, text = ctl(nodes["node3"], "status")
        assert status == 2
        assert "pmxcfs is running, but does not answer" in text
        assert "it is stopped (SIGSTOP)" in text
        status, text = ctl(nodes["node2"], "status")
        assert status == 2
        assert "pmxcfs is not running on this node" in text


@pytest.mark.tier("release")
def test_peer_that_hangs_while_in_sync_is_reported_immediately(lab, nodes):
    def is_named(asked):
        status, text = ctl(nodes[asked], "status")
        assert status == 1
        assert re.search(r"node3 .* its pmxcfs does not answer: the daemon is hanging", text)

    assert explained(nodes["node1"]) == {}
    with stopped(lab, "node3"):
        for asked in ("node1", "node2"):
            # A second request within one second gets the cached result of the first.
            eventually(partial(is_named, asked), within_s=3)
            assert f"ssh {address_of(lab)} pmxcfs-ctl status" in ctl(nodes[asked], "explain")[1]

        def is_counted():
            assert metrics_of(nodes["node1"])["pmxcfs_silent_members"] == 1

        eventually(is_counted, within_s=WITHIN_S)
    write(nodes["node3"], "awake", "again")

    def is_well():
        assert ctl(nodes["node1"], "status")[0] == 0
        assert metrics_of(nodes["node1"])["pmxcfs_silent_members"] == 0

    eventually(is_well, within_s=WITHIN_S)


# One process does both: on a busy host, pmxcfs-ctl can take longer to start than an fsync waits.
WATCH_AN_FSYNC = """
import json, os, pathlib, threading
from pmxcfs.tools.system.client import ask, status_of
run_dir = pathlib.Path("/run/pve-cluster")
file = os.open("/etc/pve/synced", os.O_CREAT | os.O_WRONLY)
(caller := threading.Thread(target=os.fsync, args=[file], daemon=True)).start()
while caller.is_alive():
    metrics = ask(run_dir, "metrics")["metrics"]
    if 'pmxcfs_queue_length{queue="fsync"} 1' in metrics:
        print(json.dumps([status_of(run_dir)["waits"], metrics]))
        break
    caller.join(0.2)
caller.join()
"""


def test_pending_fsync_is_shown_with_the_awaited_nodes(lab, nodes):
    watch = lab.attach_argv("node1", [PYTHON, "-c", WATCH_AN_FSYNC])
    with stopped(lab, "node2", "node3"), Popen(watch, stdout=PIPE) as watcher:
        waits, metrics = json.loads(watcher.stdout.readline())
        lab.signal(["node2", "node3"], [Service.PMXCFS], "SIGCONT")
    [wait] = (each for each in waits if each["who"] == "fsync")
    assert (wait["callers"], wait["waits_for"]) == (1, ["node2 (id 2)", "node3 (id 3)"])
    assert 'pmxcfs_fsync_promise{disks="majority"} 1' in metrics

    def is_counted():
        now = metrics_of(nodes["node1"])
        assert sum(now[f'pmxcfs_fsync_waits_total{{result="{how}"}}'] for how in ENDS) == 1

    eventually(is_counted, within_s=WITHIN_S)


@pytest.mark.tier("release")
def test_full_disk_is_reported_until_space_is_freed(lab, nodes):
    victim = nodes["node3"]
    lab.stop("node3", [Service.PMXCFS])
    run(victim, f"cp -a {STATE} /tmp/state && mount -t tmpfs -o size=48m small {STATE}")
    try:
        run(victim, f"cp -a /tmp/state/. {STATE}")
        lab.start("node3", [Service.PMXCFS])
        lab.wait()
        victim.run(f"dd if=/dev/zero of={STATE}/filler bs=4k")
        # This exceeds the space that the write-ahead log has reserved.
        run(nodes["node1"], "for i in $(seq 9); do head -c 1M /dev/zero >/etc/pve/large$i; done")
        [cause] = wait_for_causes(victim, "database-refuses", within_s=120).values()
        assert "full" in cause["details"][0]
        assert f"df -h {STATE}/config.db" in cause["commands"]
        assert "do not need to restart" in cause["details"][-1]
        run(victim, f"rm {STATE}/filler")
        wait_for_causes(victim)
        lab.wait()
    finally:
        lab.stop("node3", [Service.PMXCFS])
        run(victim, f"umount {STATE}")


def test_watchers_see_other_nodes_changes_and_www_data_sees_nothing_private(
    nodes,
):
    watcher = nodes["node1"]
    for user in ("root", "www-data"):
        prefix = f"setpriv --reuid={user} --regid={user} --clear-groups"
        run(watcher, f"timeout 20 {prefix} {CTL} watch --json >/tmp/{user} 2>&1 & true")

    def seen_by(user):
        lines = run(watcher, f"cat /tmp/{user}").splitlines()
        return [json.loads(line) for line in lines]

    def both_watch():
        assert all(seen_by(user) == [{"watching": ""}] for user in ("root", "www-data"))

    eventually(both_watch, within_s=WITHIN_S)
    run(nodes["node2"], "mkdir -p /etc/pve/priv && printf x >/etc/pve/priv/secret")
    write(nodes["node2"], "public", "seen")

    def both_have_seen():
        for user in ("root", "www-data"):
            last = seen_by(user)[-1]["change"]
            assert (last["path"], last["size"], last["node"]) == ("public", 4, "node2")

    eventually(both_have_seen, within_s=WITHIN_S)
    assert any(each["change"]["path"] == "priv/secret" for each in seen_by("root")[1:])
    assert "priv" not in run(watcher, "cat /tmp/www-data")
    assert ctl(watcher, "watch priv", user="www-data")[0] == 1
    assert ctl(watcher, "debug on", user="www-data")[0] == 1
    assert ctl(watcher, "status", user="www-data")[0] == 0
