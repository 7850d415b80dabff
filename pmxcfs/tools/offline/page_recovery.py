"""Recovers rows from the pages of a damaged database, without SQLite.

SQLite stops at the first damaged page. This module reads every page on its own: first those that
are reachable in the B-tree, then unreferenced leaves. The write-ahead log is read up to where
SQLite would stop. No SQL from the file's schema is executed.

Source: https://www.sqlite.org/fileformat2.html.
"""

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

from pmxcfs.core.errors import StorageError
from pmxcfs.core.storage.statements import signed
from pmxcfs.core.storage.wal import WriteAheadLog, is_page_size, read_log
from pmxcfs.tools.offline.findings import ROWS_MAX

MAGIC = b"SQLite format 3\0"
PAGE_SIZES = (4096, 1024, 512, 2048, 8192, 16384, 32768, 65536)
"""All page sizes that SQLite supports. Both daemons use 4096, our earlier releases 1024."""

SAMPLE_BYTES = 1024 * 1024

_RESERVED_BYTES_MAX = 32
AT_ENCODING = 56
UTF8 = (0, 1)
"""The values of the two lowest bits of the header field at AT_ENCODING that mean UTF-8."""

_AT_PAGE_SIZE, _AT_RESERVED, _AT_PAGE_COUNT, _AT_FREE = 16, 20, 28, 32
# The page count is only valid if the change counter equals the "version-valid-for" number.
_AT_CHANGES, _AT_VALID_FOR = 24, 92


class DatabaseImage:
    """The pages of an SQLite database file, overlaid with those of its write-ahead log.

    Attributes:
        page_size: the page size in bytes. It is guessed from the content if the file's header
            cannot be trusted.
        usable: the page size minus the bytes that SQLite reserves at the end of each page.
        log: the valid part of the write-ahead log.
    """

    def __init__(self, content: bytes, log: bytes = b"", page_size: int | None = None) -> None:
        self.log: WriteAheadLog = read_log(log)
        declared = int.from_bytes(content[_AT_PAGE_SIZE : _AT_PAGE_SIZE + 2], "big")
        declared = 65536 if declared == 1 else declared
        is_whole = len(content) >= _FILE_HEADER_BYTES
        is_sound = is_whole and content.startswith(MAGIC) and is_page_size(declared)
        if page_size is None and self.log.pages:
            page_size = len(next(iter(self.log.pages.values())))
        if page_size is None and is_sound and self._matches_page_count(content, declared):
            page_size = declared
        self.page_size = page_size or _likely_page_size(content, declared)
        reserved = content[_AT_RESERVED] if is_sound else 0
        self.usable = self.page_size - (reserved if reserved <= _RESERVED_BYTES_MAX else 0)
        self._content = content
        self.page_count = self.log.page_count or -(-len(content) // self.page_size)

    def _matches_page_count(self, content: bytes, page_size: int) -> bool:
        """Whether the number of pages in the header matches the length of the file."""
        count = self.number(content, _AT_PAGE_COUNT)
        is_valid = self.number(content, _AT_CHANGES) == self.number(content, _AT_VALID_FOR)
        return len(content) == count * page_size or not (is_valid or len(content) % page_size)

    @classmethod
    def of(cls, database: Path) -> "DatabaseImage":
        """Read a database file and its write-ahead log."""
        log = database.with_name(database.name + "-wal")
        return cls(database.read_bytes(), log.read_bytes() if log.exists() else b"")

    @property
    def missing_pages(self) -> int:
        """Return how many pages a truncated file lacks, compared with the count in its header."""
        first = self.page(1)
        is_valid = self.number(first, _AT_CHANGES) == self.number(first, _AT_VALID_FOR)
        if self.log.page_count or not is_valid:
            return 0
        return max(0, self.number(first, _AT_PAGE_COUNT) - self.page_count)

    def page(self, number: int) -> bytes:
        """Return a page by its number, which starts at 1; empty if it is missing."""
        if (page := self.log.pages.get(number)) is not None:
            return page
        return self._content[(number - 1) * self.page_size : number * self.page_size]

    def stored_pages(self) -> list[int]:
        """Return the numbers of the pages that exist. A log can claim that there are billions."""
        in_file = range(1, -(-len(self._content) // self.page_size) + 1)
        return sorted(number for number in {*in_file, *self.log.pages} if number <= self.page_count)

    def free_pages(self) -> set[int]:
        """Return the numbers of the pages on SQLite's freelist, as far as it is readable."""
        free: set[int] = set()
        trunk = self.number(self.page(1), _AT_FREE)
        while 0 < trunk <= self.page_count and trunk not in free:
            free.add(trunk)
            page = self.page(trunk)
            count = min(self.number(page, 4), self.usable // 4 - 2)
            free.update(self.number(page, 8 + 4 * index) for index in range(count))
            trunk = self.number(page, 0)
        return free

    @staticmethod
    def number(page: bytes, at: int) -> int:
        """Return the 32-bit number at an offset of a page."""
        return int.from_bytes(page[at : at + 4], "big")


def _likely_page_size(content: bytes, declared: int) -> int:
    """Guess a damaged database's page size: the size with which the most rows can be parsed.

    In a tie, the size ``declared`` in the header wins.
    """
    sample = content[:SAMPLE_BYTES]

    def rows(page_size: int) -> int:
        carved = carve(DatabaseImage(sample, page_size=page_size))
        return len(carved.rows) + len(carved.unreferenced)

    return max(sorted(PAGE_SIZES, key=lambda size: size != declared), key=rows)


def has_rows(sample: bytes) -> bool:
    """Whether the first SAMPLE_BYTES of a file contain a row of a pmxcfs database."""
    carved = carve(DatabaseImage(sample))
    for cell in (*carved.rows, *carved.unreferenced):
        match cell.record:
            case (None, int(), int(), int(), int(), 4 | 8, bytes(), _):
                return True
    return False


Value: TypeAlias = int | float | bytes | None
Record: TypeAlias = tuple[Value, ...]

_INTEGER_BYTES = {1: 1, 2: 2, 3: 3, 4: 4, 5: 6, 6: 8}
_PAYLOAD_BYTES_MAX = 128 * 1024 * 1024
_COLUMNS_MAX = 100
_CELL_BYTES_MIN = 4


class InvalidCellError(Exception):
    """The bytes at an offset of a page are not a valid cell."""


@dataclass(frozen=True, slots=True)
class Cell:
    """A cell of an SQLite B-tree leaf page, which stores one table row.

    Attributes:
        rowid: the row's id.
        record: the row's column values.
        start: the offset in the page at which the cell begins.
        end: the offset just after the cell.
        overflow: the numbers of the overflow pages that hold the rest of a long row.
        missing_bytes: how many bytes at the end of the last column value could not be read.
    """

    rowid: int
    record: Record
    start: int
    end: int
    overflow: tuple[int, ...]
    missing_bytes: int = 0


def read_cell(image: DatabaseImage, page: bytes, start: int, used: set[int]) -> Cell:
    """Parse the cell at offset ``start`` of a leaf page; raise InvalidCellError if invalid.

    ``used`` holds the numbers of the pages that are known to belong to something else, and so are
    not accepted as this cell's overflow pages.
    """
    size, at = _varint(page, start)
    rowid, at = _varint(page, at)
    if size > _PAYLOAD_BYTES_MAX:
        raise InvalidCellError
    local = _local_bytes(size, image.usable)
    payload = bytearray(page[at : at + local])
    end = at + local
    pages = []
    if size > local:
        for number, content in _overflow(image, image.number(page, end), size - local, used):
            pages.append(number)
            payload += content
        end += 4
    record = _record(bytes(payload), size - len(payload))
    end = max(end, start + _CELL_BYTES_MIN)
    return Cell(signed(rowid), record, start, end, tuple(pages), size - len(payload))


def _local_bytes(size: int, usable: int) -> int:
    """Return how many bytes of a payload are stored in the leaf, not in overflow pages."""
    if size <= usable - 35:
        return size
    least = (usable - 12) * 32 // 255 - 23
    local = least + (size - least) % (usable - 4)
    return local if local <= usable - 35 else least


def _overflow(
    image: DatabaseImage, number: int, size: int, used: set[int]
) -> Iterator[tuple[int, bytes]]:
    """Yield the number and content of each overflow page of a payload, as far as readable."""
    chain: set[int] = set()
    while size > 0 and number > 1 and number not in chain and number not in used:
        page = image.page(number)
        if len(page) < image.usable:
            return
        chain.add(number)
        yield number, page[4 : 4 + min(size, image.usable - 4)]
        size -= image.usable - 4
        number = image.number(page, 0)


def _record(payload: bytes, missing: int) -> Record:
    """Decode a row in SQLite's record format; raise InvalidCellError if it is invalid.

    ``missing`` is the number of bytes lost at the end of ``payload``. Only the last column may be
    affected, and its value is then truncated.
    """
    header_size, at = _varint(payload, 0)
    if header_size > len(payload):
        raise InvalidCellError
    kinds = []
    while at < header_size:
        kind, at = _varint(payload, at)
        kinds.append(kind)
    sizes = [_size_of(kind) for kind in kinds]
    if not kinds or len(kinds) > _COLUMNS_MAX or header_size + sum(sizes) > len(payload) + missing:
        raise InvalidCellError
    if missing >= sizes[-1] > 0 or (missing and not sizes[-1]):
        raise InvalidCellError
    values = []
    at = header_size
    for kind, size in zip(kinds, sizes, strict=True):
        values.append(_value(kind, payload[at : at + size]))
        at += size
    return tuple(values)


def _size_of(kind: int) -> int:
    if kind >= 12:
        return (kind - 12) // 2
    return 8 if kind == 7 else _INTEGER_BYTES.get(kind, 0)


def _value(kind: int, stored: bytes) -> Value:
    if kind in _INTEGER_BYTES:
        return int.from_bytes(stored, "big", signed=True)
    match kind:
        case 0:
            return None
        case 7 if len(stored) == 8:
            return float(struct.unpack(">d", stored)[0])
        case 8 | 9:
            return kind - 8
        case 7 | 10 | 11:
            raise InvalidCellError
    return stored


def _varint(content: bytes, at: int) -> tuple[int, int]:
    """Decode one of SQLite's variable-length integers; return it and the next offset."""
    number = 0
    for index in range(9):
        if at >= len(content):
            raise InvalidCellError
        byte = content[at]
        at += 1
        if index == 8:
            return number << 8 | byte, at
        number = number << 7 | byte & 0x7F
        if byte < 0x80:
            break
    return number, at


SCHEMA_ROOT = 1
TREE_ROOT = 2
"""The root page of the SQL table ``tree`` in a database that either daemon has created."""

_LEAF, _INTERIOR = 0x0D, 0x05
_HEADER_BYTES = {_LEAF: 8, _INTERIOR: 12}
_FILE_HEADER_BYTES = 100
_FREE_BYTES_MIN = 4


@dataclass(frozen=True, slots=True)
class CarvedTable:
    """The rows recovered from a table's raw pages, and the numbers of the damaged pages.

    ``rows`` were reached through the table's B-tree. ``unreferenced`` holds additional rows from
    pages outside the B-tree. Those were either deleted, or their parent page is damaged. No rowid
    is in both.
    """

    rows: tuple[Cell, ...]
    unreferenced: tuple[Cell, ...]
    damaged_pages: tuple[int, ...]


def carve(image: DatabaseImage) -> CarvedTable:
    """Recover as many rows of the SQL table ``tree`` as possible by parsing the raw pages."""
    schema = _Carver(image, seen=set())
    schema.read_btree(SCHEMA_ROOT)
    root, others = _roots(image, [cell.record for cell in schema.rows])
    for other in others:
        schema.read_btree(other)
    carver = _Carver(image, schema.seen)
    carver.read_btree(root)
    carver.scan_unreferenced_leaves()
    connected = {cell.rowid for cell in carver.rows}
    unreferenced = tuple(cell for cell in carver.unreferenced if cell.rowid not in connected)
    return CarvedTable(tuple(carver.rows), unreferenced, tuple(sorted(carver.damaged)))


def _roots(image: DatabaseImage, schema: Sequence[Record]) -> tuple[int, list[int]]:
    """Return the root page of the SQL table ``tree``, and the root pages of all other tables."""
    root = TREE_ROOT
    others = []
    for record in schema:
        match record[:4]:
            case (b"table", b"tree", _, int(page)) if 1 < page <= image.page_count:
                root = page
            case (b"table", _, _, int(page)) if 1 < page <= image.page_count:
                others.append(page)
    return root, [page for page in others if page != root]


class _Carver:
    """Recovers rows from the raw pages of a database. ``seen`` holds the pages visited so far."""

    def __init__(self, image: DatabaseImage, seen: set[int]) -> None:
        self.rows: list[Cell] = []
        self.unreferenced: list[Cell] = []
        self.damaged: set[int] = set()
        self._image = image
        self.seen = seen

    def read_btree(self, root: int) -> None:
        """Read all leaves of the B-tree below a root page."""
        waiting = [root]
        while waiting:
            number = waiting.pop()
            if number in self.seen:
                continue
            self.seen.add(number)
            if self._page_type(number) == _INTERIOR:
                waiting += self._children(number)
            else:
                self._read_leaf(number, self.rows)

    def scan_unreferenced_leaves(self) -> None:
        """Scan for leaf pages that were not reached through the B-tree, and recover their rows."""
        skipped = self.seen | self._image.free_pages() | {SCHEMA_ROOT}
        for number in self._image.stored_pages():
            if number not in skipped and self._page_type(number) == _LEAF:
                self._read_leaf(number, self.unreferenced)

    def _read_leaf(self, number: int, found: list[Cell]) -> None:
        cells = list(self._cells(number, self._cell_offsets(number, _LEAF)))
        found += cells
        if len(found) > ROWS_MAX:
            raise StorageError(f"the database has more than {ROWS_MAX} rows, which is the limit")
        if not self._accounts_for_all_bytes(number, cells):
            self.damaged.add(number)
            self.unreferenced += self._cells(number, self._uncounted_cell_offsets(number))

    def _cells(self, number: int, places: Iterator[int]) -> Iterator[Cell]:
        page = self._image.page(number)
        for at in places:
            try:
                cell = read_cell(self._image, page, at, self.seen)
            except InvalidCellError:
                self.damaged.add(number)
                continue
            if cell.missing_bytes:
                self.damaged.add(number)
            self.seen.update(cell.overflow)
            yield cell

    def _children(self, number: int) -> list[int]:
        page = self._image.page(number)
        children = [self._image.number(page, at) for at in self._cell_offsets(number, _INTERIOR)]
        children.append(self._image.number(page, _header_offset(number) + 8))
        return children[::-1]

    def _cell_offsets(self, number: int, kind: int) -> Iterator[int]:
        """Yield the offsets of a page's cells; mark it as damaged unless its type is ``kind``."""
        page = self._image.page(number)
        start = _header_offset(number)
        if self._page_type(number) != kind:
            self.damaged.add(number)
            return
        first = start + _HEADER_BYTES[kind]
        count = _u16(page, start + 3)
        if first + 2 * count > len(page):
            self.damaged.add(number)
            count = (len(page) - first) // 2
        for place in range(first, first + 2 * count, 2):
            at = _u16(page, place)
            if first <= at < len(page) - 3:
                yield at
            else:
                self.damaged.add(number)

    def _uncounted_cell_offsets(self, number: int) -> Iterator[int]:
        """Yield a leaf page's cell pointers that lie beyond the cell count in its header."""
        page = self._image.page(number)
        start = _header_offset(number)
        if self._page_type(number) != _LEAF:
            return
        first = start + _HEADER_BYTES[_LEAF]
        for place in range(first + 2 * _u16(page, start + 3), _u16(page, start + 5) - 1, 2):
            at = _u16(page, place)
            if place < at < len(page) - 3:
                yield at

    def _accounts_for_all_bytes(self, number: int, cells: Sequence[Cell]) -> bool:
        """Whether every byte of a leaf page's content area is in a cell or marked as free."""
        page = self._image.page(number)
        start = _header_offset(number)
        if self._page_type(number) != _LEAF:
            return False
        taken = page[start + 7] + sum(cell.end - cell.start for cell in cells)
        free = _u16(page, start + 1)
        while free > start and free + _FREE_BYTES_MIN <= len(page):
            taken += _u16(page, free + 2)
            following = _u16(page, free)
            free = following if following > free else 0
        return (_u16(page, start + 5) or 65536) + taken == self._image.usable

    def _page_type(self, number: int) -> int:
        page = self._image.page(number)
        start = _header_offset(number)
        return page[start] if len(page) > start + _HEADER_BYTES[_INTERIOR] and number > 0 else 0


def _header_offset(number: int) -> int:
    return _FILE_HEADER_BYTES if number == SCHEMA_ROOT else 0


def _u16(page: bytes, at: int) -> int:
    return int.from_bytes(page[at : at + 2], "big")
