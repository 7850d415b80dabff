"""Helpers to parse a guest's configuration file: its ``lock:`` line, disks and SMBIOS UUID."""

import re
from typing import Final

DISK: Final = rb"(?:rootfs|(?:ide|sata|scsi|virtio|efidisk|tpmstate|unused|mp)\d+):"
"""The pattern of the configuration keys that define a disk."""

UUID: Final = re.compile(rb"^smbios1:.*\buuid=([\w-]+)", re.MULTILINE)

_LOCK: Final = re.compile(rb"^lock: *(?!suspended\b)(\S+)", re.MULTILINE)


def settings_of(text: bytes) -> bytes:
    """Return a guest's current settings: the lines before the first snapshot or other section."""
    return text.partition(b"\n[")[0]


def lock_of(text: bytes) -> str | None:
    """Return the value of the ``lock:`` line in the guest configuration ``text``, such as "backup".

    Return None if there is no such line, or if the guest is only suspended.
    """
    found = _LOCK.search(settings_of(text))
    return None if found is None else found[1].decode(errors="replace")
