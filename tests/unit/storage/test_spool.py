"""What only the spool has survives a crash, and is applied to no other database."""

import shutil

import pytest

from pmxcfs.merge.comparison import Fork, Undo
from pmxcfs.node.storage_lifecycle import open_storage
from pmxcfs.replication.events import Commit, KeepTree, Loss, StorePast
from pmxcfs.storage import spool
from pmxcfs.storage.crash_recovery import (
    apply_journal,
    left_out_journals,
    mark_in,
    messages_of,
    paths_of,
)
from pmxcfs.storage.database import read_database
from pmxcfs.storage.kept.trees import KeptTrees
from pmxcfs.tools.database.snapshots import restore, settle, take_snapshot
from pmxcfs.tree.operations import Create
from tests.support.crashed_state import crash_after, options_for
from tests.support.scenes.tree import a_memdb, do


@pytest.fixture
def database(tmp_path):
    """Return the database of a daemon that was killed while its disk was stalled."""
    (tmp_path / "state").mkdir()
    path = tmp_path / "state" / "config.db"
    crash_after(path, brought=[Create(b"stored")])
    take_snapshot(path, tmp_path / "backup.db")
    crash_after(path, Create(b"spooled"), is_journalled=False)
    return path


def names(entries):
    return {entry.name.decode() for entry in entries if entry.inode}


def served(database):
    with open_storage(options_for(database.parent)) as stored:
        return names(stored.memdb.tree.entries())


def test_next_start_recovers_it_even_if_the_state_directory_has_moved(database, tmp_path):
    database.parent.symlink_to(database.parent.rename(tmp_path / "larger disk"))
    assert served(database) == {"stored", "spooled"}


def test_snapshot_includes_it(database, tmp_path):
    assert "spooled" in names(read_database(take_snapshot(database, tmp_path / "copy.db")))


def test_settle_writes_it_to_the_database_for_the_c_daemon(database):
    assert settle(database) == 1
    assert "spooled" in names(read_database(database))
    assert not list(options_for(database.parent).run_dir.iterdir())


def test_tools_on_a_copy_of_the_state_directory_leave_it_alone(database, tmp_path):
    assert settle(shutil.copytree(database.parent, tmp_path / "copy") / "config.db") == 0
    assert "spooled" in served(database)


def test_restore_moves_it_into_the_backup_of_the_old_database(database, tmp_path):
    old = restore(tmp_path / "backup.db", database)
    assert (served(database), left_out_journals(database)) == ({"stored"}, [])
    assert "spooled" in names(read_database(take_snapshot(old, tmp_path / "old.db")))


def test_backup_copied_over_the_database_is_served_and_the_loss_is_reported(database, tmp_path):
    shutil.copy(tmp_path / "backup.db", database)
    assert served(database) == {"stored"}
    (left_out,) = left_out_journals(database)
    assert paths_of(messages_of(left_out.read_bytes())) == [b"spooled"]


def test_spool_of_an_earlier_boot_is_ignored(database, monkeypatch):
    monkeypatch.setattr(spool, "boot_id", lambda: bytes(16))
    assert served(database) == {"stored"}


def test_replay_reproduces_a_synchronisation_with_its_kept_tree_or_a_prefix_of_it(tmp_path):
    memdb, path = a_memdb("ours"), tmp_path / spool.NAME
    root, entries = memdb.tree.root, tuple(memdb.tree.entries())
    undos, eras = (Undo(2, root.inode, root),), frozenset([b"12345678"])
    loss = Loss(frozenset([2]), 9, Fork(1, 2), undos, eras, (b"\xffours",), b"12345678")
    copy = Commit(do(memdb, Create(b"theirs")).changes, is_copy=True)
    effects = [StorePast(b"ours"), KeepTree(entries, 5, loss), copy, StorePast(b"theirs")]
    written = spool.Spool(path)
    written.rewrite([spool.Mark(7, root), *effects])
    written.close(is_needed=True)
    content = path.read_bytes()
    for size_bytes in range(len(content) + 1):
        replayed = apply_journal(content[:size_bytes], a_memdb("ours"), 7, 0).effects
        assert replayed == effects[: len(replayed)]
    assert replayed == effects


@pytest.mark.parametrize("was_saved", [False, True])
@pytest.mark.parametrize("recover", [served, settle])
def test_recovery_keeps_a_replaced_tree_exactly_once(database, recover, was_saved):
    entries, kept_trees = read_database(database), KeptTrees(database)
    written = spool.Spool(spool.locate(database))
    written.rewrite([spool.Mark(mark_in(database), entries[0]), KeepTree(entries, 5)])
    written.close(is_needed=True)
    if was_saved:
        kept_trees.keep(KeepTree(entries, 5))
    recover(database)
    assert [read_database(path) for path in kept_trees.kept()] == [entries]
