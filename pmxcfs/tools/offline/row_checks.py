"""Checks the rows of a database, and builds a valid file tree with as few changes as possible.

Each rule both reports a problem and decides how a repair handles it: by correcting a value, or by
moving the entry and its descendants to lost+found. So ``check`` and ``repair`` cannot disagree.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace

from pmxcfs.core.storage.statements import ROOT_NAME
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.entry import ROOT_INODE, Entry, EntryType, Inode
from pmxcfs.core.tree.guests import is_guest_directory, parse_guest_path
from pmxcfs.core.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.offline.findings import (
    ColumnValue,
    Examination,
    ProblemKind,
    RejectedEntry,
    Row,
    Severity,
    entry_label,
)

NO_PARENT = Inode(2**64 - 1)
"""The placeholder parent of an entry whose row has no valid parent."""

VERSION_MAX = 2**63 - 1
"""The highest possible version of a tree: SQLite's largest integer."""

INODE_MAX = 2**62
"""Larger inode numbers count as damage, because they would use up the tree's versions."""

_U64, _U32, _U8 = 2**64 - 1, 2**32 - 1, 2**8 - 1
_LIMITS = {"writer": _U32, "mtime": _U32, "type": _U8}


def check_rows(found: Examination) -> None:
    """Check the database rows in ``found``; add the problems and the repair plan to it."""
    builder = _TreeBuilder(found)
    builder.check_names()
    builder.check_parents()
    builder.check_cycles()
    builder.build_tree()
    _check_guests(found)


class _TreeBuilder:
    """Builds a valid file tree from database rows, and records why any row is rejected."""

    def __init__(self, found: Examination) -> None:
        self._found = found
        self._entries: dict[Inode, Entry] = {}  # sorted by `_rank`, highest first
        self._reasons: dict[Inode, str] = {}
        self._joined: dict[Inode, Inode] = {}  # directories, with the one that replaces each
        self._missing: list[Entry] = []  # substitutes for directories without a row
        parents = {row.parent for row in found.rows}
        pairs = [(row, self._entry_of(row, is_parent=row.inode in parents)) for row in found.rows]
        for row, entry in sorted(pairs, key=_rank, reverse=True):
            winner = self._entries.setdefault(entry.inode, entry)
            if winner is not entry:
                reason = f"has the same inode number as {entry_label(winner)}"
                self._add_problem(ProblemKind.DUPLICATE_INODE, entry, reason)
                found.rejected_entries.append(RejectedEntry(entry, reason))
            elif entry.inode != ROOT_INODE:
                self._check_entry(row, entry)
        self._root = self._entries.pop(ROOT_INODE, None)

    def _entry_of(self, row: Row, *, is_parent: bool) -> Entry:
        """Convert a row to an entry, replacing invalid values with the most likely ones.

        ``is_parent`` says that the row has children. If so, an invalid type becomes "directory".
        """
        type_number = _number(row.type, 0) & _U8
        data = row.data or b""
        is_known = type_number in tuple(EntryType)
        likely_type = EntryType.DIRECTORY if is_parent else EntryType.FILE
        entry = Entry(
            Inode(_number(row.inode, 0) & _U64),
            Inode(_number(row.parent, NO_PARENT) & _U64),
            _number(row.version, 0) & _U64,
            _number(row.writer, 0) & _U32,
            _number(row.mtime, 0) & _U32,
            EntryType(type_number) if is_known else likely_type,
            row.name or b"",
            len(data),
            data,
        )
        self._check_numbers(row, entry)
        if not is_known:
            reason = f"has type {row.type!r}, which is neither a file (8) nor a directory (4)"
            self._add_problem(ProblemKind.UNKNOWN_TYPE, entry, reason)
        if not (is_known and isinstance(row.type, int)):
            self._add_correction(entry, f"becomes a {entry.type.name.lower()}")
        if entry.is_directory and data and entry.inode != ROOT_INODE:
            reason = f"is a directory, but has {entry.size} bytes of file content"
            self._add_problem(ProblemKind.DIRECTORY_WITH_CONTENT, entry, reason)
            self._add_correction(
                entry, "is a directory, so the repair moves its file content to lost+found"
            )
            self._set_content_aside(entry)
            return replace(entry, size=0, data=b"")
        return entry

    def _check_numbers(self, row: Row, entry: Entry) -> None:
        for column in ("parent", "version", "writer", "mtime", "type"):
            value = getattr(row, column)
            limit = _LIMITS.get(column)
            if not isinstance(value, int):
                shown = _format_value(value)
                taken = getattr(entry, column)
                self._add_problem(
                    ProblemKind.WRONG_TYPE,
                    entry,
                    f"has {shown} as its {column}, which is not a number",
                )
                if column not in ("parent", "type"):
                    self._add_correction(
                        entry, f"has its {column} corrected from {shown} to {taken}"
                    )
            elif limit is not None and not 0 <= value <= limit:
                reason = (
                    f"has {value} as its {column}, which is out of range: only the bits in the "
                    f"mask {limit:#x} are used"
                )
                self._add_problem(ProblemKind.OUT_OF_RANGE, entry, reason, Severity.WARNING)

    def _check_entry(self, row: Row, entry: Entry) -> None:
        """Validate a single file or directory on its own, for example its name and size."""
        if row.is_unreferenced:
            self._add_problem(
                ProblemKind.CUT_OFF,
                entry,
                "was found in an unused part of the database file, and may have been deleted",
            )
        if row.missing_bytes:
            reason = f"lacks the last {row.missing_bytes} bytes of its content"
            self._set_aside(ProblemKind.CUT_OFF, entry, reason)
        if entry.name in (b".", b".."):
            reason = "has the reserved name . or .."
            self._set_aside(ProblemKind.BAD_NAME, entry, reason, Severity.WRONG)
        elif not entry.name:
            self._set_aside(ProblemKind.BAD_NAME, entry, "has no name")
        elif b"/" in entry.name:
            self._set_aside(ProblemKind.BAD_NAME, entry, "has a slash in its name")
        elif b"\0" in entry.name:
            self._set_aside(ProblemKind.BAD_NAME, entry, "has a NUL in its name")
        if max(entry.inode, entry.version) > INODE_MAX:
            self._reasons.setdefault(entry.inode, "has an invalid inode number")
        if entry.size > FILE_SIZE_BYTES_MAX:
            reason = (
                f"has {entry.size} bytes, more than the limit of {FILE_SIZE_BYTES_MAX} for a file"
            )
            self._set_aside(ProblemKind.OVERSIZED, entry, reason, Severity.WRONG)

    def check_names(self) -> None:
        """Resolve duplicate paths: join directories, and otherwise keep one entry for each path.

        An undamaged entry is preferred, and then a directory, which may have guests below it.
        """
        ranks = {
            inode: (inode in self._reasons, not entry.is_directory, place)
            for place, (inode, entry) in enumerate(self._entries.items())
        }
        children: dict[Inode, list[Inode]] = defaultdict(list)
        for inode, entry in self._entries.items():
            children[entry.parent].append(inode)
        waiting = dict.fromkeys(children)
        while waiting:
            parent, _ = waiting.popitem()
            by_name: dict[bytes, Entry] = {}
            for inode in sorted(children.pop(parent, ()), key=ranks.__getitem__):
                entry = self._entries[inode]
                twin = by_name.setdefault(entry.name, entry)
                reason = f"has the same directory and name as {entry_label(twin)}"
                if twin is entry:
                    children[parent].append(inode)
                elif not entry.is_directory or inode in self._reasons or inode == parent:
                    self._set_aside(ProblemKind.DUPLICATE_NAME, entry, reason)
                else:
                    self._add_problem(ProblemKind.DUPLICATE_NAME, entry, reason)
                    self._add_correction(entry, f"is merged with {entry_label(twin)}")
                    self._joined[inode] = twin.inode
                    del self._entries[inode]
                    children[twin.inode] += children.pop(inode, ())
                    waiting[twin.inode] = None
        for inode, entry in self._entries.items():
            parent = entry.parent
            while parent in self._joined:
                parent = self._joined[parent]
            if parent != entry.parent:
                self._entries[inode] = replace(entry, parent=parent)

    def check_parents(self) -> None:
        """Reject the entries whose parent is missing or is not a directory."""
        orphans: dict[Inode, list[Entry]] = defaultdict(list)
        for _, entry in sorted(self._entries.items()):
            parent = self._entries.get(entry.parent)
            if entry.parent == NO_PARENT:
                self._set_aside(ProblemKind.MISSING_PARENT, entry, "has no parent directory")
            elif parent is None and entry.parent != ROOT_INODE:
                orphans[entry.parent].append(entry)
            elif parent is not None and not parent.is_directory:
                reason = f"has a file as its parent: {entry_label(parent)}"
                self._set_aside(ProblemKind.FILE_AS_PARENT, entry, reason)
        for inode, (first, *others) in orphans.items():
            more = f" and {len(others)} more" if others else ""
            sentence = (
                f"inode {inode} is missing; it is the parent directory of "
                f"{entry_label(first)}{more}"
            )
            self._found.add_problem(ProblemKind.MISSING_PARENT, sentence, inode=inode)
            top = Entry(inode, NO_PARENT, 0, 0, 0, EntryType.DIRECTORY, b"missing-directory")
            self._missing.append(top)

    def check_cycles(self) -> None:
        """Find directories that are their own ancestors; reject the lowest inode of each cycle."""
        settled: set[Inode] = set()
        for start in self._entries:
            trail: dict[Inode, None] = {}
            inode = start
            while inode in self._entries and inode not in settled and inode not in trail:
                trail[inode] = None
                inode = self._entries[inode].parent
            if inode in trail:
                numbers = list(trail)
                first, *others = sorted(numbers[numbers.index(inode) :])
                through = f" through inode {', '.join(map(str, others))}" if others else ""
                self._set_aside(
                    ProblemKind.CYCLE, self._entries[first], f"is its own ancestor{through}"
                )
            settled.update(trail)

    def build_tree(self) -> None:
        """Build the tree from the valid entries; list each rejected entry with its descendants."""
        children: dict[Inode, list[Entry]] = defaultdict(list)
        for entry in self._entries.values():
            if entry.inode not in self._reasons:
                children[entry.parent].append(entry)
        tops = [(top, "is missing") for top in self._missing]
        tops += [(self._entries[inode], reason) for inode, reason in sorted(self._reasons.items())]
        for top, reason in tops:
            self._found.rejected_entries.append(
                RejectedEntry(top, reason, tuple(_descendants(top.inode, children)))
            )
        placed = list(_descendants(ROOT_INODE, children))
        root = self._new_root(placed)
        tree = self._found.tree = Tree(root)
        for entry in placed:
            tree.put(entry)
            if entry.version > root.version:
                self._add_correction(
                    entry, f"has its version lowered from {entry.version} to {root.version}"
                )
                tree.put(replace(entry, version=root.version))

    def _new_root(self, placed: list[Entry]) -> Entry:
        """Return the root entry of the recovered tree. It stores the version of the whole tree.

        A new file takes the next tree version as its inode number. So the version must be at least
        as high as every inode number in ``placed``, the recovered entries. If the stored version is
        too low or invalid, it is replaced by the highest version or inode number of any entry.
        """
        found = self._found
        row = self._root
        stored = row.version if row else 0
        version = stored if 0 < stored <= VERSION_MAX else 1
        if version != stored or any(entry.inode > version for entry in placed):
            numbers = [max(entry.inode, entry.version) for entry in self._entries.values()]
            version = max([version, *(number for number in numbers if number <= INODE_MAX)])
        root = replace(Tree.new().root, version=version)
        if row is None:
            sentence = "the version row (inode 0) is missing"
            found.add_problem(ProblemKind.NO_VERSION_ROW, sentence, inode=ROOT_INODE)
            found.corrections.append(f"{sentence}, and is recreated with version {version}")
            return root
        self._check_version_row(row)
        if version != stored:
            found.corrections.append(f"the database version is changed from {stored} to {version}")
        return root.stamped(version, row.writer, row.mtime)

    def _check_version_row(self, row: Entry) -> None:
        """Check the root's row (inode 0), which stores the version of the whole tree.

        Also report each entry whose version or inode number is higher than the tree's version.
        """
        if row.name != ROOT_NAME:
            self._add_problem(
                ProblemKind.VERSION_ROW, row, "stores the database version, but has the wrong name"
            )
            self._add_correction(row, f"gets the name {ROOT_NAME.decode()} again")
        if row.data:
            reason = f"should only store the database version, but has {row.size} bytes of content"
            self._add_problem(ProblemKind.VERSION_ROW, row, reason)
            self._set_content_aside(row)
        if not 0 < row.version <= VERSION_MAX:
            self._add_problem(
                ProblemKind.VERSION_ROW, row, f"stores an invalid database version: {row.version}"
            )
            return
        for entry in self._entries.values():
            if entry.inode > row.version:
                reason = (
                    f"has an inode number higher than the database version ({row.version}), which "
                    "is the maximum"
                )
                self._add_problem(ProblemKind.INODE_ABOVE_VERSION, entry, reason)
            if entry.version > row.version:
                reason = (
                    f"has version {entry.version}, which is higher than the database version "
                    f"({row.version})"
                )
                self._add_problem(ProblemKind.VERSION_ABOVE_VERSION, entry, reason, Severity.WRONG)

    def _add_problem(
        self, kind: ProblemKind, entry: Entry, reason: str, severity: Severity = Severity.REFUSED
    ) -> None:
        """Record a problem with an entry. ``reason`` is printed after the entry's label."""
        self._found.add_problem(kind, f"{entry_label(entry)} {reason}", severity, entry.inode)

    def _set_aside(
        self, kind: ProblemKind, entry: Entry, reason: str, severity: Severity = Severity.REFUSED
    ) -> None:
        """Record a problem with an entry, and exclude the entry from the recovered tree."""
        self._add_problem(kind, entry, reason, severity)
        self._reasons.setdefault(entry.inode, reason)

    def _set_content_aside(self, directory: Entry) -> None:
        content = replace(directory, type=EntryType.FILE)
        self._found.rejected_entries.append(
            RejectedEntry(
                content, "is a directory but had file content, which is saved in lost+found"
            )
        )

    def _add_correction(self, entry: Entry, correction: str) -> None:
        self._found.corrections.append(f"{entry_label(entry)} {correction}")


def _rank(pair: tuple[Row, Entry]) -> tuple[bool, int, int]:
    """Return the sort key that decides which of several duplicate rows a repair keeps.

    Duplicates have the same inode or path. A row that was read completely and is reachable in
    SQLite's B-tree is preferred. After that, the higher version wins, and then the higher inode
    number.
    """
    row, entry = pair
    return not row.is_unreferenced and not row.missing_bytes, entry.version, entry.inode


def _descendants(top: Inode, children: Mapping[Inode, list[Entry]]) -> Iterator[Entry]:
    """Yield everything below a directory, each entry after its parent."""
    waiting = [top]
    while waiting:
        for entry in children.get(waiting.pop(), ()):
            yield entry
            waiting.append(entry.inode)


def _check_guests(found: Examination) -> None:
    """Check for duplicate VMIDs, and for files where a guest configuration directory should be.

    ``found`` is the result of the database check so far. Each bad file is added to its problems,
    and removed from its in-memory tree. For a duplicate VMID, the file with the highest version
    stays.

    Source: docs/formats.md, "Guest list".
    """
    tree = found.tree

    def set_aside(kind: ProblemKind, entry: Entry, reason: str) -> None:
        path = printable(tree.path_of(entry.inode))
        found.add_problem(kind, f"inode {entry.inode} ('{path}') {reason}", inode=entry.inode)
        found.rejected_entries.append(RejectedEntry(tree.remove(entry.inode), reason))

    first: dict[int, Entry] = {}
    for entry in sorted(tree.entries(), key=lambda entry: (-entry.version, entry.inode)):
        if entry.is_directory:
            continue
        path = tree.path_of(entry.inode)
        if is_guest_directory(path):
            reason = "is a file, but its path is reserved for a directory of guest configurations"
            set_aside(ProblemKind.FILE_AS_GUEST_DIRECTORY, entry, reason)
        elif guest := parse_guest_path(path):
            winner = first.setdefault(guest.vmid, entry)
            if winner is not entry:
                other = printable(tree.path_of(winner.inode))
                versions = f"version {winner.version} versus {entry.version}"
                reason = f"has the same VMID as '{other}', which takes precedence ({versions})"
                set_aside(ProblemKind.DUPLICATE_VMID, entry, reason)


def _number(stored: ColumnValue, default: int) -> int:
    """Convert a column value of any type to an integer; return ``default`` if that fails."""
    try:
        return default if stored is None else int(stored)
    except (ValueError, OverflowError):
        return default


def _format_value(stored: ColumnValue) -> str:
    if isinstance(stored, bytes):
        return f"'{printable(stored[:40])}'"
    return "nothing" if stored is None else f"'{printable(str(stored)[:40].encode())}'"
