"""status, members, log and explain on clusters in which every node runs the C daemon.

These nodes have no journal. tests/package/test_tools_package.py has the cases that need one.
"""

import json
from dataclasses import replace

import pytest
from pmxcfs_lab.faults.stalls import DiskStall
from pmxcfs_lab.plan import Options

from pmxcfs.core.advice import Recipe
from pmxcfs.tools.system.c_daemon.verbs import INSTEAD
from tests.e2e.diagnosis.emergencies import EMERGENCIES, WRITE
from tests.e2e.diagnosis.judge import assert_findings, next_steps, record
from tests.e2e.diagnosis.pasting import as_on_proxmox
from tests.e2e.diagnosis.test_emergencies import WITHIN_S, first_finding, handle, wait_for_health
from tests.e2e.nodes import PYTHON, REPOSITORY
from tests.e2e.recipes import Cook
from tests.e2e.stock import NEEDS_C, lab_with

pytestmark = [pytest.mark.lab_has("namespaces"), *NEEDS_C]

DATABASE = "/var/lib/pve-cluster/config.db"
PID = "$(cat /run/pve-cluster.pid)"
FILL = "cat /dev/zero >/var/lib/pve-cluster/filler"
TIMEOUT = b"""#!/bin/sh
# No signal ends a call that the C daemon has begun, so the judge's probes must leave it behind.
out=$(mktemp -p /run)
/usr/bin/timeout $(($1 + 3)) sh -c '/usr/bin/timeout "$@" & wait $!' - "$@" >$out 2>$out.errors
status=$?; cat $out; cat $out.errors >&2; exit $status
"""
DIFFERENCES = {
    "corosync-conf-deleted": {"repair": ""},
    "local-mode": {"repair": ""},
    "etc-corosync-read-only": {"repair": "umount /etc/corosync; systemctl restart pve-cluster"},
    "typo-in-an-address": {"recipes": (Recipe.CORRECT_CONF,)},
    "running-node-removed": {"recipes": (None, Recipe.REMOVED_HOST)},
    "guest-of-ha-removed": {"repair": ": >/etc/pve/ha/resources.cfg"},
}
STOCK = {
    name: replace(each, alerts=set(), **DIFFERENCES.get(name, {}))
    for name, each in EMERGENCIES.items()
    if name != "database-edited-by-sql"  # it leaves no trace: the cluster simply has that tree
}


@pytest.fixture
def start(make_lab):
    labs = []

    def start(count=3, *, knows_names=False, **options):
        labs.append(lab := lab_with("stock", make_lab, count, options=Options(**options)))
        cook = Cook(lab)
        cook.connect(*lab.plan.names)
        for node in lab.plan.names:
            cook.shell(node, "cat >/run/bin/timeout; chmod +x /run/bin/timeout", TIMEOUT)
            cook.run(node, "while corosync-cfgtool -s | grep -q disconnected; do sleep 0.2; done")
        cook.run("node1", "mkdir -p /etc/pve/nodes/node1/lxc; : >/etc/pve/nodes/node1/lxc/100.conf")
        as_on_proxmox(lab, cook, knows_names=knows_names)
        return lab, cook

    yield start
    for lab in labs:
        lab.down()


def obstacles(cook):
    ended = cook.shell("node1", "pmxcfs-ctl explain --json")
    assert ended.exit_status == 2, ended.stdout
    return [each["code"] for each in json.loads(ended.stdout)["causes"]]


def take_next_step(cook, node):
    (line,) = next_steps(cook, node)
    cook.run(node, line)


@pytest.mark.parametrize("name", STOCK)
def test_an_emergency_gets_its_cause_and_the_advice_does_no_harm(start, name):
    emergency = STOCK[name]
    lab, cook = start(links=emergency.links, crypto=True, knows_names=emergency.knows_names)
    handle(lab, cook, f"stock-{name}", emergency=emergency)
    within_s = WITHIN_S * emergency.patience
    wait_for_health(lab, cook, is_remembered=emergency.is_remembered, within_s=within_s)


def test_a_healthy_node_is_shown_and_no_command_changes_its_database(start):
    lab, cook = start(2)
    before = cook.run("node1", state := f"ls -i /var/lib/pve-cluster; cksum {DATABASE}*")
    assert_findings(lab, "node1", "healthy-stock")
    assert cook.run("node1", "pmxcfs-ctl status").count(b"Not checked") == 1
    members = json.loads(cook.run("node1", "pmxcfs-ctl members --json"))["members"]
    assert [(x["name"], x["in_group"]) for x in members] == [("node1", True), ("node2", True)]
    for verb, instead in INSTEAD.items():
        argument = "user.cfg" * (verb == "undo")
        ended = cook.shell("node1", f"pmxcfs-ctl {verb} {argument}")
        assert ended.exit_status in (1, 2)
        suggestion = instead.replace("PATH", argument) if verb == "undo" else instead
        assert suggestion in ended.stdout.decode()
    assert cook.run("node1", state) == before


def test_the_log_has_the_entries_of_all_nodes_and_is_followed(start):
    lab, cook = start(2)
    cook.run("node1", "pmxcfs-ctl log -f --json >followed 2>&1 &")
    for text in ("first", 'second: a "word" and C:\\dir'):
        lab.run("node2", PYTHON, "-P", f"{REPOSITORY}/tests/support/ipc_tool.py", "log", text)
        cook.until("node1", f"grep {text[:5]} followed")
    assert cook.run("node1", "pmxcfs-ctl log --json") == cook.run("node1", "cat followed")
    assert b"C:\\dir" in cook.run("node1", "pmxcfs-ctl log -n 1")


def test_no_command_hangs_while_a_stopped_daemon_blocks_the_others(start):
    lab, cook = start()
    cook.run("node1", f"pmxcfs-db snapshot {DATABASE} old.db")
    cook.run("node3", f"kill -STOP {PID}")
    cook.run("node2", "systemctl stop pve-cluster")  # the synchronisation now waits for node3
    cook.run("node1", f"sleep 1; {WRITE}")
    first_finding(cook, "node1", "pmxcfs is running, but")
    record(lab, "node1", "stock-blocked", "hangs")
    for line in ("move-node --dead old node1", "restore --whole-cluster old.db"):
        assert cook.shell("node1", f"pmxcfs-ctl {line}").exit_status == 1
    assert cook.shell("node3", "pmxcfs-ctl log").exit_status == 2
    assert cook.shell("node3", "pmxcfs-ctl preflight").exit_status == 1
    cook.run("node3", "pmxcfs-ctl backup .")
    for node in ("node3", "node2"):
        take_next_step(cook, node)
    wait_for_health(lab, cook)


def test_a_stalled_disk_is_the_cause(start):
    lab, cook = start(1, disk=True)
    DiskStall("node1").inject(lab)
    cook.run("node1", f"true; {WRITE}")
    assert not first_finding(cook, "node1", "the disk does not respond")["fix"]
    record(lab, "node1", "stock-disk-stalls", "disk-silent")
    DiskStall("node1").heal(lab)
    wait_for_health(lab, cook, is_remembered=True)


def test_a_full_disk_is_the_cause_and_a_restart_is_only_advised_with_room(start):
    lab, cook = start(2)
    small = "mount -t tmpfs -o size=12m,mode=750 small /var/lib/pve-cluster"
    cook.run("node1", f"systemctl stop pve-cluster; {small}; systemctl start pve-cluster")
    cook.until("node1", "touch /etc/pve/nodes")
    cook.run("node1", f"{FILL}; ! head -c 500k /dev/zero >/etc/pve/large")
    assert not first_finding(cook, "node1", "the disk is full")["fix"]
    record(lab, "node1", "stock-disk-full", "database-refuses")
    first_finding(cook, "node2", "do not take part in replication: node1")
    cook.run("node1", "rm /var/lib/pve-cluster/filler")
    take_next_step(cook, "node1")
    cook.until("node1", "touch /etc/pve/nodes")
    cook.run("node1", f"systemctl stop pve-cluster; {FILL}; ! pmxcfs")
    assert obstacles(cook) == ["disk-full"]


def test_a_single_host_that_fails_all_writes_since_its_disk_was_full_is_read_only(start):
    _, cook = start(1)
    small = "mount -t tmpfs -o size=24m,mode=750 small /var/lib/pve-cluster"
    cook.run("node1", f"systemctl stop pve-cluster; {small}; pmxcfs -l; mkdir -p /etc/pve/nodes/a")
    versions = cook.run("node1", "cat /etc/pve/.version")
    assert json.loads(cook.shell("node1", "pmxcfs-ctl status --json").stdout)["status"]["writable"]
    assert cook.run("node1", "cat /etc/pve/.version") == versions
    cook.run("node1", f"{FILL}; ! head -c 500k /dev/zero >/etc/pve/large")
    cook.run("node1", "rm /var/lib/pve-cluster/filler; ! touch /etc/pve/other")
    assert first_finding(cook, "node1", "an earlier write has failed")["code"] == "database-refuses"
    assert b"READ-ONLY" in cook.shell("node1", "pmxcfs-ctl status").stdout


def test_each_reason_for_a_failed_start_is_named(start):
    lab, cook = start(1)
    cook.run("node1", "echo 127.0.1.1 node1 >/etc/hosts")
    assert_findings(lab, "node1", "stock-name-unresolved", "no-address")
    cook.run("node1", "systemctl stop pve-cluster; ! pmxcfs")
    assert obstacles(cook) == ["no-address"]
    cook.run("node1", "cat /run/hosts >/etc/hosts; touch /etc/pve/stray; ! pmxcfs")
    assert obstacles(cook) == ["mountpoint-not-empty"]
    for _ in range(2):
        take_next_step(cook, "node1")
    cook.until("node1", "touch /etc/pve/nodes")
    cook.run("node1", f"systemctl stop pve-cluster; truncate -s 5000 {DATABASE}")
    cook.run("node1", f"echo garbage 1<>{DATABASE}; ! pmxcfs")
    assert obstacles(cook) == ["database-damaged"]


def test_a_log_that_sqlite_has_deleted_is_reported_and_still_backed_up(start):
    lab, cook = start(1)
    cook.run("node1", "systemctl stop pve-cluster; pmxcfs")  # it loses its locks when it forks
    cook.until("node1", "echo earlier >/etc/pve/notes")
    cook.run("node1", f"pmxcfs-ctl explain && pmxcfs-ctl backup . && ls {DATABASE}-wal; rm *.gz")
    cook.run("node1", f"sqlite3 {DATABASE} .dump; echo later >/etc/pve/notes")
    assert_findings(lab, "node1", "stock-log-deleted", "log-detached")
    cook.run("node1", "pmxcfs-ctl backup . && pmxcfs-db extract *.gz . notes && grep later notes")
    cook.run("node1", f"pid={PID}; kill $pid; tail --pid=$pid -f /dev/null; pmxcfs")
    cook.run("node1", "grep later /etc/pve/notes")
    cook.until("node1", "touch /etc/pve/notes")
    cook.run("node1", f"cp {DATABASE} copy; mv copy {DATABASE}; ! pmxcfs-ctl backup .")
    assert_findings(lab, "node1", "stock-database-replaced", "database-detached")


def test_the_last_backup_shows_that_all_guests_were_removed(start):
    lab, cook = start(1)
    cook.run("node1", "pmxcfs-ctl backup . && rm -r /etc/pve/nodes /etc/pve/corosync.conf")
    assert_findings(lab, "node1", "stock-all-removed", "corosync-conf-missing", "guests-removed")
