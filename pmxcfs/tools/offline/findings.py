"""The result of a database check: its rows, its problems, and the tree that can be recovered."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import TypeAlias

from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.entry import Entry
from pmxcfs.core.tree.limits import ENTRIES_MAX
from pmxcfs.core.tree.tree import Tree

ColumnValue: TypeAlias = int | float | str | bytes | None

ROWS_MAX = 2 * ENTRIES_MAX
"""The most rows that the tools read. The C daemon does not enforce the limit of the tree."""


class Severity(StrEnum):
    """The severity of a problem."""

    REFUSED = "refused"
    """The daemon refuses to start with this database."""
    WRONG = "wrong"
    """The daemon starts, but the database is inconsistent."""
    WARNING = "warning"
    """The database is valid, but an operator should review this."""


class ProblemKind(StrEnum):
    """The categories of database problems. The values appear in the output of ``check --json``."""

    NOT_A_DATABASE = "not-a-database"  # the file has no SQLite header
    TRUNCATED = "truncated"  # the end of the file is missing
    CORRUPT = "corrupt"  # SQLite finds damaged pages, or cannot read the file
    LOG = "log"  # a part of the write-ahead log cannot be used
    NO_LOG = "no-log"  # the file was copied without its write-ahead log
    FOREIGN_LOG = "foreign-log"  # the write-ahead log belongs to another database
    STRAY_LOG = "stray-log"  # a log with another name may belong to this database
    BACKUP = "backup"  # a backup is damaged, incomplete or of an unknown form
    SCHEMA = "schema"  # the tables or the text encoding are not the daemon's
    NO_ROWS = "no-rows"  # the file or its table is empty
    CUT_OFF = "cut-off"  # a row is incomplete, or was found in an unused page
    NO_VERSION_ROW = "no-version-row"  # the row with the tree's version is missing
    VERSION_ROW = "version-row"  # that row has a wrong name, content or version
    WRONG_TYPE = "wrong-type"  # a column that needs a number has something else
    OUT_OF_RANGE = "out-of-range"  # a number does not fit its column
    UNKNOWN_TYPE = "unknown-type"  # an entry is neither a file nor a directory
    DUPLICATE_INODE = "duplicate-inode"  # two entries have the same inode number
    INODE_ABOVE_VERSION = "inode-above-version"  # an inode number exceeds the tree's version
    VERSION_ABOVE_VERSION = "version-above-version"  # an entry's version exceeds the tree's
    BAD_NAME = "bad-name"  # a name is empty or reserved, or has a slash or NUL
    DIRECTORY_WITH_CONTENT = "directory-with-content"  # a directory has file content
    OVERSIZED = "oversized"  # a file exceeds the size limit
    MISSING_PARENT = "missing-parent"  # an entry's directory is missing
    FILE_AS_PARENT = "file-as-parent"  # an entry's parent is a file
    CYCLE = "cycle"  # a directory is its own ancestor
    DUPLICATE_NAME = "duplicate-name"  # a directory has two entries with the same name
    DUPLICATE_VMID = "duplicate-vmid"  # two guests have the same VMID
    FILE_AS_GUEST_DIRECTORY = "file-as-guest-directory"  # a directory of guests is a file
    HIDDEN = "hidden"  # the mount would not show an entry
    TOO_MUCH = "too-much"  # the tree exceeds its limit of entries or bytes
    DAEMON = "daemon"  # the daemon refuses the database for another reason


@dataclass(frozen=True, slots=True)
class DatabaseProblem:
    """A problem in a database; ``inode`` is the affected row, or None for the whole file."""

    kind: ProblemKind
    severity: Severity
    sentence: str
    inode: int | None = None


@dataclass(frozen=True, slots=True)
class Row:
    """A row of the database's table, exactly as it is stored and not yet validated.

    ``is_unreferenced`` means that the row was found in a page outside the table's B-tree.
    ``missing_bytes`` is the length of the content that could not be read.
    """

    inode: ColumnValue
    parent: ColumnValue
    version: ColumnValue
    writer: ColumnValue
    mtime: ColumnValue
    type: ColumnValue
    name: bytes | None
    data: bytes | None
    is_unreferenced: bool = False
    missing_bytes: int = 0


@dataclass(frozen=True, slots=True)
class RejectedEntry:
    """A file or directory that a repair cannot put into the repaired database.

    Attributes:
        entry: the file or directory.
        reason: why it is left out, as a phrase such as "has no name".
        below: its descendants, which are left out with it. They are valid themselves, so their
            names can be used as file names in lost+found.
    """

    entry: Entry
    reason: str
    below: tuple[Entry, ...] = ()


@dataclass(slots=True)
class Examination:
    """The result of checking a database: its problems, and the plan for a repair.

    Attributes:
        rows: all table rows that could be read, not yet validated.
        problems: the problems found. Those of the whole file come first, then those of single rows,
            sorted by inode.
        lost_pages: (page number, raw bytes) of each damaged SQLite page; the bytes are empty if the
            page is missing from the file.
        tree: the valid file tree that was built from the rows with as few changes as possible.
        rejected_entries: the files and directories that had to be left out of ``tree``.
        corrections: a sentence for each other change that was made to build ``tree``.
        unused_paths: the files of a backup that are not in ``rows``, and may belong to guests.
    """

    rows: list[Row] = field(default_factory=list)
    problems: list[DatabaseProblem] = field(default_factory=list)
    lost_pages: list[tuple[int, bytes]] = field(default_factory=list)
    tree: Tree = field(default_factory=Tree.new)
    rejected_entries: list[RejectedEntry] = field(default_factory=list)
    corrections: list[str] = field(default_factory=list)
    unused_paths: list[bytes] = field(default_factory=list)

    def add_problem(
        self,
        kind: ProblemKind,
        sentence: str,
        severity: Severity = Severity.REFUSED,
        inode: int | None = None,
    ) -> None:
        """Record a problem found by the database check.

        By default it concerns the whole file rather than one row, and stops the daemon from
        starting.
        """
        self.problems.append(DatabaseProblem(kind, severity, sentence, inode))

    @property
    def is_readable(self) -> bool:
        """Whether anything in the database is readable."""
        return bool(self.rows)

    @property
    def is_sound(self) -> bool:
        """Whether the database has no problems apart from warnings."""
        return all(problem.severity is Severity.WARNING for problem in self.problems)

    @property
    def is_refused(self) -> bool:
        """Whether the daemon refuses to start with this database."""
        return any(problem.severity is Severity.REFUSED for problem in self.problems)

    @property
    def has_losses(self) -> bool:
        """Whether the recovered file tree may lack data that the undamaged database had."""
        return bool(self.rejected_entries or self.lost_pages)


def entry_label(entry: Entry) -> str:
    """Return the label of a file or directory in messages: its inode number and name."""
    return f"inode {entry.inode} ('{printable(entry.name)}')"
