"""Checks that SDN's files still fit its IPAM, and that nobody has locked them."""

from collections.abc import Iterator

from pmxcfs.core.pve import ipam
from pmxcfs.core.pve.files import SDN, SDN_LOCK, SDN_SUBNETS, SDN_ZONES, kind_of
from pmxcfs.tools.check.comparison import Comparison, Finding
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind


def check_sdn(trees: Comparison) -> Iterator[Decision]:
    """Yield the findings about the files of SDN that the plan changes."""
    changed = sorted(path for path in trees.paths if kind_of(path).group == SDN)
    if not changed:
        return
    if SDN_LOCK in trees.present.files:
        yield from (Kind.WARNING.of(path, Finding.SDN_LOCKED) for path in changed)
    # Not a lost file's last revision: Proxmox VE empties a file when it deletes the only subnet.
    before, after = trees.present.files, trees.after.files
    state = ipam.state_path(after)
    known = ipam.unrecorded_subnets(before) | ipam.unrecorded_subnets(trees.origin.files)
    for subnet in sorted(ipam.unrecorded_subnets(after) - known):
        subject = _cause(trees, subnet) or state
        yield Kind.WARNING.of(subject, Finding.SUBNET_WITHOUT_RECORD, path=state.decode())
    if trees.context.is_newer or SDN_SUBNETS not in trees.present.files:
        return  # no deletion has removed the records from another server
    for subnet in sorted(ipam.subnets_in(after) - ipam.subnets_in(before)):
        if not subnet.is_built_in and (cause := _cause(trees, subnet)):
            yield Kind.WARNING.of(cause, Finding.SUBNET_IN_OTHER_IPAM, ipam=subnet.ipam)


def _cause(trees: Comparison, subnet: ipam.Subnet) -> EntryName | None:
    """Return the subnet's entry or its zone's, whichever the plan changes."""
    for entry in (EntryName(SDN_SUBNETS, subnet.name), EntryName(SDN_ZONES, subnet.zone.encode())):
        old, new = (x.entries(entry.path).get(entry.name) for x in (trees.present, trees.after))
        if old != new:
            return entry
    return None
