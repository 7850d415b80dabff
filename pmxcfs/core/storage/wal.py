"""Parses SQLite's write-ahead log (``-wal``), and recognises one of another database.

SQLite applies any such log that it finds, also to a backup that was copied over a crashed
``config.db``. Each of our transactions stores its new mark in the database's header, and the mark
that the file has without the log. So the log names every mark that its database can have.

A stop ends with the mark 0, which most backups have too. So it leaves its last mark in the other
field, and the log only fits a file that has both.

No SQLite connection of this process may have a database open whose path is passed here.
"""

import os
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from io import FileIO
from itertools import chain, islice, takewhile
from pathlib import Path

from pmxcfs.core.log import get_logger
from pmxcfs.core.storage import legacy_logs

log = get_logger("database")

_MARK_AT = 60
_FILE_MARK_AT = 68
"""Source: SQLite's file format, "User Version" and "Application ID"."""

_HEADER = struct.Struct(">8I")  # magic, format, page size, checkpoint, two salts, checksum
_FRAME = struct.Struct(">6I")  # page number, page count after a commit, two salts, checksum
_MAGIC = {0x377F0682: "<", 0x377F0683: ">"}  # magic number: byte order of the checksum input
_U32 = 0xFFFFFFFF
_SALT = slice(16, 24)
"""Source: SQLite's file format, "WAL File Format"."""


@dataclass(frozen=True, slots=True)
class WriteAheadLog:
    """A parsed SQLite write-ahead log.

    Attributes:
        pages: the latest committed content of each page in the log, by page number.
        page_count: the database's size in pages after the log's last commit; 0 if it has no commit.
        ignored_frames: the number of frames after the last valid commit.
        fault: why the whole log is unusable; None if its header is valid or the log is empty.
    """

    pages: dict[int, bytes] = field(default_factory=dict)
    page_count: int = 0
    ignored_frames: int = 0
    fault: str | None = None


def is_log(head: bytes) -> bool:
    """Whether a file that begins with these bytes is a write-ahead log."""
    return int.from_bytes(head[:4]) in _MAGIC


def is_page_size(number: int) -> bool:
    """Whether SQLite supports this page size."""
    return 512 <= number <= 65536 and not number & (number - 1)


def read_log(content: bytes) -> WriteAheadLog:
    """Parse a write-ahead log up to its last valid commit, as SQLite does."""
    if fault := _header_fault(content):
        return WriteAheadLog(fault=fault if content else None)
    frames = list(_committed(content))
    pages = {number: page for number, _, page in frames}
    return WriteAheadLog(pages, frames[-1][1] if frames else 0, len(_starts(content)) - len(frames))


def _header_fault(content: bytes) -> str | None:
    if len(content) < _HEADER.size:
        return f"the write-ahead log is truncated: it has only {len(content)} bytes"
    magic, _, page_size, _, _, _, *expected = _HEADER.unpack_from(content)
    if magic not in _MAGIC or not is_page_size(page_size):
        return "the write-ahead log has no header, so the whole log is ignored"
    if _checksum(magic, [0, 0], content[: _HEADER.size - 8]) != expected:
        return "the header of the write-ahead log is damaged, so the whole log is ignored"
    return None


def _starts(content: bytes) -> list[int]:
    """Return where the frames begin. Those left from an earlier use have another salt."""
    size_bytes = _FRAME.size + _number_at(8, content)
    starts = range(_HEADER.size, len(content) - size_bytes + 1, size_bytes)
    return list(takewhile(lambda at: content[at + 8 : at + 16] == content[_SALT], starts))


def _committed(content: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the committed frames: the page's number, the page count after a commit, the page."""
    if _header_fault(content):
        return
    magic, _, page_size, _, _, _, *running = _HEADER.unpack_from(content)
    waiting = []
    for at in _starts(content):
        number, page_count, _, _, *expected = _FRAME.unpack_from(content, at)
        page = content[at + _FRAME.size : at + _FRAME.size + page_size]
        running = _checksum(magic, running, content[at : at + 8] + page)
        if running != expected or not number:
            return
        waiting.append((number, page_count, page))
        if page_count:
            yield from waiting
            waiting = []


def _checksum(magic: int, start: list[int], content: bytes) -> list[int]:
    first, second = start
    for even, odd in struct.iter_unpack(f"{_MAGIC[magic]}2I", content):
        first = (first + even + second) & _U32
        second = (second + odd + first) & _U32
    return [first, second]


def marks_in(content: bytes) -> Iterator[int]:
    """Yield two marks for each transaction of a log: the file's at that time, and the new one."""
    return chain.from_iterable(_mark_pairs_in(content))


def _mark_pairs_in(content: bytes) -> Iterator[tuple[int, int]]:
    return (_marks_at(page) for number, _, page in _committed(content) if number == 1)


def _marks_at(first_page: bytes) -> tuple[int, int]:
    return _number_at(_FILE_MARK_AT, first_page), _number_at(_MARK_AT, first_page)


def mark_in(database: Path) -> int:
    """Return the mark in a database file, without regard to its write-ahead log."""
    with FileIO(database) as file:
        return mark_in_open(file)


def mark_in_open(file: FileIO) -> int:
    """Like ``mark_in``, but close no file, which would drop SQLite's locks."""
    return int.from_bytes(os.pread(file.fileno(), 4, _MARK_AT))


def is_foreign(database: Path) -> bool:
    """Whether the write-ahead log beside a database was written for another database."""
    content = content_of(database)
    if _only_sets_mark(content):  # the first page of another database would damage this one
        _, _, page = next(_committed(content))
        with database.open("rb") as file:
            return _without_counters(file.read(len(page))) != _without_counters(page)
    # The C daemon, and the last transaction of a stop, begin a log without naming its database.
    if not any(islice(marks_in(content), 1, 2)):
        return legacy_logs.has_foreign_log(database, content[_SALT], _committed(content))
    with database.open("rb") as file:
        header = file.read(_FILE_MARK_AT + 4)
    mark = _number_at(_MARK_AT, header)
    if mark:
        return mark not in marks_in(content)
    return not (_marks_at(header) in _mark_pairs_in(content) or _has_begun_at_mark_0(content))


def _has_begun_at_mark_0(content: bytes) -> bool:
    """Whether a log's file had the mark 0 when the log got its first rows, or before.

    Until then, a backup can have taken the log over. A later 0 is that of a stop in this log.
    """
    has_rows = has_marks = False
    for number, page_count, page in _committed(content):
        if number != 1:
            has_rows = True
        elif _number_at(_FILE_MARK_AT, page) == 0:
            return True
        else:
            has_marks = True
        if page_count and has_rows and has_marks:
            break
    return False


def set_aside_if_foreign(database: Path, now_s: int) -> None:
    """Keep SQLite from applying or deleting the write-ahead log of another database."""
    path = Path(f"{database}-wal")
    with database.open("rb") as file:
        is_empty = not file.read(1)
    if not (path.exists() and path.stat().st_size and (is_empty or is_foreign(database))):
        return
    if _only_sets_mark(content_of(database)):
        path.unlink()
        return
    while Path(f"{path}.{now_s}").exists():
        now_s += 1
    log.warning(
        "the database was replaced after a crash: kept the write-ahead log of the previous one",
        kept=str(path.rename(f"{path}.{now_s}")),
    )


def _only_sets_mark(content: bytes) -> bool:
    numbers = (number for number, _, _ in _committed(content))
    return next(numbers, 0) == 1 and all(number == 1 for number in numbers)


def _without_counters(page: bytes) -> bytes:
    """Return a first page without the marks, SQLite's change counters, and SQLite's version."""
    return page[:24] + page[28:_MARK_AT] + page[64:_FILE_MARK_AT] + page[72:92] + page[100:]


def content_of(database: Path) -> bytes:
    """Return the write-ahead log beside a database; empty if there is none."""
    try:
        return Path(f"{database}-wal").read_bytes()
    except FileNotFoundError:
        return b""


def _number_at(at: int, content: bytes) -> int:
    return int.from_bytes(content[at : at + 4])
