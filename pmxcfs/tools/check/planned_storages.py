"""Asks the storages with their planned definitions, so that no option needs a rule of ours."""

from collections import defaultdict
from collections.abc import Iterator

from pmxcfs.core.pve import references, storages
from pmxcfs.core.pve.entries import with_entries
from pmxcfs.core.pve.files import STORAGES
from pmxcfs.core.pve.guests import guest_of
from pmxcfs.tools.check.comparison import Comparison, Finding, storage_not_asked
from pmxcfs.tools.check.inventory import Inventory, storage_of
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind
from pmxcfs.tools.planner.plan import node_of

_Use = tuple[int, str, str]
"""A guest, its node, and one of its volumes."""


def check_planned_storages(trees: Comparison) -> Iterator[Decision]:
    """Object if a storage would no longer show a volume in use, or would allow less for it."""
    present = trees.context.inventory
    if STORAGES not in trees.paths or not trees.context.inventory_of or not present.has_proxmox:
        return
    uses = {}
    for name, own in _uses_of_changed_storages(trees).items():
        answers = {use: present.has(*use[1:]) for use in own}
        if None in answers.values():
            yield storage_not_asked(EntryName(STORAGES, name), present)
        if found := [use for use in own if answers[use]]:
            uses[name] = found
    if not uses:
        return
    entries = trees.after.entries(STORAGES)
    text = with_entries(STORAGES, b"", {name: entries[name] for name in uses})
    planned = trees.context.inventory_of(text)
    for name, own in sorted(uses.items()):
        if losses := {loss for use in own if (loss := _loss(trees, planned, *use))}:
            yield Kind.WARNING.of(
                EntryName(STORAGES, name), Finding.VOLUMES_AFFECTED, sorted(losses)
            )


def _uses_of_changed_storages(trees: Comparison) -> dict[bytes, list[_Use]]:
    """``references`` judges a storage that moves, is disabled, or leaves a node."""
    old, new = trees.before.sections(STORAGES), trees.after.sections(STORAGES)
    changed = {x for x in old.keys() & new.keys() if old[x].meaning != new[x].meaning}
    changed -= storages.moved(old, new) | {x for x in new if references.is_disabled(new[x])}
    uses = defaultdict(list)
    for vmid, path in sorted(trees.after.places.items()) if changed else ():
        node = node_of(path)
        for volume in sorted(guest_of(trees.after.guest(vmid)).volumes):
            name = storage_of(volume)
            if name in changed and all(
                references.is_offered(x, name, node.encode()) for x in (old, new)
            ):
                uses[name].append((vmid, node, volume))
    return {name: own for name, own in uses.items() if not references.is_disabled(old[name])}


def _loss(trees: Comparison, planned: Inventory, vmid: int, node: str, volume: str) -> str:
    if not planned.has(node, volume):
        return f"{volume} is not found"
    # A guest whose disks and snapshots are as in the plan's source has worked with that definition.
    is_as_in_source = (
        guest_of(trees.origin.guest(vmid)).assets >= guest_of(trees.after.guest(vmid)).assets
    )
    if is_as_in_source and not trees.context.is_single_file and not trees.context.is_newer:
        return ""
    abilities = trees.context.inventory.volume(node, volume).abilities
    lost = abilities - planned.volume(node, volume).abilities
    return f"{volume} loses {' and '.join(sorted(lost))}" if lost else ""
