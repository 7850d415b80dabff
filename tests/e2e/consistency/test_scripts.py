"""Programs on two nodes see what they would see with the C daemon, and in one local directory.

A seeded script keeps descriptors open while it locks, writes, truncates, saves and renames. Its
calls are made one at a time. Locks are local to a node, so only the first node takes any.

It also makes saves in several steps, between which a daemon can restart, and saves on a node that
has just been isolated.
"""

import json
import os
import random
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Capability, Service

from pmxcfs.daemon.fuse.drafts import PERIOD_S
from tests.e2e.nodes import PYTHON
from tests.support.races.rounds import PROGRAM, SEED

pytestmark = pytest.mark.lab_has(Capability.SHARED_FOLDERS)

NAMES = ("a", "b", "c")
KINDS = {
    "open": 6, "close": 1, "read": 5, "size": 2, "append": 4, "write": 3, "truncate": 2,
    "lock": 6, "save": 2, "rename": 2, "remove": 1, "list": 1, "step of a save": 8,
}  # fmt: skip
HANDLES_MAX = 8
C_CACHE_S = 1.1
PUBLISHED_S = 2.4 * PERIOD_S
FAULTS = ("restart", "isolate")


def ask(program, *calls):
    """Let a program make calls, and return the result and the error of each."""
    print(json.dumps([0, calls]), file=program.stdin, flush=True)
    return [tuple(outcome[:2]) for outcome in json.loads(program.stdout.readline())]


def restart(lab, node, program):
    """Restart a daemon, before its timer publishes a draft."""
    name = lab.plan.names[node]
    lab.stop(name, [Service.PMXCFS])
    lab.start(name, [Service.PMXCFS])
    lab.wait()
    assert ask(program, ("enter", {})) == [(None, None)]


def isolate(lab, node, program):
    """Save a file of its own on a node that has not noticed its isolation, so slowly that it fails.

    Afterwards all nodes have the same files, and the next save works.
    """
    save = {"name": "isolated.cfg", "fill": 1, "size": 30}
    assert ask(program, ("save", save)) == [(None, None)]
    lab.trees_are_equal()
    lab.partition(lab.plan.names[node], wait=False)
    ask(program, ("try_save", {"name": save["name"], "pause_s": PUBLISHED_S}))
    lab.heal()
    lab.wait()
    lab.trees_are_equal()
    assert ask(program, ("save", save)) == [(None, None)]


class Script:
    """A list of turns. In each, one node makes some calls.

    A portable script avoids the known bugs of the C daemon's mount: it calls ``fstat`` before an
    append, reopens a new file, and only uses a descriptor while the file that it has opened, or
    one that another node has put there, is at its path. A local directory never takes a
    descriptor's file away, so other scripts close it when another node would do that.

    A fault is a turn of its own, with its name in place of the calls.
    """

    def __init__(self, seed, turn_count, *, is_portable, faults=()):
        self._choices = random.Random(f"{SEED} {seed}")
        self._is_portable = is_portable
        self._files = {}
        self._open = {}
        self._homes = {}
        self._serial = 0
        self._saves = set()
        self.turns = []
        fault_at = dict(
            zip(self._choices.sample(range(turn_count), len(faults)), faults, strict=True)
        )
        for turn in range(turn_count):
            if turn in fault_at:
                self._add_fault(turn % 2, fault_at[turn])
            for kind in self._choices.choices([*KINDS], [*KINDS.values()], k=20):
                self._serial += 1
                self._add(turn % 2, kind)

    def _call(self, node, kind, **arguments):
        if not self.turns or self.turns[-1][0] != node or self.turns[-1][1] in FAULTS:
            self.turns.append((node, []))
        self.turns[-1][1].append((kind, arguments))

    def _add(self, node, kind):
        choices = self._choices
        name, target = choices.sample(NAMES, 2)
        data = {"fill": 1 + self._serial % 255, "size": choices.choice((1, 30, 30, 5000))}
        if kind == "open":
            self._add_open(node, name)
        elif kind == "list":
            self._call(node, kind)
        elif kind == "save":
            self._lose(node, name)
            self._arrive(node, name, self._serial)
            self._saves.discard((node, name))
            self._call(node, kind, name=name, **data)
        elif kind == "step of a save":
            self._add_step(node, name, target, data)
        elif kind == "remove":
            self._lose(node, name)
            self._call(node, kind, name=name)
        elif kind == "rename":
            if name in self._files:
                self._lose(node, target)
                self._arrive(node, target, self._lose(node, name, is_moved=True))
            self._call(node, kind, name=name, target=target)
        else:
            self._add_use(node, kind, data)

    def _add_step(self, node, name, other, data):
        """Begin a save as Proxmox or a shell does, or go on with the one that has begun."""
        step = self._choices.choice(("append", "again", "read", "finish", "finish", "move", "drop"))
        if (node, name) not in self._saves or step == "again":
            self._saves.add((node, name))
            flags = self._choices.choice((os.O_EXCL, os.O_EXCL, os.O_TRUNC))
            self._call(node, "begin_save", name=name, flags=flags, **data)
        elif step == "append":
            self._call(node, "begin_save", name=name, flags=os.O_APPEND, **data)
        elif step == "read":
            self._call(node, "read_save", name=name)
        elif step == "drop":
            self._saves.remove((node, name))
            self._call(node, "abandon_save", name=name)
        else:
            self._finish_save(node, name, other if step == "move" else name)

    def _finish_save(self, node, name, target):
        self._saves.remove((node, name))
        self._lose(node, target)
        self._arrive(node, target, self._serial)
        self._call(node, "finish_save", name=name, target=target)

    def _add_fault(self, node, fault):
        """Add a fault, with a save that is under way. No descriptor outlasts it."""
        for handle in list(self._open):
            self._close(handle)
        name, data = self._choices.choice(NAMES), {"fill": 1, "size": 30}
        self._call(node, "save", name=name, **data)  # so that the next one is a draft
        if fault == "restart":
            self._call(node, "begin_save", name=name, flags=os.O_EXCL, **data)
        self.turns.append((node, fault))
        self._saves.add((node, name))
        flags = os.O_APPEND if fault == "restart" else os.O_EXCL
        self._call(node, "begin_save", name=name, flags=flags, **data)
        self._serial += 1
        self._finish_save(node, name, name)
        self._call(node, "open", handle="saved", name=name, flags=0)
        self._call(node, "read", handle="saved")
        self._call(node, "close", handle="saved")

    def _add_open(self, node, name):
        flags = self._choices.choice((0, os.O_APPEND)) | self._choices.choice((0, 0, 0, os.O_TRUNC))
        handle = str(self._serial)
        if name not in self._files:
            self._arrive(node, name, self._serial, is_created=True)
            flags |= os.O_CREAT
            if self._is_portable:
                self._call(node, "open", handle=handle, name=name, flags=flags)
                self._call(node, "close", handle=handle)
        self._call(node, "open", handle=handle, name=name, flags=flags)
        self._open[handle] = node, self._files[name], flags & os.O_APPEND
        own = [handle for handle, (owner, *_) in self._open.items() if owner == node]
        if len(own) > HANDLES_MAX:
            self._close(own[0])

    def _add_use(self, node, kind, data):
        handles = [
            handle
            for handle, (owner, _, appends) in self._open.items()
            if owner == node and kind != ("write" if appends else "append")
            if not (self._is_portable and handle in self._homes)
        ]
        if not handles or (kind == "lock" and node):
            return
        handle, position = self._choices.choice(handles), self._choices.randrange(60)
        if kind == "close":
            self._close(handle)
            return
        if kind == "append" and self._is_portable:
            self._call(node, "size", handle=handle)
        arguments = {
            "append": data,
            "write": data | {"offset": position},
            # The C daemon 9.1.6 mishandles a truncation that extends an empty file.
            "truncate": {"size": 0 if self._is_portable else position},
        }
        self._call(node, kind, handle=handle, **arguments.get(kind, {}))

    def _close(self, handle):
        self._homes.pop(handle, None)
        self._call(self._open.pop(handle)[0], "close", handle=handle)

    def _lose(self, actor, name, *, is_moved=False):
        file = self._files.pop(name, None)
        for handle, (node, opened, _) in list(self._open.items()):
            if opened != file:
                continue
            # A local directory is like the removing node. On that node, the C daemon differs.
            if (node == actor) == self._is_portable and not (is_moved and node == actor):
                self._close(handle)
            elif node != actor and not (self._is_portable and handle in self._homes):
                # With the C daemon, a descriptor keeps the path that it has lost first.
                self._homes.setdefault(handle, set()).add(name)
        return file

    def _arrive(self, actor, name, file, *, is_created=False):
        self._files[name] = file
        for handle in [handle for handle, homes in self._homes.items() if name in homes]:
            node, _, appends = self._open[handle]
            if self._is_portable and (node != actor or is_created):
                self._open[handle] = node, file, appends
                del self._homes[handle]
            else:
                self._close(handle)

    def run(self, commands, pause_s=0.0, lab=None):
        """Return each call with its result and its error. ``commands`` start the two programs."""
        seen = []
        with ExitStack() as stack:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            programs = [stack.enter_context(subprocess.Popen(words, **pipes)) for words in commands]
            if ask(programs[0], ("pid", {})) == ask(programs[1], ("pid", {})):
                # The two nodes would share NAME.tmp.PID.
                programs[1] = stack.enter_context(subprocess.Popen(commands[1], **pipes))
            for node, calls in self.turns:
                if calls in FAULTS:
                    if lab is not None:
                        (restart if calls == "restart" else isolate)(lab, node, programs[node])
                    continue
                if any(kind != "close" for kind, _ in calls):
                    time.sleep(pause_s)
                outcomes = ask(programs[node], ("catch_up", {}), *calls)[1:]
                seen += [(node, *call, *one) for call, one in zip(calls, outcomes, strict=True)]
        return seen

    def run_locally(self, folder):
        return self.run([[sys.executable, PROGRAM, folder]] * 2)

    def run_in(self, lab, name, pause_s=0.0):
        folder = f"/etc/pve/{name}"
        for node in lab.plan.names:
            lab.run(node, "mkdir", "-p", folder)
        commands = [lab.attach_argv(node, [PYTHON, PROGRAM, folder]) for node in lab.plan.names]
        return self.run(commands, pause_s, lab)


@pytest.fixture(scope="module")
def lab(make_lab, binding):
    lab = make_lab(2, options=Options(token_ms=10_000, daemon=(f"--fuse-binding={binding}",)))
    yield lab
    lab.down()


@pytest.mark.parametrize(
    ("seed", "faults"),
    [
        (0, ()),
        (1, ()),
        (2, ("restart",) * 2),
        pytest.param(3, FAULTS * 2, marks=pytest.mark.tier("release")),
    ],
    ids=range(4),
)
def test_programs_see_the_same_as_in_a_local_directory(lab, tmp_path, seed, faults):
    script = Script(seed, 60, is_portable=False, faults=faults)
    expected = script.run_locally(tmp_path)
    assert {"EAGAIN", "ENOENT"} <= {failure for *_, failure in expected}
    assert script.run_in(lab, f"script{seed}") == expected


@pytest.mark.needs("reference")
def test_programs_see_the_same_as_with_the_c_daemon(lab, make_lab):
    theirs = make_lab(2, binaries=dict.fromkeys(lab.plan.names, os.environ["PMXCFS_REFERENCE"]))
    script = Script("portable", 30, is_portable=True, faults=(*FAULTS, "restart"))
    ours = script.run_in(lab, "portable")
    assert ours == script.run_in(theirs, "portable", C_CACHE_S)
    theirs.down()
