"""Decides what a restore does with one guest.

A guest gets its newest good version, with the plain settings of the backup. Whether the result fits
the rest of /etc/pve is not decided here, but by ``result_check``.
"""

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from pmxcfs.pve import guest_damage, guest_settings
from pmxcfs.pve.guest_config import Line, blocks_of, volumes_in
from pmxcfs.pve.guests import identity_marks, size_bytes, size_of, with_uid_of, without_backup_lock
from pmxcfs.tools.output import printable
from pmxcfs.tools.plans.decisions import Decision, Kind, Reason
from pmxcfs.tools.plans.evidence import STORAGE_TASKS
from pmxcfs.tools.plans.guest_leftovers import differences, remaining_damage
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
    decisions += remaining_damage(guest, content, is_named=is_named)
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
    was_removed_on_purpose = guest.is_destroyed or _has_lost_all_volumes(guest)
    return bool(guest.newest.text) and not was_removed_on_purpose and not is_placeholder


def _has_lost_all_volumes(guest: Guest) -> bool:
    """Whether the volumes were deleted or renamed too, as by a script that renumbers a guest."""
    volumes = volumes_in(blocks_of(guest.newest.text))
    return {guest.place.inventory.has(guest.node, each) for each in volumes} == {False}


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
    elif guest.current is None and _has_lost_all_volumes(guest):
        yield Kind.IMPOSSIBLE.of(vmid, Reason.ALL_VOLUMES_GONE)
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
        # An edit of more than plain settings is how the later guest has replaced the earlier one.
        edited = guest.newest.edited_keys
        is_edited = edited and all(map(guest_settings.is_plain, edited))
        is_failure = is_edited or (is_named and newest == guest.current)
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
        return newest, [*differences(guest, newest)]
    if lock == "suspended":
        return newest, [Kind.IMPOSSIBLE.of(vmid, Reason.HIBERNATED)]
    if lock:
        return newest, [Kind.IMPOSSIBLE.of(vmid, Reason.LOCKED, [lock])]
    if old_lock in ("clone", "create", "destroyed"):
        return newest, [Kind.IMPOSSIBLE.of(vmid, Reason.UNFINISHED_IN_BACKUP, [old_lock])]
    return restored, [*differences(guest, restored)]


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
        if not newest.has_history:  # a newer volume may have the name of a deleted one
            yield Kind.UNCHECKED.of(vmid, Reason.FROM_BACKUP_ONLY)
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
