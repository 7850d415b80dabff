"""Checks what a plan does to the guests' volumes, snapshots, locks and identities."""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cached_property

from pmxcfs.core.pve import storages
from pmxcfs.core.pve.files import STORAGES
from pmxcfs.core.pve.guests import (
    Asset,
    AssetKind,
    differ_only_plainly,
    guest_of,
    is_device,
    is_same_guest,
    size_bytes,
)
from pmxcfs.tools.check.comparison import Comparison, Finding, storage_not_asked
from pmxcfs.tools.check.inventory import is_on_undefined_storage, storage_of
from pmxcfs.tools.planner.decisions import Decision, Kind
from pmxcfs.tools.planner.plan import node_of

_Findings = Iterator[tuple[Kind, Finding, str]]
"""Each finding with the asset that it is about."""


def check_guests(comparison: Comparison) -> Iterator[Decision]:
    """Yield the findings about each guest whose file the plan changes."""
    check = _Check(comparison)
    for vmid in comparison.guests:
        present, after = comparison.present.guest(vmid), comparison.after.guest(vmid)
        if present != after and not differ_only_plainly(present, after):
            yield from check.duplicates(vmid)
            details = defaultdict(set)
            for kind, reason, asset in check.findings(vmid):
                details[kind, reason].add(asset)
            for (kind, reason), assets in details.items():
                if reason is Finding.STORAGE_NOT_ASKED:
                    yield storage_not_asked(vmid, comparison.context.inventory, sorted(assets))
                else:
                    yield kind.of(vmid, reason, sorted(assets - {""}))


class _Check:
    def __init__(self, comparison: Comparison) -> None:
        self._trees = comparison
        self._inventory = comparison.context.inventory
        self._is_newer = comparison.context.is_newer
        present = comparison.present.sections(STORAGES)
        self._moving_storages = storages.moved(present, comparison.after.sections(STORAGES))
        self._moved_storages = storages.moved(comparison.origin.sections(STORAGES), present)

    def findings(self, vmid: int) -> _Findings:
        """Compare a guest's file with the one that it replaces."""
        trees = self._trees
        before, after = self._without_cut_line(vmid), trees.after.guest(vmid)
        has_other_identity = is_same_guest(before, after) is False and not self._is_newer
        dropped = guest_of(before).assets - guest_of(after).assets
        # A guest that keeps its VMID keeps its protection, even if another file is a copy of it.
        leaves = has_other_identity or (dropped and _marks(before).isdisjoint(_marks(after)))
        if leaves and self._lives_on(vmid, before):
            before, dropped, has_other_identity = b"", frozenset(), False
        if has_other_identity:
            yield Kind.WARNING, Finding.IDENTITY_CHANGES, ""
        for asset in sorted(dropped, key=str):
            yield from self._dropped(vmid, asset)
        present = trees.present.guest(vmid) if before else b""
        returning = guest_of(after).assets - guest_of(present).assets
        for asset in sorted(returning, key=str):
            yield from self._returning(vmid, asset, before)
        if not self._is_newer:
            yield from self._resized(vmid, before)
            old, new = guest_of(before).parent, guest_of(after).parent
            if old and new and old != new and not dropped:
                yield Kind.WARNING, Finding.ROLLED_BACK, old
        # Then a disk that was added since may be missing from both versions.
        is_cut_off = self._inventory.at_backup is not None and _is_cut_off(before, after)
        has_lost_disks = guest_of(after).volumes - guest_of(before).volumes
        if (has_lost_disks or is_cut_off) and not self._is_newer:
            yield from self._unnamed_volumes(vmid)

    def duplicates(self, vmid: int) -> Iterator[Decision]:
        """Yield the other guests with which a guest would newly share an identity or a volume."""
        trees = self._trees
        earlier = trees.before if trees.context.is_single_file else trees.origin
        shared = defaultdict(list)
        volumes = guest_of(trees.after.guest(vmid)).volumes
        for mark in sorted(_marks(trees.after.guest(vmid)) - _marks(trees.present.guest(vmid))):
            for other in self._holders[mark]:
                is_intended = all(mark in _marks(earlier.guest(x)) for x in (vmid, other))
                if other == vmid or is_intended:
                    continue
                reason = Finding.DUPLICATE_VOLUME if mark in volumes else Finding.DUPLICATE_IDENTITY
                if mark in volumes and is_device(mark):
                    reason = Finding.DEVICE_SHARED
                shared[reason, other].append(mark)
                break
        for (reason, other), marks in shared.items():
            yield Kind.WARNING.of(vmid, reason, marks, other=str(other))

    def _without_cut_line(self, vmid: int) -> bytes:
        """Half a line that the plan completes names no volume and no identity of its own."""
        text = self._trees.before.guest(vmid)
        whole, newline, cut = text.rpartition(b"\n")
        planned = self._trees.after.guest(vmid).split(b"\n")
        if not (whole and cut) or cut in planned or not any(x.startswith(cut) for x in planned):
            return text
        named = guest_of(text).volumes - guest_of(whole + newline).volumes
        dropped = named - guest_of(self._trees.after.guest(vmid)).volumes
        exists = any(self._exists(self._trees.before.places[vmid], each) for each in dropped)
        return text if exists or dropped != named else whole + newline

    def _dropped(self, vmid: int, asset: Asset) -> _Findings:
        if asset.kind is not AssetKind.VOLUME:
            is_cut_off = asset.kind is AssetKind.SNAPSHOT and not asset.slot  # it has no time
            if not (self._is_newer or (is_cut_off and self._has_section(vmid, asset.name))):
                yield Kind.WARNING, _reason_for(asset, Finding.ASSET_LOST), str(asset)
            return
        if self._never_existed(vmid, asset):
            return
        exists = self._exists(self._trees.before.places[vmid], asset.name)
        if self._is_newer:
            if exists and not self._holders.get(asset.name):
                yield Kind.WARNING, Finding.ASSET_LOST, asset.name
        elif exists is False and storage_of(asset.name) not in self._moving_storages:
            return  # a storage that moves may have had a third place, which has the volume
        elif asset.name not in guest_of(self._trees.after.guest(vmid)).volumes:
            yield Kind.WARNING, Finding.ASSET_LOST, asset.name
        elif not asset.section or self._has_section(vmid, asset.section):
            yield Kind.WARNING, Finding.VOLUME_MOVES, asset.name

    def _never_existed(self, vmid: int, asset: Asset) -> bool:
        """Whether a volume is damaged text: no version of storage.cfg defines its storage.

        The definition of a newer storage may be lost too. So the name must not be that of a volume,
        or must have overwritten a disk that the plan brings back.
        """
        trees = self._trees
        versions = (trees.present, trees.before, trees.after, trees.origin)
        known = {name for each in versions for name in each.sections(STORAGES)}
        if not trees.before.sections(STORAGES) or not is_on_undefined_storage(asset.name, known):
            return False
        if not re.search(r":.*[a-z]", asset.name):  # such as local-lvm:8, which asks for a new disk
            return True
        in_slot = {
            each.name
            for each in guest_of(trees.after.guest(vmid)).assets
            if (each.kind, each.slot, each.section) == (asset.kind, asset.slot, asset.section)
        }
        overwritten = in_slot - guest_of(trees.before.guest(vmid)).volumes
        return any(self._exists(trees.after.places[vmid], x) is not False for x in overwritten)

    def _returning(self, vmid: int, asset: Asset, before: bytes) -> _Findings:
        """Without any later version of a lost file, there is nothing that contradicts the asset."""
        needs_proof = bool(before.strip()) and not self._is_newer
        cut_off = self._trees.context.cut_off
        if asset.kind is not AssetKind.VOLUME:
            if needs_proof and asset not in guest_of(before).assets and asset not in cut_off(vmid):
                yield Kind.WARNING, _reason_for(asset, Finding.ASSET_UNCONFIRMED), str(asset)
            return
        path = self._trees.after.places[vmid]
        exists = self._exists(path, asset.name)
        is_new = asset.name not in guest_of(before).volumes
        if exists is None:
            is_recorded = not is_new or asset in cut_off(vmid)
            if self._may_be_deleted(vmid, asset.name, is_recorded=is_recorded):
                yield Kind.WARNING, Finding.STORAGE_SILENT, asset.name
            elif needs_proof and not is_recorded and self._inventory.has_proxmox:
                yield Kind.WARNING, Finding.ASSET_UNCONFIRMED, asset.name
            else:
                yield Kind.UNCHECKED, Finding.STORAGE_NOT_ASKED, asset.name
        elif not exists and self._is_in_earlier_place(path, asset.name):
            yield Kind.WARNING, Finding.STORAGE_ELSEWHERE, asset.name
        elif not exists:
            at_backup = self._inventory.at_backup
            never_existed = at_backup and at_backup.has(node_of(path), asset.name) is False
            is_old_fault = asset.name in guest_of(self._trees.origin.guest(vmid)).volumes
            if (needs_proof and is_new) or not (never_existed and is_old_fault):
                yield Kind.WARNING, Finding.ASSET_DELETED, asset.name
        elif is_new:
            owner = self._inventory.volume(node_of(path), asset.name).vmid
            if owner and owner != vmid and self._trees.is_later_guest(owner):
                yield Kind.WARNING, Finding.VOLUME_OF_ANOTHER, asset.name

    def _may_be_deleted(self, vmid: int, volume: str, *, is_recorded: bool) -> bool:
        """If its storage is silent, only the history of a named guest confirms a volume."""
        trees = self._trees
        is_defined = not is_on_undefined_storage(volume, trees.after.sections(STORAGES))
        was_asked = self._inventory.has_proxmox and is_defined and not volume.startswith("/")
        if not was_asked or self._is_newer or volume in guest_of(trees.present.guest(vmid)).volumes:
            return False
        return not is_recorded or vmid in trees.context.unnamed

    def _resized(self, vmid: int, before: bytes) -> _Findings:
        """A container's vzdump backup with too small a size cannot be restored."""
        planned = guest_of(self._trees.after.guest(vmid)).disks
        for volume, disk in guest_of(before).disks.items():
            size = planned[volume].size if volume in planned else None
            if size and disk.size and size != disk.size:
                actual = self._inventory.volume(node_of(self._trees.after.places[vmid]), volume)
                is_mistyped = actual.size_bytes == size_bytes(size)
                if size_bytes(size) < size_bytes(disk.size) and not is_mistyped:
                    yield Kind.WARNING, Finding.VOLUME_RESIZED, volume

    def _unnamed_volumes(self, vmid: int) -> _Findings:
        """A volume that may be newer than the plan's content is dropped. Others are old orphans."""
        node = node_of(self._trees.after.places[vmid])
        reported = guest_of(self._trees.before.guest(vmid)).volumes
        for storage in {*self._trees.after.sections(STORAGES), b"local"}:
            inventory = self._inventory
            if storage in self._moving_storages and inventory.listing(node, storage) is None:
                inventory = self._trees.context.planned  # the plan repairs its definition
            for volume in inventory.owned_by(node, storage, vmid):
                if self._holders.get(volume) or volume in reported or _is_archive(volume):
                    continue
                if self._is_later(node, volume):
                    yield Kind.WARNING, Finding.ASSET_LOST, volume
                else:
                    yield Kind.EFFECT, Finding.VOLUME_UNUSED, volume

    def _is_later(self, node: str, volume: str) -> bool:
        at_backup = self._inventory.at_backup
        if at_backup is None:
            return volume in self._trees.context.later_volumes
        old_storages = (b"local", *self._trees.origin.sections(STORAGES))
        return storage_of(volume) not in old_storages or not at_backup.has(node, volume)

    def _exists(self, guest: bytes, volume: str) -> bool | None:
        """A storage that the plan points elsewhere must lack a volume in both places."""
        exists = self._inventory.has(node_of(guest), volume)
        if exists or storage_of(volume) not in self._moving_storages:
            return exists
        is_in_new_place = self._trees.context.planned.has(node_of(guest), volume)
        return is_in_new_place or (exists if is_in_new_place is False else None)

    def _is_in_earlier_place(self, guest: bytes, volume: str) -> bool:
        """A storage whose path is mistyped seems to have lost all its volumes."""
        has_moved = storage_of(volume) in self._moved_storages
        return has_moved and bool(self._trees.context.planned.has(node_of(guest), volume))

    def _has_section(self, vmid: int, name: str) -> bool:
        return any(each.name == name for each in guest_of(self._trees.after.guest(vmid)).blocks)

    def _lives_on(self, vmid: int, text: bytes) -> bool:
        """Whether another VMID has all that a file describes, as after a copy or a renumbering."""
        guest = guest_of(text)
        others = {x for mark in _marks(text) for x in self._holders.get(mark, [])[:2]} - {vmid}

        def is_kept_by(other: int) -> bool:
            now, planned = (x.guest(other) for x in (self._trees.present, self._trees.after))
            assets = guest_of(planned).assets
            if is_same_guest(now, planned):  # what the plan drops there is that guest's finding
                assets |= guest_of(now).assets
            return guest.assets <= assets and is_same_guest(text, planned) is not False

        return any(map(is_kept_by, others))

    @cached_property
    def _holders(self) -> Mapping[str, list[int]]:
        """The guests that have each volume and each mark of an identity after the plan."""
        holders = defaultdict(list)
        for vmid in sorted(self._trees.after.places):
            for mark in _marks(self._trees.after.guest(vmid)):
                holders[mark].append(vmid)
        return holders


def _is_cut_off(text: bytes, whole: bytes) -> bool:
    """Whether a file ends before the last setting of another version. Proxmox VE sorts them."""
    cut, last = guest_of(text), max(guest_of(whole).lines, default="")
    return len(cut.blocks) == 1 and max(cut.lines, default="") < last


def _marks(text: bytes) -> frozenset[str]:
    return guest_of(text).marks


def _is_archive(volume: str) -> bool:
    """A storage lists a guest's backups under its VMID too."""
    return ":backup/" in volume


def _reason_for(asset: Asset, of_snapshot: Finding) -> Finding:
    reasons = {AssetKind.PENDING: Finding.PENDING_CHANGES, AssetKind.LOCK: Finding.LOCK_CHANGES}
    return reasons.get(asset.kind, of_snapshot)
