"""Reads history.db, the database of past file changes, and defines the ``Revision`` record.

``pmxcfs-ctl`` uses this module, which needs no running daemon. The daemon writes the database
through ``db_writer``.

Source: docs/formats.md, "History".
"""

import json
import time
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple, cast

import apsw

from pmxcfs.core.history.author_lookup import Author

FORMAT = 1
"""The SQLite ``user_version``. It is fixed, as earlier releases reject files with any other."""

UNKNOWN_DIGEST = bytes(32)
"""The placeholder digest for file content that was never recorded, or has been pruned."""

NOT_KEPT = (
    "the file's content is not kept in this node's history: it was never recorded, was deleted "
    "to stay within the daemon's --history size limit, or was private and has expired"
)

READ_ERRORS = (apsw.Error, zlib.error)

BUSY_TIMEOUT_MS = 5000

CLOCK_TOLERANCE_MS = 1000
"""If a revision's timestamp exceeds the next one's by more than this, the clock was wrong."""

_SELECT = """
SELECT changes.id, coalesce(time_ms, time_s * 1000 + 999), since_ms, version, writer, name, action,
       path, target, size, is_sync, digest, replaced, in_place.id NOT NULL,
       author, program, login, user
FROM changes LEFT JOIN details USING (id) LEFT JOIN authors USING (id)
LEFT JOIN in_place ON in_place.id = changes.id
LEFT JOIN nodes ON nodes.id = writer
WHERE {condition} ORDER BY changes.id DESC LIMIT :count
"""
_AT_OR_BELOW_PATH = """
path = :path OR (path > :from AND path < :to) OR target = :path
OR (target > :from AND target < :to)
"""
_PATHS_ENDING_WITH = """
SELECT path FROM changes WHERE substr(path, -length(:end)) = :end
UNION SELECT target FROM changes WHERE target NOT NULL AND substr(target, -length(:end)) = :end
"""
_OPTIONAL_TABLES = {
    "details": "id, time_ms, since_ms, author",
    "authors": "id, program, login, user",
    "clock_steps": "id, latest_ms",
    "in_place": "id",
    "nodes": "id, name",
    "private_contents": "digest, packed",
    "state": "key, value",
}


class Revision(NamedTuple):
    """One recorded change, which took place between ``since_ms`` and ``time_ms``.

    Attributes:
        time_ms: the latest time at which the change may have been made, in UNIX milliseconds. It is
            normally ``recorded_ms``, but is earlier if the clock turned out to have been ahead.
        since_ms: the earliest time at which the change may have been made; None in records from
            older pmxcfs versions, which did not store it.
        is_sync: whether the change was not seen when it was made, but found by comparing trees
            after a synchronisation or another gap in the recording.
        digest: SHA-256 of the file's content after the change; None for a directory or a removal.
        replaced: SHA-256 of the content before; None if there was none.
        is_in_place: whether the change wrote to an existing file without truncating it first, as
            ``>>`` does. Such a write may be the rest of an earlier, slow save.
        recorded_ms: the timestamp stored in history.db, without any correction for a wrong clock.
    """

    number: int
    time_ms: int
    since_ms: int | None
    version: int
    writer: int | None
    node: str | None
    action: str
    path: bytes
    target: bytes | None
    size: int | None
    is_sync: bool
    digest: bytes | None
    replaced: bytes | None
    is_in_place: bool
    author: Author
    recorded_ms: int


def connect(path: Path) -> apsw.Connection:
    """Open an existing history.db, or raise apsw.Error.

    The connection is read-write, because even SQLite readers write to the shared-memory file.
    """
    with ExitStack() as stack:
        connection = apsw.Connection(str(path), apsw.SQLITE_OPEN_READWRITE)
        stack.enter_context(closing(connection))
        connection.set_busy_timeout(BUSY_TIMEOUT_MS)
        connection.pragma("temp_store", "memory")
        if (found := connection.pragma("user_version")) not in (0, FORMAT):
            raise apsw.NotADBError(
                f"the history database has format version {found}, but this release only "
                f"supports version {FORMAT}"
            )
        stack.pop_all()
    return connection


class History:
    """Read access to history.db, which works whether or not a daemon is writing to it."""

    def __init__(self, path: Path) -> None:
        connection = connect(path)
        self._execute = connection.execute
        self.close = connection.close
        for name, columns in _OPTIONAL_TABLES.items():
            if not connection.table_exists("main", name):  # an earlier release created the file
                self._execute(f"CREATE TEMP TABLE {name} ({columns})")

    def revisions(self, path: bytes = b"", count: int = -1, since_ms: int = 0) -> list[Revision]:
        """Return the last ``count`` revisions at or below a path, oldest first.

        The result includes the rows that mark gaps (periods in which changes were not recorded).
        It has all revisions from ``since_ms`` on, and may have a few earlier ones.
        """
        query = "SELECT id FROM changes WHERE time_s >= ? ORDER BY id LIMIT 1"
        first = self._execute(query, (since_ms // 1000 - 1,)).get
        if first is None:
            return []
        newest_first = [*self._rows(path, count, first)]
        clock_steps = self._execute("SELECT id, latest_ms FROM clock_steps ORDER BY id").fetchall()
        return _with_corrected_times(newest_first, cast("list[tuple[int, int]]", clock_steps))

    def readable_revisions(self) -> list[Revision]:
        """Return the revisions that follow the last damaged page, oldest first."""
        newest_first = []
        with suppress(*READ_ERRORS):
            for revision in self._rows(b"", -1, 0):
                newest_first.append(revision)  # list() would drop them
        return _with_corrected_times(newest_first, [])

    def has_path(self, path: bytes) -> bool:
        """Whether a change at or below a path is known. In a damaged index, none is."""
        query = f"SELECT 1 FROM changes WHERE {_AT_OR_BELOW_PATH} LIMIT 1"
        with suppress(*READ_ERRORS):
            return bool(path and self._execute(query, _bounds(path)).get)
        return False

    def paths_ending_with(self, end: bytes) -> list[bytes]:
        """Return the recorded paths that end with these bytes."""
        return [cast("bytes", row[0]) for row in self._execute(_PATHS_ENDING_WITH, {"end": end})]

    def _rows(self, path: bytes, count: int, first: int) -> Iterator[Revision]:
        # With a plain comparison of the id, SQLite would prefer it to the index of the paths.
        condition = f"+changes.id >= :first AND ({_AT_OR_BELOW_PATH} OR path = x'')"
        query = _SELECT.format(condition=condition if path else "changes.id >= :first")
        for row in self._execute(query, {**_bounds(path), "count": count, "first": first}):
            yield Revision._make((*row[:-4], _author(*row[-4:]), row[1]))

    @property
    def begins_ms(self) -> int:
        """The earliest time that the history covers, in UNIX milliseconds."""
        first = self._execute("SELECT id, time_s FROM changes ORDER BY id LIMIT 1").get
        begins_ms: int | None = self.state("begins_ms")
        if begins_ms is not None and (first is None or first[0] == 1):
            return begins_ms
        if first is None:
            return int(time.time()) * 1000
        first_id, time_s = first
        if first_id > 1:  # other changes of that second may have been pruned
            time_s += 1
        return int(time_s) * 1000

    def state(self, key: str) -> Any:  # noqa: ANN401  # text or a number
        """Return a value from history.db's key-value table ``state``, such as ``run_dir``."""
        return self._execute("SELECT value FROM state WHERE key = ?", (key,)).get

    def content(self, digest: bytes | None) -> bytes | None:
        """Return the recorded file content with this digest; None if it is not stored."""
        # The contents of secret files have their own table, because they expire.
        for table in ("contents", "private_contents"):
            packed = self._execute(f"SELECT packed FROM {table} WHERE digest = ?", (digest,)).get
            if packed is not None:
                return zlib.decompress(packed)
        return None


def _bounds(path: bytes) -> dict[str, bytes]:
    return {"path": path, "from": path + b"/", "to": path + b"0"}


def _with_corrected_times(
    newest_first: list[Revision], clock_steps: list[tuple[int, int]]
) -> list[Revision]:
    """Return the revisions oldest first, with timestamps corrected where the clock was ahead.

    A revision cannot be newer than the next revision, or than the present. A timestamp that is too
    late is lowered to that limit.

    ``clock_steps`` has a pair ``(number, limit_ms)`` for each backward jump of the clock. The
    revisions up to ``number`` cannot be newer than ``limit_ms``.
    """
    latest_ms = int(time.time() * 1000)
    revisions = []
    for revision in newest_first:
        while clock_steps and clock_steps[-1][0] >= revision.number:
            latest_ms = min(latest_ms, clock_steps.pop()[1])
        is_ahead = revision.time_ms > latest_ms + CLOCK_TOLERANCE_MS
        revisions.append(revision._replace(time_ms=latest_ms) if is_ahead else revision)
        latest_ms = min(latest_ms, revision.time_ms)
    revisions.reverse()
    trusted_ms = 0  # the time of the last revision whose clock is not known to be wrong
    for place, revision in enumerate(revisions):
        if revision.time_ms == revision.recorded_ms:
            trusted_ms = revision.time_ms
        elif revision.since_ms is not None and revision.since_ms > revision.time_ms:
            revisions[place] = revision._replace(since_ms=min(trusted_ms, revision.time_ms))
    return revisions


@lru_cache(maxsize=64)
def _author(text: str | None, program: str | None, login: int | None, user: str | None) -> Author:
    if text is None:
        return Author(program, login, user, session=program and f"{login} {user}")
    return Author(*json.loads(text)[: len(Author._fields)])
