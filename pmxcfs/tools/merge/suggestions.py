"""Checks what ``merge`` suggests for its conflicts: a free VMID, a copy or a removal."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import count, islice
from typing import Final

from pmxcfs.core.pve.files import USED_GUEST_IDS
from pmxcfs.core.pve.guest_config import Line
from pmxcfs.core.pve.guests import guest_of
from pmxcfs.core.pve.kept_on_rollback import id_ranges
from pmxcfs.core.three_way.files import Versions
from pmxcfs.core.three_way.results import MergeNote
from pmxcfs.tools.check import Ask
from pmxcfs.tools.merge.damage import aftermath_of, no_versions
from pmxcfs.tools.merge.planning import context_of
from pmxcfs.tools.planner.decisions import Decision, Kind
from pmxcfs.tools.planner.plan import FileChange, Files, places_of
from pmxcfs.tools.settling.consents import COMMANDS_MAX
from pmxcfs.tools.settling.settle import Draft, Proposal, settle

VMID_MIN: Final = 100

CHECKED_FILES_MAX: Final = 1_000_000
"""Each suggestion is tried on the whole tree. No more are made once this many files were seen."""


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


def renumbered_paths(guest: bytes, vmid: int) -> dict[bytes, bytes]:
    """Return the paths that a guest's configuration and its firewall get with another VMID."""
    directory, _, name = guest.rpartition(b"/")
    firewall = b"firewall/%b.fw" % name.removesuffix(b".conf")
    return {guest: b"%b/%d.conf" % (directory, vmid), firewall: b"firewall/%d.fw" % vmid}


def renumbered(kept: Files, vmids: Mapping[Versions, int]) -> Files:
    """Return the kept tree with some guests under new VMIDs, so that the check recognises them."""
    paths: dict[bytes, bytes] = {}
    for versions, vmid in vmids.items():
        assert versions.kept is not None, "a guest that needs a new VMID must be in the kept tree"
        paths |= renumbered_paths(versions.kept.path, vmid)
    return {paths.get(path, path): content for path, content in kept.items()}


def objections_to(
    present: Files, kept: Files, suggested: Mapping[bytes, Sequence[FileChange]], ask: Ask
) -> dict[bytes, list[Decision]]:
    """Return the objections to each suggestion, which the operator may follow alone or with all.

    ``suggested`` has the changes that the commands for a path would make.
    """
    limit = max(CHECKED_FILES_MAX // (len(present) + 1), COMMANDS_MAX)
    checked = dict(islice(suggested.items(), limit))
    objections = _objections(present, kept, checked, ask)
    if len(checked) > 1:
        for path in checked.keys() - objections.keys():
            objections |= _objections(present, kept, {path: checked[path]}, ask)
    for path in suggested.keys() - checked.keys():
        objections[path] = [Kind.UNCHECKED.of(path, MergeNote.TOO_MANY)]
    return objections


def _objections(
    present: Files, kept: Files, suggested: Mapping[bytes, Sequence[FileChange]], ask: Ask
) -> dict[bytes, list[Decision]]:
    """Return the objections to each suggestion, if the operator follows all others too."""
    proposals = {
        path: [Proposal(each.path, each.path, each) for each in changes]
        for path, changes in suggested.items()
    }

    def draft() -> Draft:
        passing = [x.version for own in proposals.values() for x in own if x.version]
        context = context_of(present, kept, passing, ask)
        breaking = aftermath_of(present, passing, context, no_versions).breaking
        return Draft(
            passing, context, [Kind.WARNING.of(x, MergeNote.WOULD_BREAK) for x in breaking]
        )

    settle(present, [each for own in proposals.values() for each in own], draft)
    found = {path: [x for each in own for x in each.objections] for path, own in proposals.items()}
    return {path: own for path, own in found.items() if own}
