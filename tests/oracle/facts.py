"""Reads a tree as units, disks, logins and references, and finds its defects.

The readers only have to understand what Proxmox writes. Any other line is kept as a unit of its
own, and Proxmox's parsers have the last word on it.
"""

import json
import re
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import product
from pathlib import PurePath

GUEST_PATH = re.compile(r"nodes/([^/]+)/(qemu-server|lxc)/(\d+)\.conf")
VOLUME_KEY = re.compile(r"(scsi|sata|virtio|ide|mp|unused|tpmstate|efidisk)\d+|rootfs|vmstate")
PENDING = ("PENDING", "pve:pending")
SECTION_FILES = ("storage.cfg", "jobs.cfg", "ha/resources.cfg", "ha/rules.cfg", "notifications.cfg")
KEYS = ("acme/account.key", "priv/storage/pbs.pw", "nodes/node1/pveproxy-ssl.key")
"""The keys and credentials that the histories replace."""
NODE_KEY, NODE_CERTIFICATE = "nodes/node1/pve-ssl.key", "nodes/node1/pve-ssl.pem"
UNKNOWN_FILE = "vendor/agent.cfg"
VENDOR_SECRETS = ("token", "x-auth")
VOLUME_CHAIN = "snapshot-as-volume-chain"


def tree_after(steps):
    tree = {}
    for step in steps:
        for path, text in step["changes"]:
            tree[path] = text
    return {path: text for path, text in tree.items() if text is not None}


@dataclass
class Guest:
    path: str
    node: str
    is_vm: bool
    vmid: str
    main: dict = field(default_factory=dict)
    pending: dict = field(default_factory=dict)
    snapshots: dict = field(default_factory=dict)

    @property
    def service(self):
        return f"{'vm' if self.is_vm else 'ct'}:{self.vmid}"

    def disks(self):
        """Return each volume, passed-through disk, snapshot and lock, by its place in the file."""
        found = {f"[{name}]": keys.get("snaptime") for name, keys in self.snapshots.items()}
        parts = {"": self.main, "pending ": self.pending}
        parts |= {f"[{name}] ": keys for name, keys in self.snapshots.items()}
        for prefix, keys in parts.items():
            for key, value in keys.items():
                if VOLUME_KEY.fullmatch(key) or key == "lock":
                    found[prefix + key] = value.split(",")[0]
        return {place: value for place, value in found.items() if value}

    def volumes(self):
        return {disk for disk in self.disks().values() if ":" in disk}

    def identity(self):
        return self.main.get("smbios1") if self.is_vm else mac_of(self)


def guests(tree):
    found = {}
    for path in sorted(tree, key=lambda path: PurePath(path).name):
        if match := GUEST_PATH.fullmatch(path):
            guest = Guest(path, match[1], match[2] == "qemu-server", match[3])
            _read_guest(guest, tree[path])
            found[guest.vmid] = guest
    return found


def _read_guest(guest, text):
    part = guest.main
    for line in filter(str.strip, text.splitlines()):
        if header := re.fullmatch(r"\[(.+)\]", line):
            is_pending = header[1] in PENDING
            part = guest.pending if is_pending else guest.snapshots.setdefault(header[1], {})
        elif line.startswith("#"):
            part["description"] = part.get("description", "") + line
        elif setting := re.fullmatch(r"([a-z][\w.-]*): *(.+)", line):
            part[setting[1]] = setting[2]


def mac_of(guest):
    match = re.search(r"(\w\w:){5}\w\w", guest.main.get("net0", ""))
    return match and match[0]


def entries(text):
    """Return the text of each entry of a file such as storage.cfg, by its name."""
    found = {}
    for entry in re.findall(r"(?m)^\S.*(?:\n[ \t]+\S.*)*", text):
        name = re.sub(r"^\S+: ", "", entry.partition("\n")[0])
        found[f"{name} again" if name in found else name] = f"{entry}\n"
    return found


def sections(text):
    """Return the keys of each entry, by its name."""
    found = {}
    for name, entry in entries(text).items():
        settings = re.findall(r"(?m)^\s+(\S+) ?(.*)", entry)
        found[name] = dict(settings) | {"type": entry.partition(":")[0]}
    return found


def place_of(storage):
    """Return the pool or path of a storage, given its keys."""
    return next(filter(None, map(storage.get, ("path", "vgname", "pool", "target"))), None)


def serves(storage, content, node):
    """Whether a node can use a storage for this content, given the storage's keys."""
    is_here = "disable" not in storage and node in _items(storage.get("nodes", node))
    return is_here and content in storage.get("content", "")


def passwords(tree):
    return dict(re.findall(r"(?m)^(\w+):(.+):$", tree.get("priv/shadow.cfg", "")))


def pools(tree):
    lines = [line.split(":") for line in tree.get("user.cfg", "").splitlines()]
    return {line[1]: _items(line[3]) for line in lines if line[0] == "pool" and len(line) > 4}


def _items(text):
    return [item for item in (text or "").split(",") if item]


def units(tree):
    """Return the tree as {(file, entry): text}. A guest is ("guest", VMID), on whichever node."""
    found = {}
    for path, text in tree.items():
        if guest := GUEST_PATH.fullmatch(path):
            found["guest", guest[3]] = text
        else:
            found |= {(path, name): value for name, value in _units_of(path, text).items()}
    return {unit: text for unit, text in found.items() if text}


def _units_of(path, text):
    if path in SECTION_FILES:
        return entries(text)
    if path == "user.cfg":
        return dict(unit for line in text.splitlines() for unit in _user_units(line))
    if path == "priv/shadow.cfg":
        return {f"{line.partition(':')[0]}@pve": line for line in text.splitlines()}
    if path == "priv/authorized_keys":
        return {line: line for line in text.splitlines()}
    if path == "priv/token.cfg":
        return {line.partition(" ")[0]: line for line in text.splitlines()}
    if path == "priv/tfa.cfg" and text:
        return {
            user: json.dumps(factors, sort_keys=True)
            for user, factors in json.loads(text).get("users", {}).items()
        }
    return {"": text}


def _user_units(line):
    match line.rstrip(":").split(":"):  # Proxmox needs no empty field at the end
        case ["acl", propagates, paths, holders, roles]:
            for path, holder, role in product(_items(paths), _items(holders), _items(roles)):
                yield f"acl {path} {holder} {role}", propagates
        case ["user" | "token", name, *_]:
            if name != "root@pam":  # Proxmox adds it by itself
                yield name, line
        case ["pool" | "group" | "role" as kind, name, *_] if line.count(":") >= 2 + (
            kind == "pool"
        ):
            yield f"{kind} {name}", line
        case _:
            yield line, line


def meaning(unit, text):
    """Return a unit's text without the order of its lists, which Proxmox shuffles."""
    if text and unit[0] == "user.cfg":
        return text.rstrip(":")
    if text and unit[0] in SECTION_FILES:
        return repr(sorted(sorted(re.split(r"[ ,]", line.strip())) for line in text.splitlines()))
    return text


def changed_keys(unit, one, other):
    """Return the keys that differ between two versions of a guest's settings, or of a section."""
    if unit[0] == "guest":
        parts = [Guest("", "", True, ""), Guest("", "", True, "")]
        _read_guest(parts[0], one)
        _read_guest(parts[1], other)
        settings = [guest.main for guest in parts]
    elif unit[0] in SECTION_FILES:
        settings = [next(iter(sections(text).values())) for text in (one, other)]
        settings = [{key: sorted(_items(text)) for key, text in each.items()} for each in settings]
    else:
        return set()
    old, new = settings
    return {key for key in old | new if old.get(key) != new.get(key)}


def logins(tree):
    """Return each way to log in and each permission, as (holder, description)."""
    found = set()
    all_units = units(tree)
    lines = {name: text for (path, name), text in all_units.items() if path == "user.cfg"}
    users = {name for name, line in lines.items() if line.startswith(f"user:{name}:1:")}
    for user in users:
        password = all_units.get(("priv/shadow.cfg", user), "")
        if password or not user.endswith("@pve"):
            found.add((user, f"the login {user} {password[-9:]}"))
    for name, line in lines.items():
        user = name.partition("!")[0]
        if line.startswith("token:") and user in users and ("priv/token.cfg", name) in all_units:
            found.add((user, f"the token {name}"))
        elif name.startswith("acl "):
            found.add((name.split()[2], f"the permission {name}"))
        elif name.startswith("group "):
            found |= {(member, f"{member} in the {name}") for member in _items(line.split(":")[2])}
    return found


def references(tree):
    """Return each mention of a guest outside its own file, as (VMID, unit)."""
    found = set()
    for (path, name), text in units(tree).items():
        if path == "user.cfg" and name.startswith("pool "):
            vmids = _items(text.split(":")[3])
        elif path in ("jobs.cfg", "ha/rules.cfg"):
            lists = re.findall(r"(?m)^\s+(?:vmid|exclude|resources) (.*)", text)
            vmids = re.findall(r"\d+", " ".join(lists))
        else:
            vmids = re.findall(
                r"^(?:user.cfg acl /vms/|ha/resources.cfg |firewall/)(\d+)\b", f"{path} {name}"
            )
        found |= {(vmid, (path, name)) for vmid in vmids}
    return found


def defects(tree, volumes):
    """Return what is wrong with a tree in itself, as (subject, defect).

    `volumes` has the names of the existing volumes, by their storage's pool or path.
    """
    found = set()
    storages = sections(tree.get("storage.cfg", ""))
    owners = defaultdict(set)
    for vmid, guest in guests(tree).items():
        found |= {(vmid, defect) for defect in _guest_defects(guest, storages, volumes)}
        for unique in {guest.identity(), *guest.volumes()} - {None}:
            owners[unique].add(vmid)
    for unique, vmids in owners.items():
        if len(vmids) > 1:
            found |= {(vmid, f"shares {unique} with another guest") for vmid in vmids}
    places = [place_of(keys) for keys in storages.values()]
    found |= {
        ("storage.cfg", f"defines {place} twice")
        for place in places
        if place and places.count(place) > 1
    }
    ruled = [vmid for vmid, (path, _) in references(tree) if path == "ha/rules.cfg"]
    found |= {
        ("ha/rules.cfg", f"has {vmid} in two rules") for vmid in ruled if ruled.count(vmid) > 1
    }
    found |= {("sdn", f"IPAM lacks {subnet}") for subnet in _subnets_without_record(tree)}
    if NODE_CERTIFICATE in tree and "-----END PRIVATE KEY-----" not in tree.get(NODE_KEY, ""):
        found.add((NODE_KEY, "is no key"))
    return found


def dangling_references(tree):
    return {(vmid, unit) for vmid, unit in references(tree) if vmid not in guests(tree)}


def subnets_in(path, text):
    """Return the entries of SDN's subnets, or their records in IPAM. Other files have none."""
    if path == "sdn/subnets.cfg":
        return set(entries(text).values())
    zones = json.loads(text)["zones"] if path == "sdn/pve-ipam-state.json" and text else {}
    records = (each for zone in zones.values() for each in zone["subnets"].items())
    return {json.dumps(each, sort_keys=True) for each in records}


def _subnets_without_record(tree):
    subnets = re.findall(r"(?m)^subnet: \w+-([\d.]+)-24$", tree.get("sdn/subnets.cfg", ""))
    return [each for each in subnets if f"{each}/24" not in tree.get("sdn/pve-ipam-state.json", "")]


def _guest_defects(guest, storages, volumes):
    content = "images" if guest.is_vm else "rootdir"
    for volume in guest.volumes():
        storage, _, name = volume.partition(":")
        keys = storages.get(storage, {})
        if place_of(keys) not in volumes or not serves(keys, content, guest.node):
            yield f"names {volume}, but no such storage has the content {content}"
        elif name not in volumes[place_of(keys)]:
            yield f"names {volume}, which does not exist"
        elif keys["type"] == "lvm" and name.endswith(".qcow2") and keys.get(VOLUME_CHAIN) != "1":
            yield f"names {volume}, but its storage does not allow qcow2"
