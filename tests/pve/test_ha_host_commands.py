"""restore and move-node under real HA, by the manual: no node is reset, no guest runs twice."""

import os
import time
from functools import partial

import pytest
from pmxcfs_lab.eventually import eventually

from tests.pve.ha_cluster import COMMAND_WITHIN_S, GUEST, running_cluster
from tests.support.machines import package_for
from tests.support.recipes import is_printed, recipe_named

pytestmark = pytest.mark.needs("root", "fuse", "pve-ha-image")

NODES = ("node1", "node2", "node3")
LONGER_THAN_THE_WATCHDOG_S = 75
ROLL_BACK = "pmxcfs-ctl restore --whole-cluster --yes /root/before.db"
TAKE_OVER = "pmxcfs-ctl move-node --dead --yes node3 node1"
EDIT = "EDITOR=\"sed -i '/cluster_name/a link_mode: active'\" pmxcfs-ctl cluster edit --dry-run"


@pytest.fixture
def cluster(tmp_path):
    """A cluster whose hosts resolve only their own names."""
    package = os.environ.get("PVE_HA_PACKAGE") or package_for("bookworm")
    with running_cluster(tmp_path, 3, package, NODES) as cluster:
        for node in NODES:
            hosts = f"127.0.0.1 localhost\n{cluster.lab.plan.address(node)} {node}.test {node}\n"
            cluster.lab.write(node, "/etc/hosts", hosts.encode())
        yield cluster


def type_steps(cluster, steps):
    def type_step(step):
        printed = cluster.run(step.node, f"exec 2>&1; {step.command}")
        assert is_printed(printed, "\n".join(step.expected)), (step, printed)

    for step in steps:
        eventually(partial(type_step, step), within_s=COMMAND_WITHIN_S * step.only_looks, every_s=3)


def refusal(cluster, node, command):
    return cluster.run(node, f"! {command} 2>&1")


def test_a_rollback_is_refused_until_ha_is_disarmed(cluster):
    guests = cluster.guests()
    cluster.run("node1", "echo old >/etc/pve/vzdump.conf")
    cluster.run("node1", "pmxcfs-db snapshot /var/lib/pve-cluster/config.db /root/before.db")
    cluster.run("node1", "echo new >/etc/pve/vzdump.conf")
    for option in ("--whole-cluster", "--rejoin", "--last-node"):
        command = ROLL_BACK.replace("--whole-cluster", option)
        assert "HA is armed" in refusal(cluster, "node1", command)
    assert "HA is active" in refusal(cluster, "node1", f"{EDIT} --yes")

    type_steps(cluster, recipe_named("recovery.md", "Disarm HA instead").steps)
    cluster.run("node1", ROLL_BACK)
    cluster.run("node2", "grep old /etc/pve/vzdump.conf")
    cluster.run("node1", f"{EDIT} --yes")
    assert "Stop its services" in refusal(cluster, "node1", command)
    cluster.run("node3", "systemctl stop pve-cluster")
    time.sleep(LONGER_THAN_THE_WATCHDOG_S)
    assert "not renewed" not in cluster.run("node1", "pmxcfs-ctl explain || true")
    cluster.run("node3", "systemctl start pve-cluster")
    cluster.lab.wait(busy=True)

    cluster.run("node1", "ha-manager crm-command arm-ha")
    cluster.wait_until_out_of_danger()
    assert "HA is armed" in refusal(cluster, "node1", ROLL_BACK)
    assert (cluster.fenced(), cluster.guests(), cluster.run_twice) == ([], guests, set())


def test_ha_finds_a_running_guest_under_its_nodes_new_name(cluster):
    guests, pid = cluster.guests(), cluster.run("node3", "cat /run/qemu-server/103.pid")
    cluster.run("node1", "ha-manager rules add node-affinity home --resources vm:103 --nodes node3")
    rename = recipe_named("cluster.md", "Rename a host")
    refusal(cluster, "node3", f"({rename.checks[0].command})")
    ha = recipe_named("recovery.md", "Stop HA first").steps
    type_steps(cluster, (*ha[: -len(NODES)], *rename.steps))
    cluster.run("node3", "pvecm updatecerts --force")
    type_steps(cluster, ha[-len(NODES) :])

    cluster.run("node1", "until ha-manager status | grep '103 (node4, started'; do sleep 5; done")
    time.sleep(LONGER_THAN_THE_WATCHDOG_S)
    assert "node3" not in cluster.run("node1", "ha-manager status; cat /etc/pve/ha/rules.cfg")
    assert "running" in cluster.run("node3", "qm status 103")
    assert cluster.run("node3", "cat /run/qemu-server/103.pid") == pid
    cluster.run("node3", "pmxcfs-ctl status")
    assert (cluster.fenced(), cluster.guests(), cluster.run_twice) == ([], guests, set())


def test_a_dead_nodes_guests_are_shared_between_ha_and_move_node(cluster):
    config = GUEST.format(folder=cluster.folder).encode()
    cluster.lab.write("node3", "/etc/pve/qemu-server/200.conf", config)
    assert "is online" in refusal(cluster, "node1", TAKE_OVER)
    cluster.lab.power_off("node3")
    cluster.lab.wait(NODES[:2], busy=True)
    assert "still holds its HA lock" in refusal(cluster, "node1", TAKE_OVER)

    said = cluster.run("node1", f"until {TAKE_OVER}; do sleep 3; done")
    assert "guest 200  node node3 -> " in said
    assert "103.conf" not in said
    cluster.run("node1", "qm start 200")
    cluster.wait_for_guests(NODES[:2])
    assert (cluster.fenced(), cluster.run_twice) == ([], set())
