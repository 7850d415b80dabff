"""Causes an accident at the end of a history, and chooses the commands that repair it."""

import re
from contextlib import suppress

from tests.oracle import facts, host, keys, proxmox
from tests.oracle.host import NODE

DISK = r"\(scsi\|sata\|virtio\|ide\|mp\)[0-9]"
GUEST_TYPOS = {
    "broken settings": r"s/^memory: .*/&MB/",
    "mistyped memory": r"s/^memory: .*/&0/",
    "broken keys": r"s/^\(memory\|cores\): /\1=/",
    "broken disk lines": rf"s/^\({DISK}\|rootfs\): \([a-z0-9]*\):/\1: \3x:/",
    "deleted disk lines": rf"/^{DISK}:/d",
    "wrong bridge": r"s/bridge=vmbr[0-9]/bridge=vmbr9/",
    "deleted network lines": r"/^net0:/d",
}
FILE_TYPOS = {
    "storage.cfg": r"s/^\t\(vgname\|pool\|path\) /\t\1x /",
    "user.cfg": r"s/^\(user\|acl\|pool\):/\1;/",
    "jobs.cfg": r"s/^vzdump: /vzdump /",
    "ha/resources.cfg": r"s/^\(vm\|ct\): /\1 /",
    "datacenter.cfg": r"s/^keyboard: .*/keyboard: qwerty/",
    "ha/rules.cfg": r"s/^\tnodes /\tnode /",
    "notifications.cfg": r"s/^\ttarget .*/\ttarget nobody/",
}
FILES = ("storage.cfg", *FILE_TYPOS)
REMOVALS = (
    ("storage.cfg", "Storage::Config", "delete", "storage"),
    ("jobs.cfg", "Backup", "delete_job", "id"),
    ("ha/resources.cfg", "HA::Resources", "delete", "sid"),
    ("user.cfg", "User", "delete_user", "userid"),
)

OTHER_FILES = ("firewall/cluster.fw", "sdn/subnets.cfg", facts.NODE_KEY, facts.UNKNOWN_FILE)
ONE_LINE = {
    "user.cfg": "group:ops:::",
    "storage.cfg": "dir: spare\\n\\tpath /mnt/spare\\n\\tcontent iso",
    "datacenter.cfg": "console: html5",
}
"""What an administrator means to append."""

REGRET, REGRETTED_PERIOD = "regretted step", "regretted period"
"""Nothing is damaged, but the operator asks to undo steps, which may have changed disks."""

BACKUP, COPY, BACKUP_TIME, ACCIDENT_TIME = "BACKUP", "COPY", "BACKUP_TIME", "ACCIDENT_TIME"
"""Words of a command that the replay fills in. BACKUP is the archive from before the accident."""


def cause(history, recording):
    """Cause one accident, or two in a row, and return the record.

    The record has the first `command` or `step`, and `then` the second one.
    """
    in_backup = facts.tree_after(recording["steps"][: recording["backup"]["steps"]])
    scene = Scene(history, in_backup)
    before = dict(history.tree)
    accident = _first_accident(history, scene, recording["theme"])
    interim = host.read_tree()
    if "then" in accident:
        accident["interim"] = _changes(before, interim)
        if "keys" in accident["then"]:
            history.tree = interim
            history.edit("make new keys", keys.of_installation(2), "pvecm")
            accident["then"] = {"step": history.steps[-1]}
        else:
            host.shell(accident["then"]["command"])
    damaged = host.read_tree()
    complaints, unreadable = proxmox.inspect(history.nodes)
    old_lines = {line for text in before.values() for line in text.splitlines()}
    lines = {line for path in unreadable for line in damaged.get(path, "").splitlines()}
    record = {"changes": _changes(before, damaged), "rejected": sorted(lines - old_lines)}
    return accident | _commands(history, accident) | record | {"complaints": complaints}


def _first_accident(history, scene, theme):
    weights = {
        scene.lose_guest: 7,
        scene.overwrite_guest: 2,
        scene.edit_guests: 4,
        scene.set_wrong_value: 2,
        scene.set_wrong_storage_option: 1.5,
        scene.lose_folder: 1,
        scene.lose_file: 4,
        scene.lose_other_file: 3,
        scene.overwrite_file: 1,
        scene.edit_file: 2,
        scene.remove_entry: 2,
        scene.damage_and_remove: 3,
        scene.damage_two_files: 2,
        scene.edit_copied_guest: 2,
        scene.regret_last_step: 2,
        scene.regret_period: 3,
    }
    weights |= {  # what is most likely to go wrong after the steps of a theme
        "snapshots": {scene.lose_guest: 20},
        "logins": {scene.lose_logins: 15},
        "settings": {scene.lose_container: 8},
        "network": {scene.regret_period: 15, scene.lose_other_file: 10},
        "storages": {scene.regret_period: 10},
    }.get(theme, {})
    if len(history.nodes) == 1:
        weights |= {scene.wipe: 1, scene.damage_database: 1}
    before = dict(history.tree)
    while True:
        [kind] = history.random.choices(list(weights), list(weights.values()))
        with suppress(IndexError, proxmox.RefusedError):  # the history has no such victim
            accident = kind()
            if accident.get("command"):
                host.shell(accident["command"])
            if accident.get("command") == ":" or host.read_tree() != before:
                return accident


def _commands(history, accident):
    """Return what the operator types: both a restore and an undo, if each could repair it."""
    is_regret = accident["name"] in (REGRET, REGRETTED_PERIOD)
    is_whole_host = accident.get("is_whole_host", False)
    has_later_backup = not (is_regret or is_whole_host or "copy" in accident) and history.chance(
        0.12
    )
    source = BACKUP if has_later_backup and history.chance(0.6) else "latest"
    if "copy" in accident:
        what = [COPY, *accident["restore"]]
    elif is_whole_host or (accident["restore"] and history.chance(0.6)):
        what = [source, *accident["restore"]]
    else:
        what = ["--rollback", source]
    since = ["--since", ACCIDENT_TIME] if "then" in accident else []
    since = ["--since", BACKUP_TIME] if accident["name"] == REGRETTED_PERIOD else since
    paths = [f"/etc/pve/{path}" for path in accident["undo"]]
    can_undo = bool(since or paths) and not is_whole_host
    return {
        "restore": ["restore", "--yes", *what],
        "undo": ["undo", "--yes", *since, *paths] if can_undo else None,
        "prefers_undo": can_undo and (is_regret or history.chance(0.2)),
        "has_later_backup": has_later_backup,
    }


def _changes(before, after):
    return [
        [path, after.get(path)] for path in before | after if after.get(path) != before.get(path)
    ]


def _entries(path, tree):
    text = tree.get(path, "")
    return set(re.findall(r"^user:([^:]+)", text, re.M) or facts.sections(text))


class Scene:
    """The accidents. Most victims are in the backup, if only under that name."""

    def __init__(self, history, in_backup):
        self.history = history
        self.choose = history.random.choice
        self.in_backup = in_backup
        saved = facts.guests(in_backup)
        is_any = history.chance(0.3)
        self.guests = [guest for guest in history.guests() if is_any or guest.vmid in saved]
        self.with_other_disks = [
            guest for guest in self.guests if guest.disks() != saved.get(guest.vmid, guest).disks()
        ]
        self.files = [path for path in FILES if history.tree.get(path) and in_backup.get(path)]

    def _loss(self, path):
        text = self.history.tree[path]
        cut = self.history.random.randrange(1, len(text) - 2)
        lines = max(1, text[:cut].count("\n"))
        commands = {
            "deleted": f"rm {path}",
            "emptied": f": >{path}",
            "truncated": f'text=$(head -c {cut} {path}); printf %s "$text" >{path}',
            "shortened": f"sed -i {lines}q {path}",
        }
        how = self.choose(["deleted", "emptied", *commands])
        return how, {"command": commands[how], "undo": [path]}

    def _victim(self):
        """Choose a guest. One whose disks or snapshots differ from the backup's is more likely."""
        return self.choose([*self.guests, *self.with_other_disks])

    def lose_container(self):
        return self.lose_guest(self.choose([guest for guest in self.guests if not guest.is_vm]))

    def lose_logins(self):
        if self.history.chance(0.7):
            return self.lose_file(["user.cfg"])
        return self.damage_and_remove(self.overwrite_file(["user.cfg"]))

    def lose_guest(self, guest=None):
        guest = guest or self._victim()
        how, accident = self._loss(guest.path)
        return accident | {"name": f"{how} guest", "restore": [guest.vmid]}

    def overwrite_guest(self):
        """Type > instead of >>, or give cp the wrong target."""
        guest = self._victim()
        alike = [other for other in self.history.guests() if other.is_vm == guest.is_vm]
        source = self.choose(alike)
        writer = "echo 'onboot: 1'" if source.vmid == guest.vmid else f"cat {source.path}"
        accident = {"name": "overwritten guest", "command": f"{writer} >{guest.path}"}
        return accident | {"restore": [guest.vmid], "undo": [guest.path]}

    def overwrite_file(self, paths=None):
        path = self.choose(paths or [path for path in self.files if path in ONE_LINE])
        accident = {
            "name": f"overwritten {path}",
            "command": f"printf '{ONE_LINE[path]}\\n' >{path}",
        }
        return accident | {"restore": [path], "undo": [path]}

    def damage_and_remove(self, first=None):
        """Remove a file after damaging it, so that its last revision is the accident."""
        first = (
            first
            or self.choose([self.overwrite_guest, self.overwrite_guest, self.overwrite_file])()
        )
        removal = {"command": f"rm {first['undo'][0]}"}
        return first | {"name": f"{first['name']}, then deleted", "then": removal}

    def damage_two_files(self):
        first = self.choose([self.lose_guest, self.edit_guests])()
        second = self.choose([self.lose_file, self.edit_file])()
        both = {key: first[key] + second[key] for key in ("restore", "undo")}
        name = f"{first['name']}, then {second['name']}"
        return first | both | {"name": name, "then": {"command": second["command"]}}

    def wipe(self):
        """Remove everything. The links and cluster-id resist, and Proxmox makes new keys."""
        accident = {"name": "wiped /etc/pve", "command": "rm -rf * 2>/dev/null || true"}
        accident |= {"then": {"keys": 2}, "is_whole_host": self.history.chance(0.6)}
        return accident | {"restore": [], "undo": []}

    def damage_database(self):
        accident = {"name": "damaged database", "command": ":", "damages_database": True}
        return accident | {"is_whole_host": True, "restore": [], "undo": []}

    def edit_copied_guest(self):
        """Mistype a setting of a VM whose only backup is the output of `qm config`."""
        guests = [guest for guest in self.guests if "cipassword" in guest.main]
        guest = self.choose([guest for guest in guests if not (guest.snapshots or guest.pending)])
        text = self.history.tree[guest.path]
        if "description" in guest.main or "\n[" in text:
            raise IndexError  # qm config shows them in another way
        command = f"sed -i '{GUEST_TYPOS['mistyped memory']}' {guest.path}"
        copy = re.sub(r"(?m)^cipassword: .*", "cipassword: **********", text)
        accident = {"name": "mistyped memory, with a copy", "command": command, "copy": copy}
        return accident | {"restore": [guest.vmid], "undo": [guest.path]}

    def lose_other_file(self):
        saved = [path for path in OTHER_FILES if self.in_backup.get(path)]
        paths = [path for path in saved if self.history.tree.get(path)]
        if paths == [facts.NODE_KEY] and self.history.chance(0.8):  # each history has that one
            raise IndexError
        return self.lose_file(paths)

    def lose_file(self, paths=None):
        path = self.choose(paths or self.files)
        how, accident = self._loss(path)
        return accident | {"name": f"{how} {path}", "restore": [path]}

    def lose_folder(self):
        folder = f"nodes/{self.choose(self.guests).node}"
        accident = {"name": "deleted node folder", "command": f"rm -r {folder}"}
        return accident | {"restore": [folder], "undo": [folder]}

    def edit_guests(self):
        name = self.choose(list(GUEST_TYPOS))
        script = GUEST_TYPOS[name]
        one = [self.choose(self.guests)]
        victims = one if self.history.chance(0.5) else self.guests
        paths = [guest.path for guest in victims]
        command = f"sed -i '{script}' {' '.join(paths)}"
        accident = {"name": name, "command": command, "undo": paths}
        return accident | {"restore": [guest.vmid for guest in victims]}

    def edit_file(self):
        path = self.choose(self.files)
        command = f"sed -i '{FILE_TYPOS[path]}' {path}"
        accident = {"name": f"broken {path}", "command": command}
        return accident | {"restore": [path], "undo": [path]}

    def remove_entry(self):
        """Remove a storage, a job, an HA resource or a user through the API."""
        path, api_class, method, key = self.choose(REMOVALS)
        now, saved = (_entries(path, tree) for tree in (self.history.tree, self.in_backup))
        name = self.choose(sorted((now & saved) - {"local", "root@pam"}))
        self.history.call(api_class, method, {key: name})
        step = self.history.steps[-1]
        paths = sorted({changed for changed, _ in step["changes"]})
        accident = {"name": f"removal from {path}", "step": step}
        entry = f"{path}:{name}"
        if path == "ha/resources.cfg":
            entry = f"{path}:{facts.sections(self.in_backup[path])[name]['type']}:{name}"
        return accident | {"restore": [self.choose([path, entry])], "undo": paths}

    def regret_last_step(self):
        path, _ = self.choose(self.history.steps[-1]["changes"])
        guest = facts.GUEST_PATH.fullmatch(path)
        if not guest:
            raise IndexError
        return {"name": REGRET, "command": ":", "restore": [guest[3]], "undo": [path]}

    def regret_period(self):
        return {"name": REGRETTED_PERIOD, "command": ":", "restore": [], "undo": []}

    def set_wrong_storage_option(self):
        now, saved = (_entries("storage.cfg", tree) for tree in (self.history.tree, self.in_backup))
        name = self.choose(sorted(now & saved))
        mistakes = [{"disable": 1}, {"nodes": "elsewhere"}, {"bwlimit": "default=1"}]
        mistake = self.choose([*mistakes, {"content": "rootdir"}])
        self.history.call("Storage::Config", "update", {"storage": name, **mistake})
        accident = {"name": "wrong storage option", "step": self.history.steps[-1]}
        entry = self.choose(["storage.cfg", f"storage.cfg:{name}"])
        return accident | {"restore": [entry], "undo": ["storage.cfg"]}

    def set_wrong_value(self):
        usable = [guest for guest in self.guests if "lock" not in guest.main]
        guest = self.choose([guest for guest in usable if guest.node == NODE])
        mistake = self.choose([{"memory": 16}, {"delete": "net0"}, {"cpulimit": 0.01}])
        self.history.call_for(guest, "update_vm", "::Config", **mistake)
        accident = {"name": "wrong set", "step": self.history.steps[-1]}
        return accident | {"restore": [guest.vmid], "undo": [guest.path]}
