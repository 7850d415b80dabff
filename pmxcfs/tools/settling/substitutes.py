"""Tells a revision that can stand in for a lost unit from the remnant of an accident.

The last revision may itself be the accident, as when a file is first overwritten and then removed.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache, cached_property
from itertools import pairwise
from typing import Final

from pmxcfs.core.pve.entries import entries_of, has_entries, unreadable_in
from pmxcfs.core.pve.files import pair_of
from pmxcfs.core.pve.guests import Asset, AssetKind, guest_of, is_device, is_same_guest
from pmxcfs.core.pve.needs import USERS
from pmxcfs.core.pve.sections import is_significant
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.planner.plan import Files, node_of, places_of, unit_at
from pmxcfs.tools.settling.vmids import PLACEHOLDER_LOCKS
from pmxcfs.tools.timeline.recorded import ABSENT, EMPTY, Timeline, Transition

IsOrphaned = Callable[[str], bool | None]
"""Whether the storage has a volume for this guest that no other guest names; None if unknown."""

EARLIER_MAX: Final = 10
"""How many revisions before the last one are searched for an intact one."""


class Orphans:
    """Finds the volumes that the storages have for a guest, and that no other guest names."""

    def __init__(self, present: Files, inventory: Callable[[], Inventory]) -> None:
        self._present = present
        self._inventory = cache(inventory)

    def is_orphaned(self, path: bytes, volume: str) -> bool | None:
        """The ``IsOrphaned`` of the guest at a path."""
        inventory, node, vmid = self._inventory(), node_of(path), unit_at(path)
        exists = inventory.has(node, volume)
        if not exists:
            return exists
        return inventory.volume(node, volume).vmid == vmid and self._holders[volume] <= {vmid}

    def is_of_another(self, path: bytes, volume: str) -> bool:
        """Whether a guest other than the one at a path names a volume."""
        return bool(self._holders[volume] - {unit_at(path)})

    @cached_property
    def _holders(self) -> defaultdict[str, set[int]]:
        holders = defaultdict(set)
        for vmid, path in places_of(self._present).items():
            for volume in guest_of(self._present[path]).volumes:
                holders[volume].add(vmid)
        return holders


def last_intact(
    path: bytes, versions: Sequence[bytes], is_orphaned: IsOrphaned = lambda _: None
) -> int:
    """Return the index of the newest version that is no remnant. ``versions`` are oldest first."""
    intact = 0
    for index, text in enumerate(versions[1:], 1):
        earlier = versions[intact]
        if text == earlier or not _is_remnant(path, text, earlier, is_orphaned, versions[-1]):
            intact = index
    return intact


def begins_anew(timeline: Timeline, changes: Sequence[Transition], at: int) -> bool:
    """Whether a change creates a file, or fills one whose only entry was deleted.

    What it writes is then no remnant of the earlier revisions.
    """
    change = changes[at]
    if change.before is ABSENT:
        return True
    if not at or change.before != EMPTY or not has_entries(change.path) or change.path == USERS:
        return False
    deleted = entries_of(change.path, timeline.text_of(changes[at - 1].before))
    return len(deleted) == 1 and bool(entries_of(change.path, timeline.text_of(change.after)))


def cut_off_assets(path: bytes, versions: Sequence[bytes], is_orphaned: IsOrphaned) -> set[Asset]:
    """Return what a guest's file has lost to accidents, and so still exists outside /etc/pve.

    ``versions`` are oldest first, and end with the present one.
    """
    assets: set[Asset] = set()
    for earlier, text in pairwise(each for each in versions if each.strip()):
        assets -= guest_of(text).assets
        lost = guest_of(earlier).assets - guest_of(text).assets
        may_be_accident = bool(lost) and not _may_be_deliberate(text, earlier)
        if may_be_accident and _is_remnant(path, text, earlier, is_orphaned, text):
            assets |= lost
    return assets


def is_cut_within_line(text: bytes, earlier: bytes) -> bool:
    """Whether a version is the beginning of an earlier one, and ends within a line."""
    is_beginning = earlier.startswith(text) and bool(earlier[len(text) :].strip())
    return is_beginning and not text.endswith(b"\n")


def _may_be_deliberate(text: bytes, earlier: bytes) -> bool:
    """Whether only the last setting or whole sections at the end were removed."""
    if not (earlier.startswith(text) and text.endswith(b"\n")):
        return False
    removed = earlier[len(text) :].strip()
    return removed.startswith(b"[") or (b"\n" not in removed and b"\n[" not in text)


def _is_remnant(
    path: bytes, text: bytes, earlier: bytes, is_orphaned: IsOrphaned, newest: bytes
) -> bool:
    """Whether a version lacks parts of an earlier one that no save by Proxmox VE would drop."""
    if not text.strip():  # Proxmox VE empties other files when it deletes their only entry
        return bool(parse_guest_path(path) or pair_of(path)) or path == USERS
    if is_cut_within_line(text, earlier):
        return True
    if parse_guest_path(path):
        return _is_remnant_of_guest(text, earlier, is_orphaned, newest)
    if has_entries(path):
        return _is_remnant_of_entries(path, text, earlier)
    old, new = ({*filter(is_significant, each.split(b"\n"))} for each in (earlier, text))
    return len(old) > 1 and len(new) < len(old) and old.isdisjoint(new)


def _is_remnant_of_guest(
    text: bytes, earlier: bytes, is_orphaned: IsOrphaned, newest: bytes
) -> bool:
    old, new = guest_of(earlier), guest_of(text)
    if old.lock in PLACEHOLDER_LOCKS or new.lock in PLACEHOLDER_LOCKS:
        return False
    if old.marks and not new.marks:  # it has neither a disk nor an identity
        return True
    is_replaced = is_same_guest(earlier, text) is False

    def is_successor(volume: str) -> bool:
        """A disk that was switched to a copy, or whose storage was renamed, is not lost."""
        is_own = is_orphaned(volume)
        is_mistyped = any(x.partition(":")[2] == volume.partition(":")[2] for x in on_storages)
        # A copy may since have been deleted, or moved on, by a regular save.
        is_gone = volume not in guest_of(newest).volumes and is_same_guest(text, newest)
        may_be_copy = is_device(volume) or ((is_own is None or bool(is_gone)) and not is_mistyped)
        return bool(is_own) or (may_be_copy and not is_replaced)

    on_storages = [each for each in old.volumes if not is_device(each)]
    added = (x for x in new.assets - old.assets if x.kind is AssetKind.VOLUME)
    refilled = {x.slot for x in added if x.name not in old.volumes and is_successor(x.name)}
    switched = {x.name for x in old.assets if x.slot in refilled - {"unused"}}
    is_cut_or_replaced = earlier.startswith(text) or is_replaced
    # Proxmox VE can drop an unused disk from the file, and leave its volume.
    in_use = {x.name for x in old.assets if x.slot != "unused" or is_cut_or_replaced}
    if any(map(is_orphaned, (old.volumes & in_use) - new.volumes - switched)):
        return True

    def may_remain(asset: Asset) -> bool:
        """A device of the host or an unused disk is often the last line, and is removed by hand."""
        is_disk = asset.kind is AssetKind.VOLUME and asset.slot != "unused"
        is_unknown = is_disk and not asset.name.startswith("/") and is_orphaned(asset.name) is None
        if asset.kind is AssetKind.PENDING:  # applying a deletion can also shorten the file
            return asset.name != "delete" and not _may_be_deliberate(text, earlier)
        return is_unknown or asset.kind is AssetKind.SNAPSHOT

    return is_cut_or_replaced and any(map(may_remain, old.assets - new.assets))


def _is_remnant_of_entries(path: bytes, text: bytes, earlier: bytes) -> bool:
    old, new = entries_of(path, earlier), entries_of(path, text)
    lost = old.keys() - new.keys()
    if not lost:
        return False
    if {*unreadable_in(path, text)} - {*unreadable_in(path, earlier)}:
        return True
    if lost == old.keys() and 0 < len(new) <= len(old):
        return True
    # Permissions are the last lines of user.cfg, and several go at once with their user or guest.
    return earlier.startswith(text) and sum(not name.startswith(b"acl:") for name in lost) > 1
