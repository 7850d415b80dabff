"""Parses all sections of a guest's file, and keeps every byte.

datacenter.cfg and a node's ``config`` have the same format, with only the main section.

Source: ``parse_vm_config`` in PVE::QemuServer, and ``parse_pct_config`` in PVE::LXC::Config.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

DISK: Final = rb"(?:rootfs|(?:ide|sata|scsi|virtio|efidisk|tpmstate|unused|mp)\d+):"
"""The pattern of the configuration keys that define a disk."""

BLANK: Final = " "
"""The key of an empty line."""

INVALID: Final = "?"
"""The key of a line that Proxmox VE cannot parse, and drops at its next write."""

_HEADER: Final = re.compile(rb"\[([^\]\n]*)\]\s*")
_SETTING: Final = re.compile(rb"([a-z][\w-]*):(.*)|(lxc\.[\w.-]+)(?::|\s*=)(.*)", re.DOTALL)
_DISK_KEY: Final = re.compile(DISK.decode().removesuffix(":"))
_VOLUME: Final = re.compile(r"[\w.-]+:\S+")


class Line(NamedTuple):
    """A line with its newline. A comment has the key ``description``, as in Proxmox VE."""

    text: bytes
    key: str
    value: str = ""

    @property
    def name(self) -> str:
        """The key, or the first word of a line that has none."""
        word = re.search(rb"[\w.-]{1,40}", self.text)
        return word[0].decode() if self.key == INVALID and word else self.key

    @property
    def is_disk(self) -> bool:
        """Whether the line defines a disk, a mount point or a CD-ROM drive."""
        return bool(_DISK_KEY.fullmatch(self.key))

    @property
    def is_device(self) -> bool:
        """Whether the line passes a device or a directory of the host to the guest."""
        return self.key.rstrip("0123456789") in ("hostpci", "usb", "dev", "virtiofs")

    @property
    def source(self) -> str:
        """The volume ID or the path in a disk's line."""
        return self.option("", "file", "volume")

    def option(self, *names: str) -> str:
        """Return a member of a list like ``a,size=8G``. The empty name stands for ``a``."""
        for option in self.value.split(","):
            name, has_name, value = option.partition("=")
            if (name if has_name else "") in names:
                return value if has_name else name
        return ""

    @property
    def volumes(self) -> list[str]:
        """The volumes in this line that hold the guest's data. An ISO image is none of them."""
        if self.key in ("vmstate", "fleecing-images"):
            candidates = self.value.split(",")
        elif self.is_disk and ("media=cdrom" not in self.value or "cloudinit" in self.source):
            candidates = [self.source]
        else:
            candidates = []
        return [each for each in candidates if _VOLUME.fullmatch(each)]


class Block(NamedTuple):
    """A section of the file. The main section has no name and no header."""

    name: str
    header: bytes
    lines: tuple[Line, ...]

    @property
    def is_pending(self) -> bool:
        """Whether it has the changes that wait for the guest's next start."""
        return self.name.lower() in ("pending", "pve:pending")

    @property
    def is_snapshot(self) -> bool:
        """Whether it is neither the main section, nor pending changes, nor a special section."""
        return bool(self.name) and not self.is_pending and ":" not in self.name

    @property
    def settings(self) -> dict[str, list[Line]]:
        """The valid lines by key. Descriptions and raw LXC keys can have several lines."""
        found: dict[str, list[Line]] = {}
        for line in self.lines:
            if line.key not in (BLANK, INVALID):
                found.setdefault(line.key, []).append(line)
        return found

    def value(self, key: str) -> str:
        """Return a setting's value, or an empty string. The last line counts."""
        return next((line.value for line in reversed(self.lines) if line.key == key), "")

    def with_setting(self, key: str, lines: Iterable[Line]) -> "Block":
        """Return the section with these lines in place of a key's present ones, if it has any."""
        new = [each._replace(text=each.text.removesuffix(b"\n") + b"\n") for each in lines]
        others = [each for each in self.lines if each.key != key]
        places = (at for at, each in enumerate(self.lines) if each.key == key)
        place = next(places, None)
        if place is None:
            place = _sorted_place(others, key)
        return self._replace(lines=(*others[:place], *new, *others[place:]))


def blocks_of(text: bytes) -> list[Block]:
    """Split a file into its sections. The first is always the main section."""
    blocks: list[tuple[str, bytes, list[Line]]] = [("", b"", [])]
    for raw in re.findall(rb".*\n|.+", text):
        if raw[:1] == b"[" and (header := _HEADER.fullmatch(raw)):
            blocks.append((header[1].decode(errors="replace"), raw, []))
        else:
            blocks[-1][2].append(line_of(raw))
    return [Block(name, header, tuple(lines)) for name, header, lines in blocks]


@lru_cache(maxsize=2**16)  # most lines are the same in many guests, and in their versions
def line_of(text: bytes) -> Line:
    """Parse a line that is not a section header."""
    if not text.strip():
        return Line(text, BLANK)
    if text.startswith(b"#"):
        return Line(text, "description", text[1:].strip().decode(errors="replace"))
    setting = _SETTING.fullmatch(text)
    if setting is None:
        return Line(text, INVALID)
    key = setting[1] or setting[3]
    value = (setting[2] or setting[4] or b"").strip()
    return Line(text, key.decode(), value.decode(errors="replace"))


def text_of(blocks: Iterable[Block]) -> bytes:
    """Return the file with these sections, which may come from several files."""
    parts = [x for block in blocks for x in (block.header, *(each.text for each in block.lines))]
    parts = [each for each in parts if each]
    ended = [each.removesuffix(b"\n") + b"\n" for each in parts[:-1]]
    return b"".join([*ended, *parts[-1:]])


def volume_name(volume: str) -> str:
    """Return a volume ID without the base image of a linked clone, which a listing may lack."""
    if "base" not in volume:
        return volume
    return re.sub(r":(?:\d+/)?base(?:vol)?-\d+-[^/]*/", ":", volume, count=1)


def _sorted_place(lines: list[Line], key: str) -> int:
    """Return where Proxmox VE would write a key: the description first, the others sorted."""
    if key == "description":
        return 0
    place = 0
    for at, line in enumerate(lines, 1):
        if line.key == "description" or (line.key != BLANK and line.key < key):
            place = at
    return place
