"""``pmxcfs-ctl backup --list``: the archives with their times, guests, and what changed."""

import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Final

from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.core.host.mountpoint import abbreviate_names
from pmxcfs.core.options import host_name
from pmxcfs.core.terminal.output import format_time, join_words, notes, plural, printable
from pmxcfs.tools.backup import backup_lookup
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.offline.catalog import Archive
from pmxcfs.tools.offline.contents import Changes, Contents, changes_between

_NAMES_SHOWN_MAX: Final = 5


@dataclass(frozen=True, slots=True)
class _Row:
    """An archive that was read. ``changes`` are those since its host's last readable one."""

    archive: Archive
    guests: list[int] | None = None
    changes: Changes | None = None
    error: str | None = None


def list_archives(directory: Path | None, state_dir: Path, dialogue: Dialogue) -> bool:
    """List this host's archives, or all in a directory. Return whether all could be read."""
    problem = None
    if directory is None:
        directories = backup_lookup.known_directories(state_dir)
        archives = backup_lookup.host_archives(state_dir)
        problem = backup_lookup.problem_of_last(archives, state_dir)
    elif directory.is_dir():
        directories = [directory.absolute()]
        archives = backup_lookup.all_archives(directories, state_dir)
    else:
        raise CommandError(
            f"{directory} is not a directory. Specify the directory that contains the archives"
        )

    width = max((len(str(each.path)) for each in archives), default=0)
    if not archives:
        hint = backup_lookup.other_nodes_hint(state_dir) if directory is None else ""
        dialogue.say(
            f"no backup was found in {join_words([*map(str, directories)], 'or')}. To look "
            f"elsewhere, run pmxcfs-ctl backup --list DIR{hint}"
        )
    elif not dialogue.as_json:
        dialogue.say(f"{'TIME':19}  GUESTS  {'ARCHIVE':{width}}  CHANGES")
    rows = []
    for row in _read(archives):
        rows.append(row)
        if not dialogue.as_json:
            dialogue.say(_line(row, width))
    dialogue.result["archives"] = [*map(_json, rows)]
    problems = [each for each in (*(row.error for row in rows), problem) if each]
    for each in problems:
        notes.print(f"warning: {printable(os.fsencode(each))}")
    return not problems


def _read(archives: Iterable[Archive]) -> Iterator[_Row]:
    for _, of_one_host in groupby(archives, key=lambda archive: archive.node):
        previous: Contents | None = None
        for archive in of_one_host:
            try:
                contents = archive.read()
            except StorageError as error:
                yield _Row(archive, error=str(error))
                continue
            changes = None if previous is None else changes_between(previous, contents)
            yield _Row(archive, sorted(contents.guests), changes)
            previous = contents


def _line(row: _Row, width: int) -> str:
    guests = "?" if row.guests is None else len(row.guests)
    time = format_time(row.archive.time_s)
    return f"{time}  {guests:>6}  {row.archive.path!s:{width}}  {_summary(row)}"


def _summary(row: _Row) -> str:
    if row.error:
        return "(unreadable)"
    text = "(oldest)" if row.changes is None else _changes_text(row.changes)
    if row.archive.node == host_name() and not row.archive.is_own:
        text += " (another installation)"
    if lost := _lost_guests(row.archive):
        text += f" (lacks {plural(len(lost), 'lost guest')})"
    if row.archive.skipped:
        text += " (incomplete)"
    return text


def _changes_text(changes: Changes) -> str:
    parts = []
    for verb, vmids in changes.guests.items():
        names = [*map(str, vmids), *map(os.fsdecode, changes.files.get(verb, []))]
        if names:
            parts.append(f"{verb} {abbreviate_names(names, _NAMES_SHOWN_MAX)}")
    return "; ".join(parts) or "none"


def _lost_guests(archive: Archive) -> list[int]:
    return sorted(vmid for vmids in archive.lost.values() for vmid in vmids)


def _json(row: _Row) -> dict[str, object]:
    changes = None
    if row.changes is not None:
        files = {verb: [*map(os.fsdecode, paths)] for verb, paths in row.changes.files.items()}
        changes = {"guests": row.changes.guests, "files": files}
    return {
        "archive": str(row.archive.path),
        "node": row.archive.node,
        "time_s": row.archive.time_s,
        "guests": row.guests,
        "lost_guests": _lost_guests(row.archive),
        "skipped": [f"/{path}" for path in row.archive.skipped],
        "changes": changes,
        "error": row.error,
    }
