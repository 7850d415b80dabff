"""Runs the result check on the changes of an undo, and assigns each finding to a path."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from pmxcfs.core.pve.guests import guest_of
from pmxcfs.tools.check import ACCEPTABLE, Finding, check_result
from pmxcfs.tools.planner.decisions import Decision
from pmxcfs.tools.planner.plan import FileChange, places_of
from pmxcfs.tools.timeline.recorded import ABSENT, BeforeRevision, Target, ToRevision
from pmxcfs.tools.undo.proposals.cases import as_fact
from pmxcfs.tools.undo.proposals.differences import Difference, Facts

DUPLICATES: Final = (Finding.DUPLICATE_IDENTITY, Finding.DUPLICATE_VOLUME)


class Harm(NamedTuple):
    """A finding of the result check, whose subject is the path or the entry that causes it."""

    decision: Decision
    can_be_forced: bool


def find_harm(
    changes: Sequence[FileChange],
    differences: Mapping[bytes, Difference],
    facts: Facts,
    target: Target,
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
    # Whoever renumbers a guest or moves a disk first copies it, so for a moment both have it.
    if any(x.guest and guest_of(x.content or b"").marks - guest_of(x.text).marks for x in written):
        copies = {*places_of(origin).values()} - differences.keys()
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
