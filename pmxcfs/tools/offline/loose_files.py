"""Finds the place in /etc/pve of files that a script has saved in a layout of its own.

A guest is recognised by its name and its content, and any other file by the end of its path. What
is not recognised gets no place: it may be a file of the host, such as ``interfaces``.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Final

from pmxcfs.core.pve.files import TABLE, Role, kind_of

GUEST_NAME: Final = re.compile(
    rb"(?i)(?:(?:vm|ct|qm|pct|qemu|lxc)[-_]?)?([1-9][0-9]{2,8})(?:[-_.].*)?\.(?:conf|cfg|txt)\b.*"
)
_GUEST_SETTING: Final = re.compile(
    rb"(?m)^(?:\xef\xbb\xbf)?(?:cores|memory|ostype|rootfs|smbios1):"
)
_CONTAINER_SETTING: Final = re.compile(rb"(?m)^(?:rootfs|hostname):")
_FIREWALL_NAME: Final = re.compile(rb"(?:cluster|[1-9][0-9]{2,8})\.fw")
_FIXED_PATHS: Final = [x.encode() for kind in TABLE for x in kind.paths.split() if "*" not in x]


def may_be_guest(path: bytes) -> bool:
    """Whether a file is named like the copy of a guest, such as ``100.conf`` or ``vm-100.txt``."""
    return GUEST_NAME.fullmatch(path[-300:].rpartition(b"/")[2]) is not None


def place_of_guest(path: bytes, content: bytes) -> bytes | None:
    """Return ``qemu-server/VMID.conf`` or ``lxc/VMID.conf`` for the copy of a guest."""
    name = GUEST_NAME.fullmatch(path.rpartition(b"/")[2])
    if name is None or not _GUEST_SETTING.search(content):
        return None
    directory = b"lxc" if _CONTAINER_SETTING.search(content) else b"qemu-server"
    return b"%b/%b.conf" % (directory, name[1])


def copies_by_place(
    files: Collection[bytes], guests: Mapping[bytes, bytes], roots: Collection[bytes]
) -> dict[bytes, list[bytes]]:
    """Return the files that belong at each place. One with the place's own name beats the others.

    Args:
        files: the paths of all files in the backup.
        guests: the place of those that are guests.
        roots: the directories that have a file such as storage.cfg.
    """
    copies = defaultdict(list)
    for path in files:
        if place := guests.get(path) or _place_of(path, roots):
            copies[place].append(path)
    return {
        place: [x for x in paths if _name(x) == _name(place)] or paths
        for place, paths in copies.items()
    }


def _place_of(path: bytes, roots: Collection[bytes]) -> bytes | None:
    """The host has a vzdump.conf and Ceph's keyrings too, so such a name alone is not enough."""
    names = path.split(b"/")
    for depth in (3, 2):
        ending = b"/".join(names[-depth:])
        is_hosts = ending.startswith(b"ceph/") and b"/".join(names[:-depth]) not in roots
        if len(names) >= depth and kind_of(ending).module and not is_hosts:
            return ending
    name = names[-1]
    if _FIREWALL_NAME.fullmatch(name):
        return b"firewall/" + name
    is_in_root = b"/".join(names[:-1]) in roots
    if name in _FIXED_PATHS and (name.endswith(b".cfg") or is_in_root):
        return name
    places = [x for x in _FIXED_PATHS if _name(x) == name and kind_of(x).role is Role.SETTING]
    if len(places) == 1 and is_in_root:
        return places[0]
    if re.fullmatch(rb"(?:.*/)?(?:qemu-server|lxc)/[1-9][0-9]{2,8}\.conf", path, re.DOTALL):
        return b"/".join(names[-2:])
    return None


def _name(path: bytes) -> bytes:
    return path.rpartition(b"/")[2]
