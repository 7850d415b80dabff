"""After forced quorum under real HA, neither `explain` nor `merge` takes a guest from its node."""

import json
import os
import re
import time

import pytest

from tests.pve.ha_cluster import guest_of, running_cluster
from tests.support.machines import package_for
from tests.support.recipes import recipe_named

pytestmark = pytest.mark.needs("root", "fuse", "pve-ha-image")

NODES = ("node1", "node2", "node3")
HEALTHY = NODES[:2]
LONGER_THAN_THE_WATCHDOG_S = 75


@pytest.fixture
def cluster(tmp_path):
    """A partitioned cluster, in which HA on node3 has started the others' guests a second time."""
    package = os.environ.get("PVE_HA_PACKAGE") or package_for("bookworm")
    with running_cluster(tmp_path, 3, package, NODES) as cluster:
        cluster.lab.partition("1,2", "3")
        cluster.run("node3", "until corosync-quorumtool -s | grep 'Quorate: *No'; do sleep 1; done")
        cluster.run("node3", "corosync-quorumtool -e 1")
        cluster.wait_for_guests(["node3"])
        cluster.wait_for_guests(HEALTHY)
        yield cluster


def assert_unharmed(cluster):
    assert all(len(nodes) == 1 for nodes in cluster.guests().values()), cluster.guests()
    for node in HEALTHY:
        assert cluster.guests()[guest_of(node)] == [node]
        cluster.run(node, f"ls /etc/pve/qemu-server/{guest_of(node)}.conf")
    assert not cluster.fenced()


def test_the_recipe_that_explain_names_ends_the_split_brain(cluster):
    said = json.loads(cluster.lab.exec("node3", "pmxcfs-ctl", "explain", "--json").stdout)
    print(json.dumps(said, indent=1))
    assert said["concerns"][0]["code"] == "forced-quorum"
    choice = said["concerns"][0]["choices"][-1]
    assert "have quorum" in choice["if"]
    for step in recipe_named(choice["page"], choice["title"]).steps:
        if step.command == "systemctl stop pve-cluster":
            cluster.run("node3", "kill $(cat /run/qemu-server/*.pid)")
        cluster.run(step.node, step.command)
    cluster.lab.reconnect()
    cluster.lab.wait(busy=True)
    time.sleep(LONGER_THAN_THE_WATCHDOG_S)
    assert_unharmed(cluster)
    cluster.run("node3", "pmxcfs-ctl explain")


def test_merge_leaves_the_guests_where_they_run(cluster):
    cluster.run("node3", "systemctl stop pve-ha-lrm; systemctl stop pve-ha-crm")
    cluster.run("node3", "kill $(cat /run/qemu-server/*.pid)")
    cluster.run("node1", "for change in $(seq 1000); do echo wins >/etc/pve/notes; done")
    cluster.lab.reconnect()
    cluster.run("node3", "until pmxcfs-ctl explain | grep 'ctl merge'; do sleep 1; done")
    merge = cluster.lab.exec("node3", "pmxcfs-ctl", "merge", "--yes")
    assert merge.exit_status == 1
    assert re.search(rb"guests? 101( and 102)? is managed by HA", merge.stdout)
    assert_unharmed(cluster)
