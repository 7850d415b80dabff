"""Lists changes by key: one line for each command, and for each guest or file that it changed."""

import json
import sys
from collections.abc import Collection, Sequence
from itertools import islice

from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.options import host_name
from pmxcfs.core.terminal.output import format_time, notes, printable
from pmxcfs.core.tree.paths import is_recorded
from pmxcfs.tools.diff import difference, print_diff, unified
from pmxcfs.tools.history import coverage
from pmxcfs.tools.history.revision_list import gap_line, note_unknown_authors
from pmxcfs.tools.timeline.descriptions import (
    Description,
    describe,
    origin_of,
    places,
    reverting_command,
)
from pmxcfs.tools.timeline.names import Name
from pmxcfs.tools.timeline.past import Past
from pmxcfs.tools.timeline.recorded import ABSENT
from pmxcfs.tools.timeline.steps import Step


def latest_changes(
    past: Past, names: Sequence[Name], keys: Collection[str], since_ms: int, count: int
) -> list[Description]:
    """Return the last ``count`` changes of these names and keys, oldest first."""
    found: list[Description] = []
    for steps in past.ever_more_steps(names, since_ms):
        descriptions = (describe(step, past, names, keys) for step in reversed(steps))
        found = [*islice(filter(None, descriptions), count)]
        if len(found) == count:
            break
    return found[::-1]


def print_changes(past: Past, changes: Sequence[Description], *, has_patches: bool) -> None:
    """Print a line for each change, and for each gap in the history between them."""
    gaps = [gap for gap in past.gaps if changes and gap.time_ms >= changes[0].step.time_ms]
    for change in changes:
        while gaps and gaps[0].time_ms <= change.step.time_ms:
            print_line(gap_line(gaps.pop(0)))
        print_line(_line(change))
        if has_patches:
            print_patch(change)
    for gap in gaps:
        print_line(gap_line(gap))
    sys.stdout.flush()


def print_notes(
    past: Past, changes: Sequence[Description], names: Sequence[Name], keys: Collection[str]
) -> None:
    """Say what the listing rests on, and how to revert a change."""
    if not changes:
        unrecorded = any(not is_recorded(name.scope) for name in names)
        reason = " Locks and HA status files are never recorded." if unrecorded else ""
        subjects = ", ".join(map(str, names))
        notes.print(f"No matching changes are recorded on this node for {subjects}.{reason}")
    coverage.note_backups(past)
    if revisions := [change.step.last for change in changes if change.step.last]:
        notes.print(f"These revision numbers are only valid on {host_name()}.")
        note_unknown_authors(revisions)
    if changes and len(names) == 1 and names[0].has_keys:
        _note_revert(past, changes[-1].step, names[0], keys)


def print_line(line: str) -> None:
    """Print a line that is already safe for a terminal."""
    sys.stdout.write(f"{line}\n")


def print_patch(change: Description) -> None:
    """Print the unified diff of a change, if both versions are kept."""
    if texts := change.shown_texts:
        source = change.step.old.path or None
        print_diff(difference(change.path, *texts, unified(), source=source))


def as_json(change: Description) -> dict[str, object]:
    """Return a change as a JSON object, whose keys docs/history-rules.md lists."""
    step = change.step
    return {
        "guest": step.unit if isinstance(step.unit, int) else None,
        "path": change.path.decode(errors="replace"),
        "event": change.event or None,
        "changes": [each._asdict() for each in change.changes],
        "time_s": step.time_ms // 1000,
        "since_s": step.old.time_ms // 1000,
        "first_revision": step.first and step.first.number,
        "revision": step.last and step.last.number,
        "old_archive": step.old.archive and str(step.old.archive),
    }


def print_json(changes: Sequence[Description]) -> None:
    """Print one JSON object for each change, with its author."""
    for change in changes:
        last = change.step.last
        author = last.author if last else Author()
        who = {"node": last and last.node, "person": author.person, "program": author.program}
        print_line(json.dumps(as_json(change) | who))
    sys.stdout.flush()


def _line(change: Description) -> str:
    step = change.step
    revisions, node = "backup", "-"
    if step.first and step.last:
        revisions = "-".join(map(str, sorted({step.first.number, step.last.number})))
        node = printable((step.last.node or "-").encode())
    what = ", ".join(filter(None, (change.summary, origin_of(step))))
    return f"{format_time(step.time_ms / 1000)} {revisions:>11} {node:<8} {change.label}: {what}"


def _note_revert(past: Past, last: Step, name: Name, keys: Collection[str]) -> None:
    argument = printable(name.argument)
    is_edit = ABSENT not in (last.old.state, last.new.state)
    if keys and is_edit and (command := reverting_command(last, name.argument, past, keys)):
        notes.print(f"To revert the last of these changes, and keep all other keys: {command}")
    elif not keys:
        if past.is_current:
            notes.print(
                "To revert one key, and keep the later changes: pmxcfs-ctl undo --only KEY "
                f"--before REVISION{places(past)} {argument}"
            )
        if past.used:
            notes.print(
                f"To take one key from a backup: pmxcfs-ctl restore --only KEY ARCHIVE {argument}"
            )
