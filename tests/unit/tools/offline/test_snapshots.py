"""A database copy has all committed changes, and taking it does not disturb other processes."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from pmxcfs.core.errors import FullDiskError, StorageError
from pmxcfs.core.storage.database import Database
from pmxcfs.core.storage.logs import REDO_SUFFIX
from pmxcfs.core.tree.operations import Create
from pmxcfs.tools.offline import snapshots
from pmxcfs.tools.offline.check import examine
from pmxcfs.tools.offline.snapshots import copy_database, private_copy, restore, take_snapshot
from tests.support.crashed_state import crash_after

ROOT = Path(__file__).parents[4]

OWNER = """
import os, sys
from pathlib import Path
from pmxcfs.core.storage.database import Database
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.operations import Create, Write
database = Database.open(Path(sys.argv[1]), 5)
memdb = Memdb(database.load(), 0)
if sys.argv[2] == "forked" and os.fork():
    os._exit(0)  # and the locks are gone, while the child goes on with the connection
print("ready", flush=True)
for line in sys.stdin:
    word, _, name = line.strip().partition(" ")
    if word == "die":
        os._exit(0)
    if word == "close":
        database.close()
        break
    for operation in (Create(name.encode()), Write(name.encode(), 0, name.encode() * 9000)):
        database.commit(memdb.apply(operation, 1, 6, 0).changes)
    print("done", flush=True)
"""


class Owner:
    """Another process that has a database open, as a daemon has."""

    def __init__(self, path, manner):
        command = [sys.executable, "-c", OWNER, str(path), manner]
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT
        )
        if manner == "forked":
            self._process.wait(10)  # its locks are only released when it exits
        self._expect("ready")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        assert self._process.stdin
        assert self._process.stdout
        self._process.stdin.close()
        self._process.stdout.read()
        self._process.stdout.close()
        self._process.wait(10)

    def add(self, name):
        self.tell(f"add {name}")
        self._expect("done")

    def tell(self, line):
        assert self._process.stdin
        print(line, file=self._process.stdin, flush=True)

    def _expect(self, word):
        assert self._process.stdout
        assert self._process.stdout.readline().strip() == word


@pytest.fixture(params=["with locks", "forked"])
def owner(request, path):
    """Yield a daemon that holds its locks, or one that lost them by forking after the open."""
    with Owner(path, request.param) as owner:
        yield owner


@pytest.fixture
def path(tmp_path):
    (tmp_path / "state").mkdir()
    return tmp_path / "state" / "config.db"


def names_in(path):
    examination = examine(path)
    assert examination.problems == []
    return {entry.name for entry in examination.tree.entries() if entry.inode}


def state_of(path):
    return {
        found.name: (found.stat().st_ino, found.read_bytes()) for found in path.parent.iterdir()
    }


def test_copy_of_a_database_in_use_includes_its_wal(path, owner):
    owner.add("one")
    owner.add("two")
    before = state_of(path)
    assert set(before) == {"config.db", "config.db-shm", "config.db-wal"}
    assert names_in(path) == {b"one", b"two"}
    assert state_of(path) == before


def test_copying_does_not_disturb_the_writing_process(path, owner):
    owner.add("before")
    names_in(path)
    owner.add("after")
    assert names_in(path) == {b"before", b"after"}
    owner.tell("die")
    with Owner(path, "with locks") as heir:
        heir.tell("close")
    assert names_in(path) == {b"before", b"after"}


def test_copying_a_crashed_database_preserves_its_wal(path):
    with Owner(path, "with locks") as owner:
        owner.add("one")
        owner.tell("die")
    before = state_of(path)
    assert "config.db-wal" in before
    assert names_in(path) == {b"one"}
    assert state_of(path) == before


def test_copy_from_another_host_needs_only_database_and_wal(path, tmp_path):
    with Owner(path, "with locks") as owner:
        owner.add("one")
        owner.tell("die")
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    for name in ("config.db", "config.db-wal"):
        shutil.copy(path.with_name(name), elsewhere)
    before = state_of(elsewhere / "config.db")
    assert names_in(elsewhere / "config.db") == {b"one"}
    assert state_of(elsewhere / "config.db") == before


def test_a_closed_database_is_copied_byte_by_byte(database, tmp_path):
    copy_database(database, tmp_path / "copy.db")
    assert (tmp_path / "copy.db").read_bytes() == database.read_bytes()


def test_a_private_copy_is_for_the_owner_only_and_gone_afterwards(database):
    database.chmod(0o644)
    with private_copy(database) as copy:
        assert copy.stat().st_mode & 0o777 == 0o600
        assert copy.parent.stat().st_mode & 0o777 == 0o700
    assert not copy.parent.exists()


def test_a_database_that_is_written_meanwhile_is_copied_again(database, tmp_path, monkeypatch):
    really_copy = shutil.copyfile
    calls = []

    def copy_and_write(source, target):
        really_copy(source, target)
        calls.append(source)
        if len(calls) < 3:
            with source.open("ab") as file:
                file.write(b"x")

    monkeypatch.setattr(shutil, "copyfile", copy_and_write)
    copy_database(database, tmp_path / "copy.db")
    assert len(calls) == 3
    assert (tmp_path / "copy.db").read_bytes() == database.read_bytes()


def test_file_with_too_recent_mtime_is_treated_as_still_changing(database, tmp_path, monkeypatch):
    monkeypatch.setattr(snapshots, "PAUSE_S", 3600)
    monkeypatch.setattr("time.sleep", lambda seconds: None)
    with pytest.raises(StorageError, match="keeps changing"):
        copy_database(database, tmp_path / "copy.db")


@pytest.mark.parametrize(("name", "reason"), [("missing", "No such file"), (".", "directory")])
def test_copy_failure_is_reported_with_its_reason(tmp_path, name, reason):
    with pytest.raises(StorageError, match=f"cannot copy .*{reason}"):
        copy_database(tmp_path / name, tmp_path / "copy.db")


@pytest.fixture
def no_time(monkeypatch):
    """Make every file appear to have just been written."""
    monkeypatch.setattr(snapshots, "PAUSE_S", 3600)
    monkeypatch.setattr("time.sleep", lambda seconds: None)


@pytest.mark.usefixtures("no_time")
def test_constantly_written_database_is_copied_using_sqlite_locks(
    path,
):
    with Owner(path, "with locks") as owner:
        owner.add("one")
        before = state_of(path)
        assert names_in(path) == {b"one"}
        assert state_of(path) == before


@pytest.mark.usefixtures("no_time")
def test_constantly_written_database_without_locks_is_refused(path):
    with Owner(path, "forked") as owner:
        owner.add("one")
        with pytest.raises(StorageError, match="keeps changing while it is being copied"):
            names_in(path)


def test_a_snapshot_without_room_for_the_last_changes_is_an_error(tmp_path, monkeypatch):
    path = tmp_path / "config.db"
    crash_after(path, Create(b"a"))

    def fail(*_, **__):
        raise FullDiskError("the disk is full")

    monkeypatch.setattr(Database, "commit", fail)
    with pytest.raises(StorageError, match="the disk is full"):
        take_snapshot(path, tmp_path / "copy.db")
    assert not (tmp_path / "copy.db").exists()


def test_old_journal_is_not_applied_to_a_restored_database(tmp_path):
    for name in ("old.db", "new.db"):
        Database.open(tmp_path / name, 5).close()
    journal = tmp_path / f"old.db{REDO_SUFFIX}"
    journal.write_bytes(b"changes")
    kept = restore(tmp_path / "new.db", tmp_path / "old.db")
    assert kept is not None
    assert not journal.exists()
    assert kept.with_name(kept.name + REDO_SUFFIX).read_bytes() == b"changes"


def test_restores_within_one_second_each_keep_the_old_database(tmp_path):
    for name in ("old.db", "new.db"):
        Database.open(tmp_path / name, 5).close()
    kept = {restore(tmp_path / "new.db", tmp_path / "old.db") for _ in range(3)}
    assert sum(path.is_file() for path in kept) == 3


def test_snapshots_within_one_second_get_different_names(tmp_path):
    crash_after(database := tmp_path / "config.db", Create(b"a"))
    assert len({take_snapshot(database, tmp_path) for _ in range(3)}) == 3
