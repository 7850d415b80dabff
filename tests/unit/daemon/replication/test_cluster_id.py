"""Which node of a cluster makes its id, and when."""

from random import Random

import pytest

from pmxcfs.daemon.replication.cluster_id import cluster_id_of
from tests.unit.daemon.replication.replica import ReplicaPlayer

ID = "abcdefghijklmnopq234"


def started(line):
    node = ReplicaPlayer()
    list(node.play(line))
    node.replica.application.cluster_id.random_bytes = Random(1).randbytes
    return node


def id_after(node, *lines):
    for line in (*lines, "wait 1", "back"):
        assert not any(said.startswith("keep") for said in list(node.play(line)))
    return cluster_id_of(node.replica.memdb.tree)


@pytest.mark.parametrize(
    ("group", "events", "is_made"),
    [
        ("with of 1", ["ring 1"], True),
        ("with 2", ["ring 1 2"], True),
        ("2 with 3", ["ring 2 3"], True),
        ("2 with 1", ["ring 1 2"], False),
        ("with 2", ["ring 1 2 3"], False),
        ("with 2", ["quorum off", "ring 1 2"], False),
        ("with 2", ["members 1 2 3", "ring 1 2 3"], False),
        ("with of 2", ["ring 1"], False),
        ("with 2 of 4", ["ring 1 2"], False),
        ("with 4", ["ring 1 4"], False),
    ],
)
def test_the_lowest_member_makes_it_once_most_configured_nodes_are_in_sync(group, events, is_made):
    assert bool(id_after(started(group), *events)) == is_made


@pytest.mark.parametrize("content", ["", ID[:16], ID + "a", ID.upper(), ID[1:] + "1"])
def test_an_invalid_id_is_replaced(content):
    assert id_after(
        started("with 2"), f"2: create cluster-id, cut cluster-id {content}", "ring 1 2"
    )


def test_a_failed_attempt_is_repeated_with_the_same_id():
    node = started("with 2")
    list(node.play("ring 1 2"))
    first = node.sent[-1]
    assert id_after(node, "unsent").encode() in first


def test_a_directory_in_its_place_can_be_removed():
    node = started("with 2")
    assert not id_after(node, "2: mkdir cluster-id", "ring 1 2")
    assert id_after(node, "delete cluster-id")


def test_a_node_takes_the_id_of_the_winning_tree_without_an_alarm():
    node = started("with of 1")
    assert id_after(node, "ring 1", "back")
    theirs = f"apart: create cluster-id, write cluster-id {ID}, mkdir a"
    assert id_after(node, theirs, "members 1 2", "agree") == ID
