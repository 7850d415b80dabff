"""A write-ahead log is applied to its own database, and to no other.

Real SQLite connections take turns: this daemon, the C daemon's kind of writer, which sets no mark,
and a reader. After each step, a copy of the files stands for a crash.
"""

import shutil
import tempfile
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import apsw
import pytest

from pmxcfs.core.errors import TemporaryStorageError
from pmxcfs.core.storage import connection
from pmxcfs.core.storage.database import Database
from pmxcfs.core.tree.operations import Create, Write
from tests.support.crashed_state import IN_MEMORY
from tests.support.seeding import SEED


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch):
    monkeypatch.setattr(connection, "BUSY_TIMEOUT_MS", 0)


class Node:
    """A database with one file, and the programs that use it. Each public method is a step."""

    def __init__(self, directory, rng):
        self._path, self._rng = directory / "config.db", rng
        self._daemon = self._reader = None
        self._is_closed = False
        self._mark, self._content = 100, b""
        # What has happened since the log was last known to be empty.
        self._marks, self._has_rows, self._is_unnamed = {0}, False, False
        with closing(Database.open(self._path, 0)) as new:
            new.commit(new.load_memdb(0).apply(Create(b"a"), 1, 0, 0).changes)
        self._backups = [(0, self._content, self._path.read_bytes())]

    def start(self):
        if self._daemon is None:
            self._daemon = Database.open(self._path, 0)
            has_log = Path(f"{self._path}-wal").stat().st_size
            if self._is_closed and has_log and not self._has_rows:
                self._is_unnamed = True  # it may continue at the mark 0
            self._is_closed = False
            self._commit(())

    def change(self):
        self.start()
        self._content, self._has_rows = self._new_content(), True
        write = Write(b"a", 0, self._content, truncate=True)
        self._commit(self._daemon.load_memdb(0).apply(write, 1, 0, 0).changes)

    def checkpoint(self):
        if self._daemon is not None:
            with suppress(TemporaryStorageError):
                self._daemon.checkpoint()
                self._marks = {self._daemon.mark}
                self._has_rows = self._is_unnamed = False
                self._backups.append((self._daemon.mark, self._content, self._path.read_bytes()))
                return True
        return False

    def stop(self):
        self._mark_as_closed()
        self.checkpoint()
        self._close()

    def kill_before_last_checkpoint(self):
        self._mark_as_closed()
        self.kill()

    def kill_during_last_checkpoint(self):
        self._mark_as_closed()
        self.checkpoint_by_hand()
        self.kill()

    def kill(self):
        if self._daemon is not None:
            self._daemon.abandon_file()
        self._close()

    def kill_during_stop(self):
        """As in releases up to 0.6.0."""
        self._clear_mark()
        self.kill()

    def crash_c_daemon(self):
        self.kill()
        self._content, self._has_rows, self._is_unnamed = self._new_content(), True, True
        with closing(self._connect()) as other:
            other.execute("UPDATE tree SET data = ? WHERE name = 'a'", (self._content,))

    def begin_reading(self):
        self.end_reading()
        self._reader = self._connect()
        self._reader.execute("BEGIN; SELECT count(*) FROM tree").fetchall()

    def end_reading(self):
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def checkpoint_by_hand(self):
        with closing(self._connect()) as other:
            other.execute("PRAGMA wal_checkpoint").fetchall()

    def reuse_log(self):
        """Let SQLite write the log from its start, which leaves old frames at its end."""
        self.start()
        with closing(self._connect()) as other:
            [(is_busy, _, _)] = other.execute("PRAGMA wal_checkpoint(RESTART)")
        if not is_busy:
            self._marks = {self._daemon.mark}
        self.change()

    def restore(self):
        """Copy a backup over the file, unless the manual says that it may get the log."""
        mark, content, file = self._rng.choice(self._backups)
        if not (self._has_rows and (self._is_unnamed or mark in self._marks)):
            self.kill()
            self.end_reading()
            self._path.write_bytes(file)
            self._content = content
            self._marks.add(mark)
            self.start()

    def check(self, directory):
        for old in directory.iterdir():
            old.unlink()
        shutil.copy(self._path, directory)
        with suppress(FileNotFoundError):
            shutil.copy(f"{self._path}-wal", directory)
        with closing(Database.open(directory / "config.db", 0)) as found:
            assert found.load().find(b"a").data == self._content

    def _commit(self, changes):
        self._mark += 1
        self._marks.add(self._mark)
        self._daemon.commit(changes, self._mark)

    def _mark_as_closed(self):
        if self._daemon is not None:
            self._daemon.mark_as_closed()
            self._is_closed = True

    def _clear_mark(self):
        if self.checkpoint():
            self._is_unnamed = True
            self._daemon.commit((), 0)

    def _close(self):
        if self._daemon is not None:
            self._daemon.close()
            self._daemon = None

    def _connect(self):
        connection = apsw.Connection(str(self._path))
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        return connection

    def _new_content(self):
        return self._rng.randbytes(self._rng.choice((5, 5, 5, 3000)))


STEPS = [name for name in vars(Node) if not name.startswith("_") and name != "check"]


def play(steps, rng):
    with (
        tempfile.TemporaryDirectory(dir=IN_MEMORY) as state,
        tempfile.TemporaryDirectory(dir=IN_MEMORY) as crashed,
    ):
        node = Node(Path(state), rng)
        try:
            for done, step in enumerate(steps, 1):
                try:
                    getattr(node, step)()
                    node.check(Path(crashed))
                except Exception as error:
                    error.add_note(f"after {' '.join(steps[:done])}")
                    raise
        finally:
            node.kill()
            node.end_reading()


@pytest.mark.parametrize(
    "steps",
    [
        "change kill_during_stop begin_reading start checkpoint change",
        "change kill_during_stop crash_c_daemon start",
        "start stop start checkpoint kill start restore change",
        "change kill reuse_log restore",
        "start checkpoint change kill_before_last_checkpoint restore",
        "start checkpoint change kill_during_last_checkpoint change",
    ],
)
def test_rare_steps_lose_no_transaction_and_damage_no_backup(steps):
    play(steps.split(), Random(1))


def test_log_of_an_earlier_release_is_applied_after_an_interrupted_stop(monkeypatch):
    """Up to 0.4.0, a transaction stored the previous mark instead of the file's."""

    def store_mark(self, mark):
        marks = f"PRAGMA application_id = {mark and self.mark}; PRAGMA user_version = {mark}"
        self.connection.execute(marks)

    monkeypatch.setattr(Database, "_store_mark", store_mark)
    play(["change", "kill_during_stop", "begin_reading", "change"], Random(1))


@pytest.mark.tier("ci")
def test_random_steps_lose_no_transaction_and_damage_no_backup():
    rng = Random(SEED)
    for _ in range(100):
        play(rng.choices(STEPS, k=20), rng)
