"""Prints the net change of each unit: over a period, in the last action, or since a backup."""

import json
import sys
from collections.abc import Collection, Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

from pmxcfs.core.errors import CommandError
from pmxcfs.core.pve.entries import has_entries
from pmxcfs.core.pve.key_changes import ITSELF
from pmxcfs.core.terminal.output import format_time, join_words, notes, printable
from pmxcfs.tools.change_summary import phrases_of, settings_of
from pmxcfs.tools.history import coverage
from pmxcfs.tools.history.listing import as_json, print_line, print_patch
from pmxcfs.tools.paths import entries_named
from pmxcfs.tools.timeline.authors import format_author, gap_period
from pmxcfs.tools.timeline.descriptions import Description, describe
from pmxcfs.tools.timeline.names import Name
from pmxcfs.tools.timeline.past import LATEST, Past
from pmxcfs.tools.timeline.steps import Sighting, Step, Unit, Version, net_change

AUTHORS_MAX = 3


class Style(NamedTuple):
    """What is printed: only some ``keys``, and as keys, as unified diffs or as JSON."""

    keys: Collection[str] = ()
    has_patches: bool = False
    as_json: bool = False


def print_period(past: Past, names: Sequence[Name], since_ms: int, style: Style) -> None:
    """Print what differs from the state at a time."""
    steps = past.steps(names, since_ms)
    _refuse_unknown(past, names, steps)
    starts = [each.time_s * 1000 for each in past.used[:1]]
    if past.begins_ms is not None:
        starts.append(max(past.begins_ms, since_ms))
    start_ms = min(starts, default=since_ms)
    if not _print_net_changes(past, steps, names, style) and starts:
        notes.print(f"Nothing differs from the state at {format_time(start_ms / 1000)}.")
    if start_ms > since_ms:
        notes.print(f"Nothing is known before {format_time(start_ms / 1000)}.")
    elif start_ms < since_ms:
        notes.print(
            f"The nearest known state is that of {format_time(start_ms / 1000)}, in "
            f"{past.used[0].path}, so some of these changes may be older than the requested time."
        )
    for gap in past.gaps:
        if (gap.since_ms or 0) < since_ms:
            notes.print(
                f"This node's history has a gap {gap_period(gap)}, so some changes may be missing, "
                "or older than the requested time."
            )
    coverage.note_backups(past)


def print_last_action(past: Past, names: Sequence[Name], style: Style) -> None:
    """Print what the last command has changed among several units."""
    steps: list[Step] = []
    for steps in past.ever_more_steps(names):
        if any(step.action != steps[-1].action for step in steps):
            break
    selected = (step for step in reversed(steps) if describe(step, past, names, style.keys))
    last = next(selected, None)
    if last is None:
        coverage.note_backups(past)
        raise CommandError(f"no changes to {', '.join(map(str, names))} are recorded")
    if last.action is None:  # all that differs between two backups
        steps = [each for each in steps if each.action is None and each.time_ms == last.time_ms]
    else:
        steps = [each for each in steps if each.action == last.action]
    _print_net_changes(past, steps, names, style)
    coverage.note_backups(past)
    notes.print("This is the last change. For a period, add an option such as --since yesterday.")


def print_since_backup(past: Past, names: Sequence[Name], backup: str, style: Style) -> None:
    """Print how the present files differ from those in a backup."""
    old = past.in_backup(backup, names)
    if backup == LATEST:
        notes.print(
            f"The latest backup is {old.archive}, made on {format_time(old.time_ms / 1000)}."
        )
    present = past.present(names)
    for name in names:
        if not (_has(old, name, past) or _has(present, name, past)):
            raise CommandError(f"neither the backup nor {past.mountpoint} has {name}")
    if not _print_net_changes(past, past.compared([old, present], names), names, style):
        notes.print("Nothing differs from the backup.")


def print_versions(past: Past, name: Name, old: Version, new: Version, style: Style) -> None:
    """Print how two versions of one unit differ."""
    step = Step(name.vmid or name.scope, old, new, new.time_ms)
    _print_net_changes(past, [step], [name], style)


def _refuse_unknown(past: Past, names: Sequence[Name], steps: Sequence[Step]) -> None:
    """Fail for a mistyped name, of which "nothing differs" would be a false comfort."""
    unchanged = [
        name
        for name in names
        if not name.is_everything
        and not any(
            (name.covers(step.old.path) or name.covers(step.new.path))
            and describe(step, past, [name])
            for step in steps
        )
    ]
    if not unchanged:
        return
    try:
        present = past.present(unchanged)
    except CommandError:  # as with a copy of history.db
        return
    if missing := [str(name) for name in unchanged if not _has(present, name, past)]:
        raise CommandError(f"there is no {join_words(missing, 'or')}, now or in this period")


def _has(sighting: Sighting, name: Name, past: Past) -> bool:
    return name.is_everything or any(
        name.entry is None or entries_named(path, [past.text(state) or b""], name.entry)
        for path, state in sighting.states.values()
        if name.covers(path)
    )


def _print_net_changes(
    past: Past, steps: Sequence[Step], names: Sequence[Name], style: Style
) -> bool:
    """Print the guests, and then the files. Return whether there were any."""
    units: dict[Unit, list[Step]] = {}
    for step in steps:
        units.setdefault(step.unit, []).append(step)
    has_any = False
    for unit in sorted(units, key=lambda each: (isinstance(each, bytes), each)):
        net = net_change(units[unit])
        change = net and describe(net, past, names, style.keys)
        if change is None:
            continue
        has_any = True
        authors = _authors(units[unit], change, past, names, style.keys)
        if style.as_json:
            print_line(json.dumps(as_json(change) | {"authors": authors.get(None, [])}))
        elif style.has_patches:
            print_line(_heading(_title(change), change.event, authors.get(None, [])))
            print_patch(change)
        else:
            for line in _groups(change, authors):
                print_line(line)
    sys.stdout.flush()
    return has_any


def _authors(
    steps: Sequence[Step],
    net: Description,
    past: Past,
    names: Sequence[Name],
    keys: Collection[str],
) -> dict[str | None, list[str]]:
    """Return who has changed each entry. The key None has the authors of the whole unit."""
    authors: dict[str | None, dict[str, None]] = {}
    is_partial = bool(keys) or has_entries(net.path)
    for step in steps:
        who = step.last and format_author(step.last.author.person, step.last.author.program)
        change = describe(step, past, names, keys) if who and is_partial and len(steps) > 1 else net
        if who and change:
            for entry in (None, *(each.entry for each in change.changes)):
                authors.setdefault(entry, {})[who] = None
    return {entry: [*who] for entry, who in authors.items()}


def _groups(change: Description, authors: dict[str | None, list[str]]) -> Iterator[str]:
    """Yield a heading for a guest, a file or each of its entries, with the keys below it."""
    is_by_entry = has_entries(change.path) and bool(change.changes)
    if change.event or not is_by_entry:
        yield _heading(_title(change), change.event, authors.get(None, []))
    if not is_by_entry:
        words = settings_of if change.event in ("added", "removed") else phrases_of
        yield from (f"    {phrase}" for phrase in words(change.changes))
        return
    for entry, group in groupby(change.changes, key=lambda each: each.entry):
        of_entry = list(group)
        events = ("added" if x.old is None else "removed" for x in of_entry if x.key == ITSELF)
        title = change.label + (f":{printable(entry.encode(errors='replace'))}" if entry else "")
        event = next(events, "")
        yield _heading(title, event, authors.get(entry, []))
        words = settings_of if event else phrases_of
        yield from (f"    {phrase}" for phrase in words(of_entry, entry))


def _title(change: Description) -> str:
    if not isinstance(change.step.unit, int):
        return change.label
    return f"guest {change.label}" + (f" ({change.guest_name})" if change.guest_name else "")


def _heading(title: str, event: str, authors: Sequence[str]) -> str:
    if len(authors) > AUTHORS_MAX:
        authors = [*authors[:AUTHORS_MAX], f"{len(authors) - AUTHORS_MAX} more"]
    by = f"by {join_words(authors)}" if authors else ""
    return ", ".join(filter(None, (title, event, by)))
