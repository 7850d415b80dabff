"""Answers other commands' questions about a unit's past, without output and without failing.

A source that is missing, damaged or hung only makes the answer shorter.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import MOUNTPOINT, STATE_DIR
from pmxcfs.core.pve.entries import entries_of
from pmxcfs.core.terminal.output import format_time
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.planner.decisions import EntryName
from pmxcfs.tools.timeline.descriptions import describe, origin_of, reverting_command
from pmxcfs.tools.timeline.names import Name
from pmxcfs.tools.timeline.past import Past, open_past
from pmxcfs.tools.timeline.steps import Step, Version

Subject = int | bytes | EntryName


class PastVersion(NamedTuple):
    """A version of a unit. If it has no revision and no archive, only the present tree has it.

    Attributes:
        text: the file's content, or the entry's text.
        time_ms: a time at which the unit had this version.
        revision: the argument with which ``undo --to`` selects it.
        before: the argument with which ``undo --before`` selects it.
        archive: the newest backup that is known to contain it.
    """

    path: bytes
    text: bytes
    time_ms: int
    revision: int | None = None
    before: int | None = None
    archive: Path | None = None


class LastChange(NamedTuple):
    """A unit's last change in one line, and the command that proposes the version before it."""

    line: str
    command: str | None


def versions_of(
    subjects: Collection[Subject], state_dir: Path = STATE_DIR, mountpoint: Path = MOUNTPOINT
) -> dict[Subject, list[PastVersion]]:
    """Return the known versions of each unit, newest first. An unchanged unit has none."""
    names = {subject: _name_of(subject) for subject in subjects}
    with suppress(CommandError), open_past(state_dir, mountpoint, is_quiet=True) as past:
        steps = past.steps([*names.values()]) if names else []
        return {x: _versions(x, _of_name(steps, name), past) for x, name in names.items()}
    return {subject: [] for subject in subjects}


def last_changes(
    subjects: Collection[Subject], state_dir: Path = STATE_DIR, mountpoint: Path = MOUNTPOINT
) -> dict[Subject, LastChange]:
    """Return the last change of each unit that has a known one."""
    names = {subject: _name_of(subject) for subject in subjects}
    found: dict[Subject, LastChange] = {}
    with suppress(CommandError), open_past(state_dir, mountpoint, is_quiet=True) as past:
        for steps in past.ever_more_steps([*names.values()]) if names else ():
            for subject, name in names.items():
                if change := next(_changes(_of_name(steps, name), name, past), None):
                    found[subject] = change
            if len(found) == len(names):
                break
    return found


def _name_of(subject: Subject) -> Name:
    if isinstance(subject, int):
        return Name(vmid=subject)
    if isinstance(subject, EntryName):
        return Name(subject.path, entry=subject.name)
    guest = parse_guest_path(subject)
    return Name(subject, guest.vmid if guest else None)


def _of_name(steps: Sequence[Step], name: Name) -> list[Step]:
    """Return the steps of one unit, newest first."""
    return [step for step in reversed(steps) if step.unit == (name.vmid or name.scope)]


def _changes(steps: Sequence[Step], name: Name, past: Past) -> Iterator[LastChange]:
    for step in steps:
        if description := describe(step, past, [name]):
            line = ", ".join(filter(None, (description.summary, origin_of(step))))
            command = reverting_command(step, name.argument, past)
            yield LastChange(f"{format_time(step.time_ms / 1000)} {line}", command)


def _versions(subject: Subject, steps: Sequence[Step], past: Past) -> list[PastVersion]:
    versions: list[PastVersion] = []

    def add(version: Version, revision: int | None, before: int | None) -> None:
        text = past.text(version.state) if isinstance(version.state, bytes) else None
        if text is not None and isinstance(subject, EntryName):
            text = entries_of(subject.path, text).get(subject.name)
        if text is None:
            return
        found = PastVersion(version.path, text, version.time_ms, revision, before, version.archive)
        if versions and versions[-1][:2] == found[:2]:
            newer = versions.pop()
            found = newer._replace(
                revision=newer.revision or revision,
                before=newer.before or before,
                archive=newer.archive or version.archive,
            )
        versions.append(found)

    for step in steps:
        add(step.new, step.last.number if step.last else None, None)
        add(step.old, None, step.first.number if step.first else None)
    return versions
