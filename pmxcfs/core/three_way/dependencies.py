"""Holds back the changes of a merge that depend on another change, which cannot be merged."""

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from pmxcfs.core.pve.files import pair_of
from pmxcfs.core.three_way.files import Versions
from pmxcfs.core.three_way.guests import is_one_guest
from pmxcfs.core.three_way.references import Links, ObjectRef, spellings
from pmxcfs.core.three_way.results import ConflictReason, Removals, Veto

_NO_LINKS: Final = Links()


@dataclass(slots=True, eq=False)
class Divergence:
    """A section, entry or whole file that differs between the two sides of a split brain.

    ``base`` has the links of its version in the merge base, ``kept`` those in the kept tree, and
    ``current`` those in the cluster. Each is None if that tree lacks it.

    Attributes:
        name: the entry's name; empty for a whole file.
        is_step: whether there is something to merge: a change by the losing side that the cluster
            lacks.
        reason: why that change cannot be merged; None if it can.
        combined: the entry's text with the changes of both sides, if they are independent.
    """

    versions: Versions
    name: bytes
    base: Links | None
    kept: Links | None
    current: Links | None
    is_changed_in_cluster: bool
    is_step: bool
    reason: ConflictReason | None = None
    thing: ObjectRef | None = None
    combined: bytes | None = None
    objection: str | None = None

    @property
    def is_taken(self) -> bool:
        """Whether the losing side's change is merged."""
        return self.is_step and self.reason is None

    def claims_of(self, side: Links | None) -> frozenset[ObjectRef]:
        """Return the resources that one side's change claims, such as a VLAN tag or an added disk.

        If both sides of the merge claim the same resource, their changes conflict. ``side`` is the
        section or entry as one side has it; None if that side removed it.
        """
        before = self.base or _NO_LINKS
        after = side or _NO_LINKS
        return after.claims | (before.holds ^ after.holds)

    def hold_back(self, reason: ConflictReason, thing: ObjectRef | None = None) -> None:
        """Keep this change out of the merge. ``thing`` is the object that ``reason`` mentions."""
        self.reason = reason
        self.thing = thing


def mark_conflicts(
    differences: Sequence[Divergence], removals: Removals, vetoes: Collection[Veto]
) -> None:
    """Set ``reason`` on each change that must not be merged.

    A change is held back if it conflicts with another change, or if the mode ``removals`` excludes
    it. ``LEAVE`` excludes file deletions. ``ONLY`` allows just deletions and the changes that
    depend on them.
    """
    _hold_back_renewed_keys(differences)
    _hold_back_contested_claims(differences)
    _hold_back_vetoed(differences, [each for each in vetoes if not each.needs_removals])
    _propagate_conflicts(differences, ConflictReason.NAMES, ConflictReason.NAMED)
    if removals is Removals.LEAVE:
        _hold_back_removals(differences, vetoes)
    elif removals is Removals.ONLY:
        _hold_back_all_but_removals(differences, vetoes)


def _taken(differences: Sequence[Divergence]) -> list[Divergence]:
    return [each for each in differences if each.is_taken]


def _hold_back_renewed_keys(differences: Sequence[Divergence]) -> None:
    """Keep a key and its certificate from coming from different sides."""
    renewed = {
        pair_of(each.versions.path)
        for each in differences
        if each.reason is not None or each.versions.current != each.versions.base
    }
    for step in _taken(differences):
        pair = pair_of(step.versions.path)
        if pair is not None and pair in renewed:
            step.hold_back(ConflictReason.PAIR)


def _hold_back_contested_claims(differences: Sequence[Divergence]) -> None:
    """Hold a change back if one side claims a resource that the other claims or refers to."""
    in_cluster = [each for each in differences if each.is_changed_in_cluster]
    named_in_cluster = {name for each in in_cluster if each.current for name in each.current.names}
    claimants: defaultdict[ObjectRef, set[Divergence]] = defaultdict(set)
    for each in in_cluster:
        for claim in each.claims_of(each.current):
            claimants[claim].add(each)
    for step in _taken(differences):
        claims = step.claims_of(step.kept)
        contested = set(claims & named_in_cluster)
        for thing in claims | (step.kept or _NO_LINKS).names:
            rivals = claimants[thing]
            if step.combined:  # an entry with the changes of both sides is not its own rival
                rivals = rivals - {step}
            if rivals:
                contested.add(thing)
        if contested:
            step.hold_back(ConflictReason.CLAIMED, min(contested))


def _hold_back_vetoed(differences: Sequence[Divergence], vetoes: Collection[Veto]) -> None:
    by_subject = {(veto.path, veto.entry): veto for veto in vetoes}
    for step in _taken(differences):
        for entry in (None, step.name):
            if veto := by_subject.get((step.versions.path, entry)):
                reason = (
                    ConflictReason.AWAITS_REMOVALS
                    if veto.needs_removals
                    else ConflictReason.UNSAFE_RESULT
                )
                step.hold_back(reason)


def _hold_back_removals(differences: Sequence[Divergence], vetoes: Collection[Veto]) -> None:
    """Hold back the removals of files, and the changes that depend on them."""
    for step in _taken(differences):
        if step.versions.kept is None:
            step.hold_back(ConflictReason.REMOVAL)
    _hold_back_vetoed(differences, [each for each in vetoes if each.needs_removals])
    _propagate_conflicts(differences, ConflictReason.WITH_REMOVAL, ConflictReason.WITH_REMOVAL)


def _hold_back_all_but_removals(
    differences: Sequence[Divergence], vetoes: Collection[Veto]
) -> None:
    """Take exactly the changes that an earlier merge without removals has left."""
    steps = _taken(differences)
    _hold_back_removals(differences, vetoes)
    for step in steps:
        if step.is_taken:
            step.hold_back(ConflictReason.EARLIER)
        else:
            step.reason = None
    _propagate_conflicts(differences, ConflictReason.NAMES, ConflictReason.NAMED)


def _propagate_conflicts(
    differences: Sequence[Divergence], naming: ConflictReason, removing: ConflictReason
) -> None:
    """Block the changes that depend on an unmerged change; repeat until no more are found.

    Args:
        differences: the sections, entries and whole files that differ. A blocked one gets its
            ``reason`` set.
        naming: the reason to set if a change names an object that is in conflict. For example, a
            new permission names a user whom the cluster has removed.
        removing: the reason to set if a change removes or replaces an object that would still be in
            use, such as the storage of a guest whose removal is not merged.
    """
    while True:
        steps = _taken(differences)
        unmerged = [each for each in differences if not each.is_taken]
        disputed = _disputed_objects(unmerged)
        in_use = {name for each in unmerged if each.current for name in each.current.names}
        for step in steps:
            names = {name for side in (step.kept, step.current) if side for name in side.names}
            names |= step.claims_of(step.kept)
            if doubtful := [name for name in names if name in disputed]:
                step.hold_back(naming, disputed[min(doubtful)])
            elif step.current and spellings(step.current.defines) & in_use and _is_replaced(step):
                step.hold_back(removing, step.current.defines)
        if all(step.is_taken for step in steps):
            return


def _disputed_objects(unmerged: Sequence[Divergence]) -> dict[ObjectRef, ObjectRef | None]:
    """Return the objects that no merged change may refer to, by each spelling of a reference."""
    disputed: dict[ObjectRef, ObjectRef | None] = {}
    for each in unmerged:
        if _is_disputed(each):
            for side in filter(None, (each.kept, each.current)):
                disputed |= dict.fromkeys(spellings(side.defines), side.defines)
        if each.reason is not None:
            disputed |= {claim: claim for claim in each.claims_of(each.kept)}
    return disputed


def _is_disputed(each: Divergence) -> bool:
    """Whether it is unsafe to merge references to an object on which the two sides disagree.

    ``each`` is an unmerged difference in the definition of that object, such as a user's line in
    ``user.cfg``. If the cluster has removed the user, a new permission for it must not be merged.
    """
    # A reference is unsafe if the object may be missing on one side, or if its name may mean
    # another object there. For a guest, any unmerged change to its configuration is enough.
    if any(file and file.guest for file in (each.versions.kept, each.versions.current)):
        return each.is_step or _is_replaced(each)
    if each.is_step:  # either side has added or removed the object
        return None in (each.base, each.kept, each.current)
    return each.current is None


def _is_replaced(each: Divergence) -> bool:
    """Whether an object was added, removed or replaced on one side of the merge, not just edited.

    The object is a guest, or a section or entry of a file. A guest was replaced if the two sides
    use its VMID for different guests.
    """
    current = each.versions.current
    if current is not None and current.guest is not None:
        return not is_one_guest(each.versions.kept, current)
    return each.kept is None or each.current is None
