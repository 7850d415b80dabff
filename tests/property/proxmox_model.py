"""A model of what Proxmox VE keeps in /etc/pve: facts, commands that change them, and their files.

A fact is a key such as ``("member", "ops", "ann@pve")`` with a value. The files are written as
Proxmox VE writes them, with lists in a new order each time. Nothing here uses the merge's parsers.
"""

import re
from collections import defaultdict
from typing import NamedTuple

GUESTS, NODES = ("100", "101", "102", "103"), ("a", "b", "c")
USERS, GROUPS, POOLS = ("ann@pve", "bob@pve", "eve@pve"), ("ops", "dev"), ("web", "db")
STORAGES, JOBS, ROLES = ("nas", "ssd", "old"), ("daily", "weekly"), ("PVEAuditor", "PVEVMUser")
DISKS = ("san:one", "san:two", "/dev/sdx")
CONTENTS = ("images", "iso", "backup", "rootdir")
OPTIONS, SSH_KEYS = ("console", "keyboard", "language"), ("AAAAkey1", "AAAAkey2", "AAAAkey3")
FILES = {
    "storage": "storage.cfg",
    "bwlimit": "storage.cfg",
    "option": "datacenter.cfg",
    "ssh": "priv/authorized_keys",
    "ha": "ha/resources.cfg",
    "job": "jobs.cfg",
    "password": "priv/shadow.cfg",
    **dict.fromkeys(("user", "email", "group", "member", "pool", "pooled", "right"), "user.cfg"),
}


class Guest(NamedTuple):
    node: str
    uuid: str
    memory: str
    snapshots: tuple[str, ...] = ()  # the memory setting of each snapshot
    is_locked: bool = False
    disks: frozenset[str] = frozenset()


def names(key, value):
    """Return the keys of the facts that a fact refers to."""
    match key:
        case ("firewall" | "ha", vmid):
            return {("guest", vmid)}
        case ("job", _):
            return {("guest", vmid) for vmid in value}
        case ("bwlimit", storage):
            return {("storage", storage)}
        case ("password" | "email", user):
            return {("user", user)}
        case ("member", group, user):
            return {("group", group), ("user", user)}
        case ("pooled", vmid):
            return {("guest", vmid), ("pool", value)}
        case ("right", path, holder, _):
            _, kind, name = path.split("/")
            who = ("group", holder[1:]) if holder[0] == "@" else ("user", holder)
            return {("guest" if kind == "vms" else kind, name), who}
    return set()


def command(facts, chance):
    """Change facts as one of Proxmox's commands would. Dangling references are refused."""
    pick, word = chance.choice, str(chance.randrange(10**9))
    vmid, user, group = pick(GUESTS), pick(USERS), pick(GROUPS)
    guest = facts.get(("guest", vmid)) or Guest(pick(NODES), word, "512")
    path = pick([f"/vms/{vmid}", f"/pool/{pick(POOLS)}", f"/storage/{pick(STORAGES)}"])
    key, value = pick(
        [
            (("guest", vmid), guest._replace(memory=word)),
            (("guest", vmid), guest._replace(node=pick(NODES))),
            (("guest", vmid), guest._replace(snapshots=(*guest.snapshots, guest.memory))),
            (("guest", vmid), guest._replace(is_locked=chance.random() < 0.2)),
            (("guest", vmid), Guest(guest.node, word, guest.memory)),
            (("guest", vmid), guest._replace(disks=guest.disks ^ {pick(DISKS)})),
            (("firewall", vmid), word),
            (("ha", vmid), pick(("", "started", "stopped"))),
            (("job", pick(JOBS)), frozenset(chance.sample(GUESTS, pick((1, 2))))),
            (("storage", pick(STORAGES)), frozenset(chance.sample(CONTENTS, 3))),
            (("bwlimit", pick(STORAGES)), word),
            (("option", pick(OPTIONS)), word),
            (("ssh", pick(SSH_KEYS)), word),
            (("user", user), word),
            (("email", user), word),
            (("password", user), word),
            (("group", group), word),
            (("member", group, user), ""),
            (("pool", pick(POOLS)), word),
            (("pooled", vmid), pick(POOLS)),
            *[(("right", path, pick((user, f"@{group}")), pick(ROLES)), pick("01"))] * 3,
        ]
    )
    is_removal = chance.random() < 0.2
    if is_removal or (key[0] == "guest" and value.uuid != guest.uuid):
        _purge(facts, key)
    if not is_removal and names(key, value) <= facts.keys():
        for other, owner in facts.items():
            if key[0] == other[0] == "guest":  # a disk is moved, and never shared
                facts[other] = owner._replace(disks=owner.disks - value.disks)
        facts[key] = value


def disks_in(facts):
    return [disk for key, value in facts.items() if key[0] == "guest" for disk in value.disks]


def _purge(facts, key):
    facts.pop(key, None)
    for other, value in list(facts.items()):
        if key in names(other, value):
            del facts[other]
            if other[0] == "job" and len(value) > 1:
                facts[other] = value - {key[1]}


def path_of(key, value):
    if key[0] == "guest":
        return f"nodes/{value.node}/qemu-server/{key[1]}.conf"
    return f"firewall/{key[1]}.fw" if key[0] == "firewall" else FILES[key[0]]


def files_of(facts, chance):
    """Return the content of each file."""

    def shuffled(items):
        return chance.sample(sorted(items), len(items))

    files = defaultdict(str, dict.fromkeys(FILES.values(), ""))
    for (kind, name, *_), value in facts.items():
        path = path_of((kind, name), value)
        if kind == "guest":
            lines = "cores: 2\nmemory: {}\nname: vm\nostype: l26\nsmbios1: uuid=" + value.uuid
            files[path] = "lock: backup\n" * value.is_locked + lines.format(value.memory) + "\n"
            files[path] += "ide2: iso:iso/all.iso,media=cdrom\n"
            for disk in sorted(value.disks):
                files[path] += f"scsi{DISKS.index(disk)}: {disk},size=8G\n"
            for number, memory in enumerate(value.snapshots):
                files[path] += f"\n[s{number}]\n{lines.format(memory)}\n"
        elif kind == "firewall":
            files[path] = f"[RULES]\n\nIN ACCEPT -p tcp # {value}\n\n"
        elif kind == "ha":
            files[path] += f"vm: {name}\n" + f"\tstate {value}\n" * bool(value) + "\n"
        elif kind == "job":
            files[path] += f"vzdump: {name}\n\tschedule 2:00\n\tvmid {','.join(sorted(value))}\n\n"
        elif kind == "storage":
            settings = ["path /mnt", f"content {','.join(shuffled(value))}"]
            settings += [f"bwlimit {limit}" for limit in [facts.get(("bwlimit", name))] if limit]
            files[path] += "\n\t".join([f"dir: {name}", *shuffled(settings)]) + "\n\n"
        elif kind == "option":
            files[path] += f"{name}: {value}\n"
        elif kind == "ssh":
            files[path] += f"ssh-rsa {name} {value}\n"
    passwords = [f"{key[1][:-4]}:{text}:\n" for key, text in facts.items() if key[0] == "password"]
    return files | {"priv/shadow.cfg": "".join(shuffled(passwords)), "user.cfg": _user_cfg(facts)}


def _user_cfg(facts):
    def of(kind):
        return sorted((*key[1:], value) for key, value in facts.items() if key[0] == kind)

    emails = dict(of("email"))
    lines = [
        f"user:{user}:1:0:::{emails.get(user, '')}:{comment}::" for user, comment in of("user")
    ]
    for group, comment in of("group"):
        members = ",".join(user for its, user, _ in of("member") if its == group)
        lines.append(f"group:{group}:{members}:{comment}:")
    for pool, comment in of("pool"):
        guests = ",".join(vmid for vmid, its in of("pooled") if its == pool)
        lines.append(f"pool:{pool}:{comment}:{guests}::")
    roles, holders = defaultdict(list), defaultdict(list)
    for path, holder, role, propagates in of("right"):
        roles[propagates, path, holder].append(role)
    for (propagates, path, holder), its in roles.items():
        holders[propagates, path, ",".join(its)].append(holder)
    lines += [f"acl:{key[0]}:{key[1]}:{','.join(who)}:{key[2]}:" for key, who in holders.items()]
    return "".join(f"{line}\n" for line in lines)


def facts_in(files):
    """Return the facts that files state; none may be stated twice."""
    found = [fact for path, text in files.items() for fact in _facts_of(path, text)]
    assert len(dict(found)) == len(found), found
    return dict(found)


def _facts_of(path, text):
    if guest := re.fullmatch(r"nodes/(.)/qemu-server/(\d+).conf", path):
        memory, *snapshots = re.findall(r"memory: (\d+)", text)
        (uuid,) = set(re.findall(r"uuid=(\d+)", text))
        disks = frozenset(disk for disk in DISKS if disk in text)
        settings = (uuid, memory, tuple(snapshots), "lock:" in text, disks)
        yield ("guest", guest[2]), Guest(guest[1], *settings)
    elif path.startswith("firewall/"):
        yield ("firewall", path[9:12]), text.split()[-1]
    elif path == "priv/shadow.cfg":
        for name, secret in re.findall(r"(.*):(.*):\n", text):
            yield ("password", f"{name}@pve"), secret
    elif path == "datacenter.cfg":
        yield from ((("option", key), value) for key, value in re.findall(r"(.*): (.*)", text))
    elif path == "priv/authorized_keys":
        yield from (
            (("ssh", key), comment) for _, key, comment in map(str.split, text.splitlines())
        )
    elif path == "storage.cfg":
        for _, name, *words in map(str.split, filter(None, text.split("\n\n"))):
            settings = dict(zip(words[::2], words[1::2], strict=True))
            assert len(settings) * 2 == len(words), words
            yield ("storage", name), frozenset(settings["content"].split(","))
            if "bwlimit" in settings:
                yield ("bwlimit", name), settings["bwlimit"]
    elif path == "user.cfg":
        for line in text.split():
            yield from _facts_of_line(*line.split(":"))
    else:
        (kind,) = (kind for kind, its in FILES.items() if its == path)
        for _, name, *words in map(str.split, filter(None, text.split("\n\n"))):
            last = words[-1] if words else ""
            yield (kind, name), last if kind == "ha" else frozenset(last.split(","))


def _facts_of_line(kind, name, *fields):
    def listed(number):
        return filter(None, fields[number].split(","))

    if kind == "user":
        yield (kind, name), fields[5]
        if fields[4]:
            yield ("email", name), fields[4]
    elif kind == "group":
        yield (kind, name), fields[1]
        yield from ((("member", name, user), "") for user in listed(0))
    elif kind == "pool":
        yield (kind, name), fields[0]
        yield from ((("pooled", vmid), name) for vmid in listed(1))
    else:
        for holder in listed(1):
            yield from ((("right", fields[0], holder, role), name) for role in listed(2))
