"""Lists the plain settings of VMs and containers, and takes them from an older configuration.

A plain setting describes nothing on a storage, and is not part of the guest's identity. Only the
keys that are listed here count as plain, so a key of a newer Proxmox VE is never changed.

Source: ``$confdesc`` in PVE::QemuServer 9.2 and in PVE::LXC::Config 6.1.
"""

import re
from collections.abc import Callable
from functools import cache
from typing import Final

from pmxcfs.pve.guest_config import Block, Line, blocks_of, text_of

PLAIN: Final = (
    "acpi affinity agent allow-ksm args audioN autostart balloon bios boot bootdisk cicustom "
    "citype ciupgrade ciuser cmode console cores cpu cpulimit cpuunits debug description "
    "entrypoint features freeze hookscript hostname hotplug hugepages ipconfigN ivshmem "
    "keephugepages keyboard kvm localtime machine memory migrate_downtime migrate_speed name "
    "nameserver netN numa numaN onboot protection reboot rngN scsihw searchdomain shares smp "
    "sockets spice_enhancements startdate startup swap tablet tags tdf timezone tty vcpus vga "
    "vmstatestorage watchdog"
)
"""The plain settings. ``N`` stands for a number."""

PLAIN_IN_VM: Final = "ostype"
"""In a container, this key describes the root file system."""

HOST_DEVICES: Final = "devN hostpciN parallelN serialN usbN virtiofsN"
"""These are only plain on the node for which they were written."""

MANAGED: Final = (
    "lock parent running-nets-host-mtu runningcpu runningmachine snaptime template vmgenid vmstate"
)
"""Besides the disks, Proxmox VE changes these keys when it changes something on a storage."""

OTHER_KNOWN: Final = (
    "amd-sev arch cdrom cipassword delete env intel-tdx meta smbios1 snapstate sshkeys unprivileged"
)

_CHANGING_IN_SNAPSHOT: Final = "description parent snapstate"

DISK_OPTIONS: Final = (
    "acl aio backup cache detect_zeroes discard efitype file format idmap iothread keepattrs media "
    "model mountoptions mp ms-cert pre-enrolled-keys product queues quota replicate rerror ro "
    "scsiblock serial shared size snapshot ssd vendor version volume werror wwn"
)
"""The options of disks and mount points, besides the limits of their throughput."""


def is_listed(key: str, keys: str) -> bool:
    """Whether a key is in a list such as ``PLAIN``."""
    return not _as_set(keys).isdisjoint((key, re.sub(r"\d+$", "N", key)))


def is_plain(key: str) -> bool:
    """Whether a key is a plain setting of some guests."""
    return is_listed(key, f"{PLAIN} {PLAIN_IN_VM} {HOST_DEVICES}")


def is_known(line: Line) -> bool:
    """Whether a line's key is in the schema of VMs or of containers."""
    keys = f"{PLAIN} {PLAIN_IN_VM} {HOST_DEVICES} {MANAGED} {OTHER_KNOWN}"
    return line.is_disk or line.key.startswith("lxc.") or is_listed(line.key, keys)


def has_unknown_option(disk: Line) -> bool:
    """Whether a disk's line has an option that the schemas lack, so that Proxmox VE may drop it."""
    names = (each.partition("=")[0] for each in disk.value.split(",") if "=" in each)
    return not all(is_listed(x, DISK_OPTIONS) or re.match("m?bps|iops", x) for x in names)


def with_plain_settings(
    newest: bytes, old: bytes, *, is_vm: bool, is_on_same_node: bool = True
) -> bytes:
    """Return a guest's newest configuration with the plain settings of an old one."""
    keys = [PLAIN]
    if is_vm:
        keys.append(PLAIN_IN_VM)
    if is_on_same_node:
        keys.append(HOST_DEVICES)
    plain = " ".join(keys)
    tied = _tied_to_disks(blocks_of(newest)[0], blocks_of(old)[0])
    return with_settings(newest, old, lambda key: is_listed(key, plain) and key not in tied)


def with_settings(newest: bytes, old: bytes, goes_back: Callable[[str], bool]) -> bytes:
    """Return a file in whose main section some keys are as in an old file, or absent like there."""
    main, *others = blocks_of(newest)
    old_settings = blocks_of(old)[0].settings
    for key in changed_keys(newest, old):
        if goes_back(key):
            main = main.with_setting(key, old_settings.get(key, []))
    result = text_of([main, *others])
    if result != newest and not changed_keys(result, old) and _is_reordered(result, old):
        return old
    return result


def with_sections_unedited(text: bytes, older: bytes, *, includes_pending: bool) -> bytes:
    """Revert plain settings and lost lines in the snapshots that an older version has too.

    Proxmox VE never changes them, so an edit of the whole file has hit them by accident. A line
    with a volume is not among them, since it may have been removed together with that volume.
    """
    old_blocks = {(x.name, x.value("snaptime")): x for x in blocks_of(older)}
    blocks = blocks_of(text)
    for at, block in enumerate(blocks):
        old = old_blocks.get((block.name, block.value("snaptime")))
        is_same_snapshot = block.is_snapshot and block.value("snaptime")
        if old is None or not (is_same_snapshot or (block.is_pending and includes_pending)):
            continue
        values, old_values = _values(block), _values(old)
        present = {line.name for line in block.lines}
        for key in sorted(values.keys() | old_values.keys()):
            is_edited = values.get(key) != old_values.get(key) and is_plain(key)
            is_lost = key not in present and not any(x.volumes for x in old.settings[key])
            if (is_edited or is_lost) and not is_listed(key, _CHANGING_IN_SNAPSHOT):
                blocks[at] = blocks[at].with_setting(key, old.settings.get(key, []))
    return text_of(blocks)


def overridden_keys(text: bytes, old: bytes) -> list[str]:
    """Return the plain settings that pending changes will make differ from the old file's."""
    pending, old_pending = (_pending_changes(each) for each in (text, old))
    old_main = blocks_of(old)[0]
    return sorted(
        key
        for key, value in pending.items()
        if is_plain(key) and value != old_pending.get(key, old_main.value(key))
    )


def changed_keys(one: bytes, other: bytes) -> list[str]:
    """Return the keys in which the main sections of two files differ."""
    first, second = (_values(blocks_of(text)[0]) for text in (one, other))
    return sorted(key for key in first.keys() | second.keys() if first.get(key) != second.get(key))


def changed_sections(one: bytes, other: bytes) -> list[str]:
    """Return the other sections in which two files differ, such as ``[PENDING]``."""
    first, second = ({x.name: _values(x) for x in blocks_of(text)[1:]} for text in (one, other))
    names = sorted(first.keys() | second.keys())
    return [f"[{name}]" for name in names if first.get(name) != second.get(name)]


@cache
def _as_set(keys: str) -> frozenset[str]:
    return frozenset(keys.split())


def _pending_changes(text: bytes) -> dict[str, str]:
    """Return the values that keys get at the next start. A deleted key gets an empty one."""
    changes: dict[str, str] = {}
    for block in blocks_of(text):
        if block.is_pending:
            changes |= {key: block.value(key) for key in block.settings}
            changes |= dict.fromkeys(re.findall(r"[\w-]+", changes.pop("delete", "")), "")
    return changes


def _values(block: Block) -> dict[str, list[str]]:
    return {key: [line.value for line in lines] for key, lines in block.settings.items()}


def _is_reordered(one: bytes, other: bytes) -> bool:
    has_same_lines = sorted(one.split()) == sorted(other.split())
    return has_same_lines and not changed_sections(one, other)


def _tied_to_disks(newest: Block, old: Block) -> set[str]:
    """Return the plain settings that have to stay because a drive was added or removed."""
    drives, old_drives = ({x.key for x in block.lines if x.is_disk} for block in (newest, old))
    tied = set()
    for key in ("boot", "bootdisk"):
        uses_newer_drive = {*re.findall(r"\w+", newest.value(key))} & (drives - old_drives)
        would_lack_drive = {*re.findall(r"\w+", old.value(key))} & (old_drives - drives)
        if uses_newer_drive or would_lack_drive:
            tied.add(key)
    if "efidisk0" in drives ^ old_drives:
        tied.add("bios")
    return tied
