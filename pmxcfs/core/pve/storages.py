"""Says where a storage keeps its volumes.

Source: the ``options`` of each plugin below PVE::Storage.
"""

from collections.abc import Mapping
from typing import Final

from pmxcfs.core.pve.sections import Section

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
    b"nvmeof": "subsysnqn",
    b"pbs": "server datastore namespace",
    b"rbd": "monhost pool namespace",
    b"zfs": "portal target pool",
    b"zfspool": "pool",
}
"""The keys that identify the pool or the directory, for each of Proxmox's own storage types."""

_VOLUME_TYPES: Final = {b"images": (b"vm-vol", b"vm-state"), b"rootdir": (b"ct-vol",)}


def location_of(storage: Section) -> tuple[bytes, ...]:
    """Return a storage's type and the values that identify its pool; nothing if unknown."""
    keys = LOCATION.get(storage.type, "").split()
    values = [b",".join(storage.values(key)).rstrip(b"/") for key in keys]
    return (storage.type, *values) if any(values) else ()


def moved(old: Mapping[bytes, Section], new: Mapping[bytes, Section]) -> set[bytes]:
    """Return the storages that two versions of storage.cfg have in different places."""
    return {x for x in old.keys() & new.keys() if location_of(old[x]) != location_of(new[x])}


def overlap(one: Section | None, other: Section | None) -> bool:
    """Whether two storages show the same volumes on some node."""
    if one is None or other is None or not location_of(one):
        return False
    return (
        location_of(one) == location_of(other)
        and _intersect({*one.items("nodes")}, {*other.items("nodes")})
        and _intersect(content_of(one), content_of(other))
    )


def content_of(storage: Section) -> set[bytes]:
    """Return what a storage may hold, with ``images`` and ``rootdir`` as their volume types."""
    return {x for listed in storage.items("content") for x in _VOLUME_TYPES.get(listed, (listed,))}


def _intersect(first: set[bytes], second: set[bytes]) -> bool:
    """Whether two lists have an item in common. A missing list may mean any item."""
    return not first or not second or bool(first & second)
