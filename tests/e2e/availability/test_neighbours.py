"""A busy or sick node with this daemon keeps no healthy node from renewing its lock.

`python -m bench.neighbours` runs the same cases with any mix of daemons.
"""

import json
import os

import pytest
from pmxcfs_lab.eventually import PATIENCE, eventually
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.disks import DiskSlow
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Capability

from bench.neighbours import (
    EVERY_S,
    HELPERS,
    NOT_RECOVERED,
    measure,
    signal_helper,
    throttled,
    write,
)

pytestmark = pytest.mark.lab_has(Capability.NAMESPACES)


def assert_renewed(lab, case, nodes, *, seconds=0, bound_s=10):
    gaps, remark = measure(lab, case, seconds)
    assert NOT_RECOVERED not in remark, gaps
    assert max(gaps[node] for node in nodes) <= bound_s * PATIENCE + EVERY_S, gaps
    lab.wait()
    lab.trees_are_equal()


def status_of(lab, node):
    return json.loads(lab.exec(node, "pmxcfs-ctl", "status", "--json").stdout)["status"]


@pytest.mark.tier("release")
@pytest.mark.needs("reference")
@pytest.mark.parametrize(
    ("case", "disk_ms"),
    [("large-files", 0), ("parallel-saves", 0), ("small-files", 0.5), ("small-files", 5)],
)
def test_c_daemons_renew_beside_a_busy_writer(make_lab, case, disk_ms):
    c_nodes = ["node2", "node3"]
    binaries = dict.fromkeys(c_nodes, os.environ["PMXCFS_REFERENCE"])
    lab = make_lab(binaries=binaries, options=Options(disk=bool(disk_ms)))
    for node in lab.plan.names if disk_ms else ():
        Active(lab).inject(DiskSlow(node, disk_ms))
    assert_renewed(lab, case, lab.plan.names, seconds=30)
    flow = status_of(lab, "node1")["flow_control"]
    assert flow["c_nodes"] == c_nodes
    assert flow["delayed"] > 0


@pytest.mark.tier("release")
def test_no_writer_is_slowed_without_a_c_daemon(pmxcfs_cluster):
    assert_renewed(pmxcfs_cluster, "large-files", pmxcfs_cluster.plan.names, seconds=2)
    flow = status_of(pmxcfs_cluster, "node1")["flow_control"]
    assert flow == {"c_nodes": [], "waiting": 0, "delayed": 0}


@pytest.mark.parametrize(
    "case", ["stopped-helpers", pytest.param("killed-helpers", marks=pytest.mark.tier("release"))]
)
def test_the_children_of_a_dead_daemon_block_neither_others_nor_its_successor(pmxcfs_cluster, case):
    lab = pmxcfs_cluster

    def children():
        return {pid for module in HELPERS for pid in signal_helper(lab, "node1", module, "0")}

    def have_started():
        assert len(children()) >= 2

    def are_replaced():
        assert not children() & earlier
        assert status_of(lab, "node1")["ipc_trouble"] is None

    eventually(have_started, within_s=30 * PATIENCE)
    earlier = children()
    assert_renewed(lab, case, ["node2"])
    eventually(are_replaced, within_s=30 * PATIENCE)


@pytest.mark.tier("release")
def test_a_slow_daemon_is_named_and_keeps_the_changes_of_a_node_that_died(make_lab):
    lab = make_lab(2, options=Options(qdevice=True))

    def is_named():
        assert "cannot keep up" in lab.logs("node1")["pmxcfs"].read_text()

    with throttled(lab, "node1", 0.01):
        write(lab, "node2", 2048, 30)
        lab.run("node2", "sh", "-c", "echo acknowledged >/etc/pve/last")
        lab.kill("node2")
        eventually(is_named, within_s=60 * PATIENCE)
    lab.wait(["node1"])
    lab.run("node1", "touch", "/etc/pve/probe")
    assert lab.run("node1", "cat", "/etc/pve/last") == b"acknowledged\n"
