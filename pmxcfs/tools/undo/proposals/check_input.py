"""Tells the result check what the history knows about the changes of an undo."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache, cached_property, partial
from typing import Final

from pmxcfs.core.pve.entries import has_entries, with_entries
from pmxcfs.core.pve.guests import Asset, guest_of
from pmxcfs.core.pve.succession import Succession
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.check import Context, Finding, check_result
from pmxcfs.tools.planner.decisions import Decision
from pmxcfs.tools.planner.plan import FileChange, Files, files_after, places_of
from pmxcfs.tools.settling.settle import Draft
from pmxcfs.tools.settling.substitutes import cut_off_assets
from pmxcfs.tools.settling.vmids import (
    has_returned,
    last_creation,
    purged_entries,
    without_earlier_guests,
)
from pmxcfs.tools.timeline.recorded import ABSENT, BeforeRevision, TargetState, ToRevision
from pmxcfs.tools.undo.proposals.differences import (
    Difference,
    Facts,
    Request,
    changes_of_vmid,
    guest_changes,
)

DUPLICATES: Final = (Finding.DUPLICATE_IDENTITY, Finding.DUPLICATE_VOLUME)


class Period:
    """The time from an undo's target until now."""

    def __init__(
        self, facts: Facts, request: Request, differences: Mapping[bytes, Difference]
    ) -> None:
        self._facts = facts
        self._timeline = facts.timeline
        self._differences = differences
        self._named = request.named
        target = request.target
        is_revision = isinstance(target, ToRevision)
        self._target = BeforeRevision(target[0] + 1) if is_revision else target

    def draft(self, changes: list[FileChange]) -> Draft:
        """Return changes together with the input for their check."""
        if not changes:
            return Draft([], Context())
        written = [self._differences[change.path] for change in changes]
        present = self._facts.present.files
        after = files_after(present, changes)
        guests = {each.guest.vmid: each for each in written if each.guest}
        context = replace(
            self._facts.ask(present, after),
            members=self._facts.members,
            origin=self._origin,
            last={each.path: self._still_in_effect(each, after) for each in written},
            later_volumes=self._volumes_named_since(written),
            replaced=self._reused_vmids(after),
            returned=self._returned,
            unnamed={vmid for vmid, each in guests.items() if each.path not in self._named},
            cut_off=cache(lambda vmid: self._cut_off(guests[vmid])),
        )
        return Draft(changes, context, self._passing_duplicates(written, after, context))

    def last_revision(self, difference: Difference) -> bytes:
        """Return a file's present content or, if it is lost, what of its last one still applies."""
        if difference.guest or difference.text.strip():
            return difference.last_text
        return without_earlier_guests(
            difference.path,
            difference.last_text,
            difference.goal.undone[-1].revision.number,
            lambda vmid: self._creations.get(vmid, 0),
        )

    def _still_in_effect(self, difference: Difference, after: Files) -> bytes:
        """A file that is empty may have lost its last entries together with their guests."""
        path, last = difference.path, self.last_revision(difference)
        if difference.present is ABSENT or difference.text.strip() or not has_entries(path):
            return last
        gone = places_of(self._origin).keys() - places_of(after).keys()
        removals = {vmid: self._last_changes.get(vmid, 0) for vmid in gone}
        purged = purged_entries(path, last, difference.goal.undone[-1].revision.number, removals)
        return with_entries(path, last, dict.fromkeys(purged))

    def _cut_off(self, difference: Difference) -> set[Asset]:
        path, guest = difference.path, difference.guest
        if guest is None or guest.vmid in self._creations or not difference.is_recorded:
            return set()
        later = (self._timeline.text_of(change.after) for change in guest.changes)
        versions = [difference.content or b"", *later]
        return cut_off_assets(path, versions, partial(self._facts.orphans.is_orphaned, path))

    @cached_property
    def _goals(self) -> list[TargetState]:
        return self._timeline.goals([b""], self._target)

    @cached_property
    def _origin(self) -> Files:
        """The files as they were at the target, as far as the history knows them."""
        files = dict(self._facts.present.files)
        for goal in self._goals:
            if goal.state is ABSENT:
                files.pop(goal.path, None)
            elif isinstance(goal.state, bytes):
                files[goal.path] = self._timeline.text_of(goal.state)
        return files

    @cached_property
    def _creations(self) -> Mapping[int, int]:
        """The revision in which each VMID was last taken by a new guest."""
        creations: dict[int, int] = {}
        for goal in self._goals:
            is_concerned = any(ABSENT in (each.before, each.after) for each in goal.undone)
            if is_concerned and (guest := parse_guest_path(goal.path)):
                created = last_creation(self._timeline, guest_changes(goal, self._timeline))
                creations[guest.vmid] = max(created, creations.get(guest.vmid, 0))
        return {vmid: number for vmid, number in creations.items() if number}

    @cached_property
    def _last_changes(self) -> Mapping[int, int]:
        """The last revision of each guest that has changed."""
        numbers = sorted((goal.undone[-1].revision.number, goal.path) for goal in self._goals)
        return {guest.vmid: number for number, path in numbers if (guest := parse_guest_path(path))}

    @cached_property
    def _returned(self) -> set[int]:
        """The guests whose file was lost at the target, and has since been brought back."""
        returned = set()
        for goal in self._goals:
            if goal.state is ABSENT and (guest := parse_guest_path(goal.path)):
                changes = changes_of_vmid(goal.path, self._timeline)
                text = self._facts.text_at(goal.path)
                if has_returned(self._timeline, changes, goal.undone[0].revision.number, text):
                    returned.add(guest.vmid)
        return returned

    def _reused_vmids(self, after: Files) -> set[int]:
        if not self._creations:
            return set()
        old, new = places_of(self._origin), places_of(after)
        return {
            vmid
            for vmid in self._creations.keys() & old.keys() & new.keys()
            if after[new[vmid]] == self._facts.text_at(new[vmid])  # or the undo reverts the reuse
            if Succession(
                old[vmid], self._origin[old[vmid]], new[vmid], after[new[vmid]], was_created=True
            ).is_recorded_reuse
        }

    def _volumes_named_since(self, written: Sequence[Difference]) -> set[str]:
        """A file that is damaged now no longer names all the volumes that its guest has."""
        changes = (change for each in written if each.guest for change in each.guest.changes)
        texts = (self._timeline.text_of(change.after) for change in changes)
        return {volume for text in texts for volume in guest_of(text).volumes}

    def _passing_duplicates(
        self, written: Sequence[Difference], after: Files, context: Context
    ) -> list[Decision]:
        """Whoever renumbers a guest or moves a disk first copies it, so both briefly have it."""
        guests = (each for each in written if each.guest)
        if not any(guest_of(x.content or b"").marks - guest_of(x.text).marks for x in guests):
            return []
        copies = {*places_of(self._origin).values()} - self._differences.keys()
        without_copies = {path: text for path, text in self._origin.items() if path not in copies}
        stricter = replace(context, origin=without_copies)
        findings = check_result(self._facts.present.files, after, stricter)
        return [each for each in findings if each.reason in DUPLICATES]
