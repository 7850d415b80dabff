"""Parsing the cluster's description from the keys of the configuration map (cmap)."""

import pytest

from pmxcfs.core.ids import NodeId
from pmxcfs.daemon.corosync.cmap import cluster_info
from pmxcfs.daemon.status.state import ClusterInfo, ClusterNode

NAMED = {"totem.cluster_name": "testing", "totem.config_version": 3}


def nodes(keys):
    prefixed = {f"nodelist.node.{key.replace('_', '.', 1)}": value for key, value in keys.items()}
    info = cluster_info({**NAMED, **prefixed})
    return [(node.node_id, node.name) for node in info.nodes]


def test_cluster_info_has_name_version_and_nodes():
    info = cluster_info(
        {
            **NAMED,
            "nodelist.node.0.nodeid": 1,
            "nodelist.node.0.name": "one",
            "nodelist.node.0.quorum_votes": 1,
        }
    )
    assert info == ClusterInfo("testing", 3, (ClusterNode(NodeId(1), "one"),))


@pytest.mark.parametrize(
    ("keys", "found"),
    [
        ({"0_nodeid": 1, "0_ring0_addr": "10.0.0.1"}, [(1, "10.0.0.1")]),
        ({"0_nodeid": 1, "0_ring0_addr": "10.0.0.1", "0_name": "one"}, [(1, "one")]),
        ({"0_nodeid": 0, "0_name": "none", "1_nodeid": 2, "2_name": "three"}, []),
        ({"10_nodeid": 1, "10_name": "later", "2_nodeid": 1, "2_name": "earlier"}, [(1, "later")]),
        (
            {"0_nodeid": 2, "0_name": "two", "1_nodeid": 1, "1_name": "one"},
            [(1, "one"), (2, "two")],
        ),
    ],
    ids=["no name", "name and address", "no id or name", "one id twice", "another order"],
)
def test_nodes_with_an_id_are_listed_in_id_order(keys, found):
    assert nodes(keys) == found


def test_a_missing_version_is_zero():
    info = cluster_info({"totem.cluster_name": "testing"})
    assert info.config_version == 0


def test_ring_timeout_is_token_plus_consensus():
    timeouts = {"runtime.config.totem.token": 14_050, "runtime.config.totem.consensus": 16_860}
    info = cluster_info({"totem.cluster_name": "testing", **timeouts})
    assert info.ring_s == 30.91


def test_no_cluster_info_without_a_cluster_name():
    assert cluster_info({"totem.config_version": 3}) is None


def other_votes(*node_votes, **quorum):
    """Return the votes that belong to no node; ``__`` in a key stands for a dot."""
    keys = {f"quorum.{key.replace('__', '.')}": value for key, value in quorum.items()}
    for place, votes in enumerate(node_votes):
        keys[f"nodelist.node.{place}.nodeid"] = place + 1
        keys[f"nodelist.node.{place}.name"] = f"node{place + 1}"
        keys[f"nodelist.node.{place}.quorum_votes"] = votes
    info = cluster_info({**NAMED, **keys})
    return info.other_votes


def test_qdevice_votes_count_as_other_votes():
    assert other_votes(1, 1) == 0
    assert other_votes(1, 1, device__model="net", device__votes=1) == 1
    assert other_votes(1, 1, 1, device__model="net") == 2
    assert other_votes(1, 1, device__votes=1) == 0, "without a model there is no device"


def test_expected_votes_count_only_above_the_configured_total():
    assert other_votes(1, 1, 1, expected_votes=5) == 2
    assert other_votes(1, 1, 1, expected_votes=2) == 0
    assert other_votes(2, 1, 1, expected_votes=4) == 0
    assert other_votes(1, 1, device__model="net", device__votes=1, expected_votes=3) == 1
