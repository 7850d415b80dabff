"""A node that cannot apply another's change gets the result by a synchronisation."""

from pmxcfs.replication.events import Delivered
from pmxcfs.tree.operations import Create, encode_operation
from pmxcfs.virtual_files import tree_sync_name
from tests.support.message_headers import NormalHeader
from tests.unit.replication.replica import START_S, ReplicaPlayer, member

OVERSIZED = "write f at 1499999 x"
REJOIN = ("disconnect", "connect", "members 1 2 3", "agree")


def play(player, *lines):
    """Process events, and return the state that the node then reports."""
    for line in lines:
        list(player.play(line))
    return tree_sync_name(player.replica)


def test_a_file_from_a_node_with_a_higher_limit_arrives_completely(monkeypatch):
    node = ReplicaPlayer()
    assert play(node, "with 2 3", "2: create f", f"2: {OVERSIZED}") == "leave"
    with monkeypatch.context() as patches:
        patches.setattr("pmxcfs.tree.apply.FILE_SIZE_BYTES_MAX", 2**21)
        play(node, f"apart: {OVERSIZED}")
    assert play(node, *REJOIN) == "synced"
    assert node.replica.memdb.tree.content_size_bytes == 1_500_000
    assert play(node, f"2: {OVERSIZED}") == "leave"


def test_repeated_writes_that_all_nodes_refuse_do_not_keep_a_node_out():
    node = ReplicaPlayer()
    assert play(node, "with 2 3", "2: create f", f"2: {OVERSIZED}", *REJOIN) == "synced"
    for second in range(19):
        assert play(node, f"2: {OVERSIZED}", "wait 1", f"create {second}") == "unverified"
        assert node.others.tree.find(b"%d" % second)
    assert play(node, "wait 1") == "leave"
    assert play(node, *REJOIN, "wait 60") == "synced"


def test_an_unknown_operation_is_reported_with_its_sender():
    node = ReplicaPlayer()
    play(node, "with 2 3")
    message = NormalHeader(99, 1, START_S, 1).encode() + encode_operation(Create(b"f"))[1]
    node.replica.step(Delivered(member(2), message), START_S)
    assert play(node) == "leave"
    assert "unknown subtype 99" in node.replica.application.unapplied.reasons[member(2).node_id]
