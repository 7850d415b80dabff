"""What only the spool has survives a crash, and is applied to no other database."""

import shutil
import subprocess
from errno import ENOSPC

import pytest

from pmxcfs.core.errors import StorageError
from pmxcfs.core.storage import logs, spool
from pmxcfs.core.storage.crash_recovery import recover
from pmxcfs.core.storage.database import read_database
from pmxcfs.core.storage.effects import Commit, KeepTree, Loss, StorePast
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.storage.logs import left_out_logs, parse_log, spool_of
from pmxcfs.core.storage.spool import fingerprint_of
from pmxcfs.core.storage.wal import mark_in
from pmxcfs.core.tree.comparison import Fork, Undo
from pmxcfs.core.tree.operations import Create, Mkdir, SetMtime, Write
from pmxcfs.tools.db.left_out import tree_of_log
from pmxcfs.tools.offline.snapshots import restore, settle, take_snapshot
from tests.support.crashed_state import crash_after, options_for, started
from tests.support.scenes.tree import a_memdb, do


@pytest.fixture
def database(tmp_path):
    """Return the database of a daemon that was killed while its disk was stalled."""
    (tmp_path / "state").mkdir()
    path = tmp_path / "state" / "config.db"
    crash_after(path, brought=[Create(b"stored")])
    take_snapshot(path, tmp_path / "backup.db")
    crash_after(path, Create(b"spooled"), brought=[SetMtime(b"stored", 5)])
    return path


def names(entries):
    return {entry.name.decode() for entry in entries if entry.inode}


def served(database):
    with started(options_for(database.parent)) as stored:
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
    assert (served(database), left_out_logs(database)) == ({"stored"}, [])
    assert "spooled" in names(read_database(take_snapshot(old, tmp_path / "old.db")))


def test_backup_copied_over_the_database_is_served_and_the_loss_is_reported(database, tmp_path):
    shutil.copy(tmp_path / "backup.db", database)
    assert served(database) == {"stored"}
    (left_out,) = left_out_logs(database)
    assert names(tree_of_log(left_out).entries()) == {"spooled"}


def test_settle_leaves_a_backup_as_it_is_and_says_so_once(database, tmp_path):
    shutil.copy(tmp_path / "backup.db", database)
    with pytest.raises(StorageError, match=r"pmxcfs-db extract \S+config.db-redo.\d+ /root/"):
        settle(database)
    assert settle(database) == 0
    assert names(read_database(database)) == {"stored"}


def test_restore_keeps_it_if_the_database_is_gone(database, tmp_path):
    database.unlink()
    restore(tmp_path / "backup.db", database)
    (left_out,) = left_out_logs(database)
    assert names(tree_of_log(left_out).entries()) == {"spooled"}


def test_restore_does_not_replay_it_into_a_plain_copy(database, tmp_path, monkeypatch):
    monkeypatch.setattr(logs, "RUN_DIR", options_for(database.parent).run_dir)
    restore(database.rename(tmp_path / "copy.db"), database)
    assert served(database) == {"stored"}
    (left_out,) = left_out_logs(database)
    assert names(tree_of_log(left_out).entries()) == {"spooled"}


def test_restore_of_a_database_onto_itself_includes_it(database):
    restore(database, database)
    assert (served(database), left_out_logs(database)) == ({"stored", "spooled"}, [])


@pytest.mark.parametrize("start", [served, settle])
def test_it_is_replayed_onto_a_reloaded_dump(database, start):
    script = 'sqlite3 "$0" .dump | sqlite3 "$0.new" && mv "$0.new" "$0"'
    subprocess.run(["sh", "-c", script, database], check=True)
    start(database)
    assert "spooled" in names(read_database(database))


def test_daemon_on_a_copy_leaves_it_alone(database, tmp_path):
    copy = shutil.copytree(database.parent, tmp_path / "copy")
    (tmp_path / "copy.run").symlink_to(options_for(database.parent).run_dir)
    assert served(copy / "config.db") == {"stored"}
    assert "spooled" in served(database)


def test_it_is_not_lost_to_a_database_that_a_daemon_has_changed_elsewhere(database, tmp_path):
    copy = shutil.copytree(database.parent, tmp_path / "copy") / "config.db"
    crash_after(copy, brought=[Create(b"x"), Create(b"y")])
    shutil.copy(copy, database)
    assert served(database) == {"stored", "x", "y"}
    assert len(left_out_logs(database)) == 1


def test_on_a_full_disk_it_is_kept_in_the_run_directory_until_there_is_space(
    database, tmp_path, monkeypatch
):
    def fail(*arguments, **options):
        raise OSError(ENOSPC, "No space left on device")

    shutil.copy(tmp_path / "backup.db", database)
    with monkeypatch.context() as full:
        full.setattr(logs, "write_atomically", fail)
        for _ in range(2):
            served(database)
        assert [path.parent.name for path in left_out_logs(database)] == ["state.run"]
    served(database)
    (left_out,) = left_out_logs(database)
    assert left_out.parent == database.parent
    assert names(tree_of_log(left_out).entries()) == {"spooled"}


def test_locks_that_no_longer_fit_are_not_reported(database):
    crash_after(database, Mkdir(b"priv/lock/a"), brought=[Mkdir(b"priv"), Mkdir(b"priv/lock")])
    subprocess.run(["sqlite3", database, "DELETE FROM tree WHERE name = 'stored'"], check=True)
    assert (served(database), left_out_logs(database)) == ({"spooled", "priv", "lock"}, [])


def test_replay_reproduces_a_synchronisation_with_its_kept_tree_or_a_prefix_of_it(tmp_path):
    memdb, path = a_memdb("ours"), tmp_path / spool.NAME
    root, entries = memdb.tree.root, tuple(memdb.tree.entries())
    undos, eras = (Undo(2, root.inode, root),), frozenset([b"12345678"])
    loss = Loss(frozenset([2]), 9, Fork(1, 2), undos, eras, (b"\xffours",), b"12345678")
    copy = Commit(do(memdb, Create(b"theirs")).changes, is_copy=True)
    effects = [StorePast(b"ours"), KeepTree(entries, 5, loss), copy, StorePast(b"theirs")]
    written = spool.Spool(path, tmp_path)
    written.rewrite([spool.Mark(7, root, fingerprint_of(entries)), *effects])
    written.close(is_needed=True)
    content = path.read_bytes()
    for size_bytes in range(len(content) + 1):
        replayed = recover([parse_log(path, content[:size_bytes])], 7, a_memdb("ours"), 0).effects
        assert replayed == effects[: len(replayed)]
    assert replayed == effects


@pytest.mark.parametrize("was_saved", [False, True])
@pytest.mark.parametrize("start", [served, settle])
def test_recovery_keeps_a_replaced_tree_exactly_once(database, start, was_saved):
    entries, kept_trees = read_database(database), KeptTrees(database)
    written = spool.Spool(spool_of(database, options_for(database.parent).run_dir), database)
    written.rewrite(
        [spool.Mark(mark_in(database), entries[0], fingerprint_of(entries)), KeepTree(entries, 5)]
    )
    written.close(is_needed=True)
    if was_saved:
        kept_trees.keep(KeepTree(entries, 5))
    start(database)
    assert [read_database(path) for path in kept_trees.kept()] == [entries]


@pytest.mark.parametrize("edit", ["data = 'x'", "mtime = 6", "name = 'other'", "writer = 9"])
def test_an_edit_by_sqlite3_is_served_and_the_spool_is_kept(database, edit):
    subprocess.run(["sqlite3", database, f"UPDATE tree SET {edit} WHERE inode"], check=True)
    edited = read_database(database)
    served(database)
    assert read_database(database) == edited
    (left_out,) = left_out_logs(database)
    assert names(tree_of_log(left_out).entries()) == {"spooled"}


@pytest.mark.parametrize("place", ["first", "middle", "last"])
def test_an_edit_that_keeps_the_length_is_not_overwritten_by_the_spool(tmp_path, place):
    database, text = tmp_path / "config.db", (b"\n" * 5000).join([b"first", b"middle", b"last"])
    crash_after(database, Write(b"f", 0, b"late"), brought=[Create(b"f"), Write(b"f", 0, text)])
    edit = f"UPDATE tree SET data = CAST(replace(data, '{place}', upper('{place}')) AS BLOB)"
    subprocess.run(["sqlite3", database, f"{edit} WHERE inode"], check=True)
    edited = read_database(database)
    served(database)
    assert read_database(database) == edited
    assert len(left_out_logs(database)) == 1


def test_a_replay_that_gives_an_invalid_tree_is_left_out(tmp_path):
    memdb, other, path = a_memdb("ours"), a_memdb("ours"), tmp_path / spool.NAME
    entries = tuple(memdb.tree.entries())
    do(other, Mkdir(b"gone"))
    orphan = Commit(do(other, Create(b"gone/file")).changes)
    written = spool.Spool(path, tmp_path)
    written.rewrite([spool.Mark(7, entries[0], fingerprint_of(entries)), orphan])
    written.close(is_needed=True)
    recovery = recover([parse_log(path, path.read_bytes())], 7, memdb, 0)
    assert (recovery.effects, len(recovery.left_out)) == ([], 1)
    assert tuple(memdb.tree.entries()) == entries
