"""Finds the newest good version of a guest's file, from which a restore starts.

That is the present file. If it is missing, empty, truncated or unparsable, the history's last good
version fills the gaps. Without a history, the backup does, and the result is not certain.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from itertools import pairwise

from pmxcfs.pve import guest_damage
from pmxcfs.pve.guest_config import (
    Asset,
    Block,
    Line,
    assets_of,
    blocks_of,
    line_of,
    lines_in,
    text_of,
    volume_name,
    volumes_in,
)
from pmxcfs.pve.guest_settings import changed_keys, with_sections_unedited
from pmxcfs.pve.guests import are_different, creation_time_of, identities_of
from pmxcfs.tools.plans.evidence import Version, Writer
from pmxcfs.tools.plans.old_inventory import Inventory


class Identity(Enum):
    """Whether the guest that has a VMID now is the one in the backup."""

    SAME = auto()
    OTHER = auto()
    DOUBTFUL = auto()


@dataclass(frozen=True, slots=True)
class Newest:
    """The newest good version of a guest's file.

    Attributes:
        text: its content; empty if none is known.
        is_certain: false if the backup had to supply a lost part, which may be outdated.
        has_history: whether the history has any version before the present one.
        trusted: the volumes and snapshots of the last version that was intact.
        edited_keys: the keys that the last change has touched, if that was an edit by hand.
        returning_disks: the keys of the disks whose lost lines were taken from older versions.
        doubtful_disks: the keys of the disks that were deleted, or have only lost their lines.
    """

    text: bytes
    is_certain: bool
    has_history: bool = False
    trusted: frozenset[Asset] = frozenset()
    edited_keys: Sequence[str] = ()
    returning_disks: Sequence[str] = ()
    doubtful_disks: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Place:
    """A guest's view of the storages."""

    vmid: int
    node: str
    inventory: Inventory


def identity_of(
    in_backup: bytes, newest: bytes, *, was_replaced: bool, knows_removals: bool
) -> Identity:
    """Compare a guest's newest version with the backup's, neither of which may be truncated."""
    old_id, new_id = identities_of(in_backup, newest)
    old_time, new_time = creation_time_of(in_backup), creation_time_of(newest)
    if old_id and old_id == new_id:  # also after a restore from its vzdump backup
        return Identity.SAME
    if was_replaced or (old_time and new_time and old_time != new_time):
        return Identity.OTHER
    if old_id and new_id:  # with the same creation time, somebody may have changed its UUID
        return Identity.DOUBTFUL if old_time and new_time else Identity.OTHER
    if are_different(in_backup, newest) and not knows_removals:  # only its MAC addresses differ
        return Identity.DOUBTFUL
    return Identity.SAME


def newest_version(versions: Sequence[Version], in_backup: bytes, place: Place) -> Newest:
    """Return the last of a guest's versions, with the damage repaired from those before it.

    ``in_backup`` is empty unless the backup has the same guest.
    """
    newest = Newest(in_backup, is_certain=False)
    last_text = None
    for version in versions:
        previous = newest
        # Proxmox VE keeps the damage that it has read, but adds none.
        is_sound = version.writer is Writer.PROXMOX and version.text and previous.text == last_text
        newest = _intact(version.text) if is_sound else _after(previous, version, place)
        last_text = version.text
    newest = replace(newest, has_history=len(versions) > 1)
    # A disk's line was removed on purpose if Proxmox VE removed it, or if it is missing from the
    # part of a truncated file that is left. Such a line does not return.
    older = [x.text for x, later in pairwise(versions) if later.writer is not Writer.PROXMOX][::-1]
    if len(versions) == 1 or (older and versions[0].text != in_backup):
        older.append(in_backup)
    if older and newest.is_certain:
        newest = _with_lost_disks(newest, older, versions[-1].writer, place)
        newest = _with_lost_disks_of_sections(newest, older, versions[-1].writer, place)
    if versions[-1].writer is Writer.HAND and previous.text:
        newest = replace(newest, edited_keys=changed_keys(previous.text, newest.text))
    return newest


def _intact(text: bytes) -> Newest:
    return Newest(text, is_certain=True, trusted=frozenset(assets_of(text)))


def _after(good: Newest, version: Version, place: Place) -> Newest:
    """Return the newest good version once a file has got another content."""
    text = version.text if b"\r" in good.text else version.text.replace(b"\r\n", b"\n")
    is_cut_by_hand = version.writer is Writer.HAND and good.text.startswith(text)
    if not text.strip() or (is_cut_by_hand and text != good.text):
        return good
    if version.writer is not Writer.PROXMOX and text.endswith(b"\n"):
        is_edited = version.writer is Writer.HAND
        text = with_sections_unedited(text, good.text, includes_pending=is_edited)
    if not guest_damage.is_damaged(text, good.text):
        if version.writer is Writer.HAND and _has_mistyped_volume(text, good.text, place):
            return good
        return _intact(text)
    repaired = guest_damage.repaired(text, good.text)
    if guest_damage.damaged_lines(repaired, good.text):  # a disk that no version knows
        volumes = place.inventory.on_node(place.node).get(place.vmid, [])
        repaired = guest_damage.repaired(text, good.text, volumes)
    if good.is_certain and not _is_worth_keeping(repaired, text, good.text):
        return good
    is_certain = good.is_certain or not guest_damage.is_incomplete(text, good.text)
    return replace(good, text=repaired, is_certain=is_certain)


def _is_worth_keeping(repaired: bytes, damaged: bytes, good: bytes) -> bool:
    """Whether a repaired version is better than the good one before it."""
    if guest_damage.is_damaged(repaired, good):
        return False
    has_newer_volumes = volumes_in(blocks_of(repaired)) - volumes_in(blocks_of(good))
    return bool(has_newer_volumes) or not guest_damage.has_lost_lines(damaged, good)


def _has_mistyped_volume(text: bytes, good: bytes, place: Place) -> bool:
    """Whether an edit has replaced existing volumes, and only by some that do not exist."""
    new, old = (volumes_in(blocks_of(each)) for each in (text, good))
    if not (new - old and old - new):
        return False
    inventory = place.inventory
    are_new_missing = all(inventory.lacks(place.node, each) for each in new - old)
    return are_new_missing and all(inventory.has(place.node, each) for each in old - new)


def _with_lost_disks(
    newest: Newest, older: Sequence[bytes], writer: Writer, place: Place
) -> Newest:
    """Bring back the line of a disk whose volume no guest names, although it was not deleted."""
    text = newest.text
    returning = []
    doubtful = []
    has_no_disk = not volumes_in(blocks_of(text)[:1])
    present_keys = {line.key for line in blocks_of(text)[0].lines}
    for line in sorted(_disks_in(older), key=lambda each: each.key not in present_keys):
        main, *others = blocks_of(text)
        [volume] = line.volumes
        in_use = volumes_in([main, *(each for each in others if each.is_pending)])
        if volume_name(volume) in in_use or place.inventory.is_used_by_another(place.vmid, volume):
            continue
        occupant = next((each for each in main.lines if each.key == line.key), None)
        if occupant and occupant.is_valid:
            if _is_typo_of(occupant, volume, place):
                text = _with_volume_replaced(text, occupant, volume)
                returning.append(line.key)
            continue
        exists = place.inventory.has(place.node, volume)
        if exists is False or (exists is None and writer is Writer.PROXMOX):
            continue  # it was deleted
        # An editor deletes no volume, and hardly any guest is left without a disk on purpose.
        seems_lost = (exists or has_no_disk) and not _may_be_kept_for_snapshot(line, others)
        is_lost = seems_lost or writer is Writer.HAND
        if occupant or (is_lost and not _has_mistyped_namesake(text, volume, place)):
            text = text_of([main.with_setting(line.key, [line]), *others])
            returning.append(line.key)
        elif not line.key.startswith("unused"):
            doubtful.append(line.key)
    return replace(newest, text=text, returning_disks=returning, doubtful_disks=doubtful)


def _may_be_kept_for_snapshot(disk: Line, sections: Sequence[Block]) -> bool:
    """Whether a volume would still exist if its disk had been deleted on purpose.

    Proxmox VE refuses to delete a VM's disk that a snapshot uses. For a container, it removes the
    line, and keeps the volume. Source: PVE::LXC::Config.
    """
    of_container = [each for each in sections if each.is_snapshot and each.value("rootfs")]
    return disk.key != "rootfs" and volume_name(disk.volumes[0]) in volumes_in(of_container)


def _has_mistyped_namesake(text: bytes, volume: str, place: Place) -> bool:
    """Whether another disk may be meant to have this volume, but names the wrong storage."""
    name = volume_name(volume).partition(":")[2]
    disks = (line for line in lines_in(blocks_of(text)) if line.is_disk)
    namesakes = (line.source for line in disks if line.source.endswith(name))
    return any(each != volume and place.inventory.lacks(place.node, each) for each in namesakes)


def _with_lost_disks_of_sections(
    newest: Newest, older: Sequence[bytes], writer: Writer, place: Place
) -> Newest:
    """Bring back a snapshot's lost volumes, and pending disks that an editor has removed."""
    main, *others = blocks_of(newest.text)
    returning = [*newest.returning_disks]
    doubtful = [*newest.doubtful_disks]
    for at, block in enumerate(others):
        if block.is_snapshot and not block.value("snapstate"):
            old = _same_section(block, older)
        else:
            was_edited = writer is Writer.HAND or newest.returning_disks
            old = _same_section(block, older[:1]) if was_edited else None
        if old is None:
            # A newer snapshot has the disks that its guest had both before it and after it.
            lacking = {*newest.returning_disks} - block.settings.keys()
            if block.is_snapshot and any(not key.startswith("unused") for key in lacking):
                doubtful.append(f"[{block.name}]")
            continue
        present = {line.name for line in block.lines}
        for line in (each for each in old.lines if each.volumes and each.key not in present):
            exists = place.inventory.has(place.node, line.volumes[0])
            if exists or volume_name(line.volumes[0]) in volumes_in([main]):
                others[at] = others[at].with_setting(line.key, [line])
                returning.append(f"{line.key} in [{block.name}]")
            elif exists is None:
                doubtful.append(f"{line.key} in [{block.name}]")
    text = text_of([main, *others])
    return replace(newest, text=text, returning_disks=returning, doubtful_disks=doubtful)


def _same_section(block: Block, texts: Iterable[bytes]) -> Block | None:
    """Return the first version of a section. A snapshot's time tells it from a namesake."""
    identity = (block.name, block.value("snaptime"))
    sections = (each for text in texts for each in blocks_of(text))
    return next((x for x in sections if (x.name, x.value("snaptime")) == identity), None)


def _with_volume_replaced(text: bytes, disk: Line, volume: str) -> bytes:
    """Correct one disk, also in the snapshots. Another disk may have been given the same typo."""
    typo = disk.source.encode()
    lines = []
    for each in text.splitlines(keepends=True):
        line = line_of(each)
        is_same_disk = (line.key, line.source) == (disk.key, disk.source)
        lines.append(each.replace(typo, volume.encode(), 1) if is_same_disk else each)
    return b"".join(lines)


def _disks_in(texts: Iterable[bytes]) -> Iterator[Line]:
    """Yield the first line for each volume in the main sections of these files."""
    seen = set()
    for text in texts:
        for line in blocks_of(text)[0].lines:
            if line.is_disk and line.is_valid and line.volumes and line.source not in seen:
                seen.add(line.source)
                yield line


def _is_typo_of(line: Line, volume: str, place: Place) -> bool:
    """Whether a disk's line names a missing or foreign volume, while its earlier one is there."""
    if not line.volumes or not place.inventory.has(place.node, volume):
        return False
    is_foreign = place.inventory.is_used_by_another(place.vmid, line.source)
    return is_foreign or place.inventory.lacks(place.node, line.source)
