"""Selects versions of one guest, entry or file, for ``show`` and for ``diff`` without a period."""

from collections.abc import Sequence
from contextlib import suppress

from pmxcfs.core.errors import CommandError
from pmxcfs.core.history.db_reader import NOT_KEPT
from pmxcfs.core.terminal.output import format_time, notes, path_argument, printable, shell_quote
from pmxcfs.tools.history import coverage
from pmxcfs.tools.paths import entries_named, fixed_part
from pmxcfs.tools.timeline.arguments import change_in
from pmxcfs.tools.timeline.descriptions import describe, places, text_of_entries
from pmxcfs.tools.timeline.names import Name, recorded_paths
from pmxcfs.tools.timeline.past import Past
from pmxcfs.tools.timeline.recorded import ABSENT, DIRECTORY, Transition
from pmxcfs.tools.timeline.steps import Sighting, Step, Version, unit_of


def only_match(name: Name, past: Past) -> Name:
    """Replace a pattern with the one recorded path that it matches, or fail."""
    if fixed_part(name.scope) == name.scope or past.history is None:
        return name
    first, *others = recorded_paths(name, past.history)
    if others:
        raise CommandError(
            f"the pattern matches {printable(first)} and {len(others)} more: specify one file"
        )
    unit = unit_of(first)
    return Name(first, unit if isinstance(unit, int) else None, name.entry)


def in_revision(past: Past, name: Name, number: int, *, is_before: bool = False) -> Version:
    """Return a unit's version after a revision, or before it."""
    changes = _transitions(past, name)
    change = change_in(changes, str(name), number)
    if is_before:  # of a guest that has moved in this revision, the old path has it
        change = next(each for each in changes if each.revision.number == number)
    state = change.before if is_before else change.after
    return Version(change.path, state, change.revision.time_ms)


def in_backup(past: Past, name: Name, backup: str) -> Version:
    """Return a unit's version in ``latest``, or in any other backup."""
    return _in(past.in_backup(backup, [name]), name)


def latest(past: Past, name: Name) -> Version:
    """Return a unit's last recorded version, or else the present one."""
    changes = _transitions(past, name)
    if not (changes and past.is_current):
        try:
            return _in(past.present([name]), name)
        except CommandError:
            if not changes and past.history is None:
                raise
    return in_revision(past, name, change_in(changes, str(name), None).revision.number)


def at_time(past: Past, name: Name, time_ms: int) -> Version:
    """Return the last version that is known to have existed at a time, or before it."""
    later = _own(past.steps([name], time_ms), name)
    starts = [each.time_s * 1000 for each in past.used[:1]]
    starts += [] if past.begins_ms is None else [past.begins_ms]
    if min(starts, default=time_ms + 1) > time_ms:
        coverage.require_a_source(past)
        start = f" before {format_time(min(starts) / 1000)}" if starts else ""
        raise CommandError(f"no version is known{start}")
    if not later:
        return latest(past, name)
    old, last = later[0].old, later[0].last
    if (last is None or last.is_sync) and old.time_ms < time_ms:
        notes.print(
            f"This is the version of {format_time(old.time_ms / 1000)}"
            + (f", from {old.archive}" if old.archive else "")
            + ". It may have changed between then and the requested time."
        )
    return old


def last_change(past: Past, name: Name) -> tuple[Version, Version] | None:
    """Return the versions around the last command that changed a unit; None for a directory.

    If that command created the file and then edited it, only its last step counts.
    """
    own: list[Step] = []
    for steps in past.ever_more_steps([name]):
        if any(step.unit != (name.vmid or name.scope) for step in steps):
            return None
        if own := [step for step in steps if name.entry is None or describe(step, past, [name])]:
            break
    if not own:
        coverage.note_backups(past)
        raise CommandError(f"no changes to {name} are recorded")
    last = own[-1]
    if DIRECTORY in (last.old.state, last.new.state):
        return None
    first = next(each for each in own if each is last or each.action == last.action is not None)
    if first.old.state in (ABSENT, last.new.state):
        first = last
    if last.last is None or last.last.is_sync:
        since = first.old.archive or format_time(first.old.time_ms / 1000)
        notes.print(
            f"This diff may combine several changes since {since}, because this node was not "
            "recording its history when they were made."
        )
    return first.old, last.new


def content_of(past: Past, name: Name, version: Version) -> bytes:
    """Return a version's text, or that of the named entry; empty if it does not exist.

    Raises:
        CommandError: it is a directory, or neither the history nor a backup has kept it.
    """
    if version.state is DIRECTORY:
        raise CommandError(f"{name} is a directory: specify a file")
    if past.text(version.state) is None:
        with suppress(CommandError):  # the history has no copy of a secret that is in use
            past.present([name])
    if past.text(version.state) is None and (archive := past.find_in_archives(version)):
        notes.print(f"The history has not kept this version, so it is taken from {archive}.")
    content = past.text(version.state)
    if content is None:
        coverage.fail_if_damaged(past)
        raise CommandError(f"{NOT_KEPT}. In a cluster, another node's history may contain it")
    if name.entry is None:
        return content
    entries = entries_named(name.scope, [content], name.entry)
    return text_of_entries(name.scope, content, entries)


def where_else(past: Past, name: Name) -> str:
    """Return a sentence with the command that prints the last version of a unit; empty if none."""
    for steps in past.ever_more_steps([name]):
        for step in reversed(_own(steps, name)):
            old = past.text(step.old.state) or b""
            is_in_old = name.entry is None or entries_named(name.scope, [old], name.entry)
            if step.old.state is ABSENT or not is_in_old:
                continue
            command = f"pmxcfs-ctl show{places(past)} {shell_quote(name.argument)}"
            if archive := step.old.archive:
                return f". A backup has its last version: {command} {path_argument(archive)}"
            if step.first:
                return f". To print its last version: {command} --before {step.first.number}"
    return ""


def _own(steps: Sequence[Step], name: Name) -> list[Step]:
    return [step for step in steps if step.unit == (name.vmid or name.scope)]


def _transitions(past: Past, name: Name) -> list[Transition]:
    return past.transitions(name).get(name.vmid or name.scope, [])


def _in(sighting: Sighting, name: Name) -> Version:
    absent = (name.scope, DIRECTORY if name.is_everything else ABSENT)
    path, state = sighting.states.get(name.vmid or name.scope, absent)
    return Version(path, state, sighting.time_ms, sighting.archive)
