"""Causes an accident at the end of a history, and chooses the commands that repair it."""

import re
from contextlib import suppress

from tests.oracle import facts, host, proxmox
from tests.oracle.host import NODE

LOST, INVALID, WRONG = "lost", "invalid", "wrong"
"""What an accident leaves: a file that is gone or cut off, a line that Proxmox cannot use, or a
valid value that nobody wanted. Only a backup can show the last one."""

GUEST_TYPOS = {
    "broken settings": (INVALID, r"s/^memory: .*/&MB/"),
    "broken keys": (INVALID, r"s/^\(memory\|cores\): /\1=/"),
    "broken disk lines": (INVALID, r"s/^\(\(scsi\|mp\)[0-9]\|rootfs\): \([a-z0-9]*\):/\1: \32/"),
    "wrong storage": (INVALID, r"s/^\(\(scsi\|mp\)[0-9]\|rootfs\): [a-z0-9]*:/\1: tank:/"),
    "deleted disk lines": (INVALID, r"/^\(scsi\|mp\)[0-9]:/d"),
    "wrong bridge": (WRONG, r"s/bridge=vmbr[0-9]/bridge=vmbr9/"),
    "deleted network lines": (WRONG, r"/^net0:/d"),
}
FILE_TYPOS = {
    "storage.cfg": r"s/^\tpath /\tpaht /",
    "user.cfg": r"s/^\(user\|acl\|pool\):/\1;/",
    "jobs.cfg": r"s/^vzdump: /vzdump /",
    "ha/resources.cfg": r"s/^\(vm\|ct\): /\1 /",
    "datacenter.cfg": r"s/^keyboard: .*/keyboard: qwerty/",
}
FILES = ("storage.cfg", "storage.cfg", "user.cfg", "jobs.cfg", "ha/resources.cfg", "datacenter.cfg")
REMOVALS = (
    ("storage.cfg", "Storage::Config", "delete", "storage"),
    ("jobs.cfg", "Backup", "delete_job", "id"),
    ("ha/resources.cfg", "HA::Resources", "delete", "sid"),
    ("user.cfg", "User", "delete_user", "userid"),
)


def cause(history, recording):
    """Cause one accident that changes the tree, and return its record."""
    in_backup = facts.tree_after(recording["steps"][: recording["backup"]["steps"]])
    scene = Scene(history, in_backup)
    weights = {
        scene.lose_guest: 7,
        scene.overwrite_guest: 2,
        scene.edit_guests: 4,
        scene.set_wrong_value: 2,
        scene.lose_folder: 1,
        scene.lose_file: 4,
        scene.edit_file: 2,
        scene.remove_entry: 2,
    }
    before = dict(history.tree)
    while True:
        [kind] = history.random.choices(list(weights), list(weights.values()))
        with suppress(IndexError, proxmox.RefusedError):  # the history has no such victim
            accident = kind()
            if accident.get("command"):
                host.shell(accident["command"])
            if (damaged := host.read_tree()) != before:
                break
    is_rollback = history.chance(0.4)
    what = ["--rollback", "latest"] if is_rollback else ["latest", *accident["restore"]]
    return accident | {
        "restore": ["restore", "--yes", *what],
        "undo": ["undo", "--yes", *(f"/etc/pve/{path}" for path in accident["undo"])],
        "prefers_undo": history.chance(0.2),
        "changes": [
            [path, damaged.get(path)]
            for path in before | damaged
            if damaged.get(path) != before.get(path)
        ],
        "complaints": proxmox.complaints(),
    }


def _entries(path, tree):
    text = tree.get(path, "")
    return set(re.findall(r"^user:([^:]+)", text, re.M) or facts.sections(text))


class Scene:
    """The accidents. A victim is a file or VMID that the backup has, if only under that name."""

    def __init__(self, history, in_backup):
        self.history = history
        self.choose = history.random.choice
        self.in_backup = in_backup
        saved = facts.guests(in_backup)
        self.guests = [guest for guest in history.guests() if guest.vmid in saved]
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
        return how, {"damage": LOST, "command": commands[how], "undo": [path]}

    def lose_guest(self):
        guest = self.choose(self.guests)
        how, accident = self._loss(guest.path)
        return accident | {"name": f"{how} guest", "restore": [guest.vmid]}

    def overwrite_guest(self):
        """Type > instead of >>, or give cp the wrong target."""
        guest = self.choose(self.guests)
        alike = [other for other in self.history.guests() if other.is_vm == guest.is_vm]
        source = self.choose(alike)
        writer = "echo 'onboot: 1'" if source.vmid == guest.vmid else f"cat {source.path}"
        accident = {"name": "overwritten guest", "command": f"{writer} >{guest.path}"}
        return accident | {"damage": LOST, "restore": [guest.vmid], "undo": [guest.path]}

    def lose_file(self):
        path = self.choose(self.files)
        how, accident = self._loss(path)
        return accident | {"name": f"{how} {path}", "restore": [path]}

    def lose_folder(self):
        folder = f"nodes/{self.choose(self.guests).node}"
        accident = {"name": "deleted node folder", "damage": LOST, "command": f"rm -r {folder}"}
        return accident | {"restore": [folder], "undo": [folder]}

    def edit_guests(self):
        name = self.choose(list(GUEST_TYPOS))
        damage, script = GUEST_TYPOS[name]
        one = [self.choose(self.guests)]
        victims = one if self.history.chance(0.5) else self.guests
        paths = [guest.path for guest in victims]
        command = f"sed -i '{script}' {' '.join(paths)}"
        accident = {"name": name, "damage": damage, "command": command, "undo": paths}
        return accident | {"restore": [guest.vmid for guest in victims]}

    def edit_file(self):
        path = self.choose(self.files)
        command = f"sed -i '{FILE_TYPOS[path]}' {path}"
        accident = {"name": f"broken {path}", "damage": INVALID, "command": command}
        return accident | {"restore": [path], "undo": [path]}

    def remove_entry(self):
        """Remove a storage, a job, an HA resource or a user through the API."""
        path, api_class, method, key = self.choose(REMOVALS)
        now, saved = (_entries(path, tree) for tree in (self.history.tree, self.in_backup))
        name = self.choose(sorted((now & saved) - {"local", "root@pam"}))
        self.history.call(api_class, method, {key: name})
        step = self.history.steps[-1]
        paths = sorted({changed for changed, _ in step["changes"]})
        accident = {"name": f"removal from {path}", "damage": WRONG, "step": step}
        named = [changed for changed in paths if changed in self.in_backup]
        return accident | {"restore": named, "undo": paths}

    def set_wrong_value(self):
        usable = [guest for guest in self.guests if "lock" not in guest.main]
        guest = self.choose([guest for guest in usable if guest.node == NODE])
        mistake = self.choose([{"memory": 16}, {"delete": "net0"}, {"cpulimit": 0.01}])
        self.history.call_for(guest, "update_vm", "::Config", **mistake)
        accident = {"name": "wrong set", "damage": WRONG, "step": self.history.steps[-1]}
        return accident | {"restore": [guest.vmid], "undo": [guest.path]}
