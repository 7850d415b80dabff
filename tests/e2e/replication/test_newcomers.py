"""A host joins a cluster manually while its corosync still runs Debian's sample configuration."""

from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.plan import Options

from tests.e2e.recipes import Cook

WITHIN_S = 30.0
CONF = """\
totem {{
  version: 2
  cluster_name: demo
  config_version: {version}
  crypto_cipher: none
  crypto_hash: none
}}
nodelist {{
{nodes}}}
quorum {{
  provider: corosync_votequorum
}}
"""


def conf(version, *numbers):
    node = "  node {{\n    name: node{0}\n    nodeid: {0}\n    ring0_addr: 10.97.0.{0}\n  }}\n"
    return CONF.format(version=version, nodes="".join(node.format(each) for each in numbers))


def write(lab, node, path, text):
    ended = lab.exec(node, "sh", "-c", 'cat >"$1"', "sh", path, stdin=text.encode())
    return ended.exit_status


def test_newcomer_tree_never_replaces_the_cluster_tree(make_lab):
    lab = make_lab(2, options=Options(sample=True))
    cook = Cook(lab)
    one, two = "node1", "node2"
    # The second host has been used before, in the single-node cluster of Debian's sample
    # configuration.
    cook.run(two, "echo 10.97.0.2 node2 >/etc/hosts")
    cook.run(two, "cp /etc/corosync/corosync.conf /etc/pve/ && systemctl restart pve-cluster")
    cook.until(two, "touch /etc/pve/worthless", within_s=WITHIN_S)
    cook.run(two, "for i in $(seq 50); do echo $i >/etc/pve/worthless; done")
    assert write(lab, one, "/etc/pve/corosync.conf", conf(1, 1)) == 0
    cook.run(one, "cp /etc/pve/corosync.conf /etc/corosync/")
    cook.run(one, "systemctl restart corosync pve-cluster")
    cook.until(one, "echo kept >/etc/pve/precious", within_s=WITHIN_S)

    assert write(lab, one, "/etc/pve/corosync.conf", conf(2, 1, 2)) == 0
    assert write(lab, two, "/etc/corosync/corosync.conf", conf(2, 1, 2)) == 0
    # corosync is already running.
    cook.run(two, "systemctl start corosync; systemctl restart pve-cluster")
    cook.run(two, "systemctl restart corosync")

    def check():
        for node in (one, two):
            assert cook.run(node, "cat /etc/pve/precious") == b"kept\n"
            assert b"worthless" not in cook.run(node, "ls /etc/pve")
            cook.run(node, f"touch /etc/pve/by-{node}")

    eventually(check, within_s=WITHIN_S)
    assert b"config.db.lost-" in cook.run(two, "ls /var/lib/pve-cluster")


def test_node_with_new_database_is_read_only_and_names_the_awaited_node(make_lab):
    lab = make_lab(2, options=Options(sample=True))
    cook = Cook(lab)
    cook.run("node2", "systemctl stop pve-cluster && rm /var/lib/pve-cluster/config.db*")
    assert write(lab, "node2", "/etc/corosync/corosync.conf", conf(2, 1, 2)) == 0
    cook.run("node2", "systemctl start pve-cluster")

    def check():
        text = cook.shell("node2", "pmxcfs-ctl explain").stdout.decode()
        assert "new in its cluster, and is waiting to receive the files from node1" in text, text
        assert "corosync is running with a different node list" in text

    eventually(check, within_s=WITHIN_S)
    assert cook.shell("node2", "touch /etc/pve/too-early").exit_status != 0
