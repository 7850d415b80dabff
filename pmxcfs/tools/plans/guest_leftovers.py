"""Reports what a restore leaves unchanged in a guest's file: differences, and signs of damage.

A difference from the backup is only a note if Proxmox VE can have made it. Otherwise it may be the
accident itself, and the restore has failed.
"""

from collections.abc import Iterator
from typing import Final

from pmxcfs.pve import guest_damage, guest_settings
from pmxcfs.pve.guest_config import Block, blocks_of, line_of, lines_in, volumes_in
from pmxcfs.tools.plans.decisions import Decision, Kind, Reason
from pmxcfs.tools.plans.evidence import CREATING_TASKS
from pmxcfs.tools.plans.guest_versions import Identity
from pmxcfs.tools.plans.plan import on_node
from pmxcfs.tools.plans.restored_guests import Guest

_SNAPSHOT_TASKS: Final = {
    "qmsnapshot": 1,
    "vzsnapshot": 1,
    "qmdelsnapshot": -1,
    "vzdelsnapshot": -1,
}
"""How a task changes the number of its guest's snapshots."""


def differences(guest: Guest, content: bytes) -> Iterator[Decision]:
    """List what stays. Ordinary work on the storage explains some of it, but not the rest."""
    main, *others = blocks_of(content)
    old_main = blocks_of(guest.in_backup)[0]
    # A mistaken "qm set" on a running guest only shows in its pending changes.
    pending = {f"[{each.name}]" for each in others if each.is_pending}
    sections = guest_settings.changed_sections(content, guest.in_backup)
    explained = [each for each in sections if each not in pending]
    unexplained = [each for each in sections if each in pending]
    suspects: dict[Reason, list[str]] = {}
    for key in guest_settings.changed_keys(content, guest.in_backup):
        if _is_explained(key, main.value(key), old_main.value(key)):
            explained.append(key)
        elif reason := _suspicion(guest, key, main, old_main):
            suspects.setdefault(reason, []).append(key)
        elif key != "meta":  # it has got a uid
            unexplained.append(key)
    for reason, keys in suspects.items():
        yield Kind.IMPOSSIBLE.of(guest.vmid, reason, keys)
    if overridden := guest_settings.overridden_keys(content, guest.in_backup):
        yield Kind.IMPOSSIBLE.of(guest.vmid, Reason.OVERRIDDEN_BY_PENDING, overridden)
    if in_snapshots := [*_reverted_settings_in_snapshots(guest, content)]:
        yield Kind.IMPOSSIBLE.of(guest.vmid, Reason.STAYS_IN_SNAPSHOT, in_snapshots)
    if explained:
        yield Kind.KEPT.of(guest.vmid, Reason.STORAGE_STATE_STAYS, explained)
    if unexplained:
        yield Kind.KEPT.of(guest.vmid, Reason.NOT_PLAIN, unexplained)


def remaining_damage(guest: Guest, content: bytes, *, is_named: bool) -> Iterator[Decision]:
    """Yield the damage that is left. The storages are only asked if there may be any."""
    vmid = guest.vmid
    newest = guest.newest
    if _lacks_a_snapshot(guest, content):
        yield Kind.IMPOSSIBLE.of(vmid, Reason.SNAPSHOT_LOST)
    if lost_keys := _newer_keys_lost_in_edit(guest, content):
        yield Kind.IMPOSSIBLE.of(vmid, Reason.EDITED_BY_HAND, lost_keys)
    if content == guest.in_backup and content == guest.current and not is_named:
        return
    unparsable = [each.name for each in guest_damage.damaged_lines(content, guest.in_backup)]
    lost = guest_damage.lost_parents(content) - guest_damage.lost_parents(guest.in_backup)
    if damage := [*dict.fromkeys(unparsable), *(f"snapshot {each}" for each in sorted(lost))]:
        yield Kind.IMPOSSIBLE.of(vmid, Reason.STILL_DAMAGED, damage)
    elif _is_still_incomplete(guest, content):
        yield Kind.IMPOSSIBLE.of(vmid, Reason.STILL_DAMAGED)
    if newest.doubtful_disks:
        yield Kind.IMPOSSIBLE.of(vmid, Reason.DISK_LINE_LOST, newest.doubtful_disks)
    is_unverified = not newest.has_history and (is_named or content != guest.in_backup)
    if is_unverified or newest.returning_disks or not volumes_in(blocks_of(content)):
        yield from _mismatches(guest, content, Kind.IMPOSSIBLE)
    elif is_named and content == guest.current:
        yield from _mismatches(guest, content, Kind.KEPT)


def _is_explained(key: str, value: str, old_value: str) -> bool:
    """Whether a key differs because of a snapshot, or because a disk was added or enlarged."""
    if _is_managed(key):
        return True
    is_disk = line_of(f"{key}: {value or old_value}".encode()).is_disk
    return is_disk and (not old_value or _options(value) == _options(old_value))


def _is_managed(key: str) -> bool:
    return guest_settings.is_listed(key, f"{guest_settings.MANAGED} unusedN")


def _options(disk: str) -> set[str]:
    return {each for each in disk.split(",") if not each.startswith("size=")}


def _suspicion(guest: Guest, key: str, main: Block, old_main: Block) -> Reason | None:
    """Return the reason to think that a difference in a key is damage."""
    if key in guest.newest.edited_keys:
        return Reason.EDITED_BY_HAND
    if key in main.settings:
        line = main.settings[key][-1]
        is_mistyped = line.is_disk and guest_settings.has_unknown_option(line)
        return Reason.EDITED_BY_HAND if is_mistyped else None
    if key.startswith("lxc."):  # Proxmox VE never removes a container's raw keys
        return Reason.EDITED_BY_HAND
    if guest.newest.has_history:
        return None
    if key == "unprivileged" and CREATING_TASKS.isdisjoint(guest.tasks):
        return Reason.EDITED_BY_HAND
    line = old_main.settings[key][-1]
    is_host_path = line.is_disk and line.source.startswith("/") and "media=cdrom" not in line.value
    return Reason.HOST_PATH_LOST if is_host_path else None


def _newer_keys_lost_in_edit(guest: Guest, content: bytes) -> list[str]:
    """Return the keys that an edit has removed, which no comparison with the backup shows."""
    known = {key for text in (content, guest.in_backup) for key in blocks_of(text)[0].settings}
    lost = (key for key in guest.newest.edited_keys if key not in known)
    return [key for key in lost if not guest_settings.is_plain(key) and not _is_managed(key)]


def _is_still_incomplete(guest: Guest, content: bytes) -> bool:
    """Without a history, even another guest of the same type shows which keys a file needs."""
    is_comparable = guest.backup_path and on_node(guest.backup_path, guest.node) == guest.target
    older = guest.in_backup if is_comparable else b""
    return not guest.newest.has_history and guest_damage.is_incomplete(content, older)


def _reverted_settings_in_snapshots(guest: Guest, content: bytes) -> Iterator[str]:
    """Yield what an edit of the whole file may have changed in snapshots that no version has."""
    if guest.newest.has_history:
        return
    known = {(each.name, each.value("snaptime")) for each in blocks_of(guest.in_backup)}
    main, *others = blocks_of(guest.newest.text)
    reverted = {*guest_settings.changed_keys(guest.newest.text, content)} - {"description"}
    for block in others:
        if block.is_snapshot and (block.name, block.value("snaptime")) not in known:
            keys = (key for key in sorted(reverted) if block.value(key) == main.value(key))
            yield from (f"{key} in [{block.name}]" for key in keys)


def _lacks_a_snapshot(guest: Guest, content: bytes) -> bool:
    """Whether a file has fewer snapshots than the backup and the task log account for."""
    if guest.newest.has_history or not guest.has_all_tasks or CREATING_TASKS & {*guest.tasks}:
        return False
    if guest.identity is not Identity.SAME:
        return False
    added = sum(_SNAPSHOT_TASKS.get(each, 0) for each in guest.tasks)
    return _count_snapshots(content) < _count_snapshots(guest.in_backup) + added


def _count_snapshots(text: bytes) -> int:
    """A backup job creates and deletes the snapshot ``vzdump`` without tasks of their own."""
    return sum(each.is_snapshot and each.name != "vzdump" for each in blocks_of(text))


def _mismatches(guest: Guest, content: bytes, kind: Kind) -> Iterator[Decision]:
    """Yield the volumes that only the storages have, and those that only the file has."""
    inventory = guest.place.inventory
    if unnamed := inventory.unnamed(guest.node, guest.vmid, content):
        yield kind.of(guest.vmid, Reason.VOLUME_UNNAMED, unnamed)
    disks = (x for x in lines_in(blocks_of(content)) if x.volumes and "cloudinit" not in x.source)
    volumes = dict.fromkeys(volume for line in disks for volume in line.volumes)
    is_answering = any(inventory.has(guest.node, each) is not None for each in volumes)
    if is_answering and (missing := [x for x in volumes if inventory.lacks(guest.node, x)]):
        yield kind.of(guest.vmid, Reason.VOLUME_MISSING, missing)
