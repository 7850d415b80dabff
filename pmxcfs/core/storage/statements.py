"""Turns changes of entries into the SQL that stores them in ``config.db``.

Source: docs/formats.md, "Database".
"""

from collections.abc import Sequence
from functools import cache
from typing import Any, Final, TypeAlias

from pmxcfs.core.tree.entry import ROOT_INODE, Change, Entry, EntryType, combine_changes

Row: TypeAlias = tuple[Any, ...]
Statement: TypeAlias = tuple[str, Row]
"""SQL with its values."""

ROOT_NAME: Final = b"__version__"
"""The name stored in the root directory's row, which holds the tree's version."""

PAGE_BYTES: Final = 4096
"""The page size of new databases; existing ones keep theirs."""

# Names are bytes, not necessarily UTF-8. The cast prevents apsw from encoding them.
_VALUES: Final = "(?, ?, ?, ?, ?, ?, CAST(? AS TEXT), ?)"
INSERT: Final = f"INSERT INTO tree VALUES {_VALUES}"
DELETE_ORPHAN: Final = "DELETE FROM tree WHERE inode = ? AND parent NOT IN (SELECT inode FROM tree)"
_OR_UPDATE: Final = """
ON CONFLICT (inode) DO UPDATE SET parent = excluded.parent, version = excluded.version,
writer = excluded.writer, mtime = excluded.mtime, type = excluded.type, name = excluded.name
"""
_REMOVE: Final = "DELETE FROM tree WHERE inode IN (?{})"
_STAMP: Final = INSERT + "{}" + _OR_UPDATE
_WRITE: Final = _STAMP + ", data = excluded.data"
_CREATE: Final = INSERT + "{}"

_STATEMENT_ROWS_MAX: Final = 64
_FILE: Final = int(EntryType.FILE)
_DIRECTORY: Final = int(EntryType.DIRECTORY)


def statements_for(changes: Sequence[Change]) -> list[Statement]:
    """Return the SQL that stores changes.

    A statement has many rows: after each, the thread waits for the GIL while it has the write lock.
    """
    removed: list[Row] = []
    stamped: list[Row] = []
    written: list[Row] = []
    created: list[Row] = []
    for change in combine_changes(changes):
        before, after = change.before, change.after
        if after is None:
            removed.append((signed(change.inode),))
        elif before is None:
            created.append(row_of(after))
        elif after.inode != ROOT_INODE and before.data == after.data:
            stamped.append(row_of(after))
        else:  # the root has no content, so it can share the statement of a save
            written.append(row_of(after))
    statements: list[Statement] = []
    _add(statements, _REMOVE, "?", removed)
    _add(statements, _STAMP, _VALUES, stamped)
    _add(statements, _WRITE, _VALUES, written)
    _add(statements, _CREATE, _VALUES, created)
    return statements


def _add(statements: list[Statement], template: str, placeholders: str, rows: list[Row]) -> None:
    start = 0
    while start < len(rows):
        count = 1  # a power of two, so that SQLite's cache has few statements
        while 2 * count <= min(len(rows) - start, _STATEMENT_ROWS_MAX):
            count *= 2
        values: list[Any] = []
        for row in rows[start : start + count]:
            values.extend(row)
        statements.append((_sql(template, placeholders, count), tuple(values)))
        start += count


@cache
def _sql(template: str, placeholders: str, count: int) -> str:
    return template.format(f", {placeholders}" * (count - 1))


def row_of(entry: Entry) -> Row:
    """Return the columns of an entry's row."""
    is_root = entry.inode == ROOT_INODE
    return (
        signed(entry.inode),
        signed(entry.parent),
        signed(entry.version),
        entry.writer,
        entry.mtime,
        _DIRECTORY if entry.is_directory and not is_root else _FILE,
        ROOT_NAME if is_root else entry.name,
        entry.data or None,
    )


def signed(number: int) -> int:
    """Convert an unsigned 64-bit number to the signed integer that SQLite stores."""
    return number - 2**64 if number >= 2**63 else number


def log_bytes_for(changes: Sequence[Change]) -> int:
    """Return roughly what a commit adds to the write-ahead log. Old content is overwritten."""
    size_bytes = PAGE_BYTES
    for change in changes:
        size_bytes += PAGE_BYTES
        if change.before is not None:
            size_bytes += len(change.before.data)
        if change.after is not None:
            size_bytes += len(change.after.data)
    return size_bytes
