"""Rows of the status table, and the verdict whether a lab has settled."""

from dataclasses import replace

import pytest
from pmxcfs_lab.cluster.status import (
    NodeStatus,
    compare_trees,
    read_probe,
    tree_digest,
    why_not_settled,
)

SERVICES = {
    "corosync": {"pid": 11, "exit_status": None},
    "pmxcfs": {"pid": 72, "exit_status": None},
}
MOUNT = {"quorate": True, "members": {"node1": {"online": 1}, "node2": {"online": 0}}}
DAEMON = {
    "quorate": True,
    "members": [{"node_id": 2, "name": "node2"}, {"node_id": 1, "name": "node1"}],
    "sync": "synced",
    "tree_version": 7,
    "tree_checksum": "abc",
}
TREE = {"a": {"mode": "0o100640", "size": 1}}


def probe(**changed):
    seen = {"services": SERVICES, "corosync": True, "mount": MOUNT, "daemon": DAEMON, "tree": None}
    return {**seen, **changed}


def settled(name):
    return NodeStatus(name, "up", "up", True, ("node1", "node2"), "synced", 7, "abc", "checksum")


def test_status_of_our_daemon_is_read_from_its_own_report():
    assert read_probe("node1", probe()) == settled("node1")


def test_another_daemon_is_read_from_its_mount():
    row = read_probe("node1", probe(daemon=None, tree=TREE))
    assert (row.quorate, row.members, row.sync) == (True, ("node1",), None)
    assert (row.fingerprint, row.fingerprint_kind) == (tree_digest(TREE), "digest")


def test_tree_digest_is_used_for_our_daemon_if_the_tree_was_read():
    row = read_probe("node1", probe(tree=TREE))
    assert (row.fingerprint, row.fingerprint_kind) == (tree_digest(TREE), "digest")


def test_a_digest_does_not_depend_on_quorum_but_on_all_else():
    without_quorum = {"a": {"mode": "0o100440", "size": 1}}
    assert tree_digest(TREE) == tree_digest(without_quorum)
    assert tree_digest(TREE) != tree_digest({"a": {"mode": "0o100640", "size": 2}})


@pytest.mark.parametrize(
    ("pmxcfs", "mount", "word"),
    [
        ({"pid": None, "exit_status": None}, None, "down"),
        ({"pid": None, "exit_status": 0}, None, "down"),
        ({"pid": None, "exit_status": 255}, None, "exited 255"),
        ({"pid": 5, "exit_status": None}, None, "no mount"),
        ({"pid": 5, "exit_status": None}, MOUNT, "up"),
    ],
)
def test_a_service_is_up_only_if_it_serves(pmxcfs, mount, word):
    services = {**SERVICES, "pmxcfs": pmxcfs}
    row = read_probe("node1", probe(services=services, mount=mount, daemon=None))
    assert row.pmxcfs == word


def test_unresponsive_node_is_shown_as_no_answer():
    row = read_probe("node1", None)
    assert (row.corosync, row.pmxcfs, row.fingerprint) == ("no answer", "no answer", None)


def test_standalone_daemon_has_no_members():
    alone = {**DAEMON, "members": [{"node_id": 0, "name": None}]}
    assert read_probe("node1", probe(daemon=alone)).members == ()


def test_two_nodes_that_agree_have_settled():
    assert why_not_settled([settled("node1"), settled("node2")]) is None


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({"pmxcfs": "exited 255"}, "node2: pmxcfs exited 255"),
        ({"corosync": "down"}, "node2: corosync down"),
        ({"quorate": False}, "node2: not quorate"),
        ({"quorate": None}, "node2: not quorate"),
        ({"sync": "update"}, "node2: sync state update"),
        ({"members": ("node2",)}, "node2: members are node2"),
        ({"members": ("node1", "node2", "node3")}, "node2: members are node1, node2, node3"),
        ({"fingerprint": "other"}, "the checksums of /etc/pve differ"),
        ({"fingerprint": None}, "node2: pmxcfs has not reported a checksum yet"),
    ],
)
def test_reason_for_not_being_settled_is_reported(changed, reason):
    rows = [settled("node1"), replace(settled("node2"), **changed)]
    assert str(why_not_settled(rows)).startswith(reason)


def test_other_daemon_only_needs_to_list_members_of_its_own_kind():
    other = replace(settled("node2"), sync=None, members=("node2",))
    assert why_not_settled([settled("node1"), other]) is None
    both = [replace(other, name="node1", members=("node1",)), other]
    assert why_not_settled(both) == "node1: members are node1"


def test_daemon_that_lists_an_unexpected_member_is_not_settled():
    other = replace(settled("node2"), sync=None, members=("node2", "node3"))
    reason = why_not_settled([settled("node1"), other])
    assert reason == "node2: members are node2, node3"


def test_standalone_nodes_only_need_to_be_mounted():
    alone = replace(settled("node1"), corosync="down", members=(), fingerprint="a")
    other = replace(alone, name="node2", fingerprint="b")
    assert why_not_settled([alone, other], local=True) is None
    assert why_not_settled([alone, replace(other, pmxcfs="down")], local=True) is not None


def test_busy_nodes_may_differ_in_their_trees_only():
    other = replace(settled("node2"), fingerprint="other")
    assert why_not_settled([settled("node1"), other], busy=True) is None
    cut_off = replace(other, quorate=False)
    assert why_not_settled([settled("node1"), cut_off], busy=True) == "node2: not quorate"


def test_node_that_differs_from_the_majority_is_marked_unequal():
    odd = replace(settled("node3"), fingerprint="other")
    silent = replace(settled("node4"), fingerprint=None)
    rows = [settled("node1"), settled("node2"), odd, silent]
    verdicts = {"node1": True, "node2": True, "node3": False, "node4": None}
    assert {row.name: row.equal for row in compare_trees(rows)} == verdicts
