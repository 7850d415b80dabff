"""Reads a tree as single facts, and finds its defects.

The readers only have to understand what Proxmox writes. Any other line is kept as a fact of its
own, and Proxmox's parsers have the last word on it.
"""

import re
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import PurePath

GUEST_PATH = re.compile(r"nodes/([^/]+)/(qemu-server|lxc)/(\d+)\.conf")
VOLUME_KEY = re.compile(r"(scsi|ide|mp|unused|tpmstate)\d+|rootfs|vmstate")
PENDING = ("PENDING", "pve:pending")
SECTION_FILES = ("storage.cfg", "jobs.cfg", "ha/resources.cfg", "ha/rules.cfg")

SETTINGS = {
    "memory", "cores", "cpulimit", "net0", "name", "hostname", "onboot", "tags", "description",
    "tty", "swap",
}  # fmt: skip
"""The settings that the histories change. All other keys of a guest must keep their values."""

HARDWARE = {"memory", "cores", "net0"}
"""The settings that must fit the saved memory of a hibernated VM."""

UNREADABLE = "unreadable line"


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

    def volumes(self):
        """Return the volumes that any section names. A bind mount has a path instead."""
        parts = [self.main, self.pending, *self.snapshots.values()]
        lines = [
            value for part in parts for key, value in part.items() if VOLUME_KEY.fullmatch(key)
        ]
        return {line.split(",")[0] for line in lines if not line.startswith("/")}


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
        else:
            part[f"{UNREADABLE} {line}"] = line


def mac_of(guest):
    match = re.search(r"(\w\w:){5}\w\w", guest.main.get("net0", ""))
    return match and match[0]


def sections(text):
    """Return the keys of each section of a file such as storage.cfg, by the section's name."""
    found = {}
    keys = None
    for line in text.splitlines():
        if not line.strip():
            keys = None
        elif keys is None and (header := re.fullmatch(r"(\S+): (\S+)", line)):
            name = header[2] if header[2] not in found else f"{header[2]} again"
            keys = found[name] = {"type": header[1]}
        elif keys is not None and (setting := re.fullmatch(r"\s+(\S+)(?: (.*))?", line)):
            keys[setting[1]] = ",".join(sorted((setting[2] or "1").split(",")))
        else:
            found.setdefault(UNREADABLE, {})[line] = line
    return found


def pools(tree):
    lines = [line.split(":") for line in tree.get("user.cfg", "").splitlines()]
    return {line[1]: _items(line[3]) for line in lines if line[0] == "pool" and len(line) > 4}


def _items(text):
    return [item for item in (text or "").split(",") if item]


def facts(tree):
    """Return the tree as {(subject, name): value}.

    The subject is a VMID for all that belongs to a guest, in whichever file it is. For anything
    else it is the file's path.
    """
    found = {}
    all_guests = guests(tree)
    for guest in all_guests.values():
        found |= {(guest.vmid, name): value for name, value in _guest_facts(guest)}
    for path, text in tree.items():
        if path in SECTION_FILES:
            found |= _section_facts(path, text)
        elif path == "user.cfg":
            found |= _user_facts(text)
        elif path == "datacenter.cfg":
            lines = [line.partition(": ") for line in text.splitlines() if line]
            found |= {(path, key): value for key, _, value in lines}
        elif firewall := re.fullmatch(r"firewall/(\d+)\.fw", path):
            found[firewall[1], "reference: firewall"] = text
        elif not GUEST_PATH.fullmatch(path) and text not in ("", "{}"):  # the same as no file
            found[path, "content"] = text
    return found


def _guest_facts(guest):
    yield "file", guest.path
    for key, value in guest.main.items():
        if VOLUME_KEY.fullmatch(key):
            volume, *options = value.split(",")
            sizes = [option for option in options if option.startswith("size=")]
            yield key, ",".join([volume, *sizes])
            yield f"options of {key}", ",".join(sorted(set(options) - set(sizes)))
        else:
            yield key, value
    deleted = [key.lstrip("!") for key in _items(guest.pending.get("delete"))]
    for key, value in (guest.main | guest.pending).items():
        if key in SETTINGS and key not in deleted:
            yield f"{key} after a restart", value
    for key, value in guest.pending.items():
        if key not in SETTINGS and key != "delete":
            yield f"pending {key}", value
    for key in set(deleted) - SETTINGS:
        yield f"pending removal of {key}", "1"
    for name, keys in guest.snapshots.items():
        yield from ((f"[{name}] {key}", value) for key, value in keys.items())


def _section_facts(path, text):
    found = {}
    for name, keys in sections(text).items():
        if path == "ha/resources.cfg" and name.isdigit():
            found |= {(name, f"reference: HA {key}"): value for key, value in keys.items()}
            continue
        if keys.keys() == {"type"}:  # a header alone defines nothing
            continue
        for key, value in keys.items():
            if key in ("vmid", "exclude", "resources"):
                for item in _items(value):
                    found[item.rpartition(":")[2], f"reference: {path} {name} {key}"] = "1"
            else:
                found[path, f"{name} {key}"] = value
    return found


def _user_facts(text):
    found = {}
    for line in filter(str.strip, text.splitlines()):
        match line.split(":"):
            case ["acl", propagates, paths, users, roles, ""]:
                for path in _items(paths):
                    for user in _items(users):
                        for role in _items(roles):
                            is_guest = re.fullmatch(r"/vms/\d+", path)
                            subject = path.removeprefix("/vms/") if is_guest else "user.cfg"
                            found[subject, f"reference: ACL {path} {user} {role}"] = propagates
            case ["pool", name, comment, members, storages, ""]:
                found["user.cfg", f"pool {name}"] = f"{comment}:{storages}"
                found |= {(vmid, f"reference: pool {name}"): "1" for vmid in _items(members)}
            case ["group", name, members, comment, ""]:
                found["user.cfg", f"group {name}"] = comment
                found |= {("user.cfg", f"{user} in group {name}"): "1" for user in _items(members)}
            case ["user" | "token" as kind, name, *_, ""]:
                found["user.cfg", f"{kind} {name}"] = line
            case _:
                found["user.cfg", f"{UNREADABLE} {line}"] = line
    return found


def jobs_of(tree, vmid):
    """Return the names of the jobs that back a guest up."""
    return {
        name
        for name, keys in sections(tree.get("jobs.cfg", "")).items()
        if vmid in _items(keys.get("vmid"))
        or (keys.get("all") == "1" and vmid not in _items(keys.get("exclude")))
    }


def file_of(volume, tree):
    """Return a volume's file below the storages' folder, or None if its storage is undefined."""
    storage, _, name = volume.partition(":")
    folder = sections(tree.get("storage.cfg", "")).get(storage, {}).get("path", "")
    if not folder.startswith("/"):
        return None
    return f"{PurePath(folder).name}/images/{'/'.join(name.split('/')[-2:])}"


def defects(tree, volume_files):
    """Return what is wrong with a tree in itself, as a set of (subject, defect)."""
    found = set()
    all_guests = guests(tree)
    users = defaultdict(list)
    for vmid, guest in all_guests.items():
        found |= {(vmid, defect) for defect in _guest_defects(guest, tree, volume_files)}
        for unique in {guest.main.get("smbios1"), mac_of(guest), *guest.volumes()} - {None}:
            users[unique].append(vmid)
    for unique, vmids in users.items():
        if len(vmids) > 1:
            found |= {(vmid, f"shares {unique} with another guest") for vmid in vmids}
    for name, keys in sections(tree.get("ha/resources.cfg", "")).items():
        guest = all_guests.get(name)
        if name.isdigit() and not (guest and guest.service == f"{keys['type']}:{name}"):
            found.add((name, "is an HA resource without a guest"))
    folders = [keys.get("path") for keys in sections(tree.get("storage.cfg", "")).values()]
    for folder in filter(None, folders):
        if folders.count(folder) > 1:
            found.add(("storage.cfg", f"defines {folder} twice"))
    return found


def _guest_defects(guest, tree, volume_files):
    if not guest.main:
        yield "has an empty file"
    for volume in guest.volumes():
        if not (file := file_of(volume, tree)):
            yield f"names {volume}, whose storage is undefined"
        elif file not in volume_files:
            yield f"names {volume}, which does not exist"
    for part in (guest.main, *guest.snapshots.values()):
        if "parent" in part and part["parent"] not in guest.snapshots:
            yield f"lacks the snapshot {part['parent']}, which is a parent"
    for device in guest.main.get("boot", "").removeprefix("order=").split(";"):
        if device.startswith("scsi") and device not in guest.main:
            yield f"boots from {device}, which it lacks"
