"""Chooses, for each unit that a restore has left, the one command that would do more.

Each of these commands shows its own plan, and asks.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from enum import Enum
from typing import Final, NamedTuple

from pmxcfs.core.pve.entries import entries_of
from pmxcfs.core.pve.files import STORAGES, Syntax, kind_of
from pmxcfs.core.pve.guest_config import Line, volume_name
from pmxcfs.core.pve.guest_keys import changed_keys
from pmxcfs.core.pve.guests import AssetKind, guest_of
from pmxcfs.tools.check import ACCEPTABLE, Finding
from pmxcfs.tools.check.inventory import Inventory, storage_of
from pmxcfs.tools.plans.decisions import Decision, Entry, Kind, Reason, Subject
from pmxcfs.tools.plans.plan import NextStep, node_of
from pmxcfs.tools.restore.plans.rollback_files import OtherFiles
from pmxcfs.tools.restore.plans.rollback_guests import Guests
from pmxcfs.tools.restore.plans.selection import Scene

_NEEDS_NAME: Final = frozenset(
    {Reason.SENSITIVE, Reason.MAY_OVERWRITE_REPLICA, Reason.MAY_BE_IN_DIRECTORY}
)
_DAMAGE: Final = frozenset({Reason.NEWER_PARTS_LOST, Reason.STILL_DAMAGED})
_OVERRIDABLE: Final = ACCEPTABLE | {
    Reason.HIBERNATED,
    Reason.MAY_BE_EDITED_JOB,
    Reason.NOTHING_TO_MIX,
    Reason.VOLUME_RESIZED,
    *_DAMAGE,
}
_ONLY_RETURNS: Final = frozenset({Finding.ASSET_UNCONFIRMED, Reason.NOTHING_TO_MIX})
"""The objections whose override drops nothing that a guest has now."""

_STATE_KEYS: Final = ("lock", "parent", "running", "snap", "template", "unused", "vmstate")
"""The beginnings of the keys with which Proxmox VE keeps track of tasks and snapshots."""

_IDENTITY_KEYS: Final = ("meta", "smbios1", "vmgenid")
_KEYS_TIED_TO_DRIVES: Final = ("bios", "boot", "bootdisk")
_SNAPSHOT_DELETIONS: Final = frozenset({"qmdelsnapshot", "vzdelsnapshot"})


class _Place(NamedTuple):
    """A guest's view of the storages."""

    node: str
    storages: AbstractSet[bytes]
    inventory: Inventory

    def has(self, volume: str) -> bool | None:
        """Whether a volume exists. A mistyped storage has none."""
        return storage_of(volume) in self.storages and self.inventory.has(self.node, volume)


def next_steps(
    scene: Scene,
    guests: Guests,
    files: OtherFiles,
    inventory: Inventory,
    decisions: Sequence[Decision],
) -> list[NextStep]:
    """Return the commands that would do more than a plan."""
    reasons: defaultdict[Subject, set[Enum]] = defaultdict(set)
    steps = []
    for each in decisions:
        if each.kind is Kind.IMPOSSIBLE or each.reason in _NEEDS_NAME:
            reasons[each.subject].add(each.reason)
        elif each.reason is Reason.ALSO_HAD:
            steps.append(NextStep(dict(each.facts)["path"].encode()))
    undone = set()
    for subject, own in reasons.items():
        if isinstance(subject, bytes) and own & _DAMAGE and files.past(subject).previous:
            undone.add(subject)
            steps.append(NextStep(subject, undo_before=files.past(subject).while_previous))
    for subject, own in reasons.items():
        if subject is None or isinstance(subject, str):
            continue
        path = subject.path if isinstance(subject, Entry) else subject
        if path in undone:
            continue
        if own <= _NEEDS_NAME:
            steps.append(NextStep(subject))
        elif isinstance(subject, int):
            steps += _for_guest(scene, guests, inventory, subject, own)
        elif own <= _OVERRIDABLE | _NEEDS_NAME and path in scene.backup.files:
            is_cron = isinstance(path, bytes) and kind_of(path).syntax is Syntax.CRON
            steps.append(NextStep(path if is_cron else subject, ("--exact", "--dry-run")))
    return steps


def _for_guest(
    scene: Scene, guests: Guests, inventory: Inventory, vmid: int, reasons: AbstractSet[Enum]
) -> Iterator[NextStep]:
    if Reason.NO_VERSION in reasons:
        return
    current, in_backup = guests.current(vmid), guests.in_backup(vmid)
    past = guests.past(vmid)
    node = node_of(guests.path_of(vmid))
    storages = {b"local", *entries_of(STORAGES, scene.present.files.get(STORAGES, b""))}
    place = _Place(node, storages, inventory)
    is_replaced = Reason.ANOTHER_GUEST in reasons or Finding.IDENTITY_CHANGES in reasons
    keys = [] if is_replaced else _keys_to_take(current, in_backup or current, place)
    has_same_assets = guest_of(past.previous).assets == guest_of(current).assets
    is_edited = has_same_assets and reasons & {Reason.HIBERNATED, Reason.NOT_IN_BACKUP}
    is_final = not reasons <= _OVERRIDABLE or (is_replaced and guests.has_later_identity(vmid))
    is_suspect = (
        reasons & _DAMAGE or is_edited or _is_done_by_no_task(past.previous, current, place)
    )
    if current.strip() and past.previous and is_suspect:
        yield NextStep(guests.path_of(vmid), undo_before=past.while_previous)
    elif in_backup is None or is_final or scene.selection.is_exact:
        return
    elif reasons <= _ONLY_RETURNS and _SNAPSHOT_DELETIONS.isdisjoint(
        scene.observed.tasks.get(vmid, ())
    ):
        yield NextStep(vmid, ("--exact",))
    elif keys and current.strip() and Reason.HIBERNATED not in reasons and not scene.selection.keys:
        yield NextStep(vmid, ("--only", ",".join(keys)))
    else:
        yield NextStep(vmid, ("--exact", "--dry-run"))


def _is_done_by_no_task(previous: bytes, current: bytes, place: _Place) -> bool:
    """Whether a change has only added pending changes, or dropped what still exists."""
    before, now = guest_of(previous), guest_of(current)
    changed = before.assets ^ now.assets
    is_applied = all(x.kind is AssetKind.PENDING and x not in now.assets for x in changed)
    if before.lock or is_applied:  # qm set first saves each value as a pending change
        return False
    added = [each for each in changed & now.assets if each.kind is not AssetKind.PENDING]
    volumes = [each.name for each in changed if each.kind is AssetKind.VOLUME]
    was_deleted = any(place.has(each) is False for each in volumes)
    return not added and not was_deleted


def _keys_to_take(current: bytes, in_backup: bytes, place: _Place) -> list[str]:
    """Return the keys that differ from the backup's, unless they belong to disks or tasks."""
    now, then = guest_of(current), guest_of(in_backup)
    keys = []
    has_other_drives = False
    for key in changed_keys(current, in_backup):
        line, old = now.lines.get(key), then.lines.get(key)
        if key.startswith(_STATE_KEYS) or (key in _IDENTITY_KEYS and line):
            continue
        if not any(each and each.is_disk for each in (line, old)) or (
            old and _may_take_drive(line, old, now.volumes, place)
        ):
            keys.append(key)
        elif not (line and old):
            has_other_drives = True
    return [key for key in keys if not (has_other_drives and key in _KEYS_TIED_TO_DRIVES)]


def _may_take_drive(line: Line | None, old: Line, in_use: AbstractSet[str], place: _Place) -> bool:
    """Whether a drive has other options, or has lost a volume that exists and has no other use."""
    if line and line.source == old.source:
        return line.option("size") in ("", old.option("size"))
    if line and any(place.has(each) is not False for each in line.volumes):
        return False
    return bool(old.volumes and place.has(old.source)) and (volume_name(old.source) not in in_use)
