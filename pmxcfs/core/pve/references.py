"""Reads and changes the fields that name a node, a guest or a storage."""

import json
import re
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from typing import Final

from pmxcfs.core.pve.files import HA_RESOURCES, REPLICATION, SDN_VNETS, SDN_ZONES, Syntax, kind_of
from pmxcfs.core.pve.guests import Disk, guest_of
from pmxcfs.core.pve.sections import Section, by_name, joined, sections_of, split_list

# Source: PVE::Storage::Plugin. Any other type comes from a third party's plugin.
_SHARED_TYPES: Final = (
    b"iscsi iscsidirect nvmeof nfs cifs glusterfs rbd cephfs zfs drbd pbs".split()
)
_LOCAL_TYPES: Final = b"dir btrfs lvm lvmthin zfspool esxi".split()

_TRUE: Final = frozenset({b"", b"1", b"on", b"yes", b"true"})


def with_node_renamed(path: bytes, content: bytes, old: bytes, new: bytes) -> bytes:
    """Return a file in whose node fields a name is replaced. All other bytes stay."""
    kind = kind_of(path)
    for field in kind.nodes.split():
        if kind.syntax is Syntax.CRON:
            option = rb"(?m)^([^#\n]*\s--?%b[ =]+['\"]?)" % field.encode() + _word(old)
            content = re.sub(option, lambda found: found[1] + new, content)
        else:
            key, _, member = field.partition(".")
            prefix = member.encode() + b"=" if member else b""
            rename = partial(_renamed_item, prefix + old, prefix + new)
            content = joined(each.edited(key, rename) for each in sections_of(content))
    return content


def places_naming(path: bytes, content: bytes, node: bytes) -> Iterator[bytes]:
    """Yield the sections or lines of a file that refer to a node, such as ``line 3``."""
    kind = kind_of(path)
    if node not in content or not (kind.nodes or kind.mention):
        return
    if kind.syntax is Syntax.SECTIONS:
        parts = [(b"%b %b" % (x.type or b"entry", x.name), x.text) for x in sections_of(content)]
    else:
        parts = [(b"line %d" % n, line) for n, line in enumerate(content.split(b"\n"), 1)]
    mention = kind.mention.encode().replace(b"NODE", _word(node))
    for place, text in parts:
        is_mentioned = mention and re.search(mention, text, re.MULTILINE)
        if is_mentioned or (node in text and with_node_renamed(path, text, node, b"") != text):
            yield place


def guests_named(path: bytes, section: Section) -> set[int]:
    """Return the guests that a section refers to, as in ``100``, ``vm:100`` or ``100-0``."""
    fields = kind_of(path).guests.split()
    items = (x for key in fields for x in ([section.name] if key == "id" else section.items(key)))
    return {int(found[1]) for each in items if (found := re.match(rb"(?:\w+:)?(\d{1,10})", each))}


def resource_type(guest_path: bytes) -> bytes:
    """Return the type of a guest's HA resource, ``vm`` or ``ct``; nothing for an empty path."""
    if not guest_path:
        return b""
    return b"vm" if b"/qemu-server/" in guest_path else b"ct"


def managed_guests(resources: bytes) -> dict[int, bytes]:
    """Return the requested state of each guest that HA manages, from ``ha/resources.cfg``."""
    return {
        vmid: state
        for each in sections_of(resources)
        if (state := b"".join(each.values("state")) or b"started") != b"ignored"
        for vmid in guests_named(HA_RESOURCES, each)
    }


def ha_services(manager_status: bytes) -> dict[int, tuple[str, str]]:
    """Return the node and the state that HA's manager has last recorded for each guest."""
    try:
        services = json.loads(manager_status)["service_status"].items()
        return {int(name.partition(":")[2]): (x["node"], x["state"]) for name, x in services}
    except (ValueError, LookupError, TypeError, AttributeError):
        return {}


def is_offered(storages: Mapping[bytes, Section], name: bytes, node: bytes) -> bool:
    """Whether the sections of a storage.cfg offer a storage on a node."""
    if name == b"local":  # Proxmox VE always adds it
        return True
    return name in storages and node in (storages[name].items("nodes") or [node])


def vnets_missing_on(files: Mapping[bytes, bytes], node: bytes) -> dict[bytes, bytes]:
    """Return the VNets that a node lacks, each with its zone. Source: PVE::Network::SDN::Zones."""
    zones = by_name(files.get(SDN_ZONES, b""))
    return {
        vnet.name: zone
        for vnet in sections_of(files.get(SDN_VNETS, b""))
        for zone in vnet.values("zone")
        if zone in zones and node not in (zones[zone].items("nodes") or [node])
    }


def is_shared(storage: Section) -> bool | None:
    """Whether a storage has the same volumes on all its nodes; None if only its plugin knows."""
    flags = {*storage.values("shared")}
    if storage.type in _SHARED_TYPES or flags & _TRUE:
        return True
    return False if flags or storage.type in _LOCAL_TYPES else None


def local_disks(guest: bytes, storages: Mapping[bytes, Section]) -> list[Disk]:
    """Return a guest's attached disks that are on a storage which is known not to be shared."""
    local = {name for name, each in storages.items() if is_shared(each) is False}
    if b"local" not in storages:  # Proxmox VE adds it
        local.add(b"local")
    disks = guest_of(guest).disks.values()
    return [disk for disk in disks if disk.is_attached and disk.storage in local]


def replication_jobs(replication: bytes) -> dict[int, list[Section]]:
    """Return the jobs of each guest, from ``replication.cfg``."""
    jobs: dict[int, list[Section]] = {}
    for job in sections_of(replication):
        for vmid in guests_named(REPLICATION, job):
            jobs.setdefault(vmid, []).append(job)
    return jobs


def is_disabled(job: Section) -> bool:
    """Whether a job or a storage is disabled."""
    return bool(_TRUE.intersection(job.values("disable")))


def nodes_in(jobs: Collection[Section], *keys: str) -> set[str]:
    """Return the nodes that replication jobs have as their ``source`` or ``target``."""
    return {
        name.decode(errors="replace") for job in jobs for key in keys for name in job.items(key)
    }


def following_guest(job: Section, old: bytes, new: bytes) -> Section:
    """Return a replication job as after a migration: one to the new node is turned around."""
    job = job.edited("target", lambda name: old if name == new else name)
    return job.edited("source", lambda _: new)


def _renamed_item(old: bytes, new: bytes, value: bytes) -> bytes:
    """Replace a name in a list like ``a:2,b``. If both are listed, the higher priority stays."""
    items = {each.partition(b":")[0]: each for each in split_list(value)}
    if old in items and new in items:
        items[new] = max(items[new], new + items.pop(old).removeprefix(old), key=_priority)
        return b",".join(items.values())
    return re.sub(rb"(?<![^,;\s])" + _word(old), new, value)


def _priority(item: bytes) -> int:
    found = re.search(rb":(\d{1,9})$", item)
    return int(found[1]) if found else 0


def _word(name: bytes) -> bytes:
    return re.escape(name) + rb"(?![\w-])"
