"""Chooses the keys that ``restore --only`` could take for a guest that cannot go back whole."""

from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

from pmxcfs.core.pve.guest_config import Line, volume_name
from pmxcfs.core.pve.guest_keys import changed_keys, with_keys_of
from pmxcfs.core.pve.guests import guest_of, is_same_guest
from pmxcfs.core.pve.needs import Configuration, needs_of_guest
from pmxcfs.tools.check.inventory import Inventory, is_on_undefined_storage

_STATE_KEYS: Final = ("lock", "parent", "protect", "running", "snap", "templ", "unused", "vmstate")
"""The beginnings of the keys that protect a guest, or keep track of its tasks and snapshots."""

_IDENTITY_KEYS: Final = ("meta", "smbios1", "vmgenid")
_KEYS_TIED_TO_DRIVES: Final = ("bios", "boot", "bootdisk")


class Place(NamedTuple):
    """A guest's view of the storages. ``storages`` is None if storage.cfg may have lost one."""

    node: str
    storages: AbstractSet[bytes] | None
    inventory: Inventory

    def has(self, volume: str) -> bool | None:
        """Whether a volume exists. A mistyped storage has none."""
        if self.storages is not None and is_on_undefined_storage(volume, self.storages):
            return False
        return self.inventory.has(self.node, volume)


def keys_to_take(
    path: bytes, tree: Configuration, in_backup: bytes, place: Place, *, checks_needs: bool
) -> set[str]:
    """Return the keys that the guest at a path could get back without its disks and snapshots.

    With ``checks_needs``, a key is left out if its old value refers to what the tree lacks.
    """
    current = tree.files.get(path, b"")
    repeated = {x for x, lines in guest_of(current).blocks[0].settings.items() if lines[1:]}
    has_lost_header = any(x != "description" and "." not in x for x in repeated)
    if not current.strip() or has_lost_header or is_same_guest(current, in_backup) is False:
        return set()
    keys = {*_differing_keys(current, in_backup, place)}
    if checks_needs:
        needs = {x: needs_of_guest(path, with_keys_of(b"", in_backup, [x])) for x in keys}
        keys = {key for key in keys if all(map(tree.provides, needs[key]))}
    result = with_keys_of(current, in_backup, keys)
    cut = current.rpartition(b"\n")[2]
    if cut and cut in {*result.split(b"\n")} - {*in_backup.split(b"\n")}:
        return set()  # half a line would stay, and then look whole
    # A file without any volume may be all that is left of another guest.
    return keys if guest_of(result).volumes else set()


def _differing_keys(current: bytes, in_backup: bytes, place: Place) -> list[str]:
    """Return the keys that differ from the backup's, unless they belong to disks or tasks."""
    now, then = guest_of(current), guest_of(in_backup)
    keys = []
    has_other_drives = False
    for key in changed_keys(current, in_backup):
        line, old = now.lines.get(key), then.lines.get(key)
        if key.startswith(_STATE_KEYS) or (key in _IDENTITY_KEYS and line):
            continue
        if old and old.is_disk and not line and _is_unnamed(old, now.volumes, place):
            return []  # the guest would stay without its disk, or get an outdated one
        if not any(each and each.is_disk for each in (line, old)) or (
            line and old and _may_take_drive(line, old, now.volumes, place)
        ):
            keys.append(key)
        elif not (line and old):
            has_other_drives = True
    return [key for key in keys if not (has_other_drives and key in _KEYS_TIED_TO_DRIVES)]


def _is_unnamed(old: Line, in_use: AbstractSet[str], place: Place) -> bool:
    """Whether a drive's volume may still exist, although the guest's file no longer names it."""
    return any(place.has(x) is not False and volume_name(x) not in in_use for x in old.volumes)


def _may_take_drive(line: Line, old: Line, in_use: AbstractSet[str], place: Place) -> bool:
    """Whether a drive has other options, or a missing volume in place of one that exists."""
    if line.source == old.source:
        return line.option("size") in ("", old.option("size"))
    is_missing = all(place.has(each) is False for each in line.volumes)
    return is_missing and bool(place.has(old.source)) and _is_unnamed(old, in_use, place)
