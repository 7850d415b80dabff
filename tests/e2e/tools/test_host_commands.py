"""backup, restore and move-node on real nodes: as the manual says, done wrongly, and killed."""

import itertools
import json
from dataclasses import replace

import pytest
from pmxcfs_lab.plan import Options

from tests.e2e.nodes import PYTHON, REPOSITORY
from tests.e2e.recipes import Cook
from tests.support.node_files import WRITE_FILES
from tests.support.recipes import recipe_named, with_any_plan

pytestmark = pytest.mark.lab_has("namespaces")

KILLED = f"{PYTHON} -P {REPOSITORY}/tests/e2e/tools/killed_ctl.py"
CONTENT = "cd /etc/pve; grep -r . --exclude='.*' | sort; ls priv/lock 2>/dev/null; true"
BACK_UP = "hostname >/etc/hostname && pmxcfs-ctl backup . && mv pmxcfs-*.tar.gz backup.tar.gz"
RESTORE = "pmxcfs-ctl restore --yes backup.tar.gz"
WIPE = "systemctl stop pve-cluster corosync; rm -rf /var/lib/pve-cluster/* /etc/corosync/*"
REMOVE_RULES = "rm /etc/pve/ha/rules.cfg"  # it names a missing resource, which is damage
RENAME = "move-node --rename --yes old node1"
RUN_GUEST = (
    "mkdir -p /run/qemu-server; pid=/run/qemu-server/100.pid; : >$pid; "
    "tail -f $pid </dev/null >/dev/null 2>&1 & echo $! >$pid"
)
STOP_GUEST = "kill $(cat /run/qemu-server/100.pid)"


@pytest.fixture
def alone(make_lab):
    lab = make_lab(1, options=Options(sample=True))
    cook = Cook(lab)
    cook.run("node1", f"{WRITE_FILES} && rm ha/resources.cfg")
    yield cook
    lab.down()


def refusal(cook, node, command):
    ended = cook.shell(node, command)
    assert (ended.exit_status, b"Traceback" in ended.stdout) == (1, False), ended.stdout
    return ended.stdout.decode()


def test_a_rename_is_undone_and_resumed_and_its_backup_restored_under_another_name(alone):
    alone.run("node1", REMOVE_RULES)
    before = alone.run("node1", CONTENT)
    alone.run("node1", f"pmxcfs-ctl {RENAME} --dry-run")
    assert alone.run("node1", CONTENT) == before
    undo = json.loads(alone.run("node1", f"pmxcfs-ctl {RENAME} --json 2>/dev/null"))["undo"]
    moved = alone.run("node1", CONTENT)
    assert b"nodes/node1/qemu-server/100.conf" in moved
    alone.run("node1", RUN_GUEST)
    assert "guest 100 is running" in refusal(alone, "node1", f"{undo} --yes")
    assert alone.run("node1", CONTENT) == moved
    alone.run("node1", f"{STOP_GUEST}; {undo} --yes")
    assert alone.run("node1", CONTENT) == before
    alone.run("node1", f"! {KILLED} 3 {RENAME} && pmxcfs-ctl {RENAME}")
    assert alone.run("node1", CONTENT) == moved

    too_large = "truncate -s 17M /run/large && pmxcfs-ctl backup /run --include /run/large"
    assert "lacks /run/large" in refusal(alone, "node1", too_large)
    alone.until("node1", "pmxcfs-ctl status | grep '^backup *no complete one'")
    assert "it lacks /run/large" in refusal(alone, "node1", "pmxcfs-ctl status")
    assert '"code": "backup-failed"' in refusal(alone, "node1", "pmxcfs-ctl status --json")
    alone.run("node1", BACK_UP)
    alone.until("node1", "pmxcfs-ctl status | grep '^backup *last good one'")
    alone.until("node1", "pmxcfs-ctl metrics | grep '^pmxcfs_backup_age_seconds [0-9]'")
    alone.run("node1", f"{WIPE}; hostname spare; echo 10.97.0.1 spare >>/etc/hosts")
    armed = "/run/watchdog-mux.active"
    assert "HA is armed" in refusal(alone, "node1", f"mkdir {armed}; {RESTORE}")
    assert "knows no address of node1" in refusal(alone, "node1", f"rmdir {armed}; {RESTORE}")
    alone.run("node1", "echo y | pmxcfs-ctl restore backup.tar.gz")
    restored = alone.run("node1", CONTENT)
    assert {*restored.splitlines()} == {*moved.replace(b"node1", b"spare").splitlines()}


@pytest.mark.tier("release")
def test_a_host_without_a_cluster_is_renamed_as_the_manual_says(alone):
    alone.run("node1", "hostname node3; echo 10.97.0.1 node3 node3.test >/etc/hosts")
    alone.run("node1", "systemctl restart pve-cluster; pmxcfs-ctl move-node --rename -y old node3")
    recipe = recipe_named("cluster.md", "Rename a host")
    steps = (replace(each, node="node1") for each in recipe.steps if " edit " not in each.command)
    alone.carry_out(replace(recipe, steps=tuple(steps)))
    alone.run("node1", "cd /etc/pve; ls qemu-server/100.conf && ! grep node3 *.cfg /etc/hosts")


@pytest.mark.tier("release")
def test_the_restore_of_a_full_tree_needs_about_the_memory_that_the_manual_says(alone):
    alone.run("node1", "mkdir -p /etc/pve/nodes/node1; head -c 1M /dev/zero | tr '\\0' x >large")
    alone.run("node1", "for name in $(seq 120); do dd if=large of=/etc/pve/$name bs=1M; done")
    alone.run("node1", f"{REMOVE_RULES}; {BACK_UP}")
    peak = "import os, sys; _, status, usage = os.wait4(os.spawnvp(os.P_NOWAIT, sys.argv[1], "
    peak += "sys.argv[1:]), 0); print(usage.ru_maxrss // 1024); sys.exit(status != 0)"
    print(peak_mib := int(alone.run("node1", f"{PYTHON} -c '{peak}' {RESTORE}").split()[-1]))
    assert peak_mib < 450


@pytest.mark.tier("release")
def test_a_move_that_is_killed_at_any_step_is_finished_by_the_next(alone):
    alone.run("node1", f"pmxcfs-ctl {RENAME}")
    moved = alone.run("node1", CONTENT)
    for step in itertools.count(1):
        alone.run("node1", f"rm -r /etc/pve/nodes; {WRITE_FILES} && rm ha/resources.cfg")
        if alone.shell("node1", f"{KILLED} {step} {RENAME}").exit_status == 0:
            break
        alone.run("node1", f"pmxcfs-ctl {RENAME}")
        assert alone.run("node1", CONTENT) == moved, step
    assert step > 10


@pytest.mark.tier("release")
def test_a_restore_that_is_killed_at_any_step_is_finished_by_the_next(alone):
    alone.run("node1", "pmxcfs-ctl cluster create demo --address 10.97.0.1")
    alone.run("node1", f"mkdir /etc/pve/nodes/node1; {REMOVE_RULES}; {BACK_UP}")
    for step in itertools.count(1):
        alone.run("node1", f"echo newer-{step} >/etc/pve/jobs.cfg")
        if alone.shell("node1", f"{KILLED} {step} restore --yes backup.tar.gz").exit_status == 0:
            break
        alone.run("node1", RESTORE)
        alone.run("node1", "grep nightly /etc/pve/jobs.cfg")
        alone.run("node1", f"grep newer-{step} /var/lib/pve-cluster/config.db.*Z")
    assert step > 5


@pytest.mark.tier("release")
def test_a_node_that_rejoins_from_an_old_backup_learns_of_a_rename(make_lab):
    lab = make_lab(3, options=Options(crypto=True))
    cook = Cook(lab)
    cook.run("node1", f"mkdir -p /etc/pve/nodes/node3/lxc; {BACK_UP}")
    cook.run("node3", ": >/etc/pve/lxc/300.conf")
    cook.carry_out(recipe_named("cluster.md", "Rename a host"))
    cook.run("node1", f"{WIPE}; systemctl start pve-cluster")
    cook.run("node1", f"{RESTORE} --rejoin")
    assert "online" in refusal(cook, "node1", "pmxcfs-ctl move-node --dead -y node4 node1")
    cook.until("node1", "grep node4 /etc/pve/.members && pmxcfs-ctl status")
    lab.down()


@pytest.mark.tier("release")
def test_a_dead_node_rejoins_and_then_becomes_the_last_one(make_lab):
    lab = make_lab(3, options=Options(crypto=True))
    cook, guests = Cook(lab), "/etc/pve/nodes/node1/qemu-server"
    cook.run("node3", f"mkdir -p {guests}; : >{guests}/100.conf; {BACK_UP}")
    assert "--rejoin" in refusal(cook, "node3", RESTORE)
    assert "not the last" in refusal(cook, "node3", f"{RESTORE} --last-node")
    cook.run("node3", f"{WIPE}; systemctl start pve-cluster")
    cook.until("node1", "echo newer >/etc/pve/notes")
    assert "an answer from node1" in refusal(cook, "node3", f"{RESTORE} --last-node")
    claim = f"{RESTORE} --last-node --reinstalled node1 --reinstalled node2"
    assert "corosync still runs" in refusal(cook, "node3", claim)
    assert "node3 answers" in refusal(cook, "node1", "pmxcfs-ctl move-node --dead -y node3 node1")
    cook.carry_out(with_any_plan(recipe_named("restore.md", "Bring a node back into its cluster")))
    cook.run("node3", "grep newer /etc/pve/notes")
    is_current = "corosync-cmapctl totem.config_version | grep '= [1-9]'"
    cook.run("node3", is_current)
    cook.run("node3", f"{WIPE}; systemctl start pve-cluster; mkdir /run/trap")
    killer = "/run/trap/corosync-cfgtool"  # it interrupts the restore before its last step
    script = "#!/bin/sh\ngrep -q restore /proc/$PPID/cmdline && kill -9 $PPID"
    cook.run("node3", f"echo '{script}' >{killer}; chmod +x {killer}")
    cook.run("node3", f"! PATH=/run/trap:$PATH {RESTORE} --rejoin && ! {is_current}")
    cook.run("node3", f"{RESTORE} --rejoin && {is_current}")

    for node in ("node1", "node2"):
        cook.run(node, "systemctl stop pve-cluster corosync; ip link set eth0 down")
    cook.run("node3", WIPE)
    assert b"nothing answers for node1 and node2" in cook.run("node3", f"{RESTORE} --last-node")
    cook.run("node3", "tar xOf backup.tar.gz etc/corosync/authkey | cmp - /etc/corosync/authkey")
    cook.run("node3", f"pmxcfs-ctl move-node --dead --yes node1 node3 || exit; {RUN_GUEST}")
    assert "guest 100 runs on this host" in refusal(cook, "node3", f"{RESTORE} --last-node")
    cook.run("node3", "ls /etc/pve/nodes/node3/qemu-server/100.conf")
    lab.down()


@pytest.mark.tier("release")
def test_a_last_node_notices_an_old_node_and_is_not_restored_a_second_time(make_lab):
    cook = Cook(lab := make_lab(2, options=Options(crypto=True)))
    for node in ("node1", "node2"):
        cook.run(node, f"mkdir -p /etc/pve/nodes/{node}; {BACK_UP}")
    cook.run("node2", "systemctl stop pve-cluster corosync")
    cook.run("node1", f"{WIPE}; {RESTORE} --last-node --reinstalled node2")
    cook.run("node2", "systemctl start corosync")
    cook.until("node1", "! pmxcfs-ctl explain >said && grep 'corosync on 10.97.0.2 lists' said")
    said = refusal(cook, "node2", f"{WIPE}; {RESTORE} --last-node")
    assert ("join it" in said, "--reinstalled" in said) == (True, False)
    lab.down()
