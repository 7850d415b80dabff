"""Recognises a write-ahead log of SQLite (``-wal``) that was written for another database.

SQLite applies any such log that it finds, also to a backup that was copied over a crashed
``config.db``. Each of our transactions stores its new mark in the database's header, and the mark
that the file has without the log. So the log names every mark that its database can have.

No SQLite connection of this process may have a database open whose path is passed here.
"""

import os
from io import FileIO
from itertools import takewhile
from pathlib import Path

from pmxcfs.log import get_logger
from pmxcfs.storage import legacy_logs

log = get_logger("database")

_MARK_AT = 60
_FILE_MARK_AT = 68
"""Source: SQLite's file format, "User Version" and "Application ID"."""

_LOG_HEADER_BYTES = 32
_FRAME_HEADER_BYTES = 24
"""Source: SQLite's file format, "WAL File Format"."""


def mark_in(database: Path) -> int:
    """Return the mark in a database file, without regard to its write-ahead log."""
    with FileIO(database) as file:
        return mark_in_open(file)


def mark_in_open(file: FileIO) -> int:
    """Like ``mark_in``, but close no file, which would drop SQLite's locks."""
    return int.from_bytes(os.pread(file.fileno(), 4, _MARK_AT))


def is_foreign(database: Path) -> bool:
    """Whether the write-ahead log beside a database was written for another database."""
    frames = _frames_of(database)
    headers = [frame[_FRAME_HEADER_BYTES:] for frame in frames if _number_at(0, frame) == 1]
    if _only_sets_mark(frames):  # the first page of another database would damage this one
        with database.open("rb") as file:
            return _without_counters(file.read(len(headers[0]))) != _without_counters(headers[0])
    # The C daemon, and the last transaction of a stop, begin a log without naming its database.
    if not (headers and _number_at(_MARK_AT, headers[0])):
        return legacy_logs.has_foreign_log(database)
    marks = {_number_at(at, header) for header in headers for at in (_MARK_AT, _FILE_MARK_AT)}
    return mark_in(database) not in marks


def set_aside_if_foreign(database: Path, now_s: int) -> None:
    """Keep SQLite from applying or deleting the write-ahead log of another database."""
    path = Path(f"{database}-wal")
    with database.open("rb") as file:
        is_empty = not file.read(1)
    if not (path.exists() and path.stat().st_size and (is_empty or is_foreign(database))):
        return
    if _only_sets_mark(_frames_of(database)):
        path.unlink()
        return
    while Path(f"{path}.{now_s}").exists():
        now_s += 1
    log.warning(
        "the database was replaced after a crash: kept the write-ahead log of the previous one",
        kept=str(path.rename(f"{path}.{now_s}")),
    )


def _only_sets_mark(frames: list[bytes]) -> bool:
    return {_number_at(0, frame) for frame in frames} == {1}


def _without_counters(page: bytes) -> bytes:
    """Return a first page without the marks, SQLite's change counters, and SQLite's version."""
    return page[:24] + page[28:_MARK_AT] + page[64:_FILE_MARK_AT] + page[72:92] + page[100:]


def _frames_of(database: Path) -> list[bytes]:
    """Return the committed frames of a write-ahead log: each is a header, and a database page."""
    try:
        content = Path(f"{database}-wal").read_bytes()
    except FileNotFoundError:
        return []
    size_bytes, salt = _FRAME_HEADER_BYTES + _number_at(8, content), content[16:24]
    starts = range(_LOG_HEADER_BYTES, len(content) - size_bytes + 1, size_bytes)
    # SQLite reuses a log without truncating it. Leftover frames have another salt than the header.
    current = takewhile(lambda at: content[at + 8 : at + 16] == salt, starts)
    frames = [content[at : at + size_bytes] for at in current]
    while frames and not _number_at(4, frames[-1]):  # only a commit has the database's size
        frames.pop()
    return frames


def _number_at(at: int, content: bytes) -> int:
    return int.from_bytes(content[at : at + 4])
