"""An example to copy: tests that inspect and use a three-node cluster as an operator does."""

import pytest

pytestmark = pytest.mark.tier("quick")


def test_every_node_serves_the_cluster_file_system(pmxcfs_nodes):
    for host in pmxcfs_nodes.values():
        assert host.mount_point("/etc/pve").exists
        assert host.service("pve-cluster").is_running
        assert host.socket("unix:///run/pve-cluster/status.sock").is_listening
        assert len(host.process.filter(comm="corosync")) == 1


def test_a_file_is_the_same_on_all_nodes(pmxcfs_cluster, pmxcfs_nodes):
    pmxcfs_nodes["node1"].run_expect([0], "echo 'keyboard: de' >/etc/pve/datacenter.cfg")
    pmxcfs_cluster.trees_are_equal()
    for host in pmxcfs_nodes.values():
        file = host.file("/etc/pve/datacenter.cfg")
        assert file.content_string == "keyboard: de\n"
        assert (file.user, file.group, file.mode) == ("root", "www-data", 0o640)


def test_restarted_node_catches_up(pmxcfs_cluster, pmxcfs_nodes):
    pmxcfs_nodes["node3"].run_expect([0], "systemctl stop pve-cluster")
    pmxcfs_nodes["node1"].run_expect([0], "echo 'language: de' >/etc/pve/datacenter.cfg")
    pmxcfs_nodes["node3"].run_expect([0], "systemctl start pve-cluster")
    pmxcfs_cluster.trees_are_equal()
    assert pmxcfs_nodes["node3"].file("/etc/pve/datacenter.cfg").content_string == "language: de\n"
