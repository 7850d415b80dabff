"""Checks what ``merge`` suggests for its conflicts: a free VMID, a copy or a removal."""

from collections.abc import Collection, Iterator, Sequence
from itertools import count
from typing import Final

from pmxcfs.core.pve.files import USED_GUEST_IDS
from pmxcfs.core.pve.guest_config import Line
from pmxcfs.core.pve.guests import guest_of
from pmxcfs.core.pve.kept_on_rollback import id_ranges
from pmxcfs.tools.check import Ask
from pmxcfs.tools.merge.planning import context_of
from pmxcfs.tools.planner.decisions import Decision
from pmxcfs.tools.planner.plan import FileChange, Files, places_of
from pmxcfs.tools.settling.settle import Draft, Proposal, settle

VMID_MIN: Final = 100


def free_vmids(present: Files, kept: Files, proposed: Collection[str]) -> Iterator[int]:
    """Yield the VMIDs that Proxmox VE would give to new guests. Source: PVE::GuestID.

    None of them has been used on either side, or is among those ``proposed`` by earlier merges.
    """
    option = guest_of(present.get(b"datacenter.cfg", b"")).lines.get("next-id", Line(b"", ""))
    lower, upper = (int(x) if x.isdecimal() else 0 for x in map(option.option, ("lower", "upper")))
    guests = {*places_of(present), *places_of(kept)}
    used = id_ranges(b"\n".join(each.get(USED_GUEST_IDS, b"") for each in (present, kept)))
    first = max(lower, VMID_MIN)
    for start, end in [*used, (upper or None, 0)]:
        for vmid in count(first) if start is None else range(first, min(start, upper or start)):
            if vmid not in guests and str(vmid) not in proposed:
                yield vmid
        first = max(first, end + 1)


def objections_to(
    present: Files, kept: Files, changes: Sequence[FileChange], ask: Ask
) -> dict[bytes, list[Decision]]:
    """Return the check's objections to each path, if the operator made all other changes too."""
    proposals = [Proposal(change.path, change.path, change) for change in changes]

    def draft() -> Draft:
        passing = [each.version for each in proposals if each.version]
        return Draft(passing, context_of(present, kept, passing, ask))

    settle(present, proposals, draft)
    return {each.path: each.objections for each in proposals if each.objections}
