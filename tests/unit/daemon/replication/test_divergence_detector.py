"""When a losing tree is kept, with and without the winner's lineage."""

import pytest

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import NodeId
from pmxcfs.core.storage.effects import KeepTree
from pmxcfs.core.tree.comparison import Fork
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.replication.divergence.detector import Past
from pmxcfs.daemon.replication.divergence.lineage import (
    ERAS_MAX,
    FINGERPRINTS_MAX,
    Era,
    decode_lineage,
    encode_lineage,
)

OTHER = frozenset({NodeId(2)})
FILES = (Mkdir(b"priv"), Mkdir(b"priv/lock"), Mkdir(b"ha"), Create(b"f"), Create(b"g"))


class Side:
    """A node with its tree and lineage. It starts in sync with node 2, in the era ``first``."""

    def __init__(self):
        self.memdb = Memdb(Tree.new(), now_s=0)
        self.past = Past(self.memdb.tree, b"")
        self.past.note_agreement(OTHER, OTHER)
        self.do(b"first", *FILES)
        self.past.absences.confirm(self.version)

    @property
    def version(self):
        return self.memdb.tree.root.version

    def do(self, era, *operations, writer=1):
        for operation in operations:
            changes = self.memdb.apply(operation, writer, 1000, 0).changes
            assert changes, operation
            if self.past.lineage.current is None:
                (stored, *_) = self.past.begin_era(era, self.memdb.tree, changes)
                self.record = stored.record
            self.past.note_change(changes, self.version)
        return self

    def part(self):
        (stored,) = self.past.end_era(frozenset(), saw_end=True)
        self.record = stored.record
        return self

    def restart(self):
        """Kill and restart the node."""
        self.past = Past(self.memdb.tree, self.record)
        return self

    def cover_traces(self, era):
        """Replace all files, so that the tree's origin cannot be inferred from its entries."""
        for name in 20 * (b"f", b"g"):
            self.do(era, Create(b"draft"), Write(b"draft", 0, b"new"), Rename(b"draft", name))
        return self

    def lose_to(self, winner, *, is_told, winners=OTHER):
        """Lose a synchronisation; return the divergence, or None if the tree is not kept."""
        if is_told:
            self.past.receive(NodeId(2), encode_lineage(winner.past.lineage))
        effects = self.past.note_copy(self.memdb.tree, winner.memdb.tree, winners, NodeId(1), 0)
        return next((each.loss for each in effects if isinstance(each, KeepTree)), None)


@pytest.fixture(params=[True, False], ids=["told", "of the reference"])
def is_told(request):
    return request.param


def test_a_node_that_was_killed_and_has_missed_changes_keeps_nothing(is_told):
    last = Write(b"f", 0, b"last")
    winner = Side().do(b"first", last, Write(b"g", 0, b"missed")).part().cover_traces(b"theirs")
    assert Side().do(b"first", last).restart().lose_to(winner, is_told=is_told) is None


@pytest.mark.parametrize(
    "change", [Write(b"f", 0, b"x"), Create(b"new"), Mkdir(b"new"), Rename(b"f", b"h")]
)
def test_change_made_during_a_partition_is_kept_even_after_a_restart(change, is_told):
    shared = Side().version
    ours = Side().part().do(b"ours", change).restart()
    loss = ours.lose_to(Side().part().cover_traces(b"theirs"), is_told=is_told)
    assert loss.fork == Fork(shared, shared)


def test_a_removal_is_a_change_even_if_the_winner_has_written_to_the_file_since(is_told):
    winner = Side().part().do(b"theirs", Write(b"f", 0, b"1"), Write(b"f", 0, b"2"))
    assert Side().part().do(b"ours", Delete(b"f")).lose_to(winner, is_told=is_told)


def test_an_empty_file_is_not_taken_for_the_winners_with_the_same_inode(is_told):
    winner = Side().part().do(b"theirs", Create(b"theirs"), Create(b"more"))
    assert Side().part().do(b"ours", Create(b"ours")).lose_to(winner, is_told=is_told)


def test_locks_and_ha_status_files_do_not_count_as_lost(is_told):
    ours = Side().part().do(b"ours", Mkdir(b"priv/lock/a"), Create(b"ha/manager_status"))
    assert ours.lose_to(Side().part().cover_traces(b"theirs"), is_told=is_told) is None


def test_last_change_before_a_partition_is_kept_if_the_winner_has_a_different_one(is_told):
    ours = Side().do(b"first", Write(b"f", 0, b"ours")).part()
    winner = Side().do(b"first", Write(b"f", 0, b"them")).part().cover_traces(b"theirs")
    shared = Side().version
    assert ours.lose_to(winner, is_told=is_told).fork == Fork(shared, shared + (not is_told))


@pytest.mark.parametrize(("writer", "is_kept"), [(1, True), (2, False)])
def test_own_change_is_uncertain_if_a_winner_without_lineage_was_absent(writer, is_kept):
    """Node 2 had the change, but may have dropped it for node 3's tree, as the C daemon does."""
    ours = Side().do(b"first", Create(b"made"), writer=writer).restart()
    ours.past.absences.left[NodeId(3)] = Fork(ours.version - 1, ours.version - 1)
    winner = Side().part().cover_traces(b"theirs")
    loss = ours.lose_to(winner, is_told=False, winners=OTHER | {NodeId(3)})
    assert (loss is not None) is is_kept


def test_lineage_reveals_that_the_winner_hung_while_a_member():
    ours = Side().do(b"first", Write(b"f", 0, b"unread")).restart()
    assert ours.lose_to(Side().restart().cover_traces(b"theirs"), is_told=True)


def test_node_that_lost_unsynced_changes_in_a_power_failure_keeps_nothing():
    ours, changes = Side(), (Write(b"f", 0, b"1"), Write(b"f", 0, b"2"))
    ours.record = Side().do(b"first", *changes).part().record
    winner = Side().do(b"first", *changes).part().cover_traces(b"theirs")
    assert ours.restart().lose_to(winner, is_told=True) is None


def test_record_does_not_cover_changes_made_by_another_program():
    ours = Side().part()
    ours.memdb.apply(Write(b"f", 0, b"by the reference with -l"), 0, 1000, 0)
    assert ours.restart().lose_to(Side().cover_traces(b"first"), is_told=True)


def test_new_database_tracks_unmet_nodes_until_it_has_met_all():
    side = Side().part()
    side.past.cluster_size = 3
    assert [side.restart().past.has_met(NodeId(node)) for node in (2, 3)] == [True, False]
    side.past.cluster_size = 2
    assert side.do(b"invites a third", Create(b"h")).restart().past.has_met(NodeId(3))


def test_unshared_marker_of_an_earlier_release_is_honoured(is_told):
    ours = Side().do(b"first", Write(b"f", 0, b"unshared"))
    ours.past = Past(ours.memdb.tree, b"", unshared_since=ours.version)
    assert ours.past.unshared_since == ours.version
    assert ours.lose_to(Side().part().cover_traces(b"theirs"), is_told=is_told)


@pytest.mark.parametrize("record", [b"", b"{}\n", b"[]\n", b"\xff\n", b'{"left": 1}\n' + bytes(12)])
def test_invalid_record_is_treated_as_empty(record):
    assert Past(Side().memdb.tree, record).lineage.eras == []


def test_truncated_lineage_is_refused_or_shorter():
    data = encode_lineage(Side().part().cover_traces(b"second").past.lineage)
    counts = set()
    for size in range(len(data)):
        try:
            counts.add(len(decode_lineage(data[:size])[1]))
        except ProtocolError:
            counts.add(None)
    assert counts == {None, 0, 1}


def test_the_record_of_a_node_whose_peers_flap_for_ever_stays_small():
    side = Side().part()
    side.past.lineage.version = 600 * (ERAS_MAX + 20)
    full = tuple(range(FINGERPRINTS_MAX))
    starts = range(0, side.past.lineage.version, 600)
    side.past.lineage.merge_eras(Era(b"%8d" % at, at, at + 600, True, full) for at in starts)
    assert 40 * 1024 < len(side.past.record().record) < 56 * 1024
