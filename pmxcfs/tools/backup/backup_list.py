"""``pmxcfs-ctl backup --list``: the archives with their times, guests, and what changed."""

import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from itertools import groupby
from pathlib import Path
from typing import Final

from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.core.host.mountpoint import abbreviate_names
from pmxcfs.core.options import host_name
from pmxcfs.core.terminal.output import format_time, join_words, notes, plural, printable
from pmxcfs.tools.backup import backup_lookup
from pmxcfs.tools.backup.host_files import PACKAGES, is_below
from pmxcfs.tools.executor.dialogue import Dialogue
from pmxcfs.tools.offline.archive_reader import Kind, Member
from pmxcfs.tools.offline.catalog import MANIFEST, NESTED, VOLUMES, Archive
from pmxcfs.tools.offline.contents import Changes, Contents, changes_between

_NAMES_SHOWN_MAX: Final = 5


@dataclass(frozen=True, slots=True)
class _Row:
    """An archive that was read. ``changes`` are those since its host's last readable one."""

    archive: Archive
    guests: list[int] | None = None
    changes: Changes | None = None
    error: str | None = None
    host_changes: Mapping[str, Sequence[str]] = field(default_factory=dict)


class _HostFiles(dict[str, object]):
    """What identifies each host file's version in an archive: its content, mode and owner."""

    def add(self, member: Member) -> None:
        path = os.fsdecode(member.path).removeprefix(f"{NESTED}/")
        if member.kind is Kind.DIRECTORY or path in (MANIFEST, VOLUMES) or member.header is None:
            return
        digest = sha256(member.target)
        for chunk in member.content.chunks() if member.content else ():
            digest.update(chunk)
        self[path] = (digest.digest(), member.header.mode, member.header.uid, member.header.gid)

    def changes_since(
        self, earlier: "_HostFiles", skipped: Collection[str]
    ) -> dict[str, list[str]]:
        """Compare two archives, apart from the paths that one of them has failed to save."""
        changes: dict[str, list[str]] = {"removed": [], "added": [], "changed": []}
        for path in sorted({path for path, _ in self.items() ^ earlier.items()}):
            name = path if path == PACKAGES else f"/{path}"
            if path in self and path in earlier:
                changes["changed"].append(name)
            elif not any(is_below(path, each) for each in skipped):
                changes["added" if path in self else "removed"].append(name)
        return changes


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
        previous: tuple[Archive, Contents, _HostFiles] | None = None
        for archive in of_one_host:
            host_files = _HostFiles()
            try:
                contents = archive.read(host_files.add)
            except StorageError as error:
                yield _Row(archive, error=str(error))
                continue
            row = _Row(archive, sorted(contents.guests))
            if previous is not None:
                earlier, its_contents, its_files = previous
                of_host = host_files.changes_since(its_files, {*earlier.skipped, *archive.skipped})
                changes = changes_between(its_contents, contents)
                row = replace(row, changes=changes, host_changes=of_host)
            yield row
            previous = archive, contents, host_files


def _line(row: _Row, width: int) -> str:
    guests = "?" if row.guests is None else len(row.guests)
    time = format_time(row.archive.time_s)
    return f"{time}  {guests:>6}  {row.archive.path!s:{width}}  {_summary(row)}"


def _summary(row: _Row) -> str:
    if row.error:
        return "(unreadable)"
    text = "(oldest)" if row.changes is None else _changes_text(row.changes, row.host_changes)
    if row.archive.node == host_name() and not row.archive.is_own:
        text += " (another installation)"
    if lost := _lost_guests(row.archive):
        text += f" (lacks {plural(len(lost), 'lost guest')})"
    if row.archive.skipped:
        text += " (incomplete)"
    return text


def _changes_text(changes: Changes, of_host: Mapping[str, Sequence[str]]) -> str:
    parts = []
    for verb, vmids in changes.guests.items():
        names = [*map(str, vmids), *map(os.fsdecode, changes.files.get(verb, []))]
        names += of_host.get(verb, ())
        if names:
            parts.append(f"{verb} {abbreviate_names(names, _NAMES_SHOWN_MAX)}")
    return "; ".join(parts) or "none"


def _lost_guests(archive: Archive) -> list[int]:
    return sorted(vmid for vmids in archive.lost.values() for vmid in vmids)


def _json(row: _Row) -> dict[str, object]:
    changes = None
    if row.changes is not None:
        files = {verb: [*map(os.fsdecode, paths)] for verb, paths in row.changes.files.items()}
        changes = {"guests": row.changes.guests, "files": files, "host_files": row.host_changes}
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
