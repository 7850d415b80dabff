"""A node that cannot apply another's change gets the result by a synchronisation."""

from errno import EIO, ENOTEMPTY
from random import Random

import pytest

from pmxcfs.core.storage.replay import replay
from pmxcfs.core.tree.index import index_of
from pmxcfs.core.tree.operations import Create, Rename, Write, encode_operation
from pmxcfs.core.tree.state import AppliedMessage, Memdb
from pmxcfs.daemon.replication.events import Answer, Delivered
from pmxcfs.daemon.replication.fsync.protocol import FsyncProtocol
from pmxcfs.daemon.virtual_files import tree_sync_name
from tests.support.message_headers import NormalHeader
from tests.support.scenes.tree import a_memdb
from tests.unit.daemon.replication.replica import START_S, ReplicaPlayer, member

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
        patches.setattr("pmxcfs.core.tree.state.FILE_SIZE_BYTES_MAX", 2**21)
        play(node, f"apart: {OVERSIZED}")
    assert play(node, *REJOIN) == "synced"
    assert node.replica.memdb.tree.content_size_bytes == 1_500_000
    assert play(node, f"2: {OVERSIZED}") == "unverified"
    assert not list(node.play("write f outdated"))
    assert play(node, "wait 5") == "leave"


def test_repeated_writes_that_all_nodes_refuse_do_not_keep_a_node_out():
    node = ReplicaPlayer()
    assert play(node, "with 2 3", "2: create f", f"2: {OVERSIZED}", *REJOIN) == "synced"
    for second in range(4):
        assert play(node, f"2: {OVERSIZED}", "wait 1", f"create {second}") == "unverified"
        assert node.others.tree.find(b"%d" % second)
    assert play(node, "wait 1") == "leave"
    assert play(node, *REJOIN, "wait 60") == "synced"
    assert not node.replica.application.unapplied.reasons


def test_an_unknown_operation_is_reported_with_its_sender():
    node = ReplicaPlayer()
    play(node, "with 2 3")
    message = NormalHeader(99, 1, START_S, 1).encode() + encode_operation(Create(b"f"))[1]
    node.replica.step(Delivered(member(2), message), START_S)
    assert play(node) == "leave"
    assert "unknown subtype 99" in node.replica.application.unapplied.reasons[member(2).node_id]


class Peer(Memdb):
    """The tree of a C daemon, old or new. It records its results for the changes of node 1."""

    def __init__(self, tree, is_old):
        super().__init__(tree, START_S)
        self.is_old, self.results = is_old, []

    def apply(self, operation, writer, time, now_s):
        entry = self.tree.find(operation.path)
        is_cut = isinstance(operation, Write) and not operation.data
        if is_cut and entry and not entry.data and not self.is_old:
            operation = Write(operation.path, 0, bytes(operation.offset))
        outcome = super().apply(operation, writer, time, now_s)
        if self.is_old and isinstance(operation, Rename) and outcome.result == -ENOTEMPTY:
            target = self.tree.find(operation.target)
            if target and not self.tree.has_children(target.inode):
                self.tree.remove(target.inode)
        if writer == 1:
            self.results.append(outcome.result)
        return outcome


def beside_peer(is_old):
    """Return node 1, which would win a tie, and the tree of the other nodes."""
    node = ReplicaPlayer()
    play(node, "with 2 3")
    node.others = peer = Peer(node.others.tree, is_old)
    folders = "priv priv/lock nodes nodes/a nodes/b nodes/a/lxc nodes/b/lxc priv/lock/ha"
    play(node, *(f"mkdir {path}" for path in folders.split()), "create nodes/a/lxc/100.conf")
    return node, peer


FAILING = "rename nodes/a/lxc nodes/b/lxc"
CHANGES = (
    *(f"{verb} nodes/{path}" for verb in ("mkdir", "delete") for path in ("b", "b/lxc")),
    *(f"{verb} nodes/{name}/lxc/101.conf" for verb in ("create", "delete") for name in "ab"),
    *("create f", "delete f", "write f text", "rename f nodes/b/lxc/101.conf", "rename f g"),
    "delete priv",
)


@pytest.mark.parametrize("is_old", [True, False])
def test_random_changes_end_with_the_tree_of_the_sender_and_stop_no_renewal(is_old):
    node, peer = beside_peer(is_old)
    random, rejoins = Random(1), 0
    theirs = [f"2: {line}" for line in (*CHANGES, *[FAILING] * 3, "cut f at 9")]
    for _ in range(3000):
        line = random.choice([*theirs, *CHANGES, "wait 1", "wait 1"])
        peer.results.clear()
        answers = [said for said in node.play(line) if said.startswith("answer")]
        if answers:
            assert answers[0][-1].isdigit() == (peer.results[0] >= 0), line
        if play(node, "back") == "leave":
            node.replica.gate.held.clear()
            expected, rejoins = index_of(peer.tree), rejoins + 1
            said = [text for step in REJOIN for text in node.play(step)]
            assert index_of(node.replica.memdb.tree) == index_of(peer.tree) == expected
            assert not any(text.startswith("keep") for text in said)
        if play(node) == "synced":
            assert index_of(node.replica.memdb.tree) == index_of(peer.tree)
        assert list(node.play(f"touch priv/lock/ha {node.now_s}"))[-1].endswith(": 0")
    assert rejoins > 10


def test_a_node_answers_its_callers_before_it_leaves_and_holds_new_ones():
    node, peer = beside_peer(is_old=True)
    assert play(node, "later create sent", f"2: {FAILING}", "later create held") == "unverified"
    assert play(node, "back") == "leave"
    assert play(node, *REJOIN) == "synced"
    assert peer.tree.find(b"sent")
    assert peer.tree.find(b"held")


@pytest.mark.parametrize(("members", "is_failed"), [("1 2 3", False), ("1 3", True)])
def test_a_pending_fsync_only_fails_if_the_sender_is_gone(members, is_failed):
    node, _ = beside_peer(is_old=True)
    fsyncs = FsyncProtocol(node.replica.chain, is_settled=lambda: True)
    fsyncs.ask(1)
    play(node, f"2: {FAILING}", "apart: create later")
    assert play(node, "disconnect", "connect", f"members {members}", "agree") == "synced"
    assert (Answer(1, -EIO) in fsyncs.advance()) == is_failed


def test_the_sender_only_leaves_if_no_other_node_has():
    node, _ = beside_peer(is_old=True)
    guest = "nodes/a/lxc/100.conf"  # the gate only sends the rename of an empty directory
    play(node, f"2: delete {guest}", f"later {FAILING}", f"2: create {guest}")
    assert play(node, "back", "wait 6") == "unverified"
    assert play(node, "wait 2") == "leave"


def test_a_node_that_is_ahead_of_the_sender_leads_with_its_true_index():
    node, _ = beside_peer(is_old=True)
    assert play(node, f"2: {FAILING}", "others new", *REJOIN) == "leave"
    assert play(node, "others new", *REJOIN) == "synced"
    assert node.others.tree.find(b"nodes/a/lxc/100.conf")


def test_a_failed_rename_in_the_log_of_an_earlier_release_still_removes_its_target():
    memdb = a_memdb("full/", "full/file", "empty/")
    root = memdb.tree.root
    records = [
        AppliedMessage(root.version, root.writer, root.mtime, 2, 0, *encode_operation(operation))
        for operation in (Rename(b"full", b"empty"), Create(b"empty"))
    ]
    replay(records, memdb, 0)
    assert memdb.tree.root.version == root.version + 1
