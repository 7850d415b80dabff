"""Runs the result check on the changes of an undo, and assigns each finding to a path."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from pmxcfs.pve.files import HA_RESOURCES, STORAGES
from pmxcfs.pve.guest_config import Asset
from pmxcfs.pve.guests import storage_of, switches_volume
from pmxcfs.tools.plans.decisions import Decision, Entry, Kind, Reason
from pmxcfs.tools.plans.old_result_check import (
    ACCEPTABLE,
    Context,
    check_result,
    unavailable_storages,
)
from pmxcfs.tools.plans.plan import Change, Files, places_of
from pmxcfs.tools.plans.undo.cases import as_fact
from pmxcfs.tools.plans.undo.differences import Difference, Facts
from pmxcfs.tools.plans.undo.last_action import SERIES_PAUSE_MS
from pmxcfs.tools.plans.undo.timeline import ABSENT, BeforeRevision, Target, ToRevision, Transition
from pmxcfs.tree.guests import parse_guest_path

DUPLICATES: Final = (Reason.DUPLICATE_IDENTITY, Reason.DUPLICATE_VOLUME)


class Finding(NamedTuple):
    """A finding of the result check, whose subject is the path or the entry that causes it."""

    decision: Decision
    can_be_forced: bool


def find_harm(
    changes: Sequence[Change], differences: Mapping[bytes, Difference], facts: Facts, target: Target
) -> Iterator[Finding]:
    """Yield what would be newly wrong after these changes. Only a ``WARNING`` is harm."""
    written = [differences[change.path] for change in changes]
    guests = {each.guest.vmid: each for each in written if each.guest}
    present = facts.present.files
    after = facts.present.after(changes).files
    origin = _files_at(target, facts)

    def check(before: Files, origin: Files) -> list[Decision]:
        context = Context(
            members=facts.members,
            deleted=lambda vmid, asset: _is_deleted(guests[vmid], asset),
            origin=origin,
            is_absent=lambda vmid, asset: _is_only_a_name(guests[vmid], asset),
        )
        return check_result(before, after, context)

    # A script that renumbers a guest first copies it, so for a moment both files exist.
    copies = _recent_guests(written, facts) - differences.keys()
    findings = check(present, {path: text for path, text in origin.items() if path not in copies})
    # A file that is missing or damaged now no longer names the volumes that its guest still has.
    if overwritten := _overwritten_versions(written):
        losses = (x for x in check({**present, **overwritten}, origin) if x not in findings)
        findings += [each for each in losses if each.reason is Reason.ASSET_LOST]
    has_duplicates = any(each.reason in DUPLICATES for each in findings)
    certain = check(present, origin) if has_duplicates else findings
    for finding in findings:
        can_be_forced = finding.reason in ACCEPTABLE or finding not in certain
        difference = guests.get(finding.subject) if isinstance(finding.subject, int) else None
        if difference is None:
            yield Finding(_about_entry(finding), can_be_forced)
            continue
        decision = finding._replace(subject=difference.path)
        if finding.reason in DUPLICATES:
            other = places_of(after)[int(dict(finding.facts)["other"])]
            decision = decision._replace(facts=(*finding.facts, ("path", as_fact(other))))
        if finding.reason is Reason.STORAGE_UNAVAILABLE and _leaves_usable_disks(difference, facts):
            yield Finding(decision.as_kind(Kind.WARNING), can_be_forced=True)
        else:
            yield Finding(decision, can_be_forced)


def _overwritten_versions(written: Sequence[Difference]) -> dict[bytes, bytes]:
    """Return the last content by Proxmox VE of each guest that was edited or removed afterwards."""
    return {
        each.path: each.guest.assets.last_by_proxmox
        for each in written
        if each.guest and not each.source
        if each.guest.assets.last_by_proxmox not in (b"", each.text)
    }


def _about_entry(finding: Decision) -> Decision:
    """Assign a finding about an unchanged guest to the HA entry that changes instead."""
    if isinstance(finding.subject, int) and finding.reason is Reason.HA_WITHOUT_GUEST:
        return finding._replace(subject=Entry(HA_RESOURCES, b"%d" % finding.subject))
    return finding


def _is_deleted(difference: Difference, asset: Asset) -> bool:
    return difference.guest is not None and asset in difference.guest.assets.deleted


def _is_only_a_name(difference: Difference, asset: Asset) -> bool:
    """Whether dropping an asset loses nothing, because it only stems from the edit to undo."""
    if difference.goal.state is ABSENT and asset.snaptime is None:
        return False  # whoever wrote this guest's file may also have renamed its volumes
    return difference.guest is not None and asset in difference.guest.assets.typed


def _leaves_usable_disks(difference: Difference, facts: Facts) -> bool:
    """Whether a guest would give up disks that it can use now, as after a storage was renamed."""
    if not switches_volume(storage_of(difference.content or b""), storage_of(difference.text)):
        return False
    files = {STORAGES: facts.text_at(STORAGES), difference.path: difference.text}
    return not any(unavailable_storages(files).values())


def _files_at(target: Target, facts: Facts) -> dict[bytes, bytes]:
    """Return the present files, but with the guests and storages as they were at the target."""
    if isinstance(target, ToRevision):
        target = BeforeRevision(target.number + 1)
    files = dict(facts.present.files)
    for goal in facts.timeline.goals([b"nodes", STORAGES], target):
        files.pop(goal.path, None)
        if isinstance(goal.state, bytes):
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
    """Whether a guest's file appears, other than by a migration or an undo."""
    revision = change.revision
    is_migration = revision.target is not None and parse_guest_path(revision.path) is not None
    return change.before is ABSENT and not is_migration and not revision.author.is_undo
