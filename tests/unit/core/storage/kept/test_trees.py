"""Trees that lose a synchronisation are saved beside the database; the newest ten stay."""

import time
from errno import EDQUOT, EIO, ENOSPC
from unittest.mock import patch

import pytest

from pmxcfs.core.errors import StorageError, TemporaryStorageError
from pmxcfs.core.storage.database import Database
from pmxcfs.core.storage.effects import KeepTree, Loss
from pmxcfs.core.storage.kept.merge_bases import mark_merged, read_metadata
from pmxcfs.core.storage.kept.trees import KEPT_MAX, KeptTrees
from pmxcfs.core.tree.index import tree_checksum
from pmxcfs.core.tree.operations import Create, Mkdir, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from tests.support.log_capture import capture_logs

NOW_S = 1_700_000_000
NAME = "config.db.lost-20231114T221320"


def a_tree():
    memdb = Memdb(Tree.new(), NOW_S)
    for operation in (Mkdir(b"d"), Create(b"d/f"), Write(b"d/f", 0, b"text\xff")):
        assert memdb.apply(operation, 7, NOW_S, NOW_S).result >= 0
    return memdb.tree


@pytest.fixture
def trees(tmp_path):
    return KeptTrees(tmp_path / "config.db")


def names(directory):
    return sorted(path.name for path in directory.iterdir())


def test_kept_tree_is_a_complete_database_readable_only_by_its_owner(trees, tmp_path):
    tree = a_tree()
    trees.keep(KeepTree(tuple(tree.entries()), NOW_S))
    assert names(tmp_path) == [NAME]
    assert (tmp_path / NAME).stat().st_mode & 0o777 == 0o600
    database = Database.open(tmp_path / NAME, NOW_S)
    assert tree_checksum(database.load()) == tree_checksum(tree)
    database.close()


def test_same_second_trees_get_distinct_names(trees, tmp_path):
    one, other = (KeepTree(tuple(a_tree().entries()), NOW_S) for _ in range(2))
    trees.keep(one)
    assert names(tmp_path) == [NAME]
    trees.keep(other)
    assert names(tmp_path) == [NAME, NAME[:-1] + "1"]


def test_newest_ten_trees_are_retained(trees, tmp_path):
    (tmp_path / "config.db.lost-and-found").touch()
    for number in range(KEPT_MAX + 3):
        trees.keep(KeepTree(tuple(a_tree().entries()), NOW_S + 60 * number))
    kept = trees.kept()
    assert len(kept) == KEPT_MAX
    assert kept[0].name == time.strftime("config.db.lost-%Y%m%dT%H%M%S", time.gmtime(NOW_S + 180))
    assert (tmp_path / "config.db.lost-and-found").exists()


def test_unmerged_tree_is_retained(trees, tmp_path):
    trees.keep(KeepTree(tuple(a_tree().entries()), NOW_S, Loss(frozenset(), 9, None)))
    (first,) = trees.kept()
    assert trees.unmerged() == [tree_checksum(a_tree()).hex()]
    for number in range(1, KEPT_MAX + 3):
        trees.keep(KeepTree(tuple(a_tree().entries()), NOW_S + 60 * number))
    assert trees.kept()[0] == first
    mark_merged(first, read_metadata(first))
    trees.keep(KeepTree(tuple(a_tree().entries()), NOW_S + 6000))
    assert first not in trees.kept()
    assert not list(tmp_path.glob(f"{first.name}*"))


def test_just_kept_tree_is_retained_even_if_the_clock_was_set_back(trees):
    for number in range(KEPT_MAX):
        trees.keep(KeepTree(tuple(a_tree().entries()), NOW_S + 60 * number))
    oldest = trees.kept()[0]
    trees.keep(KeepTree(tuple(a_tree().entries()), NOW_S - 31_536_000))
    kept = trees.kept()
    assert len(kept) == KEPT_MAX
    assert kept[0].name < oldest.name
    assert oldest not in kept


def test_rescued_tree_is_logged_with_a_restore_command(trees, tmp_path):
    with capture_logs() as lines:
        trees.rescue(tuple(a_tree().entries()), NOW_S)
    assert trees.rescued == tmp_path / NAME
    assert not read_metadata(tmp_path / NAME).is_unmerged, "it is to be restored"
    assert lines[-1]["command"] == f"pmxcfs-db restore {tmp_path / NAME} {tmp_path / 'config.db'}"


def test_failed_rescue_advises_copying_files_from_the_mount(trees, monkeypatch):
    def write(path, entries):
        raise StorageError("broken")

    monkeypatch.setattr("pmxcfs.core.storage.kept.trees.write_database", write)
    with capture_logs() as lines:
        trees.rescue(tuple(a_tree().entries()), NOW_S)
    assert trees.rescued is None
    assert "copy /etc/pve to another disk" in lines[-1]["event"]


def test_rescue_survives_a_disk_on_which_even_lookups_fail(trees):
    """XFS behaves so after it has shut down. The daemon must go on serving reads."""
    with patch("pathlib.Path.stat", side_effect=OSError(EIO, "dead")), capture_logs() as lines:
        trees.rescue(tuple(a_tree().entries()), NOW_S)
    assert trees.rescued is None
    assert "copy /etc/pve to another disk" in lines[-1]["event"]


def test_reminder_is_logged_only_if_kept_trees_exist(trees, tmp_path):
    with capture_logs() as lines:
        trees.warn_if_any()
        assert lines == []
        trees.keep(KeepTree(tuple(a_tree().entries()), NOW_S))
        trees.warn_if_any()
    assert lines[-1]["newest"] == str(tmp_path / NAME)


@pytest.mark.parametrize(
    ("error", "is_temporary"),
    [
        (OSError(ENOSPC, "no space"), True),
        (OSError(EDQUOT, "no more of the quota"), True),
        (TemporaryStorageError("full"), True),
        (StorageError("broken"), False),
        (PermissionError(13, "no"), False),
    ],
)
def test_failure_to_keep_a_tree_raises_and_leaves_no_file(
    error, is_temporary, trees, tmp_path, monkeypatch
):
    def write(path, entries):
        path.write_text("half")
        raise error

    monkeypatch.setattr("pmxcfs.core.storage.kept.trees.write_database", write)
    with pytest.raises(StorageError) as caught:
        trees.keep(KeepTree(tuple(a_tree().entries()), NOW_S))
    assert isinstance(caught.value, TemporaryStorageError) is is_temporary
    assert names(tmp_path) == []


def test_crash_leftovers_do_not_prevent_keeping_a_tree(trees, tmp_path):
    for ending in ("", "-wal", "-shm", "-journal"):
        (tmp_path / f"config.db.lost-new{ending}").write_bytes(b"half of it" * 1000)
    trees.keep(KeepTree(tuple(a_tree().entries()), NOW_S))
    assert names(tmp_path) == [NAME]
