"""The manual and `explain` under real HA: no healthy node is reset, no guest runs twice."""

import json
import os
import time

import pytest
from pmxcfs_lab.eventually import eventually

from tests.pve.ha_cluster import RECOVERED_WITHIN_S, running_cluster
from tests.support.machines import package_for
from tests.support.recipes import recipes_in

pytestmark = pytest.mark.needs("root", "fuse", "pve-ha-image")

NODES = ("node1", "node2", "node3")
LONGER_THAN_THE_WATCHDOG_S = 75


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    package = os.environ.get("PVE_HA_PACKAGE") or package_for("bookworm")
    with running_cluster(tmp_path_factory.mktemp("ha"), 3, package, NODES) as cluster:
        yield cluster


def finding(cluster, node, code):
    def find():
        ended = cluster.lab.exec(node, "pmxcfs-ctl", "explain", "--json")
        said = json.loads(ended.stdout or "{}")
        kinds = ("causes", "concerns", "notices")
        findings = {each["code"]: each for kind in kinds for each in said.get(kind, ())}
        assert code in findings, (said, ended.stderr)
        print(json.dumps(findings[code], indent=1))
        return findings[code]

    return eventually(find, within_s=RECOVERED_WITHIN_S, every_s=3)


def test_a_reset_is_announced_before_and_explained_afterwards(cluster):
    cluster.run("node3", "pmxcfs-ctl status | grep 'lock renewed'")
    cluster.lab.partition("1,2", "3")
    assert "node3 has not renewed" in finding(cluster, "node1", "ha-lock-late")["sentence"]

    def is_fenced():
        assert cluster.fenced() == ["node3"]

    eventually(is_fenced, within_s=RECOVERED_WITHIN_S, every_s=1)
    cluster.lab.boot("node3")
    cluster.lab.reconnect()
    cluster.lab.wait(busy=True)
    reset = finding(cluster, "node3", "reset")
    for event in ("a link went down", "quorum was lost", "the watchdog expired"):
        assert event in reset["sentence"]
    assert any("seen by node1" in line and "does not reach" in line for line in reset["details"])
    assert (cluster.fenced(), cluster.run_twice) == (["node3"], set())


def test_a_slow_rollback_of_the_whole_cluster_resets_no_node(cluster):
    cluster.lab.fenced(clear=True)
    cluster.wait_for_guests(NODES)
    cluster.run("node1", "pmxcfs-db snapshot /var/lib/pve-cluster/config.db /root/before.db")
    guests = cluster.guests()
    (ha,) = recipes_in("recovery.md", "under HA")
    (rollback,) = recipes_in("restore.md", "in a cluster")
    starts = [step for step in ha.steps if " start " in step.command]
    for step in (*(step for step in ha.steps if step not in starts), *rollback.steps, *starts):
        if step.command.startswith("pmxcfs-ctl restore"):
            time.sleep(LONGER_THAN_THE_WATCHDOG_S)
        if step.command.startswith("pmxcfs-ctl status"):
            cluster.lab.wait(busy=True)
        cluster.run(step.node, step.command)
    time.sleep(LONGER_THAN_THE_WATCHDOG_S)
    cluster.run("node1", "pmxcfs-ctl status | grep 'lock renewed'")
    assert (cluster.fenced(), cluster.guests(), cluster.run_twice) == ([], guests, set())
