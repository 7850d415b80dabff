"""Says what a guest or an entry needs from other files, and whether a tree provides it."""

import re
from collections.abc import Iterator, Mapping
from collections.abc import Set as AbstractSet
from functools import cached_property, lru_cache
from typing import Final, NamedTuple

from pmxcfs.core.pve import references
from pmxcfs.core.pve.entries import entries_of, guests_of
from pmxcfs.core.pve.files import HA_RESOURCES, SDN_FABRICS, STORAGES, TABLE, Syntax, kind_of
from pmxcfs.core.pve.guest_config import DISK
from pmxcfs.core.pve.guests import guest_at, guest_of
from pmxcfs.core.pve.sections import Section, sections_of, seen_by_proxmox
from pmxcfs.core.pve.users import Record, record_of

USERS: Final = b"user.cfg"

GUEST: Final = "guest"
NODE: Final = "node"
POOL: Final = "pool"
STORAGE: Final = "storage"
HA_RESOURCE: Final = "HA resource"
ROUTE_MAP: Final = "route map"

DEFINED_IN: Final = {
    POOL: USERS,
    "target": b"notifications.cfg",
    **{x.defines: x.paths.encode() for x in TABLE if x.defines},
}
"""The file whose entries define each kind of object."""

STORAGE_OFFER_KEYS: Final = ("base", "content", "disable", "nodes")
"""The keys of a storage on which ``Configuration.provides`` may depend."""

_BUILT_IN: Final = frozenset({(STORAGE, b"local"), ("target", b"mail-to-root"), ("IPAM", b"pve")})
_CONTENT_OF_DISK: Final = {b"vm": (b"images", b"vm-vol"), b"ct": (b"rootdir", b"ct-vol")}
_CONTENT_OF_STATE: Final = (b"images", b"vm-state")
_MAPPINGS: Final = {
    "hostpci": ("PCI mapping", ("mapping",)),
    "usb": ("USB mapping", ("mapping",)),
    "virtiofs": ("directory mapping", ("", "dirid")),
}
_OBJECTS_OF_ACL: Final = {
    b"/vms/": GUEST,
    b"/pool/": POOL,
    b"/storage/": STORAGE,
    b"/access/groups/": "group",
}
_OWNER_OF_SECRET: Final = {Syntax.PASSWORDS: "user", Syntax.TOKENS: "token"}
_DEFINING_RECORDS: Final = (b"user", b"token", b"group", b"pool", b"role")
_BASE_DISK: Final = re.compile(rb"(?m)^" + DISK + rb"[^,\n]*\bbase(?:vol)?-(\d+)-")
_FILE_ON_STORAGE: Final = re.compile(r"([\w.-]+):(iso|snippets|import)/")


class Need(NamedTuple):
    """A reference to a storage, node, pool, mapping, guest or another object.

    Attributes:
        node: where the storage or the mapping must be available; empty for anywhere.
        types: the content types of which the storage must have one, or the guest's type.
    """

    what: str
    name: bytes
    node: bytes = b""
    types: tuple[bytes, ...] = ()


class Configuration:
    """The files of /etc/pve, and the objects that they define. Without members, any node exists."""

    def __init__(
        self, files: Mapping[bytes, bytes], members: AbstractSet[str] = frozenset()
    ) -> None:
        self.files = files
        self._members = {each.encode() for each in members}
        self._sections: dict[bytes, dict[bytes, Section]] = {}
        self._answers: dict[Need, bool] = {}

    @cached_property
    def places(self) -> dict[int, bytes]:
        """The path of each guest."""
        return {guest.vmid: path for path in self.files if (guest := guest_at(path))}

    def guest(self, vmid: int) -> bytes:
        """Return the text of a guest's file; nothing if there is none."""
        return self.files[self.places[vmid]] if vmid in self.places else b""

    def entries(self, path: bytes) -> Mapping[bytes, bytes]:
        """Return the text of a file's entries by name."""
        return entries_of(path, self.files.get(path, b""))

    def sections(self, path: bytes) -> Mapping[bytes, Section]:
        """Return the sections of a file by name."""
        if path not in self._sections:
            self._sections[path] = seen_by_proxmox(self.files.get(path, b""))
        return self._sections[path]

    def entry_for(self, need: Need) -> bytes:
        """Return the name of the entry that defines an object. A route map has several."""
        if need.what == ROUTE_MAP:
            names = self.sections(DEFINED_IN[ROUTE_MAP])
            return next((x for x in names if x.rpartition(b"_")[0] == need.name), b"")
        return b"pool:" + need.name if need.what == POOL else need.name

    def provides(self, need: Need) -> bool:
        """Whether a reference resolves."""
        if need not in self._answers:
            self._answers[need] = self._provides(need)
        return self._answers[need]

    def _provides(self, need: Need) -> bool:
        if need.what == NODE:
            return not self._members or need.name in self._members
        if need.what == GUEST:
            own_type = references.resource_type(self.places.get(int(need.name), b""))
            return own_type in (need.types or _CONTENT_OF_DISK)
        if need.what == POOL:
            return self.entry_for(need) in self.entries(USERS)
        section = self.sections(DEFINED_IN[need.what]).get(self.entry_for(need))
        if section is None:
            return (need.what, need.name) in _BUILT_IN
        if need.what != STORAGE:
            return not need.node or need.node in section.items("map.node")
        content = {*section.items("content")}  # without this list, the plugin has a default
        has_content = not (need.types and content) or not content.isdisjoint(need.types)
        is_on_node = references.is_offered(self.sections(STORAGES), need.name, need.node)
        return has_content and (is_on_node or not need.node) and not references.is_disabled(section)


@lru_cache(maxsize=2**16)
def needs_of_guest(path: bytes, text: bytes) -> AbstractSet[Need]:
    """Return what a guest needs to start. An unused disk and a snapshot need nothing."""
    node = path.split(b"/")[1]
    guest = guest_of(text)
    of_disk = _CONTENT_OF_DISK[references.resource_type(path)]
    needs = {Need("vnet", bridge) for bridge in guest.bridges}
    for key, line in guest.lines.items():
        family = key.rstrip("0123456789")
        if family in _MAPPINGS and (name := line.option(*_MAPPINGS[family][1])):
            needs.add(Need(_MAPPINGS[family][0], name.encode(), node))
        elif key == "cpu" and (model := line.option("", "cputype")).startswith("custom-"):
            needs.add(Need("CPU model", model.removeprefix("custom-").encode()))
        elif ":" not in line.value or family in ("unused", "description"):
            continue
        elif files := _FILE_ON_STORAGE.findall(line.value):
            needs |= {Need(STORAGE, x.encode(), node, (content.encode(),)) for x, content in files}
        else:
            types = _CONTENT_OF_STATE if key == "vmstate" else of_disk
            needs |= {
                Need(STORAGE, x.partition(":")[0].encode(), node, types) for x in line.volumes
            }
    return needs


def storages_of_volumes(path: bytes, text: bytes) -> set[Need]:
    """Return what a guest needs to reach all its volumes, also unused ones and its snapshots'."""
    node, types = path.split(b"/")[1], _CONTENT_OF_DISK[references.resource_type(path)]
    names = {x.partition(":")[0] for x in guest_of(text).volumes if not x.startswith("/")}
    return {Need(STORAGE, name.encode(), node, types) for name in names}


def needs_of_entry(path: bytes, name: bytes, text: bytes) -> set[Need]:
    """Return what a job, a rule, a permission or another entry refers to."""
    needs = {Need(GUEST, b"%d" % vmid) for vmid in guests_of(path, name, text)}
    kind = kind_of(path)
    if kind.syntax is Syntax.CRON:
        options = re.findall(rb"\s--?(storage|pool)[ =]+['\"]?([\w./-]+)", text)
        return needs | {_need_of_job(what.decode(), value) for what, value in options}
    if kind.syntax is not Syntax.SECTIONS:
        return needs
    section = sections_of(text)[0]
    if path == HA_RESOURCES:
        needs = {each._replace(types=(section.type,)) for each in needs}
    return needs | {*_needs_of_section(path, section)}


def objects_named_by(path: bytes, name: bytes, text: bytes) -> set[tuple[str, bytes]]:
    """Return what an entry needs, and what it refers to although Proxmox VE works without it."""
    objects = {(each.what, each.name) for each in needs_of_entry(path, name, text)}
    syntax = kind_of(path).syntax
    if syntax is Syntax.USERS:
        objects.update(_objects_of_record(record_of(name, text)))
    elif syntax in _OWNER_OF_SECRET:
        objects.add((_OWNER_OF_SECRET[syntax], name))
    return objects


def object_defined_by(path: bytes, name: bytes, text: bytes) -> tuple[str, bytes] | None:
    """Return the kind and the name by which other entries refer to an entry, if they can."""
    kind = kind_of(path)
    if kind.syntax is not Syntax.USERS:
        return (kind.defines, name) if kind.defines else None
    record = record_of(name, text)
    return (record.kind.decode(), record.fields[0]) if record.kind in _DEFINING_RECORDS else None


def templates_named_by(guest: bytes) -> set[bytes]:
    """Return the VMIDs of the templates on whose disks a linked clone is based."""
    return set(_BASE_DISK.findall(guest))


def _objects_of_record(record: Record) -> list[tuple[str, bytes]]:
    match (record.kind, *record.fields):
        case (b"user", name, *_):
            return [("realm", name.rpartition(b"@")[2])]
        case (b"token", name, *_):
            return [("user", name.rpartition(b"!")[0])]
        case (b"member", group, user):
            return [("group", group), ("user", user)]
        case (b"pool", name, _):
            return [(POOL, name.rpartition(b"/")[0])]
        case (b"guest", pool, guest):
            return [(POOL, pool), (GUEST, guest)]
        case (b"storage", pool, storage):
            return [(POOL, pool), (STORAGE, storage)]
        case (b"network", pool, network):  # vnet/ZONE/VNET, with an optional VLAN
            return [(POOL, pool), *(("vnet", x) for x in network.split(b"/")[2:3])]
        case (b"acl", _, path, holder, role):
            kind = "group" if holder.startswith(b"@") else "token" if b"!" in holder else "user"
            objects = [
                (x, path[len(top) :]) for top, x in _OBJECTS_OF_ACL.items() if path.startswith(top)
            ]
            return [(kind, holder.removeprefix(b"@")), ("role", role), *objects]
    return []


def _needs_of_section(path: bytes, section: Section) -> Iterator[Need]:
    kind = kind_of(path)
    for what, keys in ((STORAGE, kind.storages), (POOL, kind.pools)):
        for key in keys.split():
            names = section.items(key)
            yield from (Need(what, x) if "." in key else _need_of_job(what, x) for x in names)
    for field in kind.needs.split():
        what, _, key = field.partition(":")
        yield from (Need(what.replace("_", " "), each) for each in section.items(key or what))
    for key in kind.ha_resources.split():
        yield from (Need(HA_RESOURCE, each.rpartition(b":")[2]) for each in section.items(key))
    for key in kind.nodes.split() if kind.guests else ():
        yield from (Need(NODE, each.partition(b":")[0]) for each in section.items(key))
    if path == HA_RESOURCES:
        yield from (Need("HA group", each) for each in section.items("group"))
    elif path == SDN_FABRICS and section.type.endswith(b"_node"):  # it is named FABRIC_NODE
        yield Need("fabric", section.name.partition(b"_")[0])
    elif path == DEFINED_IN[ROUTE_MAP]:
        for condition in section.properties("match"):
            if condition.get(b"key", b"").endswith(b"-prefix-list"):
                yield Need("prefix list", condition.get(b"value", b""))


def _need_of_job(what: str, name: bytes) -> Need:
    return Need(what, name, types=(b"backup",) if what == STORAGE else ())
