"""The output of ``pmxcfs-db``: findings, entries, differences and plans, as text or as JSON."""

import base64
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from pmxcfs.core.corosync_conf.parser import excerpt, settings_of
from pmxcfs.core.terminal.output import format_time, out, printable
from pmxcfs.core.tree.entry import Entry
from pmxcfs.core.tree.index import tree_checksum
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools import diff
from pmxcfs.tools.offline import guests
from pmxcfs.tools.offline.contents import entries_by_path
from pmxcfs.tools.offline.findings import Examination, RejectedEntry, Severity

FIELDS = ("inode", "version", "writer", "mtime")
"""The metadata fields of a file or directory that ``pmxcfs-db diff`` compares."""

_STYLES = {Severity.REFUSED: "bold red", Severity.WRONG: "red", Severity.WARNING: "yellow"}


class DifferenceKind(StrEnum):
    """The kind of difference between two entries with the same path."""

    ADDED = "added"
    REMOVED = "removed"
    CHANGED = "changed"
    METADATA = "metadata"


@dataclass(frozen=True, slots=True)
class Difference:
    """A path whose entry differs between two file trees.

    ``before`` and ``after`` are its entries in the first and the second tree; None if that tree
    lacks the path.
    """

    path: bytes
    before: Entry | None
    after: Entry | None

    @property
    def kind(self) -> DifferenceKind:
        """Return the kind of difference: added, removed, changed content, or only metadata."""
        if self.before is None or self.after is None:
            return DifferenceKind.ADDED if self.before is None else DifferenceKind.REMOVED
        is_same = (self.before.type, self.before.data) == (self.after.type, self.after.data)
        return DifferenceKind.METADATA if is_same else DifferenceKind.CHANGED

    @property
    def fields(self) -> tuple[str, ...]:
        """Return the names of the metadata fields, such as mtime, that differ between the trees."""
        if self.before is None or self.after is None:
            return ()
        return tuple(
            name for name in FIELDS if getattr(self.before, name) != getattr(self.after, name)
        )


def compare(first: Tree, second: Tree) -> Iterator[Difference]:
    """Yield the differences between two file trees, by path; the root's path is empty."""
    before, after = entries_by_path(first), entries_by_path(second)
    for path in sorted(before.keys() | after.keys()):
        difference = Difference(path, before.get(path), after.get(path))
        if difference.fields or difference.kind is not DifferenceKind.METADATA:
            yield difference


def text_difference(difference: Difference) -> list[bytes] | None:
    """Return a unified diff of a file as lines without newlines; None if a version is not text."""
    sides = [side.data if side else b"" for side in (difference.before, difference.after)]
    try:
        texts = [side.decode() for side in sides]
    except UnicodeDecodeError:
        return None
    if any("\0" in text for text in texts):
        return None
    path = printable(difference.path)
    old_name = f"a/{path}" if difference.before else "/dev/null"
    new_name = f"b/{path}" if difference.after else "/dev/null"
    return diff.difference(difference.path, sides[0], sides[1], diff.unified((old_name, new_name)))


def show_findings(database: Path, examination: Examination) -> None:
    """Print one line for each problem of a database, and then a summary of its state."""
    for problem in examination.problems:
        out.print(f"{problem.severity:8}", style=_STYLES[problem.severity], end=" ")
        out.print(f"{problem.kind}: {problem.sentence}")
    out.print(f"{database}: {_verdict(examination)}")


def findings_json(database: Path, examination: Examination) -> str:
    """Return the output of ``check --json``."""
    root = examination.tree.root
    value = {
        "database": str(database),
        "readable": examination.is_readable,
        "sound": examination.is_sound,
        "version": root.version,
        "entries": len(examination.tree),
        "guests": len(guests.guests_of(examination.tree)),
        "bytes": examination.tree.content_size_bytes,
        "checksum": tree_checksum(examination.tree).hex(),
        "problems": [
            {
                "kind": problem.kind,
                "severity": problem.severity,
                "inode": problem.inode,
                "sentence": problem.sentence,
            }
            for problem in examination.problems
        ],
    }
    return json.dumps(value)


def show_entries(tree: Tree) -> None:
    """Print a table of all files and directories in a tree, sorted by path."""
    rows = [("inode", "version", "writer", "mtime", "type", "size", "path")]
    names = _names_of_nodes(tree)
    for path, entry in entries_by_path(tree).items():
        writer = names.get(entry.writer, entry.writer)
        numbers = (str(entry.inode), str(entry.version), str(writer), format_time(entry.mtime))
        kind, size = ("dir", "") if entry.is_directory else ("file", str(entry.size))
        rows.append((*numbers, kind, size, "/" + printable(path)))
    # rich's tables take most of a millisecond for each row.
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    widths[-1] = 0
    for row in rows:
        out.out("  ".join(map(str.rjust, row, widths)))


def entries_json(tree: Tree, *, with_content: bool) -> str:
    """Return the output of ``dump --json``: an array of all entries, sorted by path."""
    return json.dumps(
        [
            _entry_value(path, entry, with_content=with_content)
            for path, entry in entries_by_path(tree).items()
        ]
    )


_SIGNS = {
    DifferenceKind.ADDED: "+",
    DifferenceKind.REMOVED: "-",
    DifferenceKind.CHANGED: "M",
    DifferenceKind.METADATA: "m",
}


def show_differences(differences: Sequence[Difference], *, with_content: bool) -> None:
    """Print the differences between two trees, with a unified diff for text files."""
    for difference in differences:
        path = "/" + printable(difference.path)
        fields = ", ".join(
            f"{name} {getattr(difference.before, name)} -> {getattr(difference.after, name)}"
            for name in difference.fields
        )
        out.print(f"{_SIGNS[difference.kind]} {path}" + (f"  ({fields})" if fields else ""))
        if with_content and difference.kind is not DifferenceKind.METADATA:
            _show_content(difference)


def differences_json(differences: Sequence[Difference]) -> str:
    """Return the output of ``diff --json``: an array with an object for each path."""
    return json.dumps(
        [
            {
                "path": printable(difference.path),
                "path_hex": difference.path.hex(),
                "manner": difference.kind,
                "fields": difference.fields,
            }
            for difference in differences
        ]
    )


def show_plan(examination: Examination, lost_and_found: Path) -> None:
    """Print what a database repair will correct, move to lost+found, and keep."""
    for sentence in examination.corrections:
        out.print(f"change   {sentence}")
    for rejected in examination.rejected_entries:
        out.print(f"aside    {_describe(rejected)}")
    for number, content in examination.lost_pages:
        if content:
            out.print(f"aside    page {number}, which is not fully readable")
        else:
            out.print(f"lost     page {number}, which is missing from the database file")
    tree = examination.tree
    out.print(f"keep     {len(tree)} entries, {tree.content_size_bytes} bytes")
    show_guests(examination, "keep    ")
    if examination.has_losses:
        out.print(
            f"Everything set aside is written to {lost_and_found}. "
            "The damaged database is not changed."
        )


def show_guests(examination: Examination, lead: str = "it has") -> None:
    """Print how many guests a tree has, and which ones of its input it lacks."""
    out.print(f"{lead} {guests.summary(examination.tree)}")
    for sentence in guests.left_out(examination):
        out.print(f"left out {sentence}")


def _verdict(examination: Examination) -> str:
    tree = examination.tree
    held = f"version {tree.root.version}, {len(tree)} entries, {tree.content_size_bytes} bytes"
    if not examination.is_readable:
        return "nothing in the database is readable"
    if examination.is_sound:
        return f"sound ({held})"
    return f"damaged (recoverable: {held})"


def _entry_value(path: bytes, entry: Entry, *, with_content: bool) -> dict[str, object]:
    value: dict[str, object] = {
        "path": printable(path),
        "path_hex": path.hex(),
        "type": "directory" if entry.is_directory else "file",
        "inode": entry.inode,
        "parent": entry.parent,
        "version": entry.version,
        "writer": entry.writer,
        "mtime": entry.mtime,
        "size": entry.size,
    }
    if with_content and not entry.is_directory:
        value["content_base64"] = base64.b64encode(entry.data).decode()
    return value


def _show_content(difference: Difference) -> None:
    sides = [side for side in (difference.before, difference.after) if side]
    if all(side.is_directory for side in sides):
        return
    lines = text_difference(difference)
    if lines is None:
        sizes = " -> ".join(f"{side.size} bytes" for side in sides)
        out.print(f"  not text: {sizes}")
    else:
        diff.print_diff(lines)


def _describe(rejected: RejectedEntry) -> str:
    entry = rejected.entry
    what = "directory" if entry.is_directory else f"file of {entry.size} bytes"
    count = len(rejected.below)
    below = f", with {count} {'entry' if count == 1 else 'entries'} below it," if count else ""
    return f"inode {entry.inode} ('{printable(entry.name)}', {what}){below} {rejected.reason}"


def _names_of_nodes(tree: Tree) -> dict[int, str]:
    """Map node ids to node names, according to the corosync.conf stored in the database."""
    conf = tree.find(COROSYNC_CONF)
    hosts = settings_of(b"" if conf is None else conf.data).hosts
    return {host.node_id: excerpt(host.name) for host in hosts if host.node_id}
