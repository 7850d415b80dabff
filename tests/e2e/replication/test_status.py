"""Members, published values and the cluster log across partitions, crashes and restarts."""

import json
import time

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.provider import Capability, Service

from tests.e2e.nodes import end, tell

WITHIN_S = 30.0


def shown(node, name):
    """Return the parsed content of a status file."""
    return json.loads(node.run("cat %s", f"/etc/pve/{name}").stdout)


def online(node):
    """Return the names of the nodes that a node shows as online."""
    listed = shown(node, ".members")["nodelist"]
    return {name for name, entry in listed.items() if entry["online"]}


def starts(node):
    """Return the node and pid of each daemon start in a node's cluster log, newest first."""
    return [(entry["node"], entry["pid"]) for entry in shown(node, ".clusterlog")["data"]]


def wait_for_online(nodes, expected):
    def check():
        assert {name: online(nodes[name]) for name in expected} == expected

    eventually(check, within_s=WITHIN_S)


def wait_for_equal_logs(nodes):
    def check():
        texts = [node.run("cat /etc/pve/.clusterlog").stdout for node in nodes.values()]
        assert len(set(texts)) == 1

    eventually(check, within_s=WITHIN_S)
    return starts(nodes["node1"])


def test_published_values_metrics_and_log_entries_are_equal_on_all_nodes(lab, nodes):
    """A management client on each node publishes a value, a metric and a log entry."""
    now_s = str(int(time.time()))
    for name in lab.plan.names:
        tell(lab, name, "set", "kv/told", f"by {name}")
        tell(lab, name, "set", f"rrd/pve2-vm/{name}", f"{now_s}:2:U")
        tell(lab, name, "log", f"said on {name}")
    metrics = {f"pve2-vm/{name}:{now_s}:2:U" for name in nodes}

    def check():
        for node in nodes.values():
            values = shown(node, ".version")["kvstore"]
            told_keys = {name: values.get(name, {}).get("kv/told") for name in nodes}
            assert told_keys == dict.fromkeys(nodes, 0)
            assert metrics <= set(node.run("cat /etc/pve/.rrd").stdout.rstrip("\0").split("\n"))
            entries = shown(node, ".clusterlog")["data"]
            told = {(entry["node"], entry["msg"]) for entry in entries}
            assert {(name, f"said on {name}") for name in nodes} <= told

    eventually(check, within_s=WITHIN_S)
    wait_for_equal_logs(nodes)


def test_every_node_shows_every_nodes_address(lab, nodes):
    expected = {
        node.name: {"id": node.node_id, "online": 1, "ip": lab.plan.address(node.name)}
        for node in lab.plan.nodes
    }

    def check():
        for node in nodes.values():
            assert shown(node, ".members")["nodelist"] == expected

    eventually(check, within_s=WITHIN_S)
    lab.trees_are_equal()


def test_both_sides_of_a_partition_show_each_other_offline(lab, nodes):
    everybody = set(lab.plan.names)
    lab.partition("node3", wait=False)
    most = {"node1", "node2"}
    wait_for_online(nodes, {"node1": most, "node2": most, "node3": {"node3"}})
    lab.reconnect()
    wait_for_online(nodes, dict.fromkeys(lab.plan.names, everybody))
    lab.trees_are_equal()


@pytest.mark.parametrize("how", ["kill", "stop"])
def test_stopped_daemon_is_offline_and_its_restart_is_logged_on_all_nodes(lab, nodes, how):
    before = wait_for_equal_logs(nodes)
    if how == "kill":
        lab.kill("node2")
    else:
        end(lab, "node2")
    wait_for_online(nodes, {"node1": {"node1", "node3"}, "node3": {"node1", "node3"}})
    assert starts(nodes["node1"]) == before
    lab.start("node2")
    lab.wait()
    after = wait_for_equal_logs(nodes)
    assert len(after) == len(before) + 1
    assert after[0][0] == "node2"
    lab.trees_are_equal()


def test_restarts_within_one_second_are_all_logged(lab, nodes):
    """The log entries have different ids, even if their timestamps are equal."""
    before = wait_for_equal_logs(nodes)
    for _ in range(3):
        lab.kill("node3")
        lab.start("node3")
        lab.wait()
    assert len(wait_for_equal_logs(nodes)) == len(before) + 3
    lab.trees_are_equal()


@pytest.mark.lab_has(Capability.NAMESPACES)
def test_unresolvable_host_gets_its_address_from_corosync_conf(lab, nodes, mixture):
    """On a new Debian the host's name only has a loopback address. The C daemon refuses that."""
    name = mixture.ours[-1]
    address = shown(nodes[name], ".members")["nodelist"][name]["ip"]
    end(lab, name, [Service.PMXCFS])
    hosts = nodes[name].file("/etc/hosts").content
    others = b"".join(line for line in hosts.splitlines(keepends=True) if name.encode() not in line)
    write_hosts = ["sh", "-c", "cat > /etc/hosts"]
    lab.exec(name, *write_hosts, stdin=others)
    try:
        lab.start(name)
        lab.wait()
        assert shown(nodes[name], ".members")["nodelist"][name]["ip"] == address
    finally:
        lab.exec(name, *write_hosts, stdin=hosts)
    lab.trees_are_equal()
