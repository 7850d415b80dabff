"""Tests backup_config.py on a real cluster. The nodes see this folder, and tmp_path too."""

import tarfile
from pathlib import Path

import pytest
from pmxcfs_lab import wait_until

SCRIPT = str(Path(__file__).with_name("backup_config.py"))


@pytest.fixture
def archive(tmp_path):
    return tmp_path / "backup.tar.gz"


def back_up(node, archive):
    return node.run("python3 %s %s", SCRIPT, str(archive))


def set_keyboard(node, layout):
    node.run_expect([0], "echo keyboard: %s >/etc/pve/datacenter.cfg", layout)


def keyboard_in(archive):
    with tarfile.open(archive) as tar:
        return tar.extractfile("datacenter.cfg").read().decode().split()[1]


def test_a_node_without_quorum_keeps_the_last_good_backup(pmxcfs_cluster, pmxcfs_nodes, archive):
    set_keyboard(pmxcfs_nodes["node1"], "de")
    wait_until(lambda: pmxcfs_nodes["node3"].run("grep de /etc/pve/datacenter.cfg").succeeded)
    assert back_up(pmxcfs_nodes["node3"], archive).succeeded
    good = archive.read_bytes()

    with pmxcfs_cluster.fault("isolate", node=3):
        refused = back_up(pmxcfs_nodes["node3"], archive)

    assert refused.rc == 75
    assert "no quorum" in refused.stderr
    assert archive.read_bytes() == good


def test_backup_after_rejoin_includes_missed_changes(pmxcfs_cluster, pmxcfs_nodes, archive):
    with pmxcfs_cluster.fault("kill", node=3):
        set_keyboard(pmxcfs_nodes["node1"], "fr")
        assert "not running" in back_up(pmxcfs_nodes["node3"], archive).stderr

    assert back_up(pmxcfs_nodes["node3"], archive).succeeded
    assert keyboard_in(archive) == "fr"


def test_a_node_with_a_damaged_database_is_saved_once_it_has_recovered(
    pmxcfs_cluster, pmxcfs_nodes, archive
):
    set_keyboard(pmxcfs_nodes["node1"], "it")
    pmxcfs_cluster.fault("damaged_database", node=3, how="truncated")
    assert "not running" in back_up(pmxcfs_nodes["node3"], archive).stderr

    pmxcfs_cluster.recover("node3")

    assert back_up(pmxcfs_nodes["node3"], archive).succeeded
    assert keyboard_in(archive) == "it"


def test_the_database_of_a_dead_cluster_can_be_saved_on_another_host(
    pmxcfs_cluster, pmxcfs_nodes, pmxcfs_clusters, archive, tmp_path
):
    set_keyboard(pmxcfs_nodes["node1"], "es")
    pmxcfs_cluster.kill("1,2,3")
    copy = pmxcfs_cluster.snapshot("node1", tmp_path / "config.db")

    rescue = pmxcfs_clusters.make(nodes=1, local=True, databases={"node1": copy})

    rescue.run("node1", "python3", SCRIPT, archive)
    assert keyboard_in(archive) == "es"
