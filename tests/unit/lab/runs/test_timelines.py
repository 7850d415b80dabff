"""Observed node states as time intervals."""

import pytest
from pmxcfs_lab.runs.run_format import Observation
from pmxcfs_lab.runs.run_statistics import NO_ANSWER, SYNCED, condition, health_intervals

UP = {"corosync": True, "pmxcfs": True}


def seen(t, members=(1, 2), node="node1"):
    return Observation(t, node, members, True, "synced", 1, int(t), UP)


@pytest.mark.parametrize(
    ("quorate", "sync", "up", "expected"),
    [
        (True, "synced", UP, SYNCED),
        (True, None, UP, SYNCED),
        (True, "update", UP, "synchronising"),
        (False, "synced", UP, "no quorum"),
        (None, None, UP, "no quorum"),
        (None, None, {"corosync": True, "pmxcfs": False}, "pmxcfs down"),
        (True, "synced", {"corosync": False, "pmxcfs": True}, "corosync down"),
    ],
)
def test_node_condition_is_its_worst_observed_state(quorate, sync, up, expected):
    assert condition(Observation(0.0, "node1", (), quorate, sync, None, None, up)) == expected


def test_consecutive_equal_observations_form_one_interval():
    found = health_intervals(
        [seen(0.0), seen(0.5), seen(1.0), seen(1.5, (1,)), seen(2.0, (1,))], 2.0
    )
    assert [(s.began_s, s.ended_s, s.members) for s in found] == [
        (0.0, 1.5, "1 2"),
        (1.5, 2.0, "1"),
    ]


def test_long_gap_between_observations_is_shown_as_unseen():
    found = health_intervals([seen(6.0), seen(6.5), seen(30.0), seen(30.5)], 50.0)
    assert [(s.began_s, s.ended_s) for s in found if s.condition == NO_ANSWER] == [
        (0.0, 6.0),
        (6.5, 30.0),
        (30.5, 50.0),
    ]
