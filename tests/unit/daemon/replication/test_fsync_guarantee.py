"""Majorities for fsync: sets of nodes that intersect every quorum."""

from itertools import combinations

import pytest

from pmxcfs.core.ids import NodeId
from pmxcfs.daemon.replication.fsync.guarantee import Votes


def votes(*of, others=0):
    return Votes({NodeId(number): count for number, count in enumerate(of, start=1)}, others)


@pytest.mark.parametrize(
    "case",
    [votes(1), votes(1, 1), votes(1, 1, 1), votes(3, 1, 1), votes(1, 1, 1, 1, others=1)],
    ids=str,
)
def test_every_majority_intersects_every_quorum(case):
    groups = [set(group) for size in range(1, 5) for group in combinations(case.of, size)]
    quorums = [
        group
        for group in groups
        if 2 * (sum(case.of[node] for node in group) + case.others) > case.expected
    ]
    for group in groups:
        assert case.are_majority([*group, NodeId(9)]) == (
            2 * sum(case.of[node] for node in group) > case.expected
        )
        assert not case.are_majority(group) or all(group & quorum for quorum in quorums)


def test_majority_position_is_the_highest_reached_by_a_majority():
    three = votes(1, 1, 1)
    assert not Votes().are_majority([NodeId(1)])
    assert not three.are_majority([NodeId(1), NodeId(1)])
    assert three.majority_position({NodeId(1): 9}) == -1
    assert three.majority_position({NodeId(1): 2, NodeId(2): 9, NodeId(3): 4}) == 4
    assert votes(3, 1, 1).majority_position({NodeId(1): 2, NodeId(2): 9}) == 2
