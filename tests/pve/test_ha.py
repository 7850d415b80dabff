"""Our daemon and the C daemon under Proxmox's CRM, LRM and watchdog-mux, with real fencing.

CONTRIBUTING.md describes PVE_HA_IMAGE and PVE_HA_PACKAGE. Each run leaves its outcome, timeline and
logs in build/ha/DAEMONS/CASE. Ours are compared with the C daemon's latest outcome there.
"""

import json
import os
import shutil
import time
from pathlib import Path

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.providers.machines.images import store

from tests.pve.ha_cases import CASES, SICK
from tests.pve.ha_cluster import running_cluster
from tests.support.machines import REPOSITORY, booted, package_for

pytestmark = pytest.mark.needs("root", "fuse", "pve-ha-image")

RESULTS = REPOSITORY / "build" / "ha"

OUR_NODES_IF_MIXED = {
    "stalled_disk": ["node2", SICK],
    "isolated_node": ["node2", SICK],
    "busy_writer": [SICK],
}


@pytest.fixture(scope="module")
def package():
    if path := os.environ.get("PVE_HA_PACKAGE"):
        return Path(path)
    with booted(store.find(os.environ["PVE_HA_IMAGE"], print)) as [machine]:
        release = machine.run(". /etc/os-release && echo $VERSION_CODENAME")
    return package_for(release)


def play(name, daemons, package=None, our_nodes=()):
    """Run a case on a new cluster, check what holds for any daemon, and return the outcome."""
    case, folder = CASES[name], RESULTS / daemons / name
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    with running_cluster(folder, case.node_count, package, our_nodes, **case.options) as cluster:
        assert not cluster.fenced(), "a node was fenced before the fault"
        began_s = time.time()
        cluster.note(f"begin {name}")
        case.play(cluster)
        cluster.wait_until_out_of_danger()
        cluster.wait_for_guests(cluster.nodes)
        gaps_s = {node: cluster.longest_gap_s(node, began_s) for node in cluster.survivors()}
        outcome = {"fenced": cluster.fenced(), "longest_gaps_s": gaps_s, "guests": cluster.guests()}
        cluster.note(f"end {outcome}")
        cluster.lab.wait(busy=True)
    assert not cluster.run_twice
    if case.must_fence:
        assert case.sick in outcome["fenced"]
    (folder / "outcome.json").write_text(json.dumps(outcome) + "\n")
    return outcome


def assert_no_needless_fencing(name, outcome):
    case = CASES[name]
    assert set(outcome["fenced"]) <= ({case.sick} if case.may_fence else set())
    if outcome["fenced"] and not case.must_fence:
        recorded = RESULTS / "c" / name / "outcome.json"
        with_c = json.loads(recorded.read_text()) if recorded.exists() else play(name, "c")
        assert case.sick in with_c["fenced"]


@pytest.mark.parametrize("name", CASES)
def test_the_c_daemon_ends_with_each_guest_running_once(name):
    assert all(len(nodes) == 1 for nodes in play(name, "c")["guests"].values())


@pytest.mark.parametrize("name", CASES)
def test_ours_gets_no_node_fenced_that_is_healthy_or_that_c_keeps_up(name, package):
    case = CASES[name]
    nodes = [] if case.starts_with_c else [f"node{n + 1}" for n in range(case.node_count)]
    assert_no_needless_fencing(name, play(name, "ours", package, nodes))


@pytest.mark.parametrize("name", OUR_NODES_IF_MIXED)
def test_a_healthy_c_node_in_a_mixed_cluster_causes_no_fencing(name, package):
    assert_no_needless_fencing(name, play(name, "mixed", package, OUR_NODES_IF_MIXED[name]))


def test_a_guest_that_runs_twice_is_noticed(tmp_path):
    def check():
        assert cluster.run_twice == {"102"}

    with running_cluster(tmp_path, 2, None, ()) as cluster:
        cluster.run("node1", "ha-manager remove vm:102")
        cluster.run("node1", "while grep vm:102 /etc/pve/ha/manager_status; do sleep 1; done")
        cluster.run("node1", "cd /etc/pve/nodes; mv node2/qemu-server/102.conf node1/qemu-server")
        cluster.run("node1", "qm start 102")
        eventually(check, within_s=60, every_s=1)
