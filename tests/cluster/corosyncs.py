"""Runs real corosync nodes without pmxcfs, and test processes on those nodes."""

import json
import os
import pickle
import signal
import subprocess
import sys
import threading
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

from pmxcfs_lab.cluster.configuring import configure
from pmxcfs_lab.errors import LabError, WaitTimeoutError
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.host.record import LabRecord, Layout, existing_labs, lab_lock
from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.node.corosync_conf import corosync_conf
from pmxcfs_lab.plan import make_plan
from pmxcfs_lab.provider import Service

from pmxcfs.daemon.replication.events import ConfigurationChange, Connected, Delivered

PREFIX = "cpg-test-"
REPOSITORY = Path(__file__).parents[2]

SETTLED_WITHIN_S = 60.0
"""Generous, because corosync once needed 33 s to heal a partition."""

EVENT_WITHIN_S = 20.0


class Corosyncs:
    """Nodes 1 to N, each with a corosync."""

    def __init__(self, node_count):
        self._layout = Layout(f"{PREFIX}{os.getpid()}")
        self._plan = make_plan(self._layout.lab, node_count)
        self._lab = open_lab(self._layout.lab, print)
        self.node_ids = tuple(node.node_id for node in self._plan.nodes)

    @property
    def name(self):
        """The cluster's name."""
        return self._plan.lab

    def up(self):
        self._lab.own()
        record = LabRecord(self._plan, "namespaces", is_complete=False, is_owned=True)
        record.write(self._layout.record)
        with lab_lock(self._layout.run) as guard_fd:
            self._layout.run.mkdir(parents=True, exist_ok=True)
            self._lab.provider.make_nodes(self._plan, guard_fd)
            configure(self._lab.provider, self._plan)
        self.make_whole()

    def down(self):
        self._lab.down()

    def make_whole(self):
        """Heal all partitions, and wait until all nodes are in one ring."""
        self.partition(self.node_ids)
        for node_id in self.node_ids:
            self.resume(node_id)
            self.start(node_id)
        for node_id in self.node_ids:
            self.await_ring(node_id, self.node_ids)

    def start(self, node_id):
        self._lab.start(f"node{node_id}", [Service.COROSYNC])

    def kill(self, node_id):
        self._lab.kill(f"node{node_id}", [Service.COROSYNC])

    def pause(self, node_id):
        self._lab.signal(f"node{node_id}", [Service.COROSYNC], "SIGSTOP")

    def resume(self, node_id):
        self._lab.signal(f"node{node_id}", [Service.COROSYNC], "SIGCONT")

    def partition(self, *groups):
        if len(groups) == 1 and set(groups[0]) == set(self.node_ids):
            self._lab.reconnect()
        else:
            self._lab.partition(*groups, wait=False)

    def run(self, node_id, *argv):
        """Run a command on a node; return what it printed."""
        completed = self._lab.exec(f"node{node_id}", *argv)
        output = completed.stdout.decode()
        assert completed.exit_status == 0, f"{argv}: {output}{completed.stderr.decode()}"
        return output

    def publish(self, node_id, text, *, notify):
        """Install a corosync.conf on a node as its daemon would; return the verdict."""
        module = [
            sys.executable,
            "-m",
            "tests.cluster.publishing",
            *(["--notify"] if notify else []),
        ]
        argv = ["env", f"PYTHONPATH={REPOSITORY}", *module]
        completed = self._lab.exec(f"node{node_id}", *argv, stdin=text.encode())
        assert completed.exit_status == 0, completed.stderr.decode()
        return completed.stdout.decode().strip()

    def corosync_conf(self, config_version):
        return corosync_conf(self._plan, config_version)

    def await_ring(self, node_id, members):
        """Wait until this node's corosync is in a ring of exactly these nodes."""

        def check():
            seen = self._lab.exec(f"node{node_id}", "corosync-quorumtool", "-s")
            text = seen.stdout.decode()
            rows = text.partition("Membership information")[2].splitlines()
            ids = [
                int(row.split()[0]) for row in rows if row.split()[:1] and row.split()[0].isdigit()
            ]
            assert ids == list(members), f"node{node_id} sees {ids}: {seen.stderr.decode()}{text}"

        eventually(check, within_s=SETTLED_WITHIN_S)

    @contextmanager
    def process(self, node_id, *argv):
        """Run a Python module of ours on a node until the block ends."""
        command = ["env", f"PYTHONPATH={REPOSITORY}", sys.executable, "-m", *argv]
        process = Process(self._lab.attach_argv(f"node{node_id}", command))
        try:
            yield process
        finally:
            process.end()

    @contextmanager
    def member(self, node_id, group="contract\\0", **timing):
        """Run a process that joins a group, until the block ends."""
        options = [f"--{key}={value}" for key, value in timing.items()]
        module = ["tests.cluster.group_member", f"--group={group}", *options]
        with self.process(node_id, *module) as process:
            yield GroupProcess(process, lambda pid: self._kill_pid(node_id, pid))

    def _kill_pid(self, node_id, pid):
        self.run(node_id, "kill", "-KILL", str(pid))


class Process:
    """A process on a node that reads and writes JSON lines. All its output is recorded."""

    def __init__(self, argv):
        self._popen = subprocess.Popen(
            argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self._news = threading.Condition()
        self.lines = []  # append-only
        self._answers_read = Counter()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def order(self, **order):
        self._popen.stdin.write(json.dumps(order) + "\n")
        self._popen.stdin.flush()

    def wait_until(self, is_true, what, within_s=EVENT_WITHIN_S):
        """Wait until a condition holds, checking it after each line of output."""
        with self._news:
            if not self._news.wait_for(is_true, within_s):
                raise WaitTimeoutError(f"{what}: not within {within_s} s")

    def await_line(self, key, within_s=EVENT_WITHIN_S):
        """Return the value of the next line that has this key, counted from the last such call."""

        values = []

        def is_found():
            while not values and self._answers_read[key] < len(self.lines):
                line = self.lines[self._answers_read[key]]
                self._answers_read[key] += 1
                values.extend([line[key]] if key in line else [])
            return bool(values)

        self.wait_until(is_found, f"a line with {key}", within_s)
        return values[0]

    def end(self, within_s=10.0):
        """Close the process's input and wait for it to exit; kill it if it does not."""
        assert self._popen.stdin is not None
        assert self._popen.stdout is not None
        with suppress(BrokenPipeError):
            self._popen.stdin.close()
        try:
            status = self._popen.wait(within_s)
        except subprocess.TimeoutExpired:
            self._popen.send_signal(signal.SIGKILL)
            status = self._popen.wait()
        self._reader.join(within_s)
        self._popen.stdout.close()
        return status

    def _read(self):
        assert self._popen.stdout is not None
        for line in self._popen.stdout:
            with self._news:
                self.lines.append(json.loads(line))
                self._news.notify_all()


class GroupProcess:
    """A group member in a separate process, with a log of the events that it received."""

    def __init__(self, process, kill):
        self.process = process
        self._kill = kill
        self.sent = []
        self._events = []
        self._lines_read = 0

    @property
    def events(self):
        while self._lines_read < len(self.process.lines):
            line = self.process.lines[self._lines_read]
            self._lines_read += 1
            self._events += pickle.loads(bytes.fromhex(line["events"])) if "events" in line else []
        return self._events

    @property
    def log(self):
        return [
            event for event in self.events if isinstance(event, ConfigurationChange | Delivered)
        ]

    @property
    def me(self):
        self.wait_for(lambda events: bool(events), "connected")
        first = self.events[0]
        assert isinstance(first, Connected)
        return first.me

    @property
    def members(self):
        changes = [event for event in self.events if isinstance(event, ConfigurationChange)]
        return frozenset(changes[-1].members) if changes else frozenset()

    def wait_for(self, is_true, what, within_s=EVENT_WITHIN_S):
        self.process.wait_until(lambda: is_true(self.events), what, within_s)

    def await_members(self, *members, within_s=SETTLED_WITHIN_S):
        self.process.wait_until(
            lambda: self.members == frozenset(members), f"members {members}", within_s
        )

    def await_delivered(self, count, within_s=SETTLED_WITHIN_S):
        self.process.wait_until(
            lambda: self.count(Delivered) >= count, f"{count} deliveries", within_s
        )

    def count(self, kind):
        return sum(isinstance(event, kind) for event in self.events)

    def send(self, prefix, count, pad=0):
        """Multicast messages that no other member sends."""
        texts = [f"{prefix}-{number}" for number in range(count)]
        self.sent += [(f"{text}+{pad}" if pad else text).encode() for text in texts]
        self.process.order(do="send", messages=texts, pad=pad)

    def retries(self):
        """Return how often corosync was too busy to take a message."""
        self.process.order(do="traffic")
        return self.process.await_line("traffic")["retries"]

    def leave(self, *, permanently):
        self.process.order(do="leave", permanently=permanently)

    def kill(self):
        """Kill the process as kill -9 does."""
        self._kill(self.me.pid)


def remove_abandoned_labs():
    """Remove the labs that killed test runs have left behind."""
    for name in existing_labs():
        if name.startswith(PREFIX):
            with suppress(LabError):  # the lab is being built right now, so it is not abandoned
                open_lab(name, print).down(only_if_orphaned=True)
