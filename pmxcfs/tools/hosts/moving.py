"""Plans the move of a node's guests, files and references to another node.

A renamed host keeps its hardware, so everything follows it. A dead host's disks and devices do not
move, so references to them stay. Only the name is replaced in a file, and all other bytes are kept.

Source: Proxmox's SectionConfig.pm, Storage/Plugin.pm, ReplicationConfig.pm, VZDump/Common.pm,
HA/Tools.pm and Mapping/*.pm.
"""

import re
from collections.abc import Callable, Iterator
from typing import Final

from pmxcfs.tools.hosts.changes import Change, Files, Plan
from pmxcfs.tools.output import printable
from pmxcfs.tools.proxmox import managed_guests
from pmxcfs.tools.undo.guest_storage import storage_of
from pmxcfs.tree.guest_config import lock_of, settings_of
from pmxcfs.tree.guests import parse_guest_path
from pmxcfs.tree.paths import is_credential, is_ha_state, is_temporary_file

_SECTION: Final = re.compile(rb"(?m)^([^\s#]\S*?):[ \t]*(\S+).*(?:\n(?:[ \t]+\S|#).*)*")
_SHARED_TYPES: Final = re.compile(rb"iscsi|iscsidirect|nfs|cifs|glusterfs|rbd|cephfs|zfs|drbd|pbs")
_DEVICE: Final = re.compile(rb"(?m)^((?:hostpci|usb|dev|virtiofs)\d+):(?! *(?:host=)?spice)")

Section = re.Match[bytes]
"""A section of a file. Its groups are the type and the id."""


def plan_move(files: Files, old: str, new: str, *, is_rename: bool) -> Plan:
    """Return what is still to do. Applying any first part of it leaves the rest as the plan."""
    return _Move(files, old.encode(), new.encode(), is_rename).plan()


def missing_storages(config: bytes, guest: bytes, node: bytes) -> set[str]:
    """Return the storages of a guest's disks that a storage.cfg does not offer on a node."""
    offered = {"local"}  # Proxmox VE always adds it
    for storage in _SECTION.finditer(config):
        nodes = re.search(rb"(?m)^[ \t]+nodes[ \t]+(.*)", storage[0])
        if not nodes or node in re.split(rb"[,;\s]+", nodes[1]):
            offered.add(printable(storage[2]))
    volumes = (each for each in storage_of(guest).disks if not each.startswith("/"))
    return {each.partition(":")[0] for each in volumes} - offered


class _Move:
    def __init__(self, files: Files, old: bytes, new: bytes, is_rename: bool) -> None:
        self._files, self._old, self._new, self._is_rename = files, old, new, is_rename
        self._home = b"nodes/%s/" % old
        self._word = re.compile(rb"(?<![A-Za-z0-9-])%s(?![A-Za-z0-9-])" % re.escape(old))
        self._of_ha = set() if is_rename else managed_guests(files.get(b"ha/resources.cfg", b""))
        guests = filter(None, map(parse_guest_path, files))
        self._moved = {each.vmid for each in guests if each.node.encode() == old} - self._of_ha
        storages = _SECTION.finditer(files.get(b"storage.cfg", b""))
        self._shared = {printable(each[2]) for each in storages if _is_shared(each)}

    def plan(self) -> Plan:
        plan = Plan(vacated=self._home[:-1] if self._is_rename else None)
        paths = sorted(path for path in self._files if not is_temporary_file(path))
        # References come first: replication would take a guest that arrives early for a stolen one.
        for path in paths:
            if not path.startswith(b"nodes/") and self._word.search(self._files[path]):
                self._plan_references(plan, path)
        for path in paths:
            if path.startswith(self._home):
                self._plan_file(plan, path)
        return plan

    def _plan_references(self, plan: Plan, path: bytes) -> None:
        if is_ha_state(path):  # with the old name in it, HA would fence that node
            plan.changes += [Change(path)] * self._is_rename
            return
        text = self._rewritten(path)
        if text != self._files[path]:
            pairs = zip(self._files[path].split(b"\n"), text.split(b"\n"), strict=True)
            edits = (b"%s -> %s" % (old.strip(), new.strip()) for old, new in pairs if old != new)
            plan.changes.append(Change(path, text, detail=printable(b"; ".join(edits))))
        lines = [str(n) for n, line in enumerate(text.split(b"\n"), 1) if self._word.search(line)]
        if lines:
            where = ", ".join(lines[:10]) + ", ..." * (len(lines) > 10)
            plan.left.append(f"{printable(path)} still names {self._old.decode()} in line {where}")

    def _plan_file(self, plan: Plan, path: bytes) -> None:
        target = b"nodes/%s/%s" % (self._new, path.removeprefix(self._home))
        guest, name = parse_guest_path(path), printable(path)
        if guest and guest.vmid in self._of_ha:
            plan.left.append(
                f"guest {guest.vmid} is left to HA, which recovers it. To move it yourself, first "
                f"run ha-manager remove {guest.vmid}"
            )
        elif guest:
            plan.changes.append(Change(path, target=target))
            plan.left += (f"guest {guest.vmid} {each}" for each in self._ties(self._files[path]))
        elif is_ha_state(path):
            plan.changes += [Change(path)] * self._is_rename
        elif not self._is_rename:
            plan.left.append(f"{name} belongs to the dead host")
        elif is_credential(path) or path.endswith(b"/ssh_known_hosts"):
            plan.left.append(f"{name} is a certificate or key for the old name")
        elif target in self._files:
            plan.left.append(f"{name} stays, because {printable(target)} exists")
        else:
            plan.changes.append(Change(path, target=target))
            if self._word.search(self._files[path]):
                plan.left.append(f"{printable(target)} still names {self._old.decode()}")

    def _ties(self, text: bytes) -> Iterator[str]:
        """Yield what may keep a guest from starting on its new node."""
        if lock := lock_of(text):
            yield f"is locked ({lock})"
        if self._is_rename:
            return
        for volume, disk in storage_of(text).disks.items():
            if volume.partition(":")[0] not in self._shared:
                yield f"has the local disk {disk}, which needs a replica or a backup"
        config = self._rewritten(b"storage.cfg") if b"storage.cfg" in self._files else b""
        for name in sorted(missing_storages(config, text, self._new)):
            yield f"uses the storage {name}, which storage.cfg does not offer on its new node"
        for device in _DEVICE.findall(settings_of(text)):
            yield f"uses {device.decode()} of the dead host"

    def _rewritten(self, path: bytes) -> bytes:
        text = self._files[path]
        match path:
            case b"storage.cfg":
                return _SECTION.sub(self._storage, text)
            case b"replication.cfg":
                return _SECTION.sub(self._replication_job, text)
            case b"jobs.cfg" | b"ha/groups.cfg" | b"ha/rules.cfg":
                return _edit(text, rb"nodes?", self._node_list)
            case b"vzdump.cron":
                option = rb"(?m)^([^#\n]*\s--?node[ =]+['\"]?)" + self._word.pattern
                return re.sub(option, lambda found: found[1] + self._new, text)
            case b"mapping/pci.cfg" | b"mapping/usb.cfg" | b"mapping/directory.cfg":
                return _edit(text, b"map", self._mapping) if self._is_rename else text
        return text

    def _storage(self, section: Section) -> bytes:
        is_reachable = self._is_rename or _is_shared(section)
        return _edit(section[0], b"nodes", self._node_list) if is_reachable else section[0]

    def _replication_job(self, section: Section) -> bytes:
        if self._is_rename:
            return _edit(section[0], b"source|target", self._node_list)
        vmid = section[2].partition(b"-")[0]
        if not (vmid.isdigit() and int(vmid) in self._moved):
            return section[0]
        # As after a migration, a job to the guest's new node is turned around.
        text = _edit(section[0], b"target", lambda name: self._old if name == self._new else name)
        return _edit(text, b"source", self._node_list)

    def _node_list(self, value: bytes) -> bytes:
        """Replace the name in a list like ``a:2,b``. A node that is listed keeps its priority."""
        items = [each.partition(b":") for each in re.split(rb"[,;\s]+", value)]
        names = [name for name, _, _ in items]
        if self._old in names and self._new in names:
            return b",".join(b"".join(each) for each in items if each[0] != self._old)
        return re.sub(rb"(?<!:)" + self._word.pattern, self._new, value)

    def _mapping(self, value: bytes) -> bytes:
        old, new = b"node=" + self._old, b"node=" + self._new
        return b",".join(new if each == old else each for each in value.split(b","))


def _is_shared(storage: Section) -> bool:
    flag = re.search(rb"(?m)^\s+shared([ \t]+(1|on|yes|true))?\s*$", storage[0])
    return bool(flag or _SHARED_TYPES.fullmatch(storage[1]))


def _edit(text: bytes, keys: bytes, change: Callable[[bytes], bytes]) -> bytes:
    """Change the value of each property whose key matches a pattern."""
    line = rb"(?m)^([ \t]+(?:%s)[ \t]+)(.*\S)" % keys
    return re.sub(line, lambda found: found[1] + change(found[2]), text)
