"""Writes the history of changes, in one thread, and keeps it within its size.

A damaged file is renamed, and a new one started.

Source: docs/protocol/interfaces.md, "History".
"""

import os
import time
import zlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import apsw

from pmxcfs.errors import FullDiskError
from pmxcfs.history.database import ForeignHistoryError, Missed, Seen, is_secret, open_history
from pmxcfs.log import get_logger
from pmxcfs.storage.room import guard_mapping

log = get_logger("main")

WRITE_ERRORS = (OSError, apsw.Error)
"""What opening a history or writing to it can raise."""

ROW_BYTES = 250
"""About what a change takes without content, in its table and its indexes."""

ROWS_SHARE = 0.25
"""The part of the budget that changes may have; the rest is for contents, which go first."""

PRIVATE_SHARE = 0.25
"""The part of it that private contents may have."""

FULL_SHARE = 0.9
"""Once over the budget it is cut to this part of it, so that it is not cut all the time."""

PRIVATE_KEPT_S = 86_400

FREE_BYTES_MIN = 32 * 2**20
"""What has to stay free on the disk for the database."""

VACUUM_PAGES = 1000

_PACKING_LEVEL = 1
_KEY_BEGINS = b"PRIVATE KEY-----"

_INSERT = "INSERT INTO changes VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_KEEP = "INSERT INTO contents VALUES (?, ?, ?)"
_KEEP_PRIVATE = "INSERT INTO private_contents VALUES (?, ?, ?)"
_KEEP_NAME = """
INSERT INTO nodes VALUES (?, ?) ON CONFLICT (id) DO UPDATE SET name = excluded.name
"""
_OLDEST = "SELECT digest, length(packed) FROM contents ORDER BY last_id"
_OLDEST_PRIVATE = "SELECT digest, length(packed) FROM private_contents ORDER BY until_s"
_DAMAGES = (ForeignHistoryError, apsw.CorruptError, apsw.NotADBError)
_USED = """
SELECT (SELECT count(*) FROM changes), (SELECT coalesce(sum(length(packed)), 0) FROM contents),
       (SELECT coalesce(sum(length(packed)), 0) FROM private_contents)
"""


class HistoryStore:
    """The history, open for writing by one thread.

    Args:
        path: it is made if it is missing, readable for its owner only.
        budget_bytes: how large it may become, about.
        name_of: returns the name of a node, by its id.
        clock: returns UNIX seconds.

    Attributes:
        rows: how many changes it has.
        content_bytes: how much the contents in it take.
    """

    def __init__(
        self,
        path: Path,
        budget_bytes: int,
        *,
        name_of: Callable[[int], str | None] = lambda writer: None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._rows_max = max(1, int(budget_bytes * ROWS_SHARE) // ROW_BYTES)
        self._content_bytes_max = int(budget_bytes * (1 - ROWS_SHARE))
        self._path = path
        self._name_of = name_of
        self._names: dict[int, str] = {}
        self._clock = clock
        try:
            self._open()
        except _DAMAGES as error:
            _set_aside(path, error)
            self._open()

    def append(self, news: Iterable[Seen | Missed], state: Mapping[str, object] = {}) -> None:
        """Append changes, in order, in one transaction; then delete what exceeds the budget.

        A file that turns out to be damaged is set aside, and they are the first of a new one.

        Args:
            news: the changes.
            state: notes about this file, which are replaced by the next ones.

        Raises:
            apsw.Error: nothing of it was written.
            OSError: the disk has no room for a history.
        """
        changes = list(news)
        self._check_room()
        try:
            self._append(changes, state)
        except _DAMAGES as error:
            self.close()  # before its files have other names: it removes its log by the name
            _set_aside(self._path, error)
            self._open()
            self._append(changes, state)

    @property
    def version(self) -> int | None:
        """The version of the tree up to which this history has its changes, if that is known.

        Earlier releases do not store it; then it is the version of the last recorded change.
        """
        noted = "SELECT value FROM state WHERE key = 'version'"
        last = "SELECT version FROM changes WHERE version ORDER BY id DESC LIMIT 1"
        is_latest = "SELECT value IS (SELECT max(id) FROM changes) FROM state WHERE key = 'id'"
        execute = self._connection.execute
        version: int | None = execute(noted if execute(is_latest).get else last).get
        return version

    def delete_expired(self) -> float | None:
        """Delete private contents whose time is up; return when the next ones will have to go."""
        self._check_mapping()
        now_s = self._clock()
        until_s = self._next_until_s()
        if until_s is None or until_s > now_s:
            return until_s
        with self._connection:
            gone = "DELETE FROM private_contents WHERE until_s <= ?"
            self._connection.execute(gone, (int(now_s),))
        # Until then the log has them.
        with suppress(apsw.BusyError):
            self._connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
        return self._next_until_s()

    def close(self) -> None:
        """Close the file."""
        try:
            self._check_mapping()
        except OSError:
            self._connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        self._connection.close(True)

    def _open(self) -> None:
        self._check_mapping()
        _make_private(self._path)
        self._connection = open_history(self._path, is_writer=True)
        self._names.clear()
        try:
            used = self._connection.execute(_USED).get
            self.rows, self.content_bytes, self._private_bytes = used
        except apsw.Error:
            self.close()
            raise

    def _next_until_s(self) -> int | None:
        next_s: int | None = self._connection.execute(
            "SELECT min(until_s) FROM private_contents"
        ).get
        return next_s

    def _check_mapping(self) -> None:
        try:
            guard_mapping(self._path.parent)
        except FullDiskError as error:
            raise OSError(str(error)) from error

    def _check_room(self) -> None:
        self._check_mapping()
        space = os.statvfs(self._path.parent)
        if space.f_bavail * space.f_frsize < FREE_BYTES_MIN:
            raise OSError(f"the disk has less than {FREE_BYTES_MIN // 2**20} MiB left")

    def _append(self, news: Iterable[Seen | Missed], state: Mapping[str, object]) -> None:
        with self._connection:
            for item in news:
                self._add(item)
            self._cut_rows()
            self._cut_contents()
            self._connection.executemany("REPLACE INTO state VALUES (?, ?)", list(state.items()))
            self._connection.execute("REPLACE INTO state SELECT 'id', max(id) FROM changes")
        self._give_back_pages()

    def _give_back_pages(self) -> None:
        """Return free pages to the file system, in transactions that hardly delay readers."""
        if not self._connection.pragma("freelist_count"):
            return
        while free := self._connection.pragma("freelist_count"):
            # SQLite frees a page with each step of the statement: it has to be read to its end.
            self._connection.execute(f"PRAGMA incremental_vacuum({VACUUM_PAGES})").fetchall()
            if self._connection.pragma("freelist_count") >= free:
                break
        self._connection.wal_checkpoint()  # the file gets shorter only now

    def _add(self, item: Seen | Missed) -> None:
        self.rows += 1
        if isinstance(item, Missed):
            now_s = int(self._clock())
            values = (now_s, 0, None, "missed", b"", None, item.count, False, None, None)
            self._connection.execute(_INSERT, values)
            return
        digest, replaced = _digest(item.content), _digest(item.replaced)
        what = (item.time_s, item.version, item.writer, item.action, item.path, item.target)
        self._connection.execute(_INSERT, (*what, item.size, item.is_sync, digest, replaced))
        number = self._connection.last_insert_rowid()
        if item.author is not None:
            who = (number, item.author.program, item.author.login, item.author.user)
            self._connection.execute("INSERT OR REPLACE INTO authors VALUES (?, ?, ?, ?)", who)
        self._note_name(item.writer)
        is_secret_after = is_secret(item.target or item.path)
        for key, content, is_private in (
            (replaced, item.replaced, is_secret(item.path)),
            (digest, item.content, is_secret_after),
        ):
            if key is None or content is None:
                continue
            if not is_private and _KEY_BEGINS not in content:
                self._keep(key, content, number)
            elif key == replaced != digest:  # what is still there needs no copy
                self._keep_private(key, content)

    def _note_name(self, writer: int | None) -> None:
        """Keep the name of a node, which tools can't ask for when the daemon is down."""
        name = None if writer is None else self._name_of(writer)
        if writer is not None and name is not None and self._names.get(writer) != name:
            self._connection.execute(_KEEP_NAME, (writer, name))
            self._names[writer] = name

    def _keep(self, digest: bytes, content: bytes, number: int) -> None:
        known = "UPDATE contents SET last_id = ? WHERE digest = ?"
        self._connection.execute(known, (number, digest))
        if not self._connection.changes():
            packed = zlib.compress(content, _PACKING_LEVEL)
            self._connection.execute(_KEEP, (digest, number, packed))
            self.content_bytes += len(packed)

    def _keep_private(self, digest: bytes, content: bytes) -> None:
        until_s = int(self._clock()) + PRIVATE_KEPT_S
        known = "UPDATE private_contents SET until_s = ? WHERE digest = ?"
        self._connection.execute(known, (until_s, digest))
        if not self._connection.changes():
            packed = zlib.compress(content, _PACKING_LEVEL)
            self._connection.execute(_KEEP_PRIVATE, (digest, until_s, packed))
            self._private_bytes += len(packed)

    def _cut_contents(self) -> None:
        private_max = int(self._content_bytes_max * PRIVATE_SHARE)
        if self._private_bytes > private_max:
            # Some may be gone since they were counted.
            count = "SELECT coalesce(sum(length(packed)), 0) FROM private_contents"
            used: int = self._connection.execute(count).get
            self._private_bytes = self._cut("private_contents", _OLDEST_PRIVATE, used, private_max)
        self.content_bytes = self._cut(
            "contents", _OLDEST, self.content_bytes, self._content_bytes_max - private_max
        )

    def _cut(self, table: str, oldest: str, used: int, most: int) -> int:
        """Delete the oldest contents of a table if it has too many bytes; return what is left."""
        if used <= most:
            return used
        gone = []
        for digest, size in self._connection.execute(oldest):
            if used <= most * FULL_SHARE:
                break
            gone.append((digest,))
            used -= size
        self._connection.executemany(f"DELETE FROM {table} WHERE digest = ?", gone)
        return used

    def _cut_rows(self) -> None:
        if self.rows <= self._rows_max:
            return
        surplus = self.rows - int(self._rows_max * FULL_SHARE)
        oldest = "SELECT id FROM changes ORDER BY id LIMIT 1 OFFSET ?"
        first_kept = self._connection.execute(oldest, (surplus,)).get
        self._connection.execute("DELETE FROM changes WHERE id < ?", (first_kept,))
        self.rows -= self._connection.changes()


def _make_private(path: Path) -> None:
    """Make the file if it is missing; let only its owner read it, and its logs.

    SQLite gives new logs the mode that the file has when it opens it.
    """
    flags = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW
    for name, creation in ((path, os.O_CREAT), *((Path(f"{path}{end}"), 0) for end in _LOGS)):
        try:
            descriptor = os.open(name, flags | creation, 0o600)
        except FileNotFoundError:
            continue
        try:
            os.fchmod(descriptor, 0o600)
        finally:
            os.close(descriptor)


_LOGS = ("-wal", "-shm")


def _digest(content: bytes | None) -> bytes | None:
    return None if content is None else sha256(content).digest()


def _set_aside(path: Path, reason: Exception) -> None:
    aside = path.with_name(f"{path.name}.unusable-{time.strftime('%Y%m%d-%H%M%S')}")
    for suffix in ("", *_LOGS):
        found = path.with_name(path.name + suffix)
        if found.exists():
            found.rename(aside.with_name(aside.name + suffix))
    log.warning(
        "the history is unusable: it was set aside, and a new one started",
        kept=aside,
        reason=str(reason),
    )
