"""Reads a guest's identity and lock from its configuration."""

import re
from typing import Final

from pmxcfs.merge.files import File
from pmxcfs.merge.text import changed_lines
from pmxcfs.pve.guest_config import DISK
from pmxcfs.pve.guests import has_identity, identities_of, lock_of, mac_addresses_of

_HOST_SPECIFIC: Final = re.compile(DISK + rb"|(hostpci|usb|dev)\d+:|\[")
"""Matches configuration lines that tie a guest to its node: disks, devices and snapshots."""


def is_locked(file: File | None) -> bool:
    """Whether a file is a guest's configuration that a task, such as a backup, has locked."""
    return file is not None and file.guest is not None and bool(lock_of(file.content))


def is_same_guest(one: File | None, other: File | None) -> bool:
    """Whether two configurations belong to the same guest, rather than merely sharing a VMID."""
    if one is None or other is None or one.guest is None or other.guest is None:
        return False
    if (one.guest.vmid, one.guest.kind) != (other.guest.vmid, other.guest.kind):
        return False
    identity, other_identity = identities_of(one.content, other.content)
    if identity or other_identity:
        return identity == other_identity
    macs, others = mac_addresses_of(one.content), mac_addresses_of(other.content)
    return not macs.isdisjoint(others) or one.content == other.content


def is_recreated(old: File, new: File) -> bool:
    """Whether a VMID has certainly passed to another guest: its identity differs."""
    return has_identity(old.content) and not is_same_guest(old, new)


def is_node_independent(old: File, new: File) -> bool:
    """Whether a configuration change touches none of the guest's disks, devices or snapshots.

    Only such a change can be merged if the other side of the partition has migrated the guest.
    """
    lines = changed_lines(old.content, new.content)
    return not any(_HOST_SPECIFIC.match(line, 1) for line in lines)
