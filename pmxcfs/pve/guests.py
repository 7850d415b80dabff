"""Parses a guest's configuration: its identity, lock, disks and devices."""

import re
from typing import Final, NamedTuple

DISK: Final = rb"(?:rootfs|(?:ide|sata|scsi|virtio|efidisk|tpmstate|unused|mp)\d+):"
"""The pattern of the configuration keys that define a disk."""

_IDENTITIES: Final = (
    re.compile(rb"^smbios1:.*\buuid=([\w-]+)", re.MULTILINE),
    re.compile(rb"^meta:.*\bctime=(\d+)", re.MULTILINE),
)
"""The settings that distinguish a guest from an earlier one with its VMID, most reliable first.

The name is not among them, because people recreate a guest under the same name.
"""

_DISK_LINE: Final = re.compile(rb"^(" + DISK + rb") *(.*)", re.MULTILINE)
_SNAPSHOT: Final = re.compile(rb"^\[(?!PENDING|pve:|special:)(.*)\]", re.MULTILINE)
_DEVICE: Final = re.compile(rb"(?m)^((?:hostpci|usb|dev|virtiofs)\d+):(?! *(?:host=)?spice)")
_MAC_ADDRESS: Final = re.compile(rb"^net\d+:.*=((?:\w\w:){5}\w\w)", re.MULTILINE)
_META: Final = re.compile(rb"^meta:.+", re.MULTILINE)
_LOCK: Final = re.compile(rb"^lock: *(?!suspended\b)(\S+)", re.MULTILINE)


def settings_of(text: bytes) -> bytes:
    """Return a guest's current settings: the lines before the first snapshot or other section."""
    return text.partition(b"\n[")[0]


def uid_of(text: bytes) -> bytes:
    """Return the random id that newer versions of Proxmox VE give each guest; empty if none."""
    last = b"".join(_META.findall(settings_of(text))[-1:])
    found = re.search(rb"[:,\s]uid=([a-z2-7]{20})(?![^,\s])", last)
    return found[1] if found else b""


def with_uid_of(now: bytes, old: bytes) -> bytes:
    """Return an old configuration with the ``uid`` that the guest has been given since."""
    if not uid_of(now) or uid_of(old) or are_different(now, old):
        return old
    meta = _META.findall(settings_of(now))[-1]
    settings = settings_of(old).rstrip(b"\n")
    changed, count = _META.subn(lambda _: meta, settings)
    return (changed if count else settings + b"\n" + meta) + old[len(settings) :]


def creation_time_of(text: bytes) -> bytes:
    """Return the time in a VM's ``meta`` line; empty if it has none."""
    found = _IDENTITIES[1].search(settings_of(text))
    return found[1] if found else b""


def has_identity(text: bytes) -> bool:
    """Whether a guest has a ``uid``, a UUID or a creation time. An older container has none."""
    return any(identities_of(text, text))


def are_different(one: bytes, other: bytes) -> bool:
    """Whether two configurations show different guests. One that has lost its lines shows none."""
    first, second = identities_of(one, other)
    if first and second:
        return first != second
    ours, theirs = mac_addresses_of(one), mac_addresses_of(other)
    return bool(ours and theirs) and ours.isdisjoint(theirs)


def mac_addresses_of(text: bytes) -> set[bytes]:
    """Return the addresses of a guest's network interfaces."""
    return set(_MAC_ADDRESS.findall(settings_of(text)))


def identity_marks(text: bytes) -> set[str]:
    """Return what no two guests should have in common: the uid, the UUID and the MAC addresses."""
    marks = {b"MAC address " + each.upper() for each in mac_addresses_of(text)}
    if uid := uid_of(text):
        marks.add(b"uid " + uid)
    if uuid := _IDENTITIES[0].search(settings_of(text)):
        marks.add(b"UUID " + uuid[1])
    return {each.decode() for each in marks}


def bridges_of(text: bytes) -> set[bytes]:
    """Return the bridges and VNets to which a guest's network interfaces are connected."""
    return set(re.findall(rb"(?m)^net\d+:.*\bbridge=([\w.-]+)", settings_of(text)))


def devices_of(text: bytes) -> list[str]:
    """Return the settings with which a guest uses its host's hardware, such as ``hostpci0``."""
    return [each.decode() for each in _DEVICE.findall(settings_of(text))]


def storages_of(text: bytes) -> set[bytes]:
    """Return the storages that a guest needs, also for CD-ROMs, snippets and a saved state."""
    values = b",".join(value for _, value in _DISK_LINE.findall(settings_of(text)))
    others = re.findall(rb"(?m)^(?:cicustom|hookscript|vmstate): *(.*)", settings_of(text))
    volume = rb"(?:^|,)(?:(?:file|volume|user|meta|network|vendor)=)?([\w.-]+):"
    return set(re.findall(volume, b",".join([values, *others])))


def identities_of(one: bytes, other: bytes) -> tuple[bytes, bytes]:
    """Return the values that decide whether two configurations belong to the same guest.

    The ``uid`` decides if both have one: a guest gets it late, and an older node drops it. Next are
    the UUIDs, or the creation times if neither has a UUID. A missing value is empty.
    """
    if all(uids := (uid_of(one), uid_of(other))):
        return uids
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


def without_backup_lock(text: bytes) -> bytes:
    """Return an old configuration without the lock of a backup job, which has long ended."""
    return re.sub(rb"(?m)^lock: *backup\n", b"", text)


class Disk(NamedTuple):
    """A disk in a guest's configuration. ``key`` is its option, such as ``scsi0``."""

    key: str
    volume: str
    size: str | None

    def __str__(self) -> str:
        """Format the disk for messages, as its configuration key and volume id."""
        return f"{self.key} ({self.volume})"

    @property
    def storage(self) -> bytes:
        """The name of the storage that has the volume."""
        return self.volume.partition(":")[0].encode()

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


def size_bytes(size: str) -> int:
    """Convert a disk's size, such as ``8G``; 0 if it is malformed."""
    found = re.fullmatch(r"(\d{1,18}(?:\.\d{1,18})?)([KMGT]?)", size)
    return int(float(found[1]) * 1024 ** " KMGT".index(found[2] or " ")) if found else 0


def size_of(count_bytes: int) -> str:
    """Return a disk's size as Proxmox VE writes it, in the largest unit that divides it."""
    for power, unit in ((4, "T"), (3, "G"), (2, "M"), (1, "K")):
        if count_bytes % 1024**power == 0:
            return f"{count_bytes // 1024**power}{unit}"
    return str(count_bytes)


def switches_volume(old: Storage, latest: Storage) -> bool:
    """Whether restoring a guest's ``old`` configuration would swap one disk volume for another."""
    return bool(old.attached - latest.attached) and bool(latest.attached - old.attached)


def is_replicable(disk: Disk, text: bytes) -> bool:
    """Whether a guest's configuration lets replication include one of its disks."""
    excluded = rb"(?m)^%b:.*\breplicate=(0|no|off|false)\b" % disk.key.encode()
    return not re.search(excluded, settings_of(text))
