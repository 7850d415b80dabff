"""Turns the decisions and changes of a plan into text and JSON. No planner imports this module.

Decisions that differ only in their subjects and details share one line, so that a plan states each
caveat once.
"""

import shlex
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from enum import Enum
from itertools import groupby
from typing import Final

from pmxcfs.core.pve.files import Syntax, kind_of
from pmxcfs.core.terminal.output import guest_counts, join_words, printable
from pmxcfs.tools.diff import difference, shown_names, unified
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Reason, Subject
from pmxcfs.tools.planner.plan import DIRECTORY, FileChange, NextStep, Plan

ITEMS_MAX: Final = 20
"""A line lists at most this many items. JSON has all of them."""

PREFIXES: Final = {
    Kind.WARNING: "warning: ",
    Kind.IMPOSSIBLE: "not possible: ",
    Kind.UNCHECKED: "not checked: ",
    Kind.KEPT: "note: ",
    Kind.NOTE: "note: ",
}

KEPT_PARTS: Final[dict[Enum, str]] = {
    Reason.SECRET_IN_USE: "the keys and state in use",
    Reason.CREDENTIALS_STAY: "the entries with newer credentials in {}",
    Reason.NEWER_ENTRY: "newer entries",
}
"""How the last line names what stays, if that is only a part of the subject."""


def groups_of(decisions: Iterable[Decision]) -> list[list[Decision]]:
    """Return the decisions that share each sentence, in the order of their kinds."""
    groups: defaultdict[object, list[Decision]] = defaultdict(list)
    for each in sorted(dict.fromkeys(decisions), key=lambda each: each.kind.value):
        is_shared = "{subject}" not in each.reason.value
        groups[(each.kind, each.reason, each.facts) if is_shared else each].append(each)
    return list(groups.values())


def lines_of(decisions: Iterable[Decision]) -> Iterator[tuple[Kind, str]]:
    """Yield the sentences of a plan in the order of their kinds, without the kind's prefix."""
    return ((group[0].kind, _sentence(group)) for group in groups_of(decisions))


def text_of(decisions: Iterable[Decision]) -> list[str]:
    """Return the lines of a plan as they are printed."""
    return [PREFIXES.get(kind, "") + line for kind, line in lines_of(decisions)]


def notes_of(decisions: Iterable[Decision]) -> list[str]:
    """Return the lines of a plan for the JSON key ``notes``, in which a note has no prefix."""
    return [
        line if kind in (Kind.KEPT, Kind.NOTE) else PREFIXES.get(kind, "") + line
        for kind, line in lines_of(decisions)
    ]


def sentence_of(decision: Decision) -> str:
    """Return the sentence for a single decision."""
    return _sentence([decision])


def _visible(subject: Subject) -> Subject:
    """A job of vzdump.cron has its line as its name, and that can contain a secret."""
    is_job = isinstance(subject, EntryName) and kind_of(subject.path).syntax is Syntax.CRON
    return subject.path if isinstance(subject, EntryName) and is_job else subject


def subject_as_json(subject: Subject) -> dict[str, object]:
    """Return a subject as a JSON object."""
    match _visible(subject):
        case int(vmid):
            return {"guest": vmid}
        case bytes(path):
            return {"path": printable(path)}
        case EntryName(path, name):
            return {"path": printable(path), "entry": printable(name)}
        case str(name):
            return {"name": name}
        case _:
            return {}


def as_json(decision: Decision) -> dict[str, object]:
    """Return a decision as a JSON object."""
    return {
        "kind": decision.kind.name.lower(),
        "subject": subject_as_json(decision.subject),
        "reason": decision.reason.name.lower(),
        "details": list(shown_names(decision.details)),
        "facts": _shown_facts(decision),
    }


def stayed(decisions: Iterable[Decision]) -> list[str]:
    """Name each thing that stays on purpose."""
    kept = (each for each in decisions if each.kind is Kind.KEPT)
    return [*dict.fromkeys(_kept_part(each, name_of(each.subject)) for each in kept)]


def summary_of_stayed(decisions: Iterable[Decision]) -> str:
    """Name what stays on purpose in one phrase, for a command's last line."""
    groups: defaultdict[str, list[Decision]] = defaultdict(list)
    for each in decisions:
        if each.kind is Kind.KEPT:
            groups[KEPT_PARTS.get(each.reason, "{}")].append(each)
    parts = (_kept_part(group[0], names_of(x.subject for x in group)) for group in groups.values())
    return "; ".join(parts)


def advice_after_restore(plan: Plan, backup: str, *, is_named: bool) -> str:
    """Say how to get what a restore has left, where its next steps do not."""
    if plan.next_steps:
        return ""
    if names := _arguments_for(plan, {Reason.STATE_IN_USE}):
        restore = f"pmxcfs-ctl restore {backup} {shlex.join(names)}"
        return f"If {listed(names)} is damaged, name it: {restore}"
    if any(each.reason is Reason.SECRET_IN_USE for each in plan.of_kind(Kind.KEPT)):
        return f"If one of those files is damaged, name it: pmxcfs-ctl restore {backup} FILE"
    if is_named and (newer := _arguments_for(plan, {Reason.NEWER_FILE})):
        return f"The backup lacks {listed(newer)}: remove it, if that is the damage"
    if is_named and not (plan.changes or plan.failures):
        return "If this backup has the damage too, choose an older one: pmxcfs-ctl backup --list"
    return ""


def next_commands(steps: Sequence[NextStep], backup: str) -> list[str]:
    """Return the command lines for a restore's next steps."""
    lines = []
    for consent, names in steps:
        words = [argument_of(name) for name in names]
        if consent.undo_before:
            options = ["--before", str(consent.undo_before)]
            if consent.is_forced:
                options.append("--force")
            lines.append(shlex.join(["undo", *options, *(f"/etc/pve/{each}" for each in words)]))
            continue
        options = ["--exact", "--dry-run"] if consent.is_exact else []
        if consent.keys:
            options += ["--only", ",".join(consent.keys)]
        source = shlex.quote(consent.backup) if consent.backup else backup
        lines.append(f"{shlex.join(['restore', *options])} {source} {shlex.join(words)}")
    return [f"pmxcfs-ctl {line}" for line in lines]


def argument_of(subject: int | bytes | EntryName) -> str:
    """Return a unit as the operator would type it."""
    if isinstance(subject, EntryName):
        return printable(b":".join(subject) if _visible(subject) == subject else subject.path)
    return str(subject) if isinstance(subject, int) else printable(subject)


def name_of(subject: Subject) -> str:
    """Return a subject as it appears in a sentence."""
    match _visible(subject):
        case int(vmid):
            return f"guest {vmid}"
        case bytes(path):
            return printable(path)
        case EntryName(path, name):
            return f"{printable(name)} in {printable(path)}"
        case str(name):
            return name
        case _:
            return ""


def names_of(subjects: Iterable[Subject]) -> str:
    """List subjects, as in "guests 100-104 and 200"."""
    distinct = [*dict.fromkeys(map(_visible, subjects))]
    vmids = [each for each in distinct if isinstance(each, int)]
    entries: defaultdict[bytes, list[str]] = defaultdict(list)
    for each in distinct:
        if isinstance(each, EntryName):
            entries[each.path].append(printable(each.name))
    names = [f"{listed(names)} in {printable(path)}" for path, names in entries.items()]
    names += (name_of(each) for each in distinct if isinstance(each, bytes | str))
    if vmids:
        names.insert(0, f"{'guests' if len(vmids) > 1 else 'guest'} {vmid_list(vmids)}")
    return listed(names)


def vmid_list(vmids: Iterable[int]) -> str:
    """List VMIDs in a sentence."""
    return listed(vmid_ranges(vmids), 5 * ITEMS_MAX)


def vmid_ranges(vmids: Iterable[int]) -> list[str]:
    """Return sorted VMIDs. More than three consecutive ones are one range."""
    items = []
    for _, pairs in groupby(enumerate(sorted(vmids)), key=lambda pair: pair[1] - pair[0]):
        run = [str(vmid) for _, vmid in pairs]
        items += [f"{run[0]}-{run[-1]}"] if len(run) > 3 else run
    return items


def listed(items: Sequence[str], limit: int = ITEMS_MAX) -> str:
    """Join items into an English list of limited length, without their secrets."""
    items = shown_names(items)
    if len(items) > limit:
        return join_words([*items[:limit], f"{len(items) - limit} more"])
    return join_words(items) if items else ""


def step_of(step: Decision | FileChange) -> str:
    """Return the line for one step."""
    if isinstance(step, Decision):
        return sentence_of(step)
    name = printable(step.path)
    if step.source:
        return f"move {printable(step.source)} to {name}"
    if step.shows_lines:
        edits = difference(step.path, *step.texts, _edited_lines)
        return f"edit {name}: {printable(b'; '.join(edits))}"
    if step.after is DIRECTORY:
        return f"create {name}/"
    return f"{'remove' if step.after is None else 'write'} {name}"


def difference_of(change: FileChange) -> list[bytes]:
    """Return the lines of a change's diff."""
    name = printable(change.path)
    layout = unified((f"{name} (now)", f"{name} (afterwards)"))
    return difference(change.path, *change.texts, layout, source=change.source)


def _edited_lines(before: bytes, after: bytes) -> Iterator[bytes]:
    pairs = zip(before.split(b"\n"), after.split(b"\n"), strict=True)
    return (b"%s -> %s" % (old.strip(), new.strip()) for old, new in pairs if old != new)


def _arguments_for(plan: Plan, reasons: Collection[Reason]) -> list[str]:
    """Return the subjects of some decisions as the operator would type them."""
    subjects = (each.subject for each in plan.decisions if each.reason in reasons)
    whole = dict.fromkeys(each.path if isinstance(each, EntryName) else each for each in subjects)
    return [str(each) if isinstance(each, int) else name_of(each) for each in whole]


def _shown_facts(decision: Decision) -> dict[str, str]:
    facts = dict(decision.facts)
    return dict(zip(facts, shown_names(facts.values()), strict=True))


def _sentence(group: Sequence[Decision]) -> str:
    first = group[0]
    by_details: defaultdict[tuple[str, ...], list[Subject]] = defaultdict(list)
    of_subject: defaultdict[Subject, dict[str, None]] = defaultdict(dict)
    for each in group:
        of_subject[each.subject] |= dict.fromkeys(each.details)
    for subject, own in of_subject.items():
        by_details[tuple(own)].append(subject)
    parts = []
    numbers = []
    for details, subjects in by_details.items():
        suffix = f" ({listed(details)})" if details else ""
        parts.append(names_of(subjects) + suffix)
        numbers.append(vmid_list(x for x in subjects if isinstance(x, int)) + suffix)
    prefix = "the backup's version is not used: " if "not_used" in dict(first.facts) else ""
    return prefix + str(first.reason.value).format(
        subject=name_of(first.subject),
        vmid=first.subject,
        details=listed(first.details),
        guest_counts=guest_counts(first.details),
        subjects=_joined_parts(parts),
        vmids=_joined_parts(numbers),
        **_shown_facts(first),
    )


def _joined_parts(parts: Sequence[str]) -> str:
    rest = [f"and {len(parts) - ITEMS_MAX} more"] if len(parts) > ITEMS_MAX else []
    return "; ".join([*parts[:ITEMS_MAX], *rest])


def _kept_part(decision: Decision, names: str) -> str:
    return KEPT_PARTS.get(decision.reason, "{}").format(names)
