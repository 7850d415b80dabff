"""A snapshot is one file; a restore keeps the old database, and refuses while a daemon runs."""

import os

import apsw
import pytest

from pmxcfs.core.errors import StorageError
from pmxcfs.core.host import instance
from pmxcfs.core.storage.database import Database
from pmxcfs.core.tree.index import index_of
from pmxcfs.core.tree.operations import Create
from pmxcfs.core.tree.state import Memdb
from pmxcfs.tools.offline import snapshots
from pmxcfs.tools.offline.snapshots import build, restore, take_snapshot

LOCK_NAME = ".pmxcfs.lockfile"


def add_in_a_log(path, name):
    """Commit a new file, and leave it in the write-ahead log as a crash does."""
    child = os.fork()
    if child == 0:
        database = Database.open(path, 0)
        outcome = Memdb(database.load(), 0).apply(Create(name), 1, 9, 0)
        database.commit(outcome.changes)
        os._exit(0)
    os.waitpid(child, 0)


def names_beside(path):
    return {found.name for found in path.parent.iterdir()}


def kept_name(path):
    (name,) = (
        found.name for found in path.parent.glob("config.db.*") if not found.name.endswith("-wal")
    )
    return name


@pytest.fixture
def state(tmp_path, tree):
    """Return the database of a state directory whose daemon crashed with a change in its log."""
    (tmp_path / "state").mkdir()
    path = tmp_path / "state" / "config.db"
    build(tree, path)
    add_in_a_log(path, b"in-the-log")
    return path


def test_snapshot_is_one_file_that_includes_the_wal(state, tmp_path, load):
    before = names_beside(state)
    written = take_snapshot(state, tmp_path / "copy.db")
    assert written == tmp_path / "copy.db"
    assert names_beside(state) == before
    assert {name for name in names_beside(written) if "copy" in name} == {"copy.db"}
    assert written.stat().st_mode & 0o777 == 0o600
    assert load(written).find(b"in-the-log")


def test_a_snapshot_in_a_directory_is_named_after_the_time(state, tmp_path):
    written = take_snapshot(state, tmp_path)
    assert written.parent == tmp_path
    assert written.name.startswith("config.db.2")


@pytest.mark.parametrize("taken", ["copy.db", "copy.db-wal", "copy.db-journal"])
def test_a_snapshot_overwrites_nothing(state, tmp_path, taken):
    (tmp_path / taken).write_text("mine")
    with pytest.raises(StorageError, match=f"{taken} exists and will not be overwritten"):
        take_snapshot(state, tmp_path / "copy.db")
    assert (tmp_path / taken).read_text() == "mine"


def test_restore_keeps_the_old_database_with_its_wal(state, database, load):
    old = state.read_bytes(), state.with_name("config.db-wal").read_bytes()
    kept = restore(database, state)
    assert kept == state.with_name(kept_name(state))
    log = kept.with_name(kept.name + "-wal")
    assert names_beside(state) == {"config.db", kept.name, log.name, LOCK_NAME}
    assert (kept.read_bytes(), log.read_bytes()) == old
    assert index_of(load(state)) == index_of(load(database))
    assert load(kept).find(b"in-the-log")


def test_unshared_marker_moves_with_the_replaced_database(state, database):
    state.with_name("config.db.unshared").write_text("12\n")
    kept = restore(database, state)
    assert kept is not None
    assert not state.with_name("config.db.unshared").exists()
    assert kept.with_name(kept.name + ".unshared").read_text() == "12\n"


def test_restore_into_an_empty_directory(tmp_path, database):
    (tmp_path / "new").mkdir()
    assert restore(database, tmp_path / "new" / "config.db") is None
    assert names_beside(tmp_path / "new" / "x") == {"config.db", LOCK_NAME}


def test_restore_moves_an_orphaned_wal_aside(state, database, load):
    state.unlink()
    restore(database, state)
    assert not state.with_name("config.db-wal").exists()
    assert index_of(load(state)) == index_of(load(database))


def test_restore_refuses_while_a_daemon_runs(state, database):
    before = state.read_bytes()
    with (
        instance.claim_database(state),
        pytest.raises(StorageError, match=r"uses .*: stop it first"),
    ):
        restore(database, state)
    assert state.read_bytes() == before
    assert names_beside(state) >= {"config.db", "config.db-wal"}


def test_restore_follows_a_symlink_and_respects_the_lock_beside_it(state, database, tmp_path, load):
    """The daemon's lock is in its state directory, wherever the database is."""
    link = tmp_path / "state-with-link" / "config.db"
    link.parent.mkdir()
    link.symlink_to(state)
    with (
        instance.claim_database(link),
        pytest.raises(StorageError, match="stop it first"),
    ):
        restore(database, link)
    restore(database, link)
    assert link.is_symlink()
    assert index_of(load(state)) == index_of(load(database))


def test_no_daemon_starts_during_restore(state, database, monkeypatch):
    replace = snapshots.rename_durably
    attempts = []

    def start_a_daemon(draft, target):
        with (
            pytest.raises(instance.StartError),
            instance.claim_database(target),
        ):
            pytest.fail("it started")
        attempts.append(target)
        replace(draft, target)

    monkeypatch.setattr(snapshots, "rename_durably", start_a_daemon)
    restore(database, state)
    assert attempts == [state]


def test_crash_during_restore_keeps_the_complete_old_database(state, database, monkeypatch, load):
    def crash(draft, target):
        raise OSError(5, "crash")

    old = load_copy(state, load)
    monkeypatch.setattr(snapshots, "rename_durably", crash)
    with pytest.raises(StorageError, match="cannot replace"):
        restore(database, state)
    load(state)
    assert index_of(load(state.with_name(kept_name(state)))) == old


def load_copy(path, load):
    copy = take_snapshot(path, path.parent.parent / "copy-of-old.db")
    return index_of(load(copy))


def test_restore_refuses_a_damaged_database(run, state, database):
    connection = apsw.Connection(str(database))
    connection.execute("DELETE FROM tree WHERE inode = 0")
    connection.close()
    before = state.read_bytes()
    result = run("restore", database, state)
    assert result.status == 2
    assert "was not restored" in result.err
    assert state.read_bytes() == before


def test_snapshot_and_restore_print_the_resulting_paths(run, state, tmp_path):
    assert run("snapshot", state, tmp_path / "copy.db").out.startswith(f"{tmp_path}/copy.db is")
    result = run("restore", tmp_path / "copy.db", state)
    assert result.status == 0
    assert f"the old database is kept as {state.parent}/{kept_name(state)}" in result.out


def test_snapshot_of_a_damaged_database_reports_the_damage(run, database, tmp_path):
    connection = apsw.Connection(str(database))
    connection.execute("UPDATE tree SET name = '' WHERE name = 'storage.cfg'")
    connection.close()
    result = run("snapshot", database, tmp_path / "copy.db")
    assert result.status == 1
    assert "bad-name" in result.out
    assert (tmp_path / "copy.db").exists()
