"""Plays an outage on real daemons of any kind, and returns the acknowledged saves that it loses.

An outage is a script of steps such as ``full 1, freeze 2, series 1``, and one of ``ENDINGS``.
Afterwards all nodes are repaired and started again. The daemon of a ``late`` node only starts when
the others have made many changes, and so does the corosync of one that is ``down``.
No step is a power failure: a disk keeps whatever it has accepted.
"""

import fcntl
import os
import random
import struct
import subprocess
import time
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

from pmxcfs_lab.errors import WaitTimeoutError
from pmxcfs_lab.eventually import PATIENCE
from pmxcfs_lab.faults.disks import EMPTY_RUN_DIRECTORY, set_failures
from pmxcfs_lab.provider import Service, on_all

from tests.support.polling import until

STATE = "/var/lib/pve-cluster"
DAEMON = [Service.PMXCFS]
STEP_S = 1.0
SETTLED_WITHIN_S = 90 * PATIENCE

SAVERS = {"series": (0.003, 100), "large-series": (0.01, 60_000), "single-saves": (0.3, 100)}
"""The pause between saves, and their size."""

DISK_FAULTS = ("full", "hang", "fail")
DAEMON_FAULTS = ("freeze", "kill", "lose-run", "reboot")
ENDINGS = ("restart-all", "reset-all", "crash-all")
"""All daemons are killed: with their run directories kept, emptied, or emptied amid the saves."""

FIFREEZE, FITHAW, XFS_IOC_GOINGDOWN = 0xC0045877, 0xC0045878, 0x8004587D

_numbers = count()


def random_outage(seed, node_count):
    """Return a script in which disks and daemons fail, before or during the saves."""
    rng, nodes = random.Random(seed), range(1, node_count + 1)
    faults = [
        f"{rng.choice(kind)} {node}" for node in nodes for kind in (DISK_FAULTS, DAEMON_FAULTS)
    ]
    steps = rng.sample(faults, rng.randint(node_count, len(faults)))
    for node in rng.sample(nodes, rng.randint(1, min(2, node_count))):
        # A restarted node may have an old tree. Saves on it fork the tree, with any daemon.
        ends = [f"{fault} {node}" for fault in DAEMON_FAULTS]
        last = next((place for place, step in enumerate(steps) if step in ends), len(steps))
        steps.insert(rng.choice((0, rng.randint(0, last))), f"{rng.choice([*SAVERS])} {node}")
    return ", ".join([*steps, rng.choice(ENDINGS)])


class SimulatedDisk:
    """The lab's disk. The lab needs the option ``disk``."""

    def __init__(self, lab, node):
        self._lab, self._node = lab, node

    def full(self):
        set_failures(self._lab, self._node, full=True)

    def hang(self):
        set_failures(self._lab, self._node, stalled=True)

    def slow(self):
        set_failures(self._lab, self._node, delay_ms=10)

    def fail(self):
        """Fail all writes, also those that hang."""
        set_failures(self._lab, self._node, failing=("write", "fsync"), stalled=False)

    def repair(self):
        set_failures(self._lab, self._node, failing=(), full=False, delay_ms=0)


class Xfs:
    """A real file system on a loop device, with the files that the node had."""

    def __init__(self, lab, node):
        self._lab, self._node = lab, node
        self._mount = f"mount -o loop {STATE}.xfs {STATE}"
        lab.kill(node, DAEMON)  # the C daemon sometimes hangs in an orderly stop
        self._run(f"truncate -s 320M {STATE}.xfs; mkfs.xfs -q {STATE}.xfs")
        self._run(f"cp -a {STATE} {STATE}.old; {self._mount}; cp -a {STATE}.old/. {STATE}")
        lab.start(node, DAEMON)

    def full(self):
        blocks = f"$(stat -f -c %a {STATE})"
        self._run(f"fallocate -l $((({blocks} - 1024) * 4096)) {STATE}/filler1")
        self._run(f"! cat /dev/zero >{STATE}/filler2")

    def hang(self):
        with self._opened() as root:
            fcntl.ioctl(root, FIFREEZE)

    def fail(self):
        """Shut it down. The freeze syncs it first, or any daemon would lose its last commits."""
        with suppress(OSError), self._opened() as root:  # it may have failed already
            with suppress(OSError):  # or it may hang
                fcntl.ioctl(root, FIFREEZE)
            try:
                fcntl.ioctl(root, XFS_IOC_GOINGDOWN, struct.pack("I", 2))
            finally:
                fcntl.ioctl(root, FITHAW)

    def repair(self):
        until(lambda: self._lab.exec(self._node, "umount", STATE).exit_status == 0)
        self._run(f"{self._mount}; rm -f {STATE}/filler?")

    def _run(self, script):
        self._lab.run(self._node, "sh", "-ec", script)

    @contextmanager
    def _opened(self):
        path = self._lab.root_of(self._node) / STATE.lstrip("/")
        assert path.is_mount(), "this would freeze the host's own disk"
        root = os.open(path, os.O_RDONLY)
        try:
            yield root
        finally:
            os.close(root)


class Outage:
    """One script on a healthy lab. ``disks`` has a disk for each node's name."""

    def __init__(self, lab, disks):
        self._lab, self._disks = lab, disks
        self._name = f"outage{next(_numbers)}"
        self._savers = {}
        self._late = set()
        self._down = set()
        self.acknowledged_count = 0

    def lost_saves(self, script):
        """Play the script, and describe each lost save, by the node that has acknowledged it."""
        lab = self._lab
        nodes = lab.plan.names
        lab.wait(within_s=SETTLED_WITHIN_S)
        lab.run(nodes[0], "mkdir", "-p", *[self._folder(node) for node in nodes])
        lab.trees_are_equal()
        *steps, ending = script.split(", ")
        try:
            for step in steps:
                verb, number = step.split()
                self._perform(verb, f"node{number}")
                time.sleep(STEP_S)
        finally:
            self._end(ending)
        for node in self._down:
            lab.kill(node, [Service.COROSYNC])
        early = [node for node in nodes if node not in self._late]
        on_all(early, lab.start)
        if self._late:
            self._overtake(early[0])
            on_all(sorted(self._late), lab.start)
        lab.wait(within_s=SETTLED_WITHIN_S)
        lost = {saver: [*self._lost_of(saver)] for saver in self._savers}
        lab.run(nodes[0], "rm", "-rf", f"/etc/pve/{self._name}")
        return lost

    def _perform(self, verb, node):
        lab = self._lab
        if verb in SAVERS:
            self._start_saver(node, *SAVERS[verb])
        elif verb in ("late", "down"):
            self._late.add(node)
            if verb == "down":
                self._down.add(node)
        elif verb in (*DISK_FAULTS, "slow"):
            getattr(self._disks[node], verb)()
        elif verb == "freeze":
            lab.signal(node, DAEMON, "SIGSTOP")
        elif verb == "kill":
            lab.signal(node, DAEMON, "SIGKILL")
        else:
            assert verb in ("lose-run", "reboot"), f"unknown step: {verb}"
            lab.signal(node, DAEMON, "SIGKILL")
            self._reset(node, keeps_run=False)
            if verb == "reboot" and lab.plan.is_cluster:
                lab.kill(node, [Service.COROSYNC])
            lab.start(node)

    def _start_saver(self, node, pause_s, size_bytes):
        program = Path(__file__).with_name("saver.py")
        words = [program, self._folder(node), f"/run/{self._name}", pause_s, size_bytes]
        argv = self._lab.attach_argv(node, [self._lab.interpreter, "-S", *map(str, words)])
        self._savers[node] = subprocess.Popen(argv, stdin=subprocess.DEVNULL)
        until(self._log(node).exists)
        with suppress(WaitTimeoutError):  # its saves may be refused
            until(lambda: len(self._saves_of(node)) > 5, within_s=2 * STEP_S)

    def _overtake(self, node):
        """Make more changes than the savers have, so that this node's tree wins."""
        path = f"/etc/pve/{self._name}/overtaking"
        until(
            lambda: self._lab.exec(node, "touch", path).exit_status == 0, within_s=SETTLED_WITHIN_S
        )
        changes = 3 * sum(len(self._saves_of(saver)) + 10 for saver in self._savers)
        self._lab.run(node, "sh", "-ec", f"for n in $(seq {changes}); do echo >>{path}; done")

    def _end(self, ending):
        """Stop the savers and all daemons, and repair the disks."""
        assert ending in ENDINGS, f"unknown ending: {ending}"
        lab, keeps_run = self._lab, ending == "restart-all"
        if ending == "crash-all":
            lab.signal(lab.plan.names, DAEMON, "SIGKILL")
        for node in self._savers:
            self._log(node).with_suffix(".stop").touch()
        time.sleep(STEP_S)
        lab.signal(lab.plan.names, DAEMON, "SIGKILL")
        on_all(lab.plan.names, lambda node: self._reset(node, keeps_run=keeps_run))
        for saver in self._savers.values():
            assert saver.wait(SETTLED_WITHIN_S) == 0

    def _reset(self, node, *, keeps_run):
        """Let a killed daemon exit without finishing a write that hangs, and repair its disk."""
        self._disks[node].fail()
        self._lab.kill(node, DAEMON)
        self._disks[node].repair()
        if not keeps_run:
            self._lab.run(node, "sh", "-c", EMPTY_RUN_DIRECTORY)

    def _lost_of(self, saver):
        saves = self._saves_of(saver)
        self.acknowledged_count += len(saves)
        for node in self._lab.plan.names:
            folder = self._lab.root_of(node) / self._folder(saver).lstrip("/")
            for name, number in dict(saves).items():
                path = folder / name
                found = path.read_text().strip() if path.exists() else None
                # A later save may have applied without an answer.
                if int(found or -1) < int(number):
                    yield f"{node} has {found!r} in {name}, although {saver} acknowledged {number}"

    def _saves_of(self, node):
        return [line.split() for line in self._log(node).read_text().splitlines()]

    def _folder(self, node):
        return f"/etc/pve/{self._name}/{node}"

    def _log(self, node):
        return self._lab.root_of(node) / "run" / self._name
