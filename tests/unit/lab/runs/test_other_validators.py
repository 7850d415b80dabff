"""The validators of timeouts, equality and crashes: violations, and valid histories."""

import hashlib
from math import inf

import pytest
from pmxcfs_lab.runs.run_format import Exit
from pmxcfs_lab.runs.traffic import BOUND_S


def test_calls_answered_within_their_timeout_are_valid(story):
    story.call("lock", "x", 1.0, 1.0 + BOUND_S - 1)
    assert story.finding("bounds").examined == 1
    assert story.violations("bounds") == []


def test_a_call_that_is_answered_too_late_is_found(story):
    story.call("lock", "x", 1.0, 1.5 + BOUND_S, outcome="fail")
    assert "was answered after" in story.complaint("bounds")


def test_a_call_that_is_never_answered_is_found(story):
    story.call("lock", "x", 1.0, inf, outcome="unanswered")
    assert "is not answered" in story.complaint("bounds")


def test_call_may_wait_while_its_daemon_hangs(story):
    story.call("lock", "x", 1.0, 2 * BOUND_S, outcome="unknown")
    story.fault(2.0, 2 * BOUND_S, "hang", node="node1", service="pmxcfs")
    assert story.violations("bounds") == []


@pytest.mark.parametrize(
    ("node", "service"), [("node2", "pmxcfs"), ("node1", "corosync")], ids=["peer", "corosync"]
)
def test_unrelated_hang_does_not_excuse_a_late_call(story, node, service):
    story.call("lock", "x", 1.0, 2 * BOUND_S, outcome="unknown")
    story.fault(2.0, 2 * BOUND_S, "hang", node=node, service=service)
    assert len(story.violations("bounds")) == 1


def test_call_of_a_dead_client_is_not_a_late_call(story):
    story.call("lock", "x", 1.0, 2 * BOUND_S, outcome="unknown", errno="died")
    assert story.violations("bounds") == []


@pytest.mark.parametrize("place", ["tree", "kept"])
def test_standalone_edits_must_be_in_the_final_tree_or_a_kept_tree(story, place):
    story.fault(10.0, 20.0, "edit_alone", node="node1", files=2)
    assert "are lost" in story.complaint("keeping")
    digests = {
        f"edits-node1/{number}": hashlib.sha256(f"edit {number}".encode()).hexdigest()
        for number in (1, 2)
    }
    if place == "tree":
        story.trees["node1"] = {path: {"sha256": digest} for path, digest in digests.items()}
    else:
        story.kept["node1"] = {"config.db.lost-1": digests}
    assert story.finding("keeping").examined == 2
    assert story.violations("keeping") == []


def test_last_acknowledged_write_of_either_side_must_survive_a_merge(story):
    story.ends_with(story.update(1, 11.0))
    assert story.finding("merging").examined == 0, "nothing was to be merged"
    story.fault(10.0, 20.0, "forced_quorum", groups=[["node1"]])
    assert story.finding("merging").examined == 1
    assert story.violations("merging") == []
    story.update(2, 12.0)
    assert "at 0:12.0 to /etc/pve/f was acknowledged" in story.complaint("merging")


def test_identical_nodes_pass_the_equality_check(story):
    story.ends_with("c1.1.3")
    assert story.finding("equality").examined == 3
    assert story.violations("equality") == []


@pytest.mark.parametrize("what", ["trees", "views", "rows", "not_settled"])
def test_any_difference_is_found(story, what):
    story.ends_with("c1.1.3")
    if what == "trees":
        story.ends_with("c1.2.3", "node3")
    elif what == "views":
        story.views["node3"] = {".vmlist": "{}"}
    elif what == "rows":
        story.rows["node3"] = "other"
    else:
        story.not_settled = "node3: sync state update"
    assert "node3" in repr(story.violations("equality"))
    assert len(story.violations("equality")) == 1


@pytest.mark.parametrize(
    ("published_at_s", "is_found"),
    [(100.0, False), (200.5, False), (202.0, True)],
    ids=["before the end of its daemon", "in the second of the start", "by its last daemon"],
)
def test_values_must_be_equal_if_published_by_the_current_daemon(
    story, published_at_s, *, is_found
):
    for name in story.names:
        story.views[name] = {"values of node1": "{}", "values of node2": "{}"}
    story.views["node3"]["values of node1"] = '{"node1/lab-status": "0badc0de"}'
    story.daemons_since = {"node1": 200.0, "node2": 0.0}
    story.call("publish", "lab-status", published_at_s, published_at_s + 0.1)
    story.call("publish", "lab-status", 20.0, 20.1, node="node2")
    finding = story.finding("equality")
    assert [violation.node for violation in finding.violations] == ["node3"] * is_found
    assert finding.excused == (not is_found)


def test_refused_or_foreign_value_does_not_count_as_published(story):
    story.views["node3"] = {"values of node1": "{}"}
    story.daemons_since = {"node1": 200.0}
    story.call("publish", "lab-status", 210.0, 210.1, outcome="fail")
    story.call("publish", "lab-status", 210.0, 210.1, node="node2")
    assert story.violations("equality") == []
    story.daemons_since = {}
    assert "values of node1" in story.violations("equality")[0].text


@pytest.mark.parametrize(
    "line",
    [
        "Traceback (most recent call last):",
        "[main] error: a FUSE request failed unexpectedly (request=setattr)",
        "[database] crit: the database failed: refusing changes until a restart (error=x)",
        "pmxcfs: file.c:7: function: Assertion `x' failed.",
    ],
)
def test_forbidden_log_line_is_a_violation(story, line):
    story.logs["node2"]["pmxcfs.log"] = f"[main] info: ready\n{line}\n[main] info: ended\n"
    assert line in story.complaint("crashes")


@pytest.mark.parametrize(
    "sentence",
    [
        "a restart may lose the tree, which is in memory only: copy (error=x)",
        "cannot write to the database: refusing changes until it works again (error=x)",
        "cannot open /var/lib/pve-cluster/config.db: [Errno 5] Input/output error",
        "cannot use /var/lib/pve-cluster/config.db: IOError: disk I/O error",
    ],
)
def test_critical_log_line_is_excused_by_disk_errors(story, sentence):
    story.logs["node2"]["pmxcfs.log"] = f"[database] crit: {sentence}\n"
    assert len(story.violations("crashes")) == 1
    story.fault(10.0, 20.0, "disk_errors", node="node2")
    assert story.violations("crashes") == []


def test_logs_of_other_daemons_are_checked_only_for_generic_crash_lines(story):
    story.binaries["node2"] = "/usr/bin/pmxcfs"
    story.logs["node2"]["pmxcfs.log"] = "[quorum] crit: quorum_initialize failed: 2\n"
    assert story.violations("crashes") == []
    story.logs["node2"]["pmxcfs.log"] += "Segmentation fault\n"
    assert len(story.violations("crashes")) == 1


def test_fault_specific_log_line_is_excused_only_by_that_fault(story):
    story.logs["node1"]["pmxcfs.log"] = "[main] crit: the end takes too long, leaving at once\n"
    assert len(story.violations("crashes")) == 1
    story.fault(1.0, 9.0, "hang", node="node1", service="corosync")
    assert story.violations("crashes") == []


def test_refused_database_is_excused_only_by_bit_flips(story):
    refusal = "[main] crit: cannot use /var/lib/pve-cluster/config.db: it is corrupt: page 9\n"
    story.logs["node1"]["pmxcfs.log"] = refusal
    story.fault(1.0, 9.0, "power_off", nodes=["node1"], seed=1, keep=0.5)
    assert len(story.violations("crashes")) == 1
    story.fault(11.0, 19.0, "bit_flips", node="node1", file="config.db-wal", bits=8, seed=1)
    assert story.violations("crashes") == []


@pytest.mark.parametrize(
    ("status", "fields", "is_found"),
    [
        (137, {"node": "node1", "service": "pmxcfs"}, False),
        (137, {"node": "node2", "service": "pmxcfs"}, True),
        (139, {"node": "node1", "service": "pmxcfs"}, True),
    ],
    ids=["killed by the fault", "killed by nobody", "crashed during the fault"],
)
def test_service_may_exit_through_a_fault_on_its_node_but_never_crash(
    story, status, fields, *, is_found
):
    story.fault(10.0, 20.0, "kill", **fields)
    story.exits.append(Exit(10.5, "node1", "pmxcfs", status))
    assert bool(story.violations("crashes")) is is_found


@pytest.mark.parametrize(
    "time", ["2026-05-04T13:02:59.120+02:00", "May 04 13:02:59 node2 pmxcfs[81]:"]
)
def test_an_error_is_found_behind_the_time_of_its_line(story, time):
    story.logs["node2"]["pmxcfs.log"] = f"{time} [main] crit: out of order\n"
    assert "out of order" in story.complaint("crashes")
