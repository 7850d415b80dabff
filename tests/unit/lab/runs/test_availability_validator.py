"""Which times without a lock renewal the validator `renewals` reports, and which it excuses."""

import pytest
from pmxcfs_lab.runs.run_format import Observation

from tests.unit.lab.runs.handmade_run import Story


def outage(began_s, ended_s, ring=lambda _: "1.a", errno="EBUSY", sync_of_node3="synced"):
    """Return a run in which node1 tries each second, and fails between these times."""
    story = Story()
    for t in range(100):
        result = {"outcome": "fail", "errno": errno} if began_s < t < ended_s else {}
        story.call("renew", "lock", t, t, value="1.0", **result)
        for node, sync in (("node1", "synced"), ("node3", sync_of_node3)):
            seen = {"quorate": True, "sync": sync, "up": {"pmxcfs": True}, "ring": ring(t)}
            story.looks.append(Observation(t, node, **seen))
    return story


def test_the_bound_is_ten_seconds_plus_the_pause_of_the_client():
    assert outage(20, 31).violations("renewals") == []
    assert "node1 did not renew its lock for 12.0 s" in outage(20, 32).complaint("renewals")


@pytest.mark.parametrize("name", ["renew", "ha-status"])
def test_a_call_that_never_returns_is_reported(name):
    story = outage(0, 0)
    story.call(name, "lock", 100, float("inf"), outcome="unanswered")
    assert "201.0 s" in story.complaint("renewals")


@pytest.mark.parametrize(
    ("name", "fields", "is_excused"),
    [
        ("disk_stall", {"node": "node3"}, False),
        ("disk_stall", {"node": "node1"}, False),
        ("disk_full", {"node": "node3"}, False),
        ("disk_full", {"node": "node1"}, True),
        ("kill", {"node": "node3", "service": "pmxcfs"}, False),
        ("kill", {"node": "node1", "service": "pmxcfs"}, True),
        ("hang", {"node": "node3", "service": "pmxcfs"}, True),
        ("flap", {"one": ["node1"]}, False),
        ("link_quality", {"loss": 0.2}, True),
    ],
)
def test_only_some_faults_excuse_an_outage_and_only_while_they_last(name, fields, is_excused):
    during, beyond = outage(20, 55), outage(20, 70)
    for story in (during, beyond):
        story.fault(20, 50, name, **fields)
    assert during.finding("renewals").excused == is_excused
    assert len(during.violations("renewals")) == (not is_excused)
    assert "50.0 s" in beyond.complaint("renewals")


def test_the_time_counts_from_the_return_of_corosyncs_quorum():
    def ring(t):
        return "1.a" if t < 25 else None if t < 50 else "1.b"

    assert outage(20, 58, ring).violations("renewals") == []
    assert "stable for 24.0 s" in outage(20, 74, ring).complaint("renewals")


def test_a_sick_c_daemon_may_stop_the_others():
    story = outage(20, 50, sync_of_node3=None)
    story.fault(20, 50, "disk_stall", node="node3")
    assert story.violations("renewals") == []


def test_a_healthy_c_daemon_has_the_same_bound():
    story = outage(0, 0, sync_of_node3=None)
    for t in (20, 50):
        story.call("renew", "lock3", t, t, client="c3", node="node3", value="1.0")
    assert "node3 did not renew its lock for 30.0 s" in story.complaint("renewals")


def test_a_daemon_that_once_reports_no_state_is_not_taken_for_the_c_daemon():
    story = outage(20, 50)
    story.fault(20, 50, "disk_stall", node="node3")
    story.look(50, "node3", sync=None)
    assert "30.0 s" in story.complaint("renewals")


def test_a_lock_may_only_vanish_where_a_change_may():
    story = outage(20, 90, errno="ENOENT")
    assert "70.0 s" in story.complaint("renewals")
    story.fault(19, 21, "power_off", nodes=story.names)
    assert story.violations("renewals") == []
