"""Says what a guest's configuration means: the guest's identity, and what it has on storages."""

import re
from collections.abc import Iterator
from enum import Enum, auto
from functools import cached_property, lru_cache
from typing import Final, NamedTuple

from pmxcfs.core.pve.guest_config import (
    BLANK,
    Block,
    Line,
    blocks_of,
    line_of,
    text_of,
    volume_name,
)
from pmxcfs.core.tree.guests import parse_guest_path

_MAC: Final = re.compile(r"=((?:\w\w:){5}\w\w)")
_HOST_PATH: Final = re.compile(r"(?:^|[\s,]|[a-z]=)/(?!dev/u?random)[a-z]")
_FILE_ON_STORAGE: Final = re.compile(r"[\w.-]+:(?:iso|snippets)/[^,]+")
_DEVICE: Final = re.compile(r"/|[\w.-]+:(\d+\.\d+\.\d+\.|lun\d)")
_UID: Final = re.compile(r"[a-z2-7]{20}")
_HAS_UID: Final = re.compile(rb"uid=(?<!uuid=)")
_PLAIN_SETTING: Final = re.compile(
    rb"(?:acpi|agent|balloon|cores|cpulimit|cpuunits|hostname|keyboard|memory|name|nameserver|numa"
    rb"|onboot|ostype|protection|searchdomain|sockets|startup|swap|tablet|tags|vcpus):[^:]*"
)
"""A line that names no volume, identity, lock or other object."""
_REGISTRATION: Final = ("rtime=", "uid=")
"""The members of ``meta`` that Proxmox VE adds when it gives a guest its ``uid``."""


class AssetKind(Enum):
    """What a guest's file records, although it exists outside /etc/pve."""

    VOLUME = auto()
    """A disk, a saved state, or a device or directory of the host that serves as a disk."""
    SNAPSHOT = auto()
    PENDING = auto()
    LOCK = auto()


class Asset(NamedTuple):
    """A volume, snapshot, pending change or lock.

    Attributes:
        name: the result of ``volume_name``, the snapshot's name, the pending key, or the lock.
        slot: a volume's key, a snapshot's time, or the pending value.
        section: the snapshot or other section that has the volume; empty for the main one.
    """

    kind: AssetKind
    name: str
    slot: str = ""
    section: str = ""

    def __str__(self) -> str:
        return f"snapshot {self.name}" if self.kind is AssetKind.SNAPSHOT else self.name


class Identity(NamedTuple):
    """What distinguishes a guest from an earlier one with its VMID. A missing value is empty.

    The name is no part of it, because people recreate a guest under the same name.
    """

    uid: str
    uuid: str
    creation_time: str
    mac_addresses: frozenset[str]

    @property
    def marks(self) -> set[str]:
        """What no two guests should have in common. A clone may keep the creation time."""
        marks = {f"MAC address {each}" for each in self.mac_addresses}
        return marks | {f"{x} {y}" for x, y in (("uid", self.uid), ("UUID", self.uuid)) if y}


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


class Guest:
    """A guest's file. Get it from ``guest_of``, so that each text is parsed once."""

    def __init__(self, text: bytes) -> None:
        self.blocks: Final = tuple(blocks_of(text))
        self.lines: Final = {x.key: x for x in self.blocks[0].lines if x.key != BLANK}
        """The lines of the main section by key. The last one with a key counts."""

    @property
    def settings(self) -> dict[str, str]:
        """The values in the main section by key."""
        return {key: line.value for key, line in self.lines.items()}

    @property
    def lock(self) -> str | None:
        """The lock that a task holds, such as "backup". A guest that is only suspended has none."""
        lock = self.lines["lock"].value if "lock" in self.lines else ""
        return None if lock in ("", "suspended") else lock

    @cached_property
    def identity(self) -> Identity:
        """The values that ``is_same_guest`` compares."""
        meta, smbios = (self.lines.get(key, Line(b"", key)) for key in ("meta", "smbios1"))
        uid = meta.option("uid")
        interfaces = (line.value for key, line in self.lines.items() if key.startswith("net"))
        addresses = frozenset(map(str.upper, _MAC.findall(",".join(interfaces))))
        uuid = smbios.option("uuid").lower()
        return Identity(uid if _UID.fullmatch(uid) else "", uuid, meta.option("ctime"), addresses)

    @cached_property
    def assets(self) -> frozenset[Asset]:
        """The assets in all sections."""
        return frozenset(asset for block in self.blocks for asset in _assets_in(block))

    @cached_property
    def volumes(self) -> frozenset[str]:
        """The names of the volumes in all sections."""
        return frozenset(each.name for each in self.assets if each.kind is AssetKind.VOLUME)

    @property
    def exclusive_volumes(self) -> set[str]:
        """The volumes that no other guest should have. Several may mount a host's directory."""
        return {x for x in self.volumes if x.startswith("/dev/") or not x.startswith("/")}

    @cached_property
    def marks(self) -> frozenset[str]:
        """What no other guest should have: these volumes, and the marks of its identity."""
        return frozenset(self.identity.marks | self.exclusive_volumes)

    @cached_property
    def disks(self) -> dict[str, Disk]:
        """The disks of the main section by volume ID. A CD-ROM holds no data of the guest."""
        drives = (x for x in self.lines.values() if x.is_disk and x.option("media") != "cdrom")
        return {
            x.source: Disk(x.key, x.source, x.option("size") or None) for x in drives if x.source
        }

    @property
    def snapshots(self) -> list[str]:
        """The names of its snapshots."""
        return [block.name for block in self.blocks if block.is_snapshot]

    @property
    def parent(self) -> str:
        """The snapshot from which its disks derive; nothing if the file has no such snapshot."""
        name = self.lines["parent"].value if "parent" in self.lines else ""
        return name if name in self.snapshots else ""

    @property
    def attached(self) -> set[str]:
        """The volume IDs of the disks that are attached."""
        return {volume for volume, disk in self.disks.items() if disk.is_attached}

    @property
    def files_on_storages(self) -> set[str]:
        """The volume IDs of its ISO images and snippets."""
        values = (line.value for key, line in self.lines.items() if key != "description")
        return {volume for value in values for volume in _FILE_ON_STORAGE.findall(value)}

    @property
    def bridges(self) -> set[bytes]:
        """The bridges and VNets to which its network interfaces are connected."""
        interfaces = (line for key, line in self.lines.items() if key.startswith("net"))
        return {bridge.encode() for line in interfaces if (bridge := line.option("bridge"))}

    @property
    def devices(self) -> list[str]:
        """The settings with which it depends on its host, such as ``hostpci0`` or a host's path."""
        return [key for key, line in self.lines.items() if _uses_host(line)]


def _uses_host(line: Line) -> bool:
    """A path can be in any setting, also in one that is newer than this code."""
    if line.is_device:
        return line.option("", "host") != "spice"
    if line.is_disk:  # ``disks`` has the others
        return line.option("media") == "cdrom" and line.source.startswith(("/", "cdrom"))
    if line.key in ("description", "env", "entrypoint") or line.key.startswith("lxc.environment"):
        return False
    return line.key in ("args", "ivshmem", "hostusb") or bool(_HOST_PATH.search(line.value))


guest_at: Final = lru_cache(maxsize=2**16)(parse_guest_path)
"""Parses each path once. A plan goes through all paths of a tree dozens of times."""


@lru_cache(maxsize=2**16)
def guest_of(text: bytes) -> Guest:
    """Return the meaning of a guest's file."""
    return Guest(text)


def is_same_guest(one: bytes, other: bytes) -> bool | None:
    """Whether two files describe the same guest; None if they have no mark to compare.

    The most reliable mark that both have decides. A guest gets its ``uid`` late, and an older node
    drops it. A container has only MAC addresses besides.
    """
    first, second = guest_of(one).identity, guest_of(other).identity
    if first.uid and second.uid:
        return first.uid == second.uid
    if first.uuid and second.uuid:
        shorter, longer = sorted((first.uuid, second.uuid), key=len)
        return shorter == longer or ("-" in shorter and longer.startswith(shorter))  # it is cut off
    if first.creation_time and second.creation_time and not (first.uuid or second.uuid):
        return first.creation_time == second.creation_time
    if first.mac_addresses and second.mac_addresses:
        return not first.mac_addresses.isdisjoint(second.mac_addresses)
    return None


@lru_cache(maxsize=2**16)
def differ_only_plainly(one: bytes, other: bytes) -> bool:
    """Whether two files only differ in main settings such as ``memory``, which refer to nothing.

    Most mass edits are of this kind, and this is much faster than parsing both files.
    """

    def essence(text: bytes) -> tuple[list[bytes], bytes]:
        main, _, sections = (b"\n" + text).partition(b"\n[")
        return [line for line in main.split(b"\n") if not _is_plain(line)], sections

    return bool(one.strip() and other.strip()) and essence(one) == essence(other)


@lru_cache(maxsize=2**16)
def _is_plain(line: bytes) -> bool:
    return _PLAIN_SETTING.fullmatch(line) is not None


def _assets_in(block: Block) -> Iterator[Asset]:
    if block.is_snapshot:
        yield Asset(AssetKind.SNAPSHOT, block.name, block.value("snaptime"))
    for line in block.lines:
        if block.is_pending and line.key != BLANK:
            yield Asset(AssetKind.PENDING, line.key, line.value)
        if line.key == "lock" and line.value and not block.name:
            yield Asset(AssetKind.LOCK, line.value)
        volumes = line.volumes
        if "/" in line.value and line.is_disk and line.option("media") != "cdrom":
            volumes = [line.source] if line.source.startswith("/") else volumes
        for volume in volumes:
            slot = "unused" if line.key.startswith("unused") else line.key
            yield Asset(AssetKind.VOLUME, volume_name(volume), slot, block.name)


def uid_of(text: bytes) -> bytes:
    """Return the random id that newer versions of Proxmox VE give each guest; empty if none."""
    return guest_of(text).identity.uid.encode() if _HAS_UID.search(text) else b""


def with_uid_of(now: bytes, old: bytes) -> bytes:
    """Return an old configuration with the ``uid`` that the guest has been given since."""
    if not uid_of(now) or uid_of(old) or not old.strip() or _may_be_another_guest(now, old):
        return old
    main, *others = guest_of(old).blocks
    meta = guest_of(now).lines["meta"]
    members = [x for x in main.value("meta").split(",") if x and not x.startswith(_REGISTRATION)]
    members += (x for x in meta.value.split(",") if x.startswith(_REGISTRATION))
    line = line_of(f"meta: {','.join(members)}\n".encode())
    return text_of([main.with_setting("meta", [line]), *others])


def _may_be_another_guest(one: bytes, other: bytes) -> bool:
    """Without a mark to compare, files that name entirely different volumes may be two guests."""
    if (is_same := is_same_guest(one, other)) is not None:
        return not is_same
    first, second = guest_of(one).volumes, guest_of(other).volumes
    return bool(first and second) and first.isdisjoint(second)


def lock_of(text: bytes) -> str | None:
    """Return ``Guest.lock``. Most files need not be parsed for that."""
    return guest_of(text).lock if b"lock:" in text else None


def without_backup_lock(text: bytes) -> bytes:
    """Return an old configuration without the lock of a backup job, which has long ended."""
    return re.sub(rb"(?m)^lock: *backup\n", b"", text)


def size_bytes(size: str) -> int:
    """Convert a disk's size, such as ``8G``; 0 if it is malformed."""
    found = re.fullmatch(r"(\d{1,18}(?:\.\d{1,18})?)([KMGT]?)", size)
    return int(float(found[1]) * 1024 ** " KMGT".index(found[2] or " ")) if found else 0


def is_device(volume: str) -> bool:
    """Whether it is a path of the host or an iSCSI LUN. Neither belongs to one guest."""
    return _DEVICE.match(volume) is not None


def is_replicable(disk: Disk, text: bytes) -> bool:
    """Whether a guest's configuration lets replication include one of its disks."""
    return guest_of(text).lines[disk.key].option("replicate") not in ("0", "no", "off", "false")
