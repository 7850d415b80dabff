"""Which common tree is stored for which node, and which merge base a kept tree gets."""

from unittest.mock import patch

import pytest

from pmxcfs.core.errors import FullDiskError
from pmxcfs.core.ids import NodeId
from pmxcfs.core.storage.database import read_database, write_database
from pmxcfs.core.storage.effects import Loss, StoreCommonTree
from pmxcfs.core.storage.kept.merge_bases import (
    PER_NODE_MAX,
    CommonTreeFiles,
    bases_of,
    mark_lost,
    mark_merged,
    read_metadata,
)
from pmxcfs.core.tree.comparison import Fork, undos_of
from pmxcfs.core.tree.operations import Create
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from tests.support.log_capture import capture_logs

TWO, THREE = NodeId(2), NodeId(3)
ERA, TIME = b"12345678", 1_700_000_000
KEPT = "config.db.lost-20261122T203000"


def tree_at(version, undoable=0):
    """Return the entries of a tree that gains one file per version, and its last undo records."""
    memdb = Memdb(Tree.new(), now_s=0)
    steps = [
        (number, memdb.apply(Create(b"%d" % number), 1, TIME + number, 0).changes)
        for number in range(2, version + 1)
    ]
    return tuple(memdb.tree.entries()), undos_of(steps[len(steps) - undoable :])


@pytest.fixture
def common(tmp_path):
    return CommonTreeFiles(tmp_path / "config.db")


def store(common, nodes, version, undoable=0, era=ERA):
    common.store(StoreCommonTree(frozenset(nodes), *tree_at(version, undoable), era))


def bases(common, tmp_path, certain, possible):
    """Return the versions of the bases that a tree of version 20 gets for a fork."""
    entries, undos = tree_at(20, undoable=2)
    loss = Loss(frozenset({TWO}), 99, Fork(certain, possible), undos, frozenset({ERA}))
    for path in bases_of(tmp_path / KEPT):
        path.unlink()
    mark_lost(tmp_path / KEPT, entries, loss)
    common.complete(tmp_path / KEPT, entries, loss)
    trees = [Tree.from_entries(read_database(path)) for path in bases_of(tmp_path / KEPT)]
    assert all(set(tree.entries()) == set(tree_at(tree.root.version)[0]) for tree in trees)
    return [tree.root.version for tree in trees]


def names(tmp_path):
    return sorted(path.name.partition("common-")[2] for path in tmp_path.glob("*common-*-*"))


@pytest.mark.parametrize(
    ("fork", "versions"),
    [
        ((5, 5), [5]),
        ((10, 10), [10]),
        ((8, 8), [8]),
        ((7, 9), [9, 7]),
        ((18, 18), [18]),
        ((6, 6), []),
        ((5, 10), []),
        ((12, 12), []),
    ],
)
def test_merge_base_is_the_tree_at_the_fork_or_none(common, tmp_path, fork, versions):
    store(common, {TWO}, 5)
    store(common, {TWO}, 10, undoable=3)
    assert bases(common, tmp_path, *fork) == versions


def test_tree_of_another_lineage_is_not_a_merge_base(common, tmp_path):
    store(common, {TWO}, 5, era=b"strange!")
    assert bases(common, tmp_path, 5, 5) == []


def test_common_tree_of_an_earlier_release_is_usable_as_merge_base(common, tmp_path):
    write_database(tmp_path / "config.db.common-5-2+3", tree_at(5)[0])
    assert bases(common, tmp_path, 5, 20) == [5], "it has not noted when the nodes left"
    assert bases(common, tmp_path, 6, 20) == []


def test_a_file_stays_until_all_of_its_nodes_have_a_later_tree(common, tmp_path):
    store(common, {TWO, THREE}, 5)
    store(common, {NodeId(0)}, 6)
    common.drop({TWO}, are_all=False)
    assert names(tmp_path) == ["5-3", "6-others"]
    common.drop({THREE}, are_all=True)
    assert not list(tmp_path.iterdir())


def test_oldest_and_newest_trees_are_retained_for_a_flapping_node(common, tmp_path):
    for version in range(2, 10):
        store(common, {TWO}, version)
    assert names(tmp_path) == ["2-2", "8-2", "9-2"]
    assert len(list(tmp_path.iterdir())) == 2 * PER_NODE_MAX


def test_note_records_times_winner_and_merge_state(common, tmp_path):
    kept = tmp_path / KEPT
    assert read_metadata(kept) is None
    bases(common, tmp_path, 18, 18)
    note = read_metadata(kept)
    assert (note.began_s, note.ended_s) == (TIME + 19, TIME + 20)
    assert (note.winner_ids, note.winner_version, note.is_merged) == ((2,), 99, False)
    mark_merged(kept, note)
    assert read_metadata(kept).is_merged


def test_only_root_can_read_the_files(common, tmp_path):
    store(common, {TWO}, 5, undoable=1)
    bases(common, tmp_path, 4, 5)
    assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {0o600}


def test_a_disk_that_fails_is_reported_in_the_log(tmp_path, caplog):
    missing = CommonTreeFiles(tmp_path / "missing" / "config.db")
    store(missing, {TWO}, 5)
    assert "cannot store a merge base (a snapshot of" in caplog.text


def test_a_kept_tree_stays_unmerged_if_its_merge_base_cannot_be_stored(common, tmp_path):
    store(common, {TWO}, 5)
    full = patch(
        "pmxcfs.core.storage.kept.merge_bases.write_database", side_effect=FullDiskError("no")
    )
    with full, capture_logs() as lines:
        assert bases(common, tmp_path, 5, 5) == []
    assert read_metadata(tmp_path / KEPT).is_unmerged
    assert "merged by hand" in lines[-1]["event"]


def test_a_common_tree_with_changes_that_the_node_has_lost_is_removed(common, tmp_path):
    store(common, {TWO}, 9)
    store(common, {THREE}, 5)
    assert names(tmp_path) == ["5-3"]
