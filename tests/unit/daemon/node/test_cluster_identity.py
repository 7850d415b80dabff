"""Which configurations describe the same cluster, and when a node may join with its tree."""

import pytest

from pmxcfs.core.corosync_conf.identity import Cluster, cluster_of
from pmxcfs.core.corosync_conf.parser import Host
from pmxcfs.daemon.node.cluster_identity import JoinDecision, decide_join

ONE, TWO = Host("node1", 1, ("10.97.0.1",)), Host("node2", 2, ("10.97.0.2",))
DEMO = Cluster("demo", frozenset({ONE, TWO}))
SAMPLE = Cluster("debian", frozenset({Host("node1", 1, ("127.0.0.1",))}))
MOVED = frozenset({Host("node1", 1, ("10.50.0.1",)), Host("node2", 2, ("10.50.0.2",))})


@pytest.mark.parametrize(
    "later",
    [
        Cluster("renamed", DEMO.hosts),
        Cluster("demo", MOVED),
        Cluster("demo", DEMO.hosts | {Host("node3", 3, ("10.97.0.3",))}),
        Cluster("demo", frozenset({TWO})),
        Cluster("demo", DEMO.hosts, uuid="a"),
    ],
    ids=["another name", "other addresses", "a host more", "a host less", "now with a UUID"],
)
def test_cluster_identity_survives_configuration_changes(later):
    assert not DEMO.is_different_from(later)
    assert not later.is_different_from(DEMO)
    assert decide_join(DEMO, later, Cluster(later.name, later.hosts)) is JoinDecision.JOIN


@pytest.mark.parametrize(
    "other",
    [
        SAMPLE,
        Cluster("debian", SAMPLE.hosts, uuid="a"),
        Cluster("other", MOVED),
        Cluster("demo", frozenset({Host("node2", 1, ("10.97.0.2",))})),
        Cluster("demo", frozenset({Host("node2", 1, ("10.97.0.2",))}), uuid="a"),
    ],
    ids=["Debian's sample", "a sample with a UUID", "no host in common", "made twice", "with UUID"],
)
def test_tree_of_another_cluster_is_reset_before_joining(other):
    assert decide_join(other, DEMO, DEMO) is JoinDecision.RESET
    assert decide_join(other, other, DEMO) is JoinDecision.WAIT


def test_uuid_distinguishes_clusters_with_the_same_name():
    hosts = frozenset({Host("node9", 1, ("10.97.0.9",))})
    ours, theirs = Cluster("demo", DEMO.hosts, uuid="a"), Cluster("demo", hosts, uuid="b")
    assert ours.is_different_from(theirs)
    assert not ours.is_different_from(Cluster("new", hosts, uuid="a"))


def test_the_sample_cluster_gives_no_quorum_to_the_tree_of_a_real_one():
    assert decide_join(DEMO, DEMO, SAMPLE) is JoinDecision.WAIT
    assert decide_join(SAMPLE, SAMPLE, SAMPLE) is JoinDecision.JOIN


def test_configuration_without_nodes_describes_no_cluster():
    assert cluster_of(b"totem {\n  version: 2\n}\n") is None
    assert cluster_of(b"totem {") is None
