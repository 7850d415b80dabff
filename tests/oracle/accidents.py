"""Causes an accident at the end of a history, and chooses the commands that repair it."""

import re
from contextlib import suppress

from tests.oracle import facts, host, proxmox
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

REGRET = "regretted step"
"""Nothing is damaged, but the operator asks to undo a step, which may have changed disks."""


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
        scene.regret_last_step: 2,
    }
    before = dict(history.tree)
    while True:
        [kind] = history.random.choices(list(weights), list(weights.values()))
        with suppress(IndexError, proxmox.RefusedError):  # the history has no such victim
            accident = kind()
            if accident.get("command"):
                host.shell(accident["command"])
            if (damaged := host.read_tree()) != before or accident["name"] == REGRET:
                break
    is_rollback = history.chance(0.4)
    what = ["--rollback", "latest"] if is_rollback else ["latest", *accident["restore"]]
    complaints, unreadable = proxmox.inspect(history.nodes)
    old_lines = {line for text in before.values() for line in text.splitlines()}
    lines = {line for path in unreadable for line in damaged.get(path, "").splitlines()}
    return accident | {
        "restore": ["restore", "--yes", *what],
        "undo": ["undo", "--yes", *(f"/etc/pve/{path}" for path in accident["undo"])],
        "prefers_undo": history.chance(0.2) or accident["name"] == REGRET,
        "changes": [
            [path, damaged.get(path)]
            for path in before | damaged
            if damaged.get(path) != before.get(path)
        ],
        "complaints": complaints,
        "rejected": sorted(lines - old_lines),
    }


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
        return accident | {"restore": [guest.vmid], "undo": [guest.path]}

    def lose_file(self):
        path = self.choose(self.files)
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

    def set_wrong_value(self):
        usable = [guest for guest in self.guests if "lock" not in guest.main]
        guest = self.choose([guest for guest in usable if guest.node == NODE])
        mistake = self.choose([{"memory": 16}, {"delete": "net0"}, {"cpulimit": 0.01}])
        self.history.call_for(guest, "update_vm", "::Config", **mistake)
        accident = {"name": "wrong set", "step": self.history.steps[-1]}
        return accident | {"restore": [guest.vmid], "undo": [guest.path]}
