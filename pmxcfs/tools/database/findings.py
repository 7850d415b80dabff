"""The result of a database check: its rows, its problems, and the tree that can be recovered."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import TypeAlias

from pmxcfs.tools.output import printable
from pmxcfs.tree.entry import Entry
from pmxcfs.tree.limits import ENTRIES_MAX
from pmxcfs.tree.tree import Tree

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

    NOT_A_DATABASE = "not-a-database"
    TRUNCATED = "truncated"
    CORRUPT = "corrupt"
    LOG = "log"
    NO_LOG = "no-log"
    FOREIGN_LOG = "foreign-log"
    STRAY_LOG = "stray-log"
    BACKUP = "backup"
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
    HIDDEN = "hidden"
    TOO_MUCH = "too-much"
    DAEMON = "daemon"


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
