"""States the conflicts of a merge as a plan does: the unit, its change, and the reason."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum

from pmxcfs.core.pve.entries import entries_of, has_entries, is_comment
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.three_way.by_entry import with_merged_entries
from pmxcfs.core.three_way.files import Versions
from pmxcfs.core.three_way.results import Conflict, ConflictReason, Veto
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Subject
from pmxcfs.tools.planner.plan import FileChange, unit_at


def unit_of(conflict: Conflict) -> int | bytes | EntryName:
    """Return the unit that stays. An option or a comment is a part of its file."""
    path = conflict.versions.path
    is_entry = conflict.name and has_entries(path) and not is_comment(conflict.name)
    return EntryName(path, conflict.name) if is_entry else unit_at(path)


def decisions_of(conflicts: Sequence[Conflict], vetoes: Mapping[Veto, Decision]) -> list[Decision]:
    """Return one failure for each conflict, and the check's other objections as notes."""
    objections = [each for veto, each in vetoes.items() if not veto.needs_removals]
    by_unit = {each.subject: each for each in objections}
    in_use: dict[Subject, str] = {}
    failures = []
    for conflict in conflicts:
        unit = unit_of(conflict)
        if conflict.objection is not None:
            in_use[unit] = conflict.objection
        elif conflict.reason is ConflictReason.UNSAFE_RESULT and unit in by_unit:
            failures.append(by_unit[unit])
        else:
            failures.append(Kind.IMPOSSIBLE.of(unit, conflict.reason, _details(conflict)))
    failures += about_guests(Kind.IMPOSSIBLE, ConflictReason.IN_USE, in_use)
    stated = set(failures)
    return failures + [each.as_kind(Kind.NOTE) for each in objections if each not in stated]


def about_guests(kind: Kind, reason: Enum, sentences: Mapping[Subject, str]) -> Iterator[Decision]:
    """Turn sentences such as "guest 100 is running" into decisions that share one line."""
    states = {vmid: re.sub(r"^guest \d+ ", "", text) for vmid, text in sentences.items()}
    counts = Counter(states.values())
    for vmid, state in states.items():
        yield kind.of(vmid, reason, state=state, each="each of the " if counts[state] > 1 else "")


def withheld_by(conflicts: Sequence[Conflict]) -> dict[Subject, FileChange]:
    """Return the change that would give each unit in conflict this node's version."""
    withheld: dict[Subject, FileChange] = {}
    parts: defaultdict[Versions, dict[bytes, bytes | None]] = defaultdict(dict)
    for conflict in conflicts:
        versions, unit = conflict.versions, unit_of(conflict)
        kept, current = versions.kept, versions.current
        before = current.content if current else None
        if isinstance(unit, EntryName):
            present = entries_of(unit.path, before or b"").get(unit.name)
            withheld[unit] = FileChange(unit.path, present, conflict.texts[1] or None)
        elif conflict.name:
            parts[versions][conflict.name] = conflict.texts[1] or None
        elif kept is None:
            withheld[unit] = FileChange(versions.path, before, None)
        else:
            source = versions.path if versions.path != kept.path else None
            withheld[unit] = FileChange(kept.path, before, kept.content, source)
    for versions, texts in parts.items():
        before = versions.current.content if versions.current else None
        after = with_merged_entries(versions.path, before or b"", texts)
        withheld[versions.path] = FileChange(versions.path, before, after)
    return withheld


def _details(conflict: Conflict) -> list[str]:
    """Name the object that the reason is about, or else the part of the unit."""
    if conflict.thing is not None:
        kind, name = conflict.thing
        is_the_unit = conflict.reason is ConflictReason.NAMED
        return [] if is_the_unit else [f"{kind} {printable(name)}"]
    if is_comment(conflict.name):
        return ["a comment"]
    is_option = conflict.name and not isinstance(unit_of(conflict), EntryName)
    return [printable(conflict.name)] if is_option else []
