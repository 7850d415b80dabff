"""Helpers to parse a guest's configuration file: its ``lock:`` line, disks and identity."""

import re
from typing import Final

DISK: Final = rb"(?:rootfs|(?:ide|sata|scsi|virtio|efidisk|tpmstate|unused|mp)\d+):"
"""The pattern of the configuration keys that define a disk."""

_IDENTITIES: Final = (
    re.compile(rb"^smbios1:.*\buuid=([\w-]+)", re.MULTILINE),
    re.compile(rb"^meta:.*\bctime=(\d+)", re.MULTILINE),
)
"""The settings that distinguish a guest from an earlier one with its VMID, most reliable first.

The name is not among them, because people recreate a guest under the same name.
"""

_LOCK: Final = re.compile(rb"^lock: *(?!suspended\b)(\S+)", re.MULTILINE)


def settings_of(text: bytes) -> bytes:
    """Return a guest's current settings: the lines before the first snapshot or other section."""
    return text.partition(b"\n[")[0]


def has_identity(text: bytes) -> bool:
    """Whether a guest has a UUID or a creation time. A container has neither."""
    return any(identities_of(text, b""))


def identities_of(one: bytes, other: bytes) -> tuple[bytes, bytes]:
    """Return the values that decide whether two configurations belong to the same guest.

    These are the UUIDs, or the creation times if neither has a UUID. A missing value is empty.
    """
    for setting in _IDENTITIES:
        first, second = setting.search(settings_of(one)), setting.search(settings_of(other))
        if first or second:
            return (first[1] if first else b"", second[1] if second else b"")
    return (b"", b"")


def lock_of(text: bytes) -> str | None:
    """Return the value of the ``lock:`` line in the guest configuration ``text``, such as "backup".

    Return None if there is no such line, or if the guest is only suspended.
    """
    found = _LOCK.search(settings_of(text))
    return None if found is None else found[1].decode(errors="replace")
