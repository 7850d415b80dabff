"""Writes the tree recovered from a damaged database to a new file.

Files and directories that cannot be included are saved in a lost+found directory beside the new
database, as are SQLite pages that could not be parsed. Nothing is deleted.
"""

import json
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from pmxcfs.core.errors import StorageError
from pmxcfs.core.host.files import write_atomically
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.entry import Entry, Inode
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.offline.findings import Examination, RejectedEntry, entry_label
from pmxcfs.tools.offline.import_extract import DIRECTORY_MODE, write_file
from pmxcfs.tools.offline.snapshots import build, refuse_existing

REPORT_NAME = "report.json"
LOST_AND_FOUND_SUFFIX = ".lost+found"

FILE_NAME_BYTES_MAX = 255
_NAME_BYTES_KEPT = 100


def repaired_tree(examination: Examination) -> Tree:
    """Return the file tree that ``pmxcfs-db repair`` writes to the new database.

    If data was lost or corrected, the root's mtime is set to 0. The mtime breaks ties between nodes
    with the same tree version, so the cluster then prefers another node's undamaged copy.
    """
    tree = Tree.from_entries(examination.tree.entries())
    if examination.has_losses or examination.corrections:
        tree.put(replace(tree.root, mtime=0))
    Memdb(tree, now_s=0)  # verifies that the daemon can load the tree
    return tree


def perform_repair(examination: Examination, target: Path) -> Path | None:
    """Write the repaired database; return its lost+found directory, or None if none is needed."""
    tree = repaired_tree(examination)
    lost_and_found = lost_and_found_of(target)
    refuse_existing(target)
    if examination.has_losses:
        save(examination.rejected_entries, examination.lost_pages, lost_and_found)
    build(tree, target)
    return lost_and_found if examination.has_losses else None


def lost_and_found_of(target: Path) -> Path:
    """Return the path of the lost+found directory for the data that a repair leaves out."""
    return target.with_name(target.name + LOST_AND_FOUND_SUFFIX)


def save(
    rejected_entries: Iterable[RejectedEntry],
    pages: Iterable[tuple[int, bytes]],
    lost_and_found: Path,
) -> None:
    """Write the files and SQLite pages that a repair leaves out to a new lost+found directory.

    The saved files are named by inode number, because their own names may be duplicate or invalid.
    Files inside a saved directory keep their names where possible. ``report.json`` lists each
    entry's metadata, why it was left out, and where it was saved.
    """
    try:
        lost_and_found.mkdir(mode=DIRECTORY_MODE)
        lines = [
            line
            for rejected in rejected_entries
            for line in _save_rejected(rejected, lost_and_found)
        ]
        for number, content in pages:
            name = f"page-{number}.bin" if content else None
            lines.append({"page": number, "saved": name})
            if name:
                write_atomically(lost_and_found / name, content, is_synced=False)
        report = "".join(json.dumps(line) + "\n" for line in lines)
        write_atomically(lost_and_found / REPORT_NAME, report.encode(), is_synced=False)
    except FileExistsError as error:
        raise StorageError(
            f"{error.filename} exists and will not be overwritten. Use another name"
        ) from error
    except OSError as error:
        raise StorageError(f"cannot write {error.filename}: {error.strerror}") from error


def _save_rejected(rejected: RejectedEntry, lost_and_found: Path) -> Iterator[dict[str, object]]:
    children: dict[Inode, list[Entry]] = defaultdict(list)
    for entry in rejected.below:
        children[entry.parent].append(entry)
    waiting = [(rejected.entry, _unused_path(rejected.entry, lost_and_found), rejected.reason)]
    while waiting:
        entry, path, reason = waiting.pop()
        yield _report_record(entry, reason, path.relative_to(lost_and_found))
        if not entry.is_directory:
            write_file(entry, path)
            continue
        path.mkdir(mode=DIRECTORY_MODE)
        for child in children[entry.inode]:
            is_plain = len(child.name) <= FILE_NAME_BYTES_MAX
            place = path / os.fsdecode(child.name) if is_plain else _unused_path(child, path)
            waiting.append((child, place, f"is below inode {entry.inode}"))


def _unused_path(entry: Entry, directory: Path) -> Path:
    """Return an unused path in lost+found for an entry. The file name begins with its inode."""
    name = printable(entry.name).replace("/", "\\x2f")
    name = name.encode()[:_NAME_BYTES_KEPT].decode(errors="ignore")
    path = directory / f"{entry.inode}-{name}"
    count = 1
    while path.exists():
        count += 1
        path = directory / f"{entry.inode}-{name}-{count}"
    return path


def _report_record(entry: Entry, reason: str, path: Path) -> dict[str, object]:
    return {
        "saved": str(path),
        "reason": f"{entry_label(entry)} {reason}",
        "inode": entry.inode,
        "parent": entry.parent,
        "version": entry.version,
        "writer": entry.writer,
        "mtime": entry.mtime,
        "type": int(entry.type),
        "name": entry.name.hex(),
        "size": entry.size,
    }
