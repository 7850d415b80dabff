"""The history of changes: an SQLite file beside the database.

The daemon only writes it (``store``), and ``pmxcfs-ctl`` reads it. A power failure costs at
most its last seconds.

Source: docs/protocol/interfaces.md, "History".
"""

import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

import apsw

from pmxcfs.ids import value

FORMAT = 1
"""The ``user_version`` of a file of this form.

It stays what the first release wrote: an earlier daemon sets aside a file with another number. So
the tables ``changes`` and ``contents`` never change, and what is new has tables of its own. The
triggers keep these in order while an earlier daemon writes.
"""

BUSY_TIMEOUT_MS = 5000

LOG_BYTES_MAX = 1024 * 1024
"""What the write-ahead log may keep of the disk after a large transaction."""

CREATE = f"""
CREATE TABLE IF NOT EXISTS changes (
  id INTEGER PRIMARY KEY,
  time_s INTEGER NOT NULL,
  version INTEGER NOT NULL,
  writer INTEGER,
  action TEXT NOT NULL,
  path BLOB NOT NULL,
  target BLOB,
  size INTEGER,
  is_sync INTEGER NOT NULL,
  digest BLOB,
  replaced BLOB);
CREATE INDEX IF NOT EXISTS changes_by_path ON changes (path, id);
CREATE INDEX IF NOT EXISTS changes_by_target ON changes (target, id) WHERE target IS NOT NULL;
CREATE TABLE IF NOT EXISTS contents (
  digest BLOB PRIMARY KEY,
  last_id INTEGER NOT NULL,
  packed BLOB NOT NULL) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS contents_by_age ON contents (last_id);
CREATE TABLE IF NOT EXISTS authors (
  id INTEGER PRIMARY KEY,
  program TEXT,
  login INTEGER,
  user TEXT);
CREATE TABLE IF NOT EXISTS nodes (id INTEGER PRIMARY KEY, name TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS private_contents (
  digest BLOB PRIMARY KEY,
  until_s INTEGER NOT NULL,
  packed BLOB NOT NULL) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS private_contents_by_age ON private_contents (until_s);
CREATE TABLE IF NOT EXISTS state (key TEXT PRIMARY KEY, value) WITHOUT ROWID;
CREATE TRIGGER IF NOT EXISTS forget_author AFTER DELETE ON changes BEGIN
  DELETE FROM authors WHERE id = OLD.id;
END;
CREATE TRIGGER IF NOT EXISTS forget_private AFTER INSERT ON changes BEGIN
  DELETE FROM private_contents WHERE until_s <= NEW.time_s;
END;
PRAGMA user_version = {FORMAT};
"""


class RecordedAuthor(Protocol):
    """Who made a change, as far as the node on which it was made can tell.

    Attributes:
        program: what the process runs, without anything that could be a secret.
        login: the user id with which its person has logged in.
        user: their name, if the program itself says for whom it works.
    """

    @property
    def program(self) -> str | None: ...  # noqa: D102
    @property
    def login(self) -> int | None: ...  # noqa: D102
    @property
    def user(self) -> str | None: ...  # noqa: D102


@value(frozen=True, slots=True)
class Seen:
    """A change of one entry, with its path.

    Attributes:
        action: create, mkdir, write, touch, rename or delete.
        path: of the entry; of a renamed one the old path.
        target: the new path of a renamed entry, else None.
        size: of the file in bytes; None for directories and what is gone.
        version: the tree's after the change.
        writer: node id of who made it; None if a synchronisation leaves that open.
        time_s: when this node applied it, UNIX seconds.
        is_sync: whether it came with a synchronisation.
        content: what is in the file now; None for directories and what is gone.
        replaced: what was in the file before; None if nothing was.
        author: who made it; None on other nodes than theirs.
    """

    action: str
    path: bytes
    target: bytes | None
    size: int | None
    version: int
    writer: int | None
    time_s: int
    is_sync: bool
    content: bytes | None = None
    replaced: bytes | None = None
    author: RecordedAuthor | None = None


@value(frozen=True, slots=True)
class Missed:
    """A number of changes that were not recorded; 0 if nobody knows how many."""

    count: int


def is_secret(path: bytes) -> bool:
    """Whether the content of a file may be restored, and never printed.

    That is what only root can read, and keys in other places, such as ``pve-ssl.key``.
    """
    from pmxcfs.tree.entry import is_private  # tools start without the tree

    name = path.rpartition(b"/")[2]
    return is_private(path) or (b".key" in name and b".pub" not in name)


class ForeignHistoryError(Exception):
    """The file is damaged, or not a history of pmxcfs; the text says why."""


def open_history(path: Path, *, is_writer: bool) -> apsw.Connection:
    """Open the file for writing or reading; only a writer creates it.

    Raises:
        ForeignHistoryError: it is damaged, or of another form.
        apsw.Error: it can't be opened or made.
    """
    # In WAL mode, readers also write to the shared memory beside the file.
    flags = apsw.SQLITE_OPEN_READWRITE | (apsw.SQLITE_OPEN_CREATE if is_writer else 0)
    connection = apsw.Connection(str(path), flags)
    try:
        connection.set_busy_timeout(BUSY_TIMEOUT_MS)
        _check_form(connection)
        if is_writer:
            connection.pragma("auto_vacuum", "incremental")
            connection.pragma("journal_mode", "wal")
            connection.pragma("synchronous", "off")
            connection.pragma("secure_delete", "on")
            connection.pragma("journal_size_limit", LOG_BYTES_MAX)
            connection.execute(CREATE)
    except (apsw.NotADBError, apsw.CorruptError) as error:
        connection.close(True)
        raise ForeignHistoryError(str(error)) from error
    except (apsw.Error, ForeignHistoryError):
        connection.close(True)
        raise
    return connection


def _check_form(connection: apsw.Connection) -> None:
    found = connection.pragma("user_version")
    if found not in (0, FORMAT):
        raise ForeignHistoryError(f"its format is {found}, and only {FORMAT} is supported")


STEP_S_MAX = 1
"""Writes of one node that are no further apart belong together."""

_COLUMNS = """
SELECT changes.id, time_s, version, writer, action, path, target, size, is_sync, digest, replaced
"""
_WITH_AUTHORS = f"""
{_COLUMNS}, nodes.name, program, login, user FROM changes
LEFT JOIN nodes ON nodes.id = writer LEFT JOIN authors ON authors.id = changes.id
"""
_WITHOUT_AUTHORS = f"{_COLUMNS}, NULL, NULL, NULL, NULL FROM changes"
_NEAR = """
path = ?2 OR (path > ?3 AND path < ?4) OR target = ?2 OR (target > ?3 AND target < ?4)
OR action = 'missed'
"""


@value(frozen=True, slots=True)
class Recorded:
    """A recorded change.

    Attributes:
        revision: its number in this node's history.
        digest: SHA-256 of the file's content after it; None for directories and what is gone.
        replaced: SHA-256 of the content before it; None if there was none.
        node: the name of the node that made it, if it is known.
        program: what made it there, if this is that node; like the rest see ``RecordedAuthor``.
    """

    revision: int
    time_s: int
    version: int
    writer: int | None
    action: str
    path: bytes
    target: bytes | None
    size: int | None
    is_sync: bool
    digest: bytes | None
    replaced: bytes | None
    node: str | None = None
    program: str | None = None
    login: int | None = None
    user: str | None = None


class UnknownRevisionError(Exception):
    """The revision does not exist, or its content is not available; the text says which."""


class History:
    """The history, open for reading."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        tables = "SELECT count(*) FROM sqlite_master WHERE name IN ('authors', 'private_contents')"
        self._is_old = not connection.execute(tables).get
        self._select = _WITHOUT_AUTHORS if self._is_old else _WITH_AUTHORS

    def changes(self, path: bytes, count: int, since_s: int = 0) -> list[Recorded]:
        """Return the last changes of a path and all below it, the newest first.

        Gaps in the history are among them.

        Args:
            path: empty for the whole tree.
            count: how many at most.
            since_s: none that were made before this (UNIX seconds).
        """
        near = (path, path + b"/", path + b"0")  # what begins with a slash is between
        condition, values = (_NEAR, near) if path else ("?2 IS NULL", (None,))
        statement = f"{self._select} WHERE ({condition}) AND time_s >= ?5 ORDER BY changes.id DESC"
        values = (count, *values, *(None,) * (3 - len(values)), since_s)
        return [_recorded(row) for row in self._connection.execute(f"{statement} LIMIT ?1", values)]

    def state(self, key: str) -> Any:  # noqa: ANN401  # text or a number
        """Return what the daemon has noted about this file, such as its run directory."""
        if self._is_old:
            return None
        return self._connection.execute("SELECT value FROM state WHERE key = ?", (key,)).get

    def revisions(self, path: bytes) -> list[Recorded]:
        """Return the changes of the file at a path, the oldest first.

        A file that was renamed onto it, and what that replaced, are one revision.
        """
        found: list[Recorded] = []
        of_path = f"{self._select} WHERE path = ?1 OR target = ?1 ORDER BY changes.id"
        for row in self._connection.execute(of_path, (path,)):
            item = _recorded(row)
            last = found[-1] if found else None
            if item.action == "rename" and item.target == path:
                has_replaced = last is not None and _was_replaced(last, item)
                item = replace(item, replaced=found.pop().replaced if has_replaced else None)
            elif item.action == "rename":
                item = _as_moved_away(item)
            found.append(item)
        return found

    def last_change(self, path: bytes) -> Recorded | None:
        """Return the last revision; a save in several steps counts as one.

        Most programs empty a file before they write it, many write it in pieces. What was replaced
        is then what was there before the first step.
        """
        found = self.revisions(path)
        if not found:
            return None
        last = first = found.pop()
        while found and _goes_on(found[-1], first):
            first = found.pop()
        return replace(last, replaced=first.replaced)

    def content(self, digest: bytes, *, is_to_restore: bool = False) -> bytes:
        """Return a recorded content.

        Args:
            digest: its SHA-256.
            is_to_restore: whether it will be written back to its file, and not shown.

        Raises:
            UnknownRevisionError: it is no longer kept, never was, or is private.
        """
        found = self._packed("contents", digest)
        if found is None and not self._is_old:
            found = self._packed("private_contents", digest)
            if found is not None and not is_to_restore:
                raise UnknownRevisionError("its content is private: only undo can restore it")
        if found is None:
            raise UnknownRevisionError(
                "its content is no longer kept: --history makes more room, and private files are "
                "kept for a day"
            )
        return zlib.decompress(found)

    def _packed(self, table: str, digest: bytes) -> bytes | None:
        found: bytes | None = self._connection.execute(
            f"SELECT packed FROM {table} WHERE digest = ?", (digest,)
        ).get
        return found


@contextmanager
def reading(path: Path) -> Iterator[History]:
    """Open a history for reading, whether or not a daemon is writing to it.

    Raises:
        FileNotFoundError: there is none.
        PermissionError: we may not read it.
        ForeignHistoryError: it is damaged, or of another form, or can't be read.
    """
    path.open("rb").close()
    try:
        connection = open_history(path, is_writer=False)
        try:
            yield History(connection)
        finally:
            connection.close()
    except apsw.Error as error:
        raise ForeignHistoryError(f"{type(error).__name__}: {error}") from error


def _recorded(row: tuple[Any, ...]) -> Recorded:
    revision, time_s, version, writer, action, path, target, size, is_sync, *others = row
    return Recorded(
        *(revision, time_s, version, writer, action, path, target, size, bool(is_sync)), *others
    )


def _was_replaced(gone: Recorded, by: Recorded) -> bool:
    """Whether an entry was removed because another one was renamed onto it."""
    return gone.action == "delete" and gone.version == by.version


def _goes_on(before: Recorded, item: Recorded) -> bool:
    """Whether two revisions belong to the same save."""
    steps_before = {
        "write": ("create", "write", "touch"),
        "touch": ("create", "write", "rename", "touch"),
    }
    is_step = before.action in steps_before.get(item.action, ())
    is_alike = item.writer == before.writer and item.is_sync == before.is_sync
    return is_step and is_alike and abs(item.time_s - before.time_s) <= STEP_S_MAX


def _as_moved_away(item: Recorded) -> Recorded:
    """Return a rename as a deletion, for the history of the old path."""
    return replace(item, digest=None, size=None, replaced=item.digest)
