"""The format of ``config.db``, and the checks when it is opened: schema, pages, rows.

A damaged or malicious file must lead to an error message, never to an endless query, to execution
of code in the file, or to an empty tree. Nothing is written before all checks have passed.

Source: docs/formats.md, "Database".
"""

import re
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from errno import EDQUOT, EMFILE, ENFILE, ENOMEM, ENOSPC
from itertools import repeat
from pathlib import Path
from urllib.parse import quote_from_bytes

import apsw

from pmxcfs.core.errors import (
    DamagedDatabaseError,
    FullDiskError,
    StorageError,
    TemporaryStorageError,
)
from pmxcfs.core.storage.statements import ROOT_NAME, Row
from pmxcfs.core.tree.entry import ROOT_INODE, Entry, EntryType, Inode
from pmxcfs.core.tree.tree import Tree

CREATE_TABLE = """
CREATE TABLE IF NOT EXISTS tree (
  inode INTEGER PRIMARY KEY NOT NULL,
  parent INTEGER NOT NULL CHECK(typeof(parent)=='integer'),
  version INTEGER NOT NULL CHECK(typeof(version)=='integer'),
  writer INTEGER NOT NULL CHECK(typeof(writer)=='integer'),
  mtime INTEGER NOT NULL CHECK(typeof(mtime)=='integer'),
  type INTEGER NOT NULL CHECK(typeof(type)=='integer'),
  name TEXT NOT NULL,
  data BLOB)
"""
# Names are bytes, not necessarily UTF-8. The casts prevent SQLite from decoding them.
SELECT = """
SELECT inode, parent, version, writer, mtime, type, CAST(name AS BLOB), CAST(data AS BLOB)
FROM tree ORDER BY inode
"""

_U32 = 2**32 - 1
_U64 = 2**64 - 1
_U8 = 2**8 - 1

_TYPE_OF_NUMBER = {int(each): each for each in EntryType}


def entry_of(row: Row) -> Entry:
    """Convert a database row to an entry, truncating oversized integers, or raise StorageError."""
    *numbers, name, content = row
    if not all(map(isinstance, numbers, repeat(int))):
        raise StorageError(f"the row of inode {row[0]} has a value that is not a number: {row}")
    inode, parent, version, writer, mtime, type_number = numbers
    try:
        entry_type = _TYPE_OF_NUMBER[type_number & _U8]
    except KeyError:
        raise StorageError(f"the row of inode {inode} has the unknown type {type_number}") from None
    data = content or b""
    if inode == ROOT_INODE:
        _check_version_row(name, data)
        parent = ROOT_INODE
        entry_type = EntryType.DIRECTORY
        name = b""
    return Entry(
        Inode(inode & _U64),
        Inode(parent & _U64),
        version & _U64,
        writer & _U32,
        mtime & _U32,
        entry_type,
        name or b"",
        len(data),
        data,
    )


def _check_version_row(name: bytes | None, data: bytes) -> None:
    if name != ROOT_NAME:
        raise StorageError(f"the row of inode 0 has the name {name!r} instead of {ROOT_NAME!r}")
    if data:
        raise StorageError(f"the row {ROOT_NAME!r} has content")


def storage_error_class(error: Exception, system_errno: int = 0) -> type[StorageError]:
    """Return the StorageError subclass for an exception; the class tells whether a retry can help.

    A retry can help if the database was locked, the disk was full, or file descriptors or memory
    ran out. SQLite sometimes reports a full disk as an I/O error, which only ``system_errno``
    reveals: the connection's last errno, or 0 if there is no connection.
    """
    match error:
        case FullDiskError() | apsw.FullError():
            return FullDiskError
        case OSError() if error.errno in (ENOSPC, EDQUOT):
            return FullDiskError
        case apsw.IOError() if system_errno in (ENOSPC, EDQUOT):
            return FullDiskError
        case TemporaryStorageError() | apsw.BusyError() | apsw.LockedError() | apsw.NoMemError():
            return TemporaryStorageError
        case apsw.CantOpenError() if system_errno in (0, EMFILE, ENFILE, ENOMEM):
            return TemporaryStorageError
    return StorageError


TABLE = "tree"
COLUMNS = {
    "inode": "INTEGER",
    "parent": "INTEGER",
    "version": "INTEGER",
    "writer": "INTEGER",
    "mtime": "INTEGER",
    "type": "INTEGER",
    "name": "TEXT",
    "data": "BLOB",
}
"""The columns of the table in order, with their declared types."""

PAGE_BYTES_MIN = 512

VALUE_BYTES_MAX = 128 * 1024 * 1024
"""The largest value that SQLite may return; its default is 1 GB."""

_SCHEMA = """
SELECT CAST(type AS BLOB), CAST(name AS BLOB), rootpage, CAST(sql AS BLOB) FROM sqlite_schema
"""
# Statistics from SQLite's ANALYZE, which contain nothing executable.
_STATISTICS = "sqlite_stat"
_DECLARATION_WORDS = COLUMNS.keys() | {
    *("create", "table", "not", TABLE),
    *("integer", "primary", "key", "null", "check", "typeof", "text", "blob"),
}


def pages_without_rows(page_bytes: int) -> int:
    """Return how many pages, at most, a database occupies if its table has never had a row.

    ``page_bytes`` is the database's page size.
    """
    # The pages hold the schema and the empty table.
    return 2 if page_bytes > PAGE_BYTES_MIN else 3  # the smallest pages are too small for a schema


def harden(connection: apsw.Connection) -> None:
    """Prevent SQLite from executing anything stored in the file, and limit the size of values."""
    connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
    connection.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_VIEW, 0)
    connection.limit(apsw.SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX)
    connection.execute("PRAGMA cell_size_check = 1")
    connection.execute("PRAGMA mmap_size = 0")


def schema_faults(connection: apsw.Connection) -> list[str]:
    """Return the problems in a database's schema, without reading any row.

    A zero-byte file is a new database, and has no problems. Any other must have the table ``tree``.
    """
    if not connection.pragma("page_count"):
        # SQLite treats a file of one byte as empty.
        path = connection.db_filename("main")
        return ["the file is only one byte long"] if path and Path(path).stat().st_size else []
    if (encoding := connection.pragma("encoding")) != "UTF-8":
        return [f"the database's text encoding is {encoding} instead of UTF-8"]
    for kind, name, root, sql in list(connection.execute(_SCHEMA)):
        if (_text(kind), _text(name)) == ("table", TABLE):
            return _declaration_faults(connection, root, _text(sql))
    return [
        f"the database has no table {TABLE!r}; it may have been copied without its -wal file",
        *spare_objects(connection),
    ]


def spare_objects(connection: apsw.Connection) -> list[str]:
    """Describe the other tables, indexes, views and triggers. The last two are never executed."""
    return [
        f"the database contains an unexpected {_text(kind)} {_text(name)!r}"
        for kind, name, _, _ in connection.execute(_SCHEMA)
        if (_text(kind), _text(name)) != ("table", TABLE)
        and not _text(name).startswith(_STATISTICS)
    ]


def page_faults(connection: apsw.Connection, at_most: int = 1) -> list[str]:
    """Return the problems that SQLite finds in the pages of the file, in SQLite's words.

    Reads the whole file. Only call this if ``schema_faults`` found nothing.
    """
    # Skip the CHECK constraints of the schema, which would be evaluated for every row.
    connection.execute("PRAGMA ignore_check_constraints = 1")
    lines: list[str] = []
    try:
        for (text,) in connection.execute(f"PRAGMA quick_check({at_most})"):
            lines += str(text).splitlines()
    except apsw.CorruptError:
        if not lines:
            raise
    finally:
        connection.execute("PRAGMA ignore_check_constraints = 0")
    return [line for line in lines if line != "ok" and not line.startswith("*** in database")]


def _declaration_faults(connection: apsw.Connection, root: object, sql: str) -> list[str]:
    if not isinstance(root, int) or root <= 1:
        return [f"{TABLE!r} is not an ordinary table"]
    if odd := sorted(set(re.findall(r"\w+", sql.lower())) - _DECLARATION_WORDS):
        return [
            f"the definition of the table {TABLE!r} contains unexpected SQL words: {', '.join(odd)}"
        ]
    rows = connection.execute(f"PRAGMA table_xinfo({TABLE})").fetchall()
    declared = {str(row[1]): str(row[2]).upper() for row in rows}
    faults = [f"the table {TABLE!r} lacks the column {name}" for name in COLUMNS.keys() - declared]
    if not faults and list(declared.items()) != list(COLUMNS.items()):
        faults.append(
            f"the columns of the table {TABLE!r} have the wrong types or are in the wrong order"
        )
    if not faults and [row[5] for row in rows] != [1, 0, 0, 0, 0, 0, 0, 0]:
        faults.append(f"the inode column is not the primary key of the table {TABLE!r}")
    return sorted(faults)


def _text(stored: bytes | None) -> str:
    return (stored or b"").decode(errors="backslashreplace")


BUSY_TIMEOUT_MS = 10_000
"""How long opening waits for a locked database, as in the C daemon."""


def connect_without_writing(path: Path) -> apsw.Connection:
    """Return a read-only connection that sees the write-ahead log and needs no free disk space.

    It takes no locks, and keeps the WAL index in memory. This process must have no ordinary
    connection to the file, because closing the read-only connection would release the other
    connection's POSIX locks.
    """
    # SQLite creates a missing log, unless it is told that the file cannot change.
    how = "vfs=unix-none" if Path(f"{path}-wal").exists() else "immutable=1"
    uri = f"file:{quote_from_bytes(bytes(path.absolute()))}?{how}"
    connection = apsw.Connection(uri, apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI)
    connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
    connection.pragma("locking_mode", "exclusive")
    return connection


def examine(connection: apsw.Connection, connect: Callable[[], apsw.Connection]) -> Tree | None:
    """Check a database file's integrity, and return the directory tree stored in it.

    Return None if the SQLite file is intact, but its rows form no valid tree (for example, a parent
    directory is missing). ``connect`` opens a second connection, to check the pages in parallel.

    Raises:
        StorageError: the SQLite file itself is corrupt, or has the wrong schema.
        apsw.Error: the file cannot be read.
    """
    connection.set_busy_timeout(BUSY_TIMEOUT_MS)
    harden(connection)
    if faults := schema_faults(connection):
        raise DamagedDatabaseError("; ".join(faults))
    empty_pages = pages_without_rows(connection.pragma("page_size"))
    is_small = connection.pragma("page_count") <= empty_pages
    if not (is_small or connection.execute("SELECT 1 FROM tree LIMIT 1").get):
        raise DamagedDatabaseError(
            "the database's table is empty, although the file size shows that it once had rows"
        )
    with ThreadPoolExecutor(1) as thread:
        checking = thread.submit(_check_pages, connect)  # takes as long as reading the rows
        try:
            tree = tree_of(connection)
        except StorageError:
            tree = None  # a caller that needs the reason can call ``tree_of`` itself
        checking.result()
    return tree


def _check_pages(connect: Callable[[], apsw.Connection]) -> None:
    with closing(connect()) as connection:
        connection.set_busy_timeout(BUSY_TIMEOUT_MS)
        harden(connection)
        if faults := page_faults(connection):
            raise DamagedDatabaseError(f"it is corrupt: {faults[0]}")


def tree_of(connection: apsw.Connection) -> Tree:
    """Load the file tree from a database; raise StorageError if its rows form no valid tree."""
    try:
        with closing(_each_row(connection)) as each_row:
            tree = Tree.from_entries(map(entry_of, each_row))
        connection.pragma("shrink_memory")  # the cached pages are not needed any more
    except apsw.Error as error:
        raise StorageError(f"{type(error).__name__}: {error}") from error
    return tree


def _each_row(connection: apsw.Connection) -> Generator[Row, None, None]:
    """Yield the rows of the table one by one, to save memory.

    Raise StorageError once their total size exceeds the file's. In a damaged file, many rows can
    point to the same pages, and loading them all could exhaust the memory.
    """
    left_bytes = connection.pragma("page_count") * connection.pragma("page_size")
    with closing(connection.cursor()) as cursor:
        for row in cursor.execute(SELECT):
            left_bytes -= len(row[-2] or b"") + len(row[-1] or b"")
            if left_bytes < 0:
                raise StorageError(
                    "the total size of the rows exceeds the size of the database file"
                )
            yield row
