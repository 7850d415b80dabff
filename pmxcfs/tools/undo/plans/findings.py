"""Runs the result check on the changes of an undo, and assigns each finding to a path."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from pmxcfs.core.pve.guests import guest_of
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.check import ACCEPTABLE, Finding, check_result
from pmxcfs.tools.plans.decisions import Decision
from pmxcfs.tools.plans.plan import Change, places_of
from pmxcfs.tools.undo.plans.cases import as_fact
from pmxcfs.tools.undo.plans.differences import Difference, Facts
from pmxcfs.tools.undo.plans.last_action import SERIES_PAUSE_MS
from pmxcfs.tools.undo.plans.timeline import ABSENT, BeforeRevision, Target, ToRevision, Transition

DUPLICATES: Final = (Finding.DUPLICATE_IDENTITY, Finding.DUPLICATE_VOLUME)


class Harm(NamedTuple):
    """A finding of the result check, whose subject is the path or the entry that causes it."""

    decision: Decision
    can_be_forced: bool


def find_harm(
    changes: Sequence[Change], differences: Mapping[bytes, Difference], facts: Facts, target: Target
) -> Iterator[Harm]:
    """Yield what would be newly wrong after these changes. Only a ``WARNING`` is harm."""
    if not changes:
        return
    written = [differences[change.path] for change in changes]
    paths = {each.guest.vmid: each.path for each in written if each.guest}
    present = facts.present.files
    after = facts.present.after(changes).files
    origin = _files_at(target, facts)
    context = replace(
        facts.ask(present, after),
        members=facts.members,
        origin=origin,
        last={each.path: each.last_text for each in written},
        later_volumes=_volumes_named_since(written, facts),
    )
    findings = check_result(present, after, context)
    certain = set(findings)
    # A script that renumbers a guest first copies it, so for a moment both files exist.
    if copies := (_recent_guests(written, facts) - differences.keys()) & origin.keys():
        without_copies = {path: text for path, text in origin.items() if path not in copies}
        doubts = check_result(present, after, replace(context, origin=without_copies))
        findings += [each for each in doubts if each.reason in DUPLICATES and each not in certain]
    places = places_of(after) if any(each.reason in DUPLICATES for each in findings) else {}
    for finding in findings:
        decision = finding
        if isinstance(finding.subject, int):
            decision = finding._replace(subject=paths[finding.subject])
        if finding.reason in DUPLICATES:
            other = places[int(dict(finding.facts)["other"])]
            decision = decision._replace(facts=(*finding.facts, ("path", as_fact(other))))
        yield Harm(decision, finding.reason in ACCEPTABLE or finding not in certain)


def _volumes_named_since(written: Sequence[Difference], facts: Facts) -> set[str]:
    """A file that is damaged now no longer names all the volumes that its guest has."""
    changes = (change for each in written if each.guest for change in each.guest.changes)
    texts = (facts.timeline.text_of(change.after) for change in changes)
    return {volume for text in texts for volume in guest_of(text).volumes}


def _files_at(target: Target, facts: Facts) -> dict[bytes, bytes]:
    """Return the files as they were at the target, as far as the history knows them."""
    if isinstance(target, ToRevision):
        target = BeforeRevision(target.number + 1)
    files = dict(facts.present.files)
    for goal in facts.timeline.goals([b""], target):
        if goal.state is ABSENT:
            files.pop(goal.path, None)
        elif isinstance(goal.state, bytes):
            files[goal.path] = facts.timeline.text_of(goal.state)
    return files


def _recent_guests(written: Sequence[Difference], facts: Facts) -> set[bytes]:
    """Return the guests whose file was created shortly before one that returns was removed."""
    returning = (each for each in written if each.guest and each.present is ABSENT)
    removals_ms = [each.goal.undone[-1].revision.time_ms for each in returning]
    if not removals_ms:
        return set()
    since_ms = min(removals_ms) - SERIES_PAUSE_MS
    return {
        path
        for path, changes in facts.timeline.paths.items()
        if parse_guest_path(path)
        if any(_creates_guest(each) and each.revision.time_ms >= since_ms for each in changes)
    }


def _creates_guest(change: Transition) -> bool:
    """Whether a guest's file appears, other than by a migration."""
    revision = change.revision
    is_migration = revision.target is not None and parse_guest_path(revision.path) is not None
    return change.before is ABSENT and not is_migration
