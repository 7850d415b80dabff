"""Says where a storage keeps its volumes, and whether a guest can use it.

Source: the ``options`` of each plugin below PVE::Storage.
"""

from collections.abc import Mapping
from functools import cache
from typing import Final

from pmxcfs.pve.guests import storage_of, storages_of
from pmxcfs.pve.references import is_disabled, is_offered
from pmxcfs.pve.sections import Section

LOCATION: Final = {
    b"btrfs": "path",
    b"cephfs": "monhost fs-name subdir",
    b"cifs": "server share subdir",
    b"dir": "path",
    b"esxi": "server",
    b"glusterfs": "server volume",
    b"iscsi": "portal target",
    b"iscsidirect": "portal target",
    b"lvm": "vgname",
    b"lvmthin": "vgname thinpool",
    b"nfs": "server export",
    b"pbs": "server datastore namespace",
    b"rbd": "monhost pool namespace",
    b"zfs": "portal target pool",
    b"zfspool": "pool",
}
"""The keys that identify the pool or the directory, for each of Proxmox's own storage types."""

REQUIRED: Final = (
    "datastore export iscsiprovider path pool portal server share target thinpool vgname"
)
"""Proxmox VE skips a storage that lacks one of these keys, if its type has it."""

_GUEST_CONTENT: Final = {b"images", b"rootdir"}


def needed_by(guest: bytes) -> frozenset[bytes]:
    """Return the storages that a guest needs to start."""
    return _needed(guest)[0]


def unavailable(storages: Mapping[bytes, Section], guest: bytes, node: bytes) -> set[bytes]:
    """Return the storages that a guest needs, and that storage.cfg does not offer it on a node."""
    names, with_disks = _needed(guest)
    defined = names & storages.keys()
    absent = {name for name in names if not is_offered(storages, name, node)}
    disabled = {name for name in defined if is_disabled(storages[name])}
    unfit = {name for name in defined & with_disks if not holds_guests(storages[name])}
    return absent | disabled | unfit


def holds_guests(storage: Section) -> bool:
    """Whether a storage may contain the volumes of guests."""
    content = {*storage.items("content")}
    return bool(content & _GUEST_CONTENT) if content else storage.type != b"pbs"


def missing_keys(storage: Section) -> list[str]:
    """Return the keys of a storage's location without which Proxmox VE skips it."""
    if storage.type == b"rbd":  # its pool has a default
        return []
    keys = LOCATION.get(storage.type, "").split()
    return [key for key in keys if key in REQUIRED.split() and not storage.values(key)]


def location_of(storage: Section) -> tuple[bytes, ...]:
    """Return a storage's type and the values that identify its pool; nothing if unknown."""
    keys = LOCATION.get(storage.type, "").split()
    values = [b",".join(storage.values(key)).rstrip(b"/") for key in keys]
    return (storage.type, *values) if any(values) else ()


def is_same_location(one: Section | None, other: Section | None) -> bool:
    """Whether two definitions are known to mean the same pool or directory."""
    if one is None or other is None or not location_of(one):
        return False
    return location_of(one) == location_of(other)


def moved(old: Mapping[bytes, Section], new: Mapping[bytes, Section]) -> set[bytes]:
    """Return the storages that two versions of storage.cfg have in different places."""
    return {x for x in old.keys() & new.keys() if location_of(old[x]) != location_of(new[x])}


def overlap(one: Section | None, other: Section | None) -> bool:
    """Whether two storages show the same volumes on some node."""
    if one is None or other is None or not is_same_location(one, other):
        return False
    return _intersect(one, other, "nodes") and _intersect(one, other, "content")


@cache
def _needed(guest: bytes) -> tuple[frozenset[bytes], frozenset[bytes]]:
    """Return the storages that a guest needs, and those of them that have its attached disks."""
    disks = storage_of(guest).disks.values()
    with_disks = frozenset(disk.storage for disk in disks if disk.is_attached)
    only_unused = {disk.storage for disk in disks} - with_disks
    return frozenset(storages_of(guest) - only_unused), with_disks


def _intersect(one: Section, other: Section, key: str) -> bool:
    """Whether two lists have an item in common. A missing list may mean any item."""
    first, second = ({*each.items(key)} for each in (one, other))
    return not first or not second or bool(first & second)
