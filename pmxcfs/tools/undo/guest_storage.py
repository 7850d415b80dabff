"""Compares the disks and snapshots of two configurations of a guest.

An undo only writes configuration files. Whatever Proxmox VE has done to the storage stays, so an
old configuration may refer to volumes and snapshots that are gone or outdated.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from pmxcfs.tree.guest_config import DISK, settings_of

_DISK_LINE = re.compile(rb"^(" + DISK + rb") *(.*)", re.MULTILINE)
_SNAPSHOT = re.compile(rb"^\[(?!PENDING|pve:|special:)(.*)\]", re.MULTILINE)


class Disk(NamedTuple):
    """A disk in a guest's configuration. ``key`` is its option, such as ``scsi0``."""

    key: str
    volume: str
    size: str | None

    def __str__(self) -> str:
        """Format the disk for messages, as its configuration key and volume id."""
        return f"{self.key} ({self.volume})"

    @property
    def is_attached(self) -> bool:
        """Whether the disk is attached to the guest, i.e. not ``unusedN``."""
        return not self.key.startswith("unused")


class Storage(NamedTuple):
    """What one guest keeps on storage: the disks (by volume id) and snapshots in its config."""

    disks: dict[str, Disk]
    snapshots: list[str]

    @property
    def attached(self) -> set[str]:
        """The volume ids of the disks that are attached to the guest."""
        return {volume for volume, disk in self.disks.items() if disk.is_attached}


def storage_of(text: bytes) -> Storage:
    """Return the disks and snapshots that a guest's configuration lists. CD-ROMs don't count."""
    disks = {}
    for key, value in _DISK_LINE.findall(settings_of(text)):
        options = {}
        for option in value.decode(errors="replace").strip().split(","):
            name, has_name, setting = option.partition("=")
            options[name if has_name else "volume"] = setting if has_name else name
        volume = options.get("file") or options.get("volume")
        # A CD-ROM holds no data of the guest.
        if volume and options.get("media") != "cdrom":
            disks[volume] = Disk(key.decode().removesuffix(":"), volume, options.get("size"))
    return Storage(disks, [name.decode(errors="replace") for name in _SNAPSHOT.findall(text)])


def switches_volume(old: Storage, latest: Storage) -> bool:
    """Whether restoring a guest's ``old`` configuration would swap one disk volume for another."""
    return bool(old.attached - latest.attached) and bool(latest.attached - old.attached)


def differences(old: Storage, latest: Storage) -> Iterator[str]:
    """Yield a warning for each disk and snapshot that differs between two configurations."""
    for volume, disk in old.disks.items():
        now = latest.disks.get(volume)
        if now is None:
            yield (
                f"{disk} is not in the latest configuration; if the volume was deleted, undo does "
                "not bring it back"
            )
        elif disk.is_attached and not now.is_attached:
            yield (
                f"{disk} will be attached again, but lacks any data that the guest wrote after it "
                "was detached"
            )
        elif disk.size and now.size and disk.size != now.size:
            yield (
                f"{disk} will be listed with size {disk.size} again, but the volume's actual size "
                f"stays {now.size}"
            )
    for volume, disk in latest.disks.items():
        if volume not in old.disks:
            yield f"{disk} will be removed from the configuration; its data stays on the storage"
        elif disk.is_attached and not old.disks[volume].is_attached:
            yield f"{disk} will be detached again"
    for name in old.snapshots:
        if name not in latest.snapshots:
            yield (
                f"snapshot {name} was deleted: the configuration will list it again, but its data "
                "is gone"
            )
    for name in latest.snapshots:
        if name not in old.snapshots:
            yield (
                f"snapshot {name} will be removed from the configuration; its data stays on the "
                "storage"
            )


def destroyed(old: Storage) -> Iterator[str]:
    """Yield a warning for each disk and snapshot in the old configuration of a destroyed guest."""
    for disk in old.disks.values():
        yield f"{disk} is not restored if it was deleted with the guest"
    for name in old.snapshots:
        yield (
            f"snapshot {name} will be listed in the configuration again, but its data is not "
            "restored"
        )


def rolled_back(old: Storage) -> Iterator[str]:
    """Yield warnings that undo cannot reverse the snapshot rollback of a guest's disks.

    ``old`` lists the disks in the guest's configuration from before the rollback.
    """
    for disk in old.disks.values():
        if disk.is_attached:
            yield f"{disk} stays rolled back: data written after the snapshot is not restored"
