"""Decides what a restore does with one guest.

A guest gets its newest good version, with the plain settings of the backup. Whether the result fits
the rest of /etc/pve is not decided here, but by ``result_check``.
"""

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from pmxcfs.pve import guest_damage, guest_settings
from pmxcfs.pve.guest_config import Line, blocks_of, line_of, lines_in, volumes_in
from pmxcfs.pve.guests import identity_marks, size_bytes, size_of, with_uid_of, without_backup_lock
from pmxcfs.tools.output import printable
from pmxcfs.tools.plans.decisions import Decision, Kind, Reason
from pmxcfs.tools.plans.evidence import STORAGE_TASKS
from pmxcfs.tools.plans.guest_versions import Identity
from pmxcfs.tools.plans.plan import Outcome, node_of, on_node
from pmxcfs.tools.plans.restored_guests import Guest

SIZE_TOLERANCE_BYTES: Final = 8 << 20
"""Storages round a volume's size up, LVM to extents of 4 MiB."""


def restore_guest(guest: Guest, *, is_named: bool) -> Outcome:
    """Return the content that a guest gets, and the decisions about it."""
    if guest.current is None and not guest.in_backup and not _was_lost(guest):
        return Outcome(None, [])
    if not guest.newest.is_certain and "resize" in guest.tasks:
        guest = _with_present_sizes(guest)
    if obstacles := [*_obstacles(guest)]:
        return Outcome(None, obstacles)
    newest = guest.newest.text
    if newest != guest.current:
        newest = without_backup_lock(newest)
    content, decisions = _with_settings(guest, newest, is_named=is_named)
    decisions += _remaining_damage(guest, content, is_named=is_named)
    if content == guest.current:
        return Outcome(None, decisions)
    return Outcome(content, [*_origin(guest), *_caveats(guest, content), *decisions])


def restore_guest_exactly(guest: Guest, *, is_named: bool) -> Outcome:
    """Return the backup's file for a guest, unless that would replace a later guest."""
    if not guest.backup_path:
        return restore_guest(guest, is_named=is_named)
    content = with_uid_of(guest.newest.text, guest.in_backup)
    if guest.current in (content, guest.in_backup):
        return Outcome(None, [])
    if guest.identity is Identity.OTHER:
        return Outcome(None, [Kind.IMPOSSIBLE.of(guest.vmid, Reason.ANOTHER_GUEST)])
    if lock := _lock_of(guest.current or b"", but="suspended"):
        return Outcome(None, [Kind.IMPOSSIBLE.of(guest.vmid, Reason.LOCKED, [lock])])
    if obstacles := [*_risks_of_a_second_start(guest)]:
        return Outcome(None, obstacles)
    warnings = [] if guest.newest.is_certain else [*_disproofs(guest, content)]
    decisions = [each.as_kind(Kind.WARNING) for each in warnings]
    return Outcome(content, [*decisions, *_caveats(guest, content)])


def _was_lost(guest: Guest) -> bool:
    """Whether a guest that was created after the backup has lost its file by accident."""
    is_placeholder = _lock_of(guest.newest.text) in ("clone", "create", "destroyed")
    return bool(guest.newest.text) and not guest.is_destroyed and not is_placeholder


def _with_present_sizes(guest: Guest) -> Guest:
    """Take the sizes of enlarged disks from the storages, as ``qm rescan`` does."""
    text = guest.newest.text
    for line in blocks_of(text)[0].lines:
        is_resizable = line.volumes and not line.key.startswith(("efidisk", "tpmstate"))
        if is_resizable and (old_size := _size_in(line)):
            present_bytes = guest.place.inventory.size_bytes(guest.node, line.source)
            if not present_bytes:
                return guest
            if present_bytes > size_bytes(old_size):
                old, new = (f"size={x}".encode() for x in (old_size, size_of(present_bytes)))
                text = text.replace(line.text, line.text.replace(old, new), 1)
    tasks = [each for each in guest.tasks if each != "resize"]
    return replace(guest, newest=replace(guest.newest, text=text), tasks=tasks)


def _size_in(line: Line) -> str:
    found = re.search(r"(?:^|,)size=([^,]+)", line.value)
    return found[1] if found else ""


def _obstacles(guest: Guest) -> Iterator[Decision]:
    """Yield the reasons why nothing may be written for a guest."""
    vmid = guest.vmid
    newest = guest.newest
    was_emptied = guest.backup_path and guest.current != guest.in_backup and not newest.text
    if newest.text == guest.current and not was_emptied:
        return
    if guest.is_destroyed and (volumes_in(blocks_of(guest.in_backup)) or not newest.text):
        yield Kind.IMPOSSIBLE.of(vmid, Reason.DESTROYED)
    elif lock := _lock_of(guest.current or b"", but="suspended"):
        yield Kind.IMPOSSIBLE.of(vmid, Reason.LOCKED, [lock])
    elif guest_damage.has_merged_sections(newest.text) and newest.text != guest.in_backup:
        yield Kind.IMPOSSIBLE.of(vmid, Reason.STILL_DAMAGED, ["snaptime"])
    elif guest.identity is Identity.DOUBTFUL:
        yield Kind.IMPOSSIBLE.of(vmid, Reason.IDENTITY_DIFFERS)
    elif guest.identity is Identity.OTHER and not newest.is_certain:
        reason = Reason.LOST_AS_ANOTHER if guest.backup_path else Reason.NO_VERSION
        yield Kind.IMPOSSIBLE.of(vmid, reason)
    elif risks := [*_risks_of_a_second_start(guest)]:
        yield from risks
    elif not newest.is_certain:
        yield from _disproofs(guest, newest.text)
    elif not newest.has_history and _gains_volumes(guest):
        # The backup's volume may be the outdated source of a move, whose target is then left over.
        yield from _unnamed_volumes(guest, newest.text)


def _unnamed_volumes(guest: Guest, text: bytes) -> Iterator[Decision]:
    if unnamed := guest.place.inventory.unnamed(guest.node, guest.vmid, text):
        yield Kind.IMPOSSIBLE.of(guest.vmid, Reason.VOLUME_UNNAMED, unnamed)


def _gains_volumes(guest: Guest) -> bool:
    before, after = (volumes_in(blocks_of(x)) for x in (guest.current or b"", guest.newest.text))
    return bool(after - before)


def _risks_of_a_second_start(guest: Guest) -> Iterator[Decision]:
    if guest.is_node_known:
        return
    if guest.is_running:
        yield Kind.IMPOSSIBLE.of(guest.vmid, Reason.RUNS_ELSEWHERE)
    elif guest.is_under_ha:
        yield Kind.IMPOSSIBLE.of(guest.vmid, Reason.UNDER_HA_WITHOUT_NODE)


def _disproofs(guest: Guest, text: bytes) -> Iterator[Decision]:
    """Yield what shows that the backup's disks and snapshots are outdated."""
    inventory = guest.place.inventory
    if lock := _lock_of(text, but="suspended"):
        yield Kind.IMPOSSIBLE.of(guest.vmid, Reason.UNFINISHED_IN_BACKUP, [lock])
    if tasks := sorted(STORAGE_TASKS.intersection(guest.tasks)):
        yield Kind.IMPOSSIBLE.of(guest.vmid, Reason.TASK_SINCE_BACKUP, tasks)
    yield from _unnamed_volumes(guest, text)
    resized = []
    for line in blocks_of(text)[0].lines:
        if line.volumes:
            sizes = size_bytes(_size_in(line)), inventory.size_bytes(guest.node, line.source)
            if all(sizes) and max(sizes) - min(sizes) > SIZE_TOLERANCE_BYTES:
                resized.append(line.source)
    if resized:
        yield Kind.IMPOSSIBLE.of(guest.vmid, Reason.VOLUME_RESIZED, resized)


def _with_settings(guest: Guest, newest: bytes, *, is_named: bool) -> tuple[bytes, list[Decision]]:
    """Give the newest version the backup's plain settings, if it is the same guest and idle."""
    vmid = guest.vmid
    if not guest.backup_path:
        return newest, []
    is_of_other_type = on_node(guest.backup_path, guest.node) != guest.target
    is_same = newest == guest.in_backup or identity_marks(newest) & identity_marks(guest.in_backup)
    if is_of_other_type and is_same:
        path = printable(on_node(guest.backup_path, guest.node))
        return newest, [Kind.IMPOSSIBLE.of(vmid, Reason.WRONG_DIRECTORY, path=path)]
    if newest == guest.in_backup:
        return newest, []
    if guest.identity is Identity.OTHER:
        is_failure = is_named and newest == guest.current
        return newest, [
            (Kind.IMPOSSIBLE if is_failure else Kind.KEPT).of(vmid, Reason.ANOTHER_GUEST)
        ]
    if guest.identity is Identity.DOUBTFUL:
        return newest, [Kind.IMPOSSIBLE.of(vmid, Reason.IDENTITY_DIFFERS)]
    restored = guest_settings.with_plain_settings(
        newest,
        guest.in_backup,
        is_vm=b"/qemu-server/" in guest.target,
        is_on_same_node=guest.node == node_of(guest.backup_path),
    )
    lock = _lock_of(newest)
    old_lock = _lock_of(guest.in_backup)
    if restored == newest:
        return newest, [*_differences(guest, newest)]
    if lock == "suspended":
        return newest, [Kind.IMPOSSIBLE.of(vmid, Reason.HIBERNATED)]
    if lock:
        return newest, [Kind.IMPOSSIBLE.of(vmid, Reason.LOCKED, [lock])]
    if old_lock in ("clone", "create", "destroyed"):
        return newest, [Kind.IMPOSSIBLE.of(vmid, Reason.UNFINISHED_IN_BACKUP, [old_lock])]
    return restored, [*_differences(guest, restored)]


def _differences(guest: Guest, content: bytes) -> Iterator[Decision]:
    """List what stays. Ordinary work on the storage explains some of it, but not the rest."""
    main, *others = blocks_of(content)
    old_main = blocks_of(guest.in_backup)[0]
    # A mistaken "qm set" on a running guest only shows in its pending changes.
    pending = {f"[{each.name}]" for each in others if each.is_pending}
    sections = guest_settings.changed_sections(content, guest.in_backup)
    explained = [each for each in sections if each not in pending]
    unexplained = [each for each in sections if each in pending]
    for key in guest_settings.changed_keys(content, guest.in_backup):
        if _is_explained(key, main.value(key), old_main.value(key)):
            explained.append(key)
        elif key != "meta":  # it has got a uid
            unexplained.append(key)
    # Proxmox VE never removes a container's raw keys.
    lost_raw = [x for x in unexplained if x.startswith("lxc.") and x not in main.settings]
    mistyped = [x.key for x in main.lines if x.is_disk and guest_settings.has_unknown_option(x)]
    by_hand = {*guest.newest.edited_keys, *lost_raw, *mistyped}
    if edited := [each for each in unexplained if each in by_hand]:
        unexplained = [each for each in unexplained if each not in edited]
        yield Kind.IMPOSSIBLE.of(guest.vmid, Reason.EDITED_BY_HAND, edited)
    if overridden := guest_settings.overridden_keys(content, guest.in_backup):
        yield Kind.IMPOSSIBLE.of(guest.vmid, Reason.OVERRIDDEN_BY_PENDING, overridden)
    if explained:
        yield Kind.KEPT.of(guest.vmid, Reason.STORAGE_STATE_STAYS, explained)
    if unexplained:
        yield Kind.KEPT.of(guest.vmid, Reason.NOT_PLAIN, unexplained)


def _is_explained(key: str, value: str, old_value: str) -> bool:
    """Whether a key differs because of a snapshot, or because a disk was added or enlarged."""
    if guest_settings.is_listed(key, f"{guest_settings.MANAGED} unusedN"):
        return True
    is_disk = line_of(f"{key}: {value or old_value}".encode()).is_disk
    return is_disk and (not old_value or _options(value) == _options(old_value))


def _options(disk: str) -> set[str]:
    return {each for each in disk.split(",") if not each.startswith("size=")}


def _remaining_damage(guest: Guest, content: bytes, *, is_named: bool) -> Iterator[Decision]:
    """Yield the damage that is left. The storages are only asked if there is a sign of any."""
    vmid = guest.vmid
    newest = guest.newest
    inventory = guest.place.inventory
    if content == guest.in_backup and content == guest.current and not is_named:
        return
    unparsable = [each.name for each in guest_damage.damaged_lines(content, guest.in_backup)]
    lost = guest_damage.lost_parents(content) - guest_damage.lost_parents(guest.in_backup)
    if damage := [*dict.fromkeys(unparsable), *(f"snapshot {each}" for each in sorted(lost))]:
        yield Kind.IMPOSSIBLE.of(vmid, Reason.STILL_DAMAGED, damage)
    if newest.doubtful_disks:
        yield Kind.IMPOSSIBLE.of(vmid, Reason.DISK_LINE_LOST, newest.doubtful_disks)
    had_lost_disks = bool(newest.returning_disks) or not volumes_in(blocks_of(content))
    if not had_lost_disks and not (is_named and content == guest.current):
        return
    kind = Kind.IMPOSSIBLE if had_lost_disks else Kind.KEPT
    if unnamed := inventory.unnamed(guest.node, vmid, content):
        yield kind.of(vmid, Reason.VOLUME_UNNAMED, unnamed)
    disks = (x for x in lines_in(blocks_of(content)) if x.volumes and "cloudinit" not in x.source)
    volumes = dict.fromkeys(volume for line in disks for volume in line.volumes)
    is_answering = any(inventory.has(guest.node, each) is not None for each in volumes)
    if is_answering and (missing := [x for x in volumes if inventory.lacks(guest.node, x)]):
        yield kind.of(vmid, Reason.VOLUME_MISSING, missing)


def _origin(guest: Guest) -> Iterator[Decision]:
    """Say from where the parts come that are neither present nor plain settings."""
    vmid = guest.vmid
    newest = guest.newest
    if newest.text == guest.current:
        return
    if not newest.is_certain:
        yield Kind.UNCHECKED.of(vmid, Reason.FROM_BACKUP_ONLY)
    elif newest.returning_disks:
        yield Kind.EFFECT.of(vmid, Reason.DISKS_RETURN, newest.returning_disks)
    elif newest.has_history:
        yield Kind.EFFECT.of(vmid, Reason.FROM_HISTORY)
    else:
        yield Kind.EFFECT.of(vmid, Reason.LINES_REPAIRED)


def _caveats(guest: Guest, content: bytes) -> Iterator[Decision]:
    """Yield what the operator has to know before a guest's file is written."""
    vmid = guest.vmid
    origin = node_of(guest.backup_path or guest.target)
    if not guest.is_node_known:
        yield Kind.UNCHECKED.of(vmid, Reason.MAY_HAVE_MIGRATED, node=origin)
    elif guest.current is None and guest.node != origin:
        yield Kind.EFFECT.of(vmid, Reason.HAS_MIGRATED, old=origin, new=guest.node)
    trusted = {each.name for each in guest.newest.trusted}
    volumes = volumes_in(blocks_of(content)) - trusted
    if any(guest.place.inventory.has(guest.node, each) is None for each in volumes):
        yield Kind.UNCHECKED.of(vmid, Reason.STORAGE_NOT_ASKED)
    if lock := _lock_of(content):
        yield Kind.EFFECT.of(vmid, Reason.RETURNS_LOCKED, [lock])
    if guest.is_running and (content != guest.newest.text or not guest.newest.is_certain):
        yield Kind.EFFECT.of(vmid, Reason.IS_RUNNING)


def _lock_of(text: bytes, *, but: str = "") -> str:
    whole_lines = text[: text.rfind(b"\n") + 1]  # a truncated file may end within the lock's name
    lock = blocks_of(whole_lines)[0].value("lock")
    return "" if lock == but else lock
