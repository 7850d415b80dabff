"""A history while it is drawn: takes steps, and records what each does to /etc/pve."""

import json
import random
import time
from contextlib import suppress

from tests.oracle import facts, host, proxmox
from tests.oracle.host import MOUNT, NODE

STEP_S = 600
"""Proxmox's clock advances by this much with each step, so that its time stamps differ."""


class NotPossibleError(Exception):
    """The present state has nothing to which a step could apply."""


class History:
    """The steps so far, and the means to take another one."""

    def __init__(self, seed, nodes, api):
        self.api = api
        self.random = random.Random(seed)
        self.nodes = nodes
        self.steps = []
        self.refusals = []
        self.tree = {}
        self.script = None  # the program that makes the calls, if it is not pvedaemon
        self.identities = {}  # VMID -> the step that has created its present guest
        self.began_s = int(time.time()) - 100 * STEP_S

    def state(self):
        return {
            "steps": len(self.steps),
            "identities": dict(self.identities),
            "volumes": self.api.ask(kind="volumes"),
            "pools": json.loads(host.POOLS.read_text()),
        }

    def take_steps(self, weights, count):
        goal = len(self.steps) + count
        for step in self.random.choices(list(weights), list(weights.values()), k=10 * count):
            if len(self.steps) >= goal:
                return
            self.attempt(step, is_scripted=self.chance(0.25))

    def attempt(self, step, is_scripted=False):
        """Take a step if it is possible. A script uses Proxmox's modules, and starts no task."""
        self.script = "nightly.pl" if is_scripted else None
        with suppress(NotPossibleError, proxmox.RefusedError):
            step(self)
        self.script = None

    def edit(self, description, texts, program=None):
        """Save or, for None, remove files without Proxmox's code."""
        for path, text in texts.items():
            if text is None:
                (MOUNT / path).unlink()
            else:
                (MOUNT / path).parent.mkdir(parents=True, exist_ok=True)
                (MOUNT / path).write_text(text)
        program = program or self.pick(["vi", "nano", "tidy.sh"])
        self.record(f"{program}: {description}", None, program)

    def call(self, api_class, method, parameters, **options):
        """Call the API, and record the step. A refused call counts only if it has saved a file."""
        words = " ".join(f"{key}={value}" for key, value in parameters.items() if key != "node")
        description = f"{api_class} {method} {words}"
        now_s = self.began_s + len(self.steps) * STEP_S
        try:
            task = self.api.call(api_class, method, parameters, time=now_s, **options)
        except proxmox.RefusedError as error:
            self.refusals.append(f"{description}: {error}")
            self.record(f"{description} (failed)", None)
            raise
        self.record(description, task)

    def record(self, description, task, program="pvedaemon worker"):
        changes = []
        for path, text, title in proxmox.take_writes():
            changes.append([path, text])
            self.tree[path] = text
            program = title if title.startswith("task ") else program
        present = host.read_tree()
        changes += [[path, None] for path in self.tree if path not in present]
        changes += [[path, text] for path, text in present.items() if self.tree.get(path) != text]
        self.tree = present
        if self.script and program.startswith(("task ", "pvedaemon")):
            description, program, task = f"{self.script}: {description}", self.script, None
        if changes or task:
            step = {"description": description, "program": program, "task": task}
            self.steps.append(step | {"changes": changes})

    def call_for(self, guest, method, api_class="", **parameters):
        api_class = "Qemu" if guest.is_vm else f"LXC{api_class}"
        self.call(api_class, method, {"node": NODE, "vmid": guest.vmid, **parameters})

    def pick(self, candidates):
        if not (candidates := list(candidates)):
            raise NotPossibleError
        return self.random.choice(candidates)

    def chance(self, probability):
        return self.random.random() < probability

    def guests(self):
        return list(facts.guests(self.tree).values())

    def guest(self, condition=lambda _: True):
        """Choose a guest that the API of this node can change. The first ones get most steps."""
        usable = [guest for guest in self.guests() if guest.node == NODE]
        usable = [guest for guest in usable if "lock" not in guest.main and condition(guest)]
        return self.pick(usable[:1] if self.chance(0.4) else usable)

    def is_running(self, guest):
        return guest.vmid in host.running_vms()

    def is_stopped(self, guest):
        return not self.is_running(guest) and "template" not in guest.main

    def is_managed(self, guest):
        return guest.vmid in facts.sections(self.tree.get("ha/resources.cfg", ""))

    def storages(self):
        return facts.sections(self.tree["storage.cfg"])

    def storage(self, is_vm):
        """Choose a storage on which Proxmox can allocate a volume for this kind of guest."""
        content = "images" if is_vm else "rootdir"
        storages = self.storages().items()
        usable = [name for name, keys in storages if facts.serves(keys, content, NODE)]
        return self.pick(sorted(set(usable) - {"local", "san", "san2"}))
