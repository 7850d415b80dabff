"""Crash recovery applies a spool or WAL only to its own database, even if files are swapped."""

import os
import shutil
import subprocess
import sys
from contextlib import closing

import apsw
import pytest

from pmxcfs.core.storage.database import Database
from pmxcfs.core.storage.statements import PAGE_BYTES
from pmxcfs.core.tree.operations import Create, Delete, Rename, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.tools.offline import snapshots
from pmxcfs.tools.offline.check import examine
from pmxcfs.tools.offline.snapshots import take_snapshot
from tests.support.crashed_state import crash_after, options_for, put, started
from tests.support.log_capture import capture_logs

SQL = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).execute(sys.argv[2]).fetchall()"


def files_in(path):
    """Return the files that a daemon would serve after starting."""
    with started(options_for(path.parent)) as stored:
        return {entry.name.decode() for entry in stored.memdb.tree.entries() if entry.inode}


@pytest.fixture
def path(tmp_path):
    (tmp_path / "state").mkdir()
    return tmp_path / "state" / "config.db"


def test_acknowledged_changes_survive_repeated_crashes(path):
    crash_after(path, Create(b"a"))
    crash_after(path, Create(b"b"), brought=[Create(b"c")])
    crash_after(path)
    crash_after(path, Delete(b"a"), Write(b"b", 0, b"x" * 700_000))
    assert files_in(path) == {"b", "c"}
    assert [file.name for file in path.parent.iterdir()] == ["config.db"]


@pytest.mark.parametrize("is_examined", [False, True])
@pytest.mark.parametrize("recipe", ["cp", "cp -p", "mv", "install -m 600"])
def test_backup_restored_after_a_crash_is_served_unchanged(path, tmp_path, recipe, *, is_examined):
    crash_after(path, Create(b"a"), Create(b"b"))
    night = take_snapshot(path, tmp_path / "night.db")
    crash_after(path, Delete(b"a"), brought=[Create(b"day")])
    subprocess.run([*recipe.split(), night, path], check=True)
    if is_examined:
        subprocess.run([sys.executable, "-c", SQL, path, "PRAGMA integrity_check"], check=True)
    with capture_logs() as logs:
        assert files_in(path) == {"a", "b"}
    assert any("replaced after a crash" in line["event"] for line in logs)
    assert list(path.parent.glob("config.db-redo.*")), "the changes are kept"


def test_wal_held_open_by_a_reader_is_not_applied_to_a_restored_backup(path, tmp_path):
    crash_after(path, Create(b"a"))
    night = take_snapshot(path, tmp_path / "night.db")
    with closing(apsw.Connection(str(path))) as reader:
        with started(options_for(path.parent)) as stored:
            reader.execute("BEGIN; SELECT count(*) FROM tree").fetchall()
            put(stored.storage, stored.memdb, [Delete(b"a"), Create(b"b")])
        elsewhere = shutil.copytree(path.parent, tmp_path / "after the power failure")
    shutil.copy(night, elsewhere / path.name)
    assert files_in(elsewhere / path.name) == {"a"}


def test_plain_copy_of_an_idle_database_is_a_valid_backup(path, tmp_path):
    crash_after(path, brought=[Create(b"a")])
    shutil.copy(path, tmp_path / "copy.db")
    crash_after(path, Delete(b"a"), is_committed=True)
    shutil.copy(tmp_path / "copy.db", path)
    assert files_in(path) == {"a"}


@pytest.mark.parametrize("recipe", ["cp", "cp -p", "mv"])
def test_a_copy_of_the_crashed_database_itself_loses_no_change(path, tmp_path, recipe):
    crash_after(path, Create(b"b"), brought=[Create(b"a")])
    shutil.copy(path, tmp_path / "copy.db")
    subprocess.run([*recipe.split(), tmp_path / "copy.db", path], check=True)
    assert files_in(path) == {"a", "b"}


def test_empty_rollback_journal_is_removed(path):
    crash_after(path, Create(b"a"))
    path.with_name("config.db-journal").write_bytes(bytes(512))
    assert files_in(path) == {"a"}
    assert [file.name for file in path.parent.iterdir()] == ["config.db"]


@pytest.mark.parametrize("recipe", ["cp -a", "cp -r"])
def test_copy_of_the_whole_directory_has_all_changes(path, recipe):
    """Examples are a snapshot of a virtual machine's disk, or a copy on another host."""
    crash_after(path, Create(b"b"), brought=[Create(b"a")], is_committed=True)
    elsewhere = path.parent.with_name("elsewhere")
    subprocess.run([*recipe.split(), path.parent, elsewhere], check=True)
    assert files_in(elsewhere / path.name) == {"a", "b"}


def test_check_and_snapshot_see_the_same_tree_as_the_next_start(path, tmp_path):
    crash_after(path, Create(b"a"))
    assert examine(path).problems == []
    night = take_snapshot(path, tmp_path / "night.db")
    crash_after(path, Create(b"b"), brought=[Create(b"c")])
    shutil.copy(night, path)
    examination = examine(path)
    assert [problem.kind for problem in examination.problems] == ["foreign-log"]
    assert examination.is_sound
    assert files_in(take_snapshot(path, tmp_path / "config.db")) == {"a"}


def test_check_and_snapshot_ignore_the_log_of_an_interrupted_stop_beside_a_backup(path, tmp_path):
    crash_after(path, Create(b"a"), Write(b"a", 0, b"x" * 9000))
    night = take_snapshot(path, tmp_path / "night.db")
    with started(options_for(path.parent)) as stored:
        put(stored.storage, stored.memdb, [Delete(b"a")])
    with closing(Database.open(path, 3)) as killed:
        killed.commit((), mark=0)
        killed.abandon_file()
    shutil.copy(night, path)
    assert [problem.kind for problem in examine(path).problems] == ["foreign-log"]
    assert files_in(take_snapshot(path, tmp_path / "config.db")) == {"a"}
    assert files_in(path) == {"a"}


def test_an_incomplete_transaction_does_not_make_the_log_of_a_stop_foreign(path):
    with closing(Database.open(path, 3)) as killed:
        killed.commit((), mark=7)
        killed.checkpoint()
        killed.commit((), mark=0)
        memdb, operations = killed.load_memdb(3), (Create(b"a"), Write(b"a", 0, b"x" * 9000))
        killed.commit([one for each in operations for one in memdb.apply(each, 1, 3, 3).changes], 9)
        killed.abandon_file()
    two_frames_bytes = 32 + 2 * (24 + PAGE_BYTES)
    os.truncate(f"{path}-wal", two_frames_bytes)
    with closing(Database.open(path, 3)) as found:
        assert found.mark == 0, "the next daemon's spool begins at this mark"


def test_spool_is_not_applied_to_a_database_changed_by_another_program(path):
    """One such program is the C daemon, which does not know the spool."""
    crash_after(path, Create(b"lost"), Rename(b"lost", b"gone"), brought=[Create(b"a")])
    other = Database.open(path, 3)
    memdb = Memdb(other.load(), 3)
    other.commit(memdb.apply(Create(b"other"), 2, 3, 3).changes)
    other.close()
    with capture_logs() as logs:
        assert files_in(path) == {"a", "other"}
    [warning] = logs
    assert warning["event"].startswith("changes from before a crash are left out")
    assert (warning["changes_left_out"], warning["paths"]) == (2, "lost, gone")
    assert warning["command"].startswith(f"pmxcfs-db extract {warning['kept']} /root/")


def test_changes_of_the_c_daemon_on_a_backup_survive_beside_an_old_spool(path, tmp_path):
    crash_after(path, Create(b"a"))
    night = take_snapshot(path, tmp_path / "night.db")
    crash_after(path, Create(b"b"), brought=[Create(b"c")])
    shutil.copy(night, path)
    program = (
        "import os, sqlite3, sys; connection = sqlite3.connect(sys.argv[1], isolation_level=None); "
        "connection.execute(sys.argv[2]); os._exit(0)"
    )
    rename = "UPDATE tree SET name = 'renamed' WHERE name = 'a'"
    subprocess.run([sys.executable, "-c", program, path, rename], check=True)
    assert path.with_name("config.db-wal").stat().st_size
    assert files_in(path) == {"renamed"}


def test_external_connection_keeps_working_after_the_next_start(path):
    crash_after(path, brought=[Create(b"a")])
    read = f"import sqlite3; c = sqlite3.connect({str(path)!r}); q = 'SELECT count(*) FROM tree'"
    program = f"{read}; print(*c.execute(q), flush=True); input(); print(*c.execute(q))"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", program], text=True, **pipes) as other:
        assert other.stdout.readline() == "(2,)\n"
        with closing(Database.open(path, 3)) as database:
            changes = Memdb(database.load(), 3).apply(Create(b"b"), 1, 3, 3).changes
            database.commit(changes)
            assert other.communicate("\n")[0] == "(3,)\n"


def test_spool_without_its_database_is_kept(path):
    crash_after(path, Create(b"a"), brought=[Create(b"b")])
    path.unlink()
    assert files_in(path) == set()
    assert list(path.parent.glob("config.db-redo.*"))


@pytest.mark.parametrize("recipe", ["cp", "mv"])
def test_files_that_replace_a_running_daemons_survive_its_stop(path, tmp_path, recipe):
    crashed = tmp_path / "crashed" / path.name
    crashed.parent.mkdir()
    crash_after(crashed, Create(b"a"), is_committed=True)
    with started(options_for(path.parent)):
        subprocess.run([recipe, *crashed.parent.glob("config.db*"), path.parent], check=True)
    assert files_in(path) == {"a"}


def test_all_tools_find_the_spool_of_a_moved_directory(path, tmp_path, monkeypatch):
    crash_after(path, Create(b"a"))
    monkeypatch.setattr("pmxcfs.core.storage.logs.RUN_DIR", options_for(path.parent).run_dir)
    moved = path.parent.rename(tmp_path / "moved") / path.name
    (tmp_path / "copy").mkdir()
    assert files_in(snapshots.take_snapshot(moved, tmp_path / "copy" / path.name)) == {"a"}
    assert snapshots.settle(moved) == 1
    assert files_in(moved) == {"a"}
