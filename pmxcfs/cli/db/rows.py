"""Reads the rows of a database, even a damaged one, and finds the problems of each.

SQLite reads a sound file. As soon as SQLite or the declarations are suspect, the pages are read
directly, since a query might end early, run for ever, or return something made up.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import TypeAlias

from pmxcfs.cli.db import carving
from pmxcfs.cli.db.carving import AT_ENCODING, MAGIC, UTF8, Cell, Image, Value
from pmxcfs.cli.db.copies import private_connection
from pmxcfs.cli.output import printable
from pmxcfs.errors import StorageError
from pmxcfs.storage import opening
from pmxcfs.tree.entry import ROOT_INODE, Entry, EntryType, Inode
from pmxcfs.tree.limits import FILE_SIZE_BYTES_MAX

Stored: TypeAlias = int | float | str | bytes | None

PAGE_FAULTS_MAX = 100

_COLUMNS = len(opening.COLUMNS)


NOWHERE = Inode(2**64 - 1)
"""The parent of an entry whose row names none."""

VERSION_MAX = 2**63 - 1
"""SQLite's largest number; the version of a tree can't be larger."""

_U64, _U32, _U8 = 2**64 - 1, 2**32 - 1, 2**8 - 1
_LIMITS = {"writer": _U32, "mtime": _U32, "type": _U8}


class Severity(StrEnum):
    """The severity of a problem."""

    REFUSED = "refused"
    """The daemon does not start with it."""
    WRONG = "wrong"
    """The daemon starts, but this should not be there."""
    WARNING = "warning"
    """Allowed, and worth a look."""


class Kind(StrEnum):
    """The classes of problems, with the names in ``check --json``."""

    NOT_A_DATABASE = "not-a-database"
    TRUNCATED = "truncated"
    CORRUPT = "corrupt"
    LOG = "log"
    NO_LOG = "no-log"
    FOREIGN_LOG = "foreign-log"
    NO_JOURNAL = "no-journal"
    SCHEMA = "schema"
    NO_ROWS = "no-rows"
    CUT_OFF = "cut-off"
    NO_VERSION_ROW = "no-version-row"
    VERSION_ROW = "version-row"
    WRONG_TYPE = "wrong-type"
    OUT_OF_RANGE = "out-of-range"
    UNKNOWN_TYPE = "unknown-type"
    DUPLICATE_INODE = "duplicate-inode"
    INODE_ABOVE_VERSION = "inode-above-version"
    VERSION_ABOVE_VERSION = "version-above-version"
    BAD_NAME = "bad-name"
    DIRECTORY_WITH_CONTENT = "directory-with-content"
    OVERSIZED = "oversized"
    MISSING_PARENT = "missing-parent"
    FILE_AS_PARENT = "file-as-parent"
    CYCLE = "cycle"
    DUPLICATE_NAME = "duplicate-name"
    DUPLICATE_VMID = "duplicate-vmid"
    FILE_AS_GUEST_DIRECTORY = "file-as-guest-directory"
    TOO_MUCH = "too-much"
    DAEMON = "daemon"


@dataclass(frozen=True, slots=True)
class DatabaseProblem:
    """A problem; ``inode`` is the affected row, None for the whole file."""

    kind: Kind
    severity: Severity
    sentence: str
    inode: int | None = None


@dataclass(frozen=True, slots=True)
class Row:
    """A row exactly as it is stored.

    It is adrift if no page refers to it. Of its content, ``missing_bytes`` could not be read.
    """

    inode: Stored
    parent: Stored
    version: Stored
    writer: Stored
    mtime: Stored
    type: Stored
    name: bytes | None
    data: bytes | None
    is_adrift: bool = False
    missing_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Contents:
    """The rows of a database, and the problems of the file.

    ``lost_pages`` are the bytes of pages that could not be read as a whole, by number; none of a
    page that is not in the file.
    """

    rows: tuple[Row, ...]
    problems: tuple[DatabaseProblem, ...] = ()
    lost_pages: tuple[tuple[int, bytes], ...] = ()


@dataclass(frozen=True, slots=True)
class Claim:
    """The entry that a row describes, and its corrections, as sentences."""

    entry: Entry
    problems: tuple[DatabaseProblem, ...] = ()
    substitutions: tuple[str, ...] = ()
    is_adrift: bool = False
    missing_bytes: int = 0

    @property
    def place(self) -> tuple[Inode, bytes]:
        """The inode of the directory and the name in it."""
        return self.entry.parent, self.entry.name


@dataclass(frozen=True, slots=True)
class Claims:
    """The entries that all rows describe: the root if it has a row, and the others by inode.

    Several rows may claim the same inode.
    """

    root: Claim | None
    others: tuple[Claim, ...]

    @property
    def problems(self) -> Iterator[DatabaseProblem]:
        """The problems of single rows, in their order."""
        for claim in ([self.root] if self.root else []) + list(self.others):
            yield from claim.problems


def read_contents(copy: Path) -> Contents:
    """Read the rows of a private copy of a database. Its log may be merged into it."""
    try:
        image = Image.of(copy)
    except OSError as error:
        raise StorageError(f"cannot read {copy}: {error.strerror}") from error
    problems = _problems_of(image, copy.stat().st_size)
    rows: list[Row] = []
    try:
        with private_connection(copy) as connection:
            if faults := opening.schema_faults(connection):
                problems += [refusal(Kind.SCHEMA, fault) for fault in faults]
            else:
                faults = opening.page_faults(connection, PAGE_FAULTS_MAX)
                problems += [refusal(Kind.CORRUPT, fault) for fault in faults]
            if not _is_suspect(problems) and (page_count := connection.pragma("page_count")):
                rows = [Row(*values) for values in connection.execute(opening.SELECT)]
                problems += _problems_without_rows(rows, page_count, image.page_size)
    except StorageError as error:
        if not _is_suspect(problems):
            problems.append(refusal(Kind.CORRUPT, f"SQLite cannot read it: {error}"))
    if _is_suspect(problems):
        return _carve_rows(image, problems)
    return Contents(tuple(rows), tuple(problems))


def claims_of(rows: Iterable[Row]) -> Claims:
    """Return the entries that the rows describe."""
    rows = list(rows)
    parents = {row.parent for row in rows}
    claims = [_claim_of(row, is_parent=row.inode in parents) for row in rows]
    roots = [claim for claim in claims if claim.entry.inode == ROOT_INODE]
    root = max(roots, key=lambda claim: (not claim.is_adrift, claim.entry.version), default=None)
    others = [claim for claim in claims if claim.entry.inode != ROOT_INODE]
    version = root.entry.version if root and 0 < root.entry.version <= VERSION_MAX else None
    checked = [_check_entry(claim, version) for claim in others]
    return Claims(_check_root(root) if root else None, tuple(checked))


def entry_label(entry: Entry) -> str:
    """Return the description of an entry for messages."""
    return f"inode {entry.inode} ('{printable(entry.name)}')"


def name_fault(name: bytes) -> str | None:
    """Return why a name is invalid, as the end of a sentence; None if it is valid."""
    if not name:
        return "has no name"
    if name in (b".", b".."):
        return "has the reserved name of a directory or its parent"
    if b"/" in name:
        return "has a slash in its name"
    if b"\0" in name:
        return "has a NUL in its name"
    return None


def _problems_of(image: Image, size: int) -> list[DatabaseProblem]:
    problems = []
    first = image.page(1)
    if size == 0:
        sentence = "it is empty; the daemon would make a new database of it"
        problems.append(DatabaseProblem(Kind.NO_ROWS, Severity.WRONG, sentence))
    elif not first.startswith(MAGIC):
        problems.append(refusal(Kind.NOT_A_DATABASE, "it does not begin like an SQLite database"))
    elif len(first) < image.page_size:
        problems.append(refusal(Kind.TRUNCATED, f"it is truncated: it has only {size} bytes"))
    elif image.number(first, AT_ENCODING) & 3 not in UTF8:
        problems.append(refusal(Kind.SCHEMA, "it stores text in another encoding than UTF-8"))
    missing = image.missing_pages if first.startswith(MAGIC) else 0
    if missing:
        sentence = f"it is truncated: {missing} pages of {image.page_count + missing} are missing"
        problems.append(refusal(Kind.TRUNCATED, sentence))
    if image.log.fault:
        problems.append(DatabaseProblem(Kind.LOG, Severity.WARNING, image.log.fault))
    if image.log.ignored_frames:
        sentence = (
            f"{image.log.ignored_frames} pages at the end of the write-ahead log are not used: "
            "they belong to a change that was interrupted, or the log is damaged"
        )
        problems.append(DatabaseProblem(Kind.LOG, Severity.WARNING, sentence))
    return problems


def _problems_without_rows(
    rows: list[Row], page_count: int, page_bytes: int
) -> list[DatabaseProblem]:
    if rows:
        return []
    if page_count > opening.pages_without_rows(page_bytes):
        return [refusal(Kind.NO_ROWS, "its table is empty, but had rows")]
    sentence = "its table is empty; the daemon treats it as a new database"
    return [DatabaseProblem(Kind.NO_ROWS, Severity.WRONG, sentence)]


def _is_suspect(problems: list[DatabaseProblem]) -> bool:
    return any(problem.severity is Severity.REFUSED for problem in problems)


def _carve_rows(image: Image, problems: list[DatabaseProblem]) -> Contents:
    """Return the rows that can be recovered from the pages."""
    carved = carving.carve(image)
    found = [(cell, False) for cell in carved.rows] + [(cell, True) for cell in carved.adrift]
    rows = [
        _row_of(cell, is_adrift=is_adrift)
        for cell, is_adrift in sorted(found, key=lambda item: item[0].rowid)
        if len(cell.record) >= _COLUMNS
    ]
    lost = tuple((number, image.page(number)) for number in carved.damaged_pages)
    return Contents(tuple(rows), tuple(problems), lost)


def _row_of(cell: Cell, *, is_adrift: bool) -> Row:
    _, parent, version, writer, mtime, type_, name, data = cell.record[:_COLUMNS]
    numbers = (cell.rowid, parent, version, writer, mtime, type_)
    return Row(*numbers, _bytes(name), _bytes(data), is_adrift, cell.missing_bytes)


def _bytes(value: Value) -> bytes | None:
    """Return content as SQLite converts it to a blob."""
    return value if value is None or isinstance(value, bytes) else str(value).encode()


def refusal(kind: Kind, sentence: str, entry: Entry | None = None) -> DatabaseProblem:
    """Return a problem with which the daemon does not start: of an entry, or of the whole file."""
    return DatabaseProblem(kind, Severity.REFUSED, sentence, None if entry is None else entry.inode)


def _claim_of(row: Row, *, is_parent: bool) -> Claim:
    data = row.data or b""
    entry = Entry(
        Inode(_number(row.inode, 0) & _U64),
        Inode(_number(row.parent, NOWHERE) & _U64),
        _number(row.version, 0) & _U64,
        _number(row.writer, 0) & _U32,
        _number(row.mtime, 0) & _U32,
        _type_of(row, is_parent=is_parent),
        row.name or b"",
        len(data),
        data,
    )
    problems = (*_number_problems(row, entry), *_type_problems(row, entry))
    return Claim(entry, problems, _substitutions(row, entry), row.is_adrift, row.missing_bytes)


def _type_of(row: Row, *, is_parent: bool) -> EntryType:
    number = _number(row.type, 0) & _U8
    if number in tuple(EntryType):
        return EntryType(number)
    return EntryType.DIRECTORY if is_parent else EntryType.FILE


def _number_problems(row: Row, entry: Entry) -> Iterator[DatabaseProblem]:
    for column in ("parent", "version", "writer", "mtime", "type"):
        value, limit = getattr(row, column), _LIMITS.get(column)
        if not isinstance(value, int):
            sentence = f"{entry_label(entry)} has no number as its {column}, but {_shown(value)}"
            yield refusal(Kind.WRONG_TYPE, sentence, entry)
        elif limit is not None and not 0 <= value <= limit:
            sentence = (
                f"{entry_label(entry)} has {value} as its {column}, of which {limit:#x} is used"
            )
            yield DatabaseProblem(Kind.OUT_OF_RANGE, Severity.WARNING, sentence, entry.inode)


def _type_problems(row: Row, entry: Entry) -> Iterator[DatabaseProblem]:
    if _number(row.type, 0) & _U8 not in tuple(EntryType):
        sentence = (
            f"{entry_label(entry)} is neither a file (8) nor a directory (4), but {row.type!r}"
        )
        yield refusal(Kind.UNKNOWN_TYPE, sentence, entry)


def _substitutions(row: Row, entry: Entry) -> tuple[str, ...]:
    """Return the corrections of a row's invalid values."""
    sentences = [
        f"{entry_label(entry)} gets {getattr(entry, column)} as its {column} instead of "
        f"{_shown(value)}"
        for column in ("version", "writer", "mtime")
        if not isinstance(value := getattr(row, column), int)
    ]
    if not isinstance(row.type, int) or row.type & _U8 != entry.type:
        kind = "directory" if entry.is_directory else "file"
        sentences.append(f"{entry_label(entry)} becomes a {kind}")
    return tuple(sentences)


def _check_root(claim: Claim) -> Claim:
    entry, problems = claim.entry, list(claim.problems)
    if entry.name != opening.ROOT_NAME:
        sentence = f"the version row (inode 0) is called '{printable(entry.name)}'"
        problems.append(refusal(Kind.VERSION_ROW, sentence, entry))
    if entry.data:
        sentence = f"the version row (inode 0) has content, {entry.size} bytes"
        problems.append(refusal(Kind.VERSION_ROW, sentence, entry))
    if not 0 < entry.version <= VERSION_MAX:
        sentence = f"the version of the tree is invalid: {entry.version}"
        problems.append(refusal(Kind.VERSION_ROW, sentence, entry))
    root = replace(entry, parent=ROOT_INODE, type=EntryType.DIRECTORY)
    return replace(claim, entry=root, problems=tuple(problems))


def _check_entry(claim: Claim, version: int | None) -> Claim:
    """Add the problems that an entry has by itself, or because of the tree's version."""
    entry, who, problems = claim.entry, entry_label(claim.entry), list(claim.problems)
    if claim.is_adrift:
        sentence = f"{who} is in an unused part of the file"
        problems.append(refusal(Kind.CUT_OFF, sentence, entry))
    if claim.missing_bytes:
        sentence = f"{who} lacks the last {claim.missing_bytes} bytes of its content"
        problems.append(refusal(Kind.CUT_OFF, sentence, entry))
    if fault := name_fault(entry.name):
        is_tolerated = entry.name in (b".", b"..")
        severity = Severity.WRONG if is_tolerated else Severity.REFUSED
        problems.append(DatabaseProblem(Kind.BAD_NAME, severity, f"{who} {fault}", entry.inode))
    if entry.is_directory and entry.data:
        sentence = f"{who} is a directory and has content, {entry.size} bytes"
        problems.append(refusal(Kind.DIRECTORY_WITH_CONTENT, sentence, entry))
    elif entry.size > FILE_SIZE_BYTES_MAX:
        sentence = f"{who} has {entry.size} bytes, more than the {FILE_SIZE_BYTES_MAX} of a file"
        problems.append(DatabaseProblem(Kind.OVERSIZED, Severity.WRONG, sentence, entry.inode))
    if version is not None and entry.inode > version:
        sentence = f"{who} has a number above the version of the tree, {version}"
        problems.append(refusal(Kind.INODE_ABOVE_VERSION, sentence, entry))
    if version is not None and entry.version > version:
        sentence = f"{who} has version {entry.version}, the tree only {version}"
        problem = DatabaseProblem(Kind.VERSION_ABOVE_VERSION, Severity.WRONG, sentence, entry.inode)
        problems.append(problem)
    return replace(claim, problems=tuple(problems))


def _number(stored: Stored, default: int) -> int:
    """Return a stored number, even if it was stored as another type."""
    try:
        return default if stored is None else int(stored)
    except (ValueError, OverflowError):
        return default


def _shown(stored: Stored) -> str:
    if isinstance(stored, bytes):
        return f"'{printable(stored[:40])}'"
    return "nothing" if stored is None else f"'{printable(str(stored)[:40].encode())}'"
