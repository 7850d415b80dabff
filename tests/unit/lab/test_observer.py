"""When a lab reads all files of a node, which is slow, and when it uses the node's checksum."""

from pmxcfs_lab.cluster.observing import statuses
from pmxcfs_lab.host.record import Layout
from pmxcfs_lab.plan import make_plan

from .fake_provider import FakeProvider

RUNS = {"pid": 1, "exit_status": None}
MOUNT = {"quorate": True, "members": {"node1": {"online": 1}}}
DAEMON = {
    "quorate": True,
    "sync": "synced",
    "members": [{"name": "node1"}],
    "tree_version": 7,
    "tree_checksum": "sum",
}
SEEN = {
    "services": {"corosync": RUNS, "pmxcfs": RUNS},
    "corosync": True,
    "mount": MOUNT,
    "daemon": DAEMON,
}


def kinds(seen, *theirs):
    """Return the kinds of fingerprints that two nodes show, and whether files were read."""
    was_read = []

    class Shown(FakeProvider):
        plan = make_plan("test", 2, dict.fromkeys(theirs, "/their/binary"))

        def ask(self, node, verb, **arguments):
            if verb == "started_with":
                return {}
            was_read.append(arguments["with_tree"])
            tree = {} if arguments["with_tree"] else None
            return {**SEEN, **seen.get(node, {}), "tree": tree}

    rows = statuses(Shown(Layout("test")))
    return {row.fingerprint_kind for row in rows}, any(was_read)


def test_checksums_are_used_if_all_nodes_have_one():
    assert kinds({}) == ({"checksum"}, False)
    assert kinds({}, "node2") == ({"checksum"}, False)


def test_all_trees_are_read_if_one_node_has_no_checksum():
    assert kinds({"node2": {"daemon": None}}, "node2") == ({"digest"}, True)


def test_nothing_is_read_for_a_daemon_of_ours_that_is_only_just_starting():
    assert kinds({"node2": {"daemon": None}}) == ({"checksum", None}, False)
    both = {"node1": {"daemon": None}, "node2": {"daemon": None}}
    assert kinds(both, "node2") == ({None}, False)


def test_nothing_is_read_for_another_daemon_that_is_down():
    down = {
        "daemon": None,
        "mount": None,
        "services": {**SEEN["services"], "pmxcfs": {**RUNS, "pid": None}},
    }
    assert kinds({"node2": down}, "node2") == ({"checksum", None}, False)
