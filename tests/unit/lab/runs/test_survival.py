"""The validator of durability: violations, and excused losses."""

import hashlib

from pmxcfs_lab.runs import text

from tests.unit.lab.runs.handmade_run import Story


def test_last_acknowledged_write_must_survive(story):
    first, last = story.update(1, 1.0), story.update(2, 2.0)
    story.ends_with(last)
    assert story.finding("survival").examined == 1
    assert story.violations("survival") == []
    story.ends_with(first)
    assert "at 0:02.0 to /etc/pve/f was acknowledged" in story.complaint("survival")


def test_write_missing_on_one_node_is_a_violation_that_names_the_node(story):
    story.ends_with(story.update(1, 1.0), "node1", "node3")
    assert "nothing at that path on node2" in story.complaint("survival")


def test_later_write_with_unknown_outcome_may_be_final(story):
    story.update(1, 1.0)
    story.ends_with(story.update(2, 2.0, outcome="unknown"))
    assert story.violations("survival") == []


def test_earlier_write_with_unknown_outcome_may_not_be_final(story):
    unknown = story.update(1, 1.0, outcome="unknown")
    story.update(2, 2.0)
    story.ends_with(unknown)
    assert len(story.violations("survival")) == 1


def test_write_acknowledged_while_isolated_may_be_lost_unless_fsynced(story):
    shared = story.update(1, 1.0)
    story.keeps(story.update(2, 10.5))
    story.fault(10.0, 20.0, "isolate", node="node1")
    story.ends_with(shared)
    assert story.violations("survival") == []
    assert story.finding("survival").excused == 1
    story.call("fsync", "folder", 10.7, 10.8)
    assert "at 0:10.5 to /etc/pve/f was fsynced" in story.complaint("survival")


def test_fsync_after_rejoin_does_not_cover_dropped_writes(story):
    story.keeps(story.update(1, 10.5))
    story.fault(10.0, 20.0, "isolate", node="node1")
    story.call("fsync", "folder", 24.0, 24.1)
    assert story.violations("survival") == []


def test_write_acknowledged_just_before_isolation_may_be_lost(story):
    story.keeps(story.update(1, 9.5))
    story.fault(10.0, 20.0, "isolate", node="node1")
    assert story.violations("survival") == []


def test_majority_side_of_a_partition_may_lose_nothing():
    for fault, fields in (
        ("isolate", {"node": "node3"}),
        ("halves", {"one": ["node3"]}),
        ("partition", {"groups": [["node1", "node2"], ["node3"]]}),
    ):
        story = Story()
        story.update(1, 10.5)
        story.fault(10.0, 20.0, fault, **fields)
        assert len(story.violations("survival")) == 1, fault


def test_writes_may_be_lost_if_no_side_has_a_majority(story):
    story.keeps(story.update(1, 10.5))
    story.fault(10.0, 20.0, "partition", groups=[["node1"], ["node2"], ["node3"]])
    assert story.violations("survival") == []


def test_daemon_kill_does_not_excuse_a_lost_write(story):
    story.update(1, 9.8)
    story.fault(10.0, 20.0, "kill", node="node1", service="pmxcfs")
    assert len(story.violations("survival")) == 1


def test_corosync_kill_excuses_loss_of_the_last_writes(story):
    story.keeps(story.update(1, 9.8))
    story.fault(10.0, 20.0, "kill", node="node1", service="corosync")
    assert story.violations("survival") == []


def test_write_shortly_before_observed_quorum_loss_may_be_lost(story):
    story.keeps(story.update(1, 8.0))
    for t in (9.0, 14.0):
        story.look(t, "node1")
    story.look(12.0, "node1", quorate=False)
    story.looks.sort(key=lambda look: look.t)
    assert story.violations("survival") == []


def test_writes_after_a_fault_may_be_lost_until_the_node_is_seen_in_sync(story):
    story.fault(10.0, 20.0, "isolate", node="node1")
    story.look(21.0, "node1", sync="update")
    story.look(22.0, "node1")
    story.keeps(story.update(1, 21.5))
    assert story.violations("survival") == []
    story.update(2, 23.0)
    assert len(story.violations("survival")) == 1


def test_only_fsynced_writes_must_survive_cluster_wide_power_loss(story):
    story.update(1, 1.0)
    story.fault(100.0, 110.0, "power_off", nodes=["node1", "node2", "node3"])
    assert story.violations("survival") == []
    story.call("fsync", "folder", 1.2, 1.3)
    assert len(story.violations("survival")) == 1


def test_power_loss_between_two_status_samples_excuses_only_earlier_writes(story):
    story.fault(10.0, 40.0, "stale_winner", node="node2", way="power_of_others")
    story.update(1, 20.0)
    assert len(story.violations("survival")) == 1
    story.call("update", "g", 21.0, 21.1, outcome="unknown", errno="ENOTCONN")
    assert story.violations("survival") == []
    story.update(2, 25.0)
    assert len(story.violations("survival")) == 1


def test_writes_of_a_node_forced_into_local_mode_may_be_lost(story):
    story.keeps(story.update(1, 10.5))
    story.call("fsync", "folder", 10.7, 10.8)
    story.fault(10.0, 20.0, "edit_alone", node="node1", files=1)
    assert story.violations("survival") == []


def test_violation_names_the_kept_tree_that_has_the_lost_write(story):
    token = story.update(1, 1.0)
    digest = hashlib.sha256(text.content(token)).hexdigest()
    story.kept["node2"] = {"config.db.lost-1": {"f": digest}}
    assert "node2 has that write in the kept tree config.db.lost-1" in story.complaint("survival")


def test_excusable_loss_must_be_in_a_kept_tree_and_reported_by_all_nodes(story):
    token = story.update(1, 10.5)
    story.call("fsync", "folder", 10.7, 10.8)
    story.fault(10.0, 20.0, "stale_winner", node="node2", way="late_daemons")
    assert "was fsynced" in story.complaint("survival")
    story.keeps(token)
    assert story.violations("survival") == []
    story.unmerged["node3"] = ()
    assert "but node3 does not report that tree" in story.complaint("survival")


def test_c_daemon_may_lose_a_change_silently(story):
    story.update(1, 10.5)
    story.fault(10.0, 20.0, "isolate", node="node1")
    assert len(story.violations("survival")) == 1
    story.look(1.0, "node1", sync=None)
    assert story.violations("survival") == []


def test_loss_after_restarts_is_a_violation_even_if_the_tree_is_kept(story):
    story.keeps(story.update(1, 10.5))
    story.fault(10.0, 20.0, "restart_all", seed=1)
    assert len(story.violations("survival")) == 1
    assert "Restarts alone caused" in story.complaint("keeping")
