"""The playbook runs over ssh on three machines with systemd, during a partition and after it."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.pmxcfs(image="debian")

NODES = ("node1", "node2", "node3")


def play(inventory, reason):
    playbook = [sys.executable, "-m", "ansible", "playbook", "rolling-restart.yml"]
    return subprocess.run(
        [*playbook, "--inventory", inventory, "--extra-vars", f"reason={reason}"],
        cwd=Path(__file__).parent,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=600,
    )


def daemons(cluster):
    show = ("systemctl", "show", "--value", "--property=MainPID", "pve-cluster")
    return {node: cluster.run(node, *show) for node in NODES}


def restarted_since(cluster, before):
    return [node for node, pid in daemons(cluster).items() if pid != before[node]]


def records(cluster, node):
    return cluster.run(node, "sh", "-c", "cat /etc/pve/restarted-*").decode().split()


def test_a_node_without_quorum_is_left_alone_until_the_partition_heals(
    pmxcfs_cluster, pmxcfs_inventory
):
    cluster = pmxcfs_cluster
    with cluster.fault("isolate", node=3):
        cluster.wait_for_quorum_loss("node3")
        cluster.wait("1,2")
        before = daemons(cluster)

        result = play(pmxcfs_inventory, "partitioned")

        assert result.returncode == 2, result.stdout
        assert "node3 has no quorum" in result.stdout
        assert restarted_since(cluster, before) == ["node1", "node2"]

    assert records(cluster, "node3") == ["partitioned"] * 2
    before = daemons(cluster)

    result = play(pmxcfs_inventory, "healed")

    assert result.returncode == 0, result.stdout
    assert restarted_since(cluster, before) == list(NODES)
    cluster.trees_are_equal()
    assert records(cluster, "node1") == ["healed"] * 3
