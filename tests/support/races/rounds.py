"""Draws rounds of racing calls from a seed, and has the model judge them.

Each round uses only a few kinds of calls, so that any two kinds meet often. The seed fixes the
calls, but not their timing.
"""

import itertools
import json
import os
import random
import subprocess
import time
from contextlib import ExitStack

from tests.support.races import racer
from tests.support.races.model import Call, Model

SEED = os.environ.get("SEED") or "1"
ROUNDS = int(os.environ.get("ROUNDS") or 60)
PROGRAM = racer.__file__

NAMES = ("a", "b")
RACERS = 4
ACTIONS = 3
CLUSTER_ACTIONS = 2
"""For each racer in a round. The search for an order grows exponentially with them."""
KINDS = ("append", "write", "empty", "truncate", "read", "save", "rename", "remove", "list")
SIZE_MIN = 8


class Round:
    """``racers`` are pairs of a node and a process."""

    def __init__(self, racers, choices):
        self.racers, self.choices = racers, choices
        self.is_cluster = racers[-1][0] > 1
        self.calls = []
        self.phases, self.serial, self.fills = (itertools.count(1) for _ in range(3))
        self.handles = {one: [] for one in racers}
        self.names = NAMES[: choices.randint(1, len(NAMES))]
        self.size_max = choices.choice((100, 5000))
        self.is_contested = self.is_cluster and choices.random() < 0.6
        self.kinds = choices.sample(KINDS, choices.randint(2, 5))

    def play(self):
        first, last = self.racers[0], self.racers[-1]
        self.run({first: [("save", {"name": name} | self.data()) for name in NAMES]})
        racing = self.racers[-RACERS:] if self.is_contested else self.racers[:RACERS]
        for one in racing:
            self.run({one: [self.opening(one, os.O_APPEND), self.opening(one, 0)]})
            if self.is_cluster and self.choices.random() < 0.3:
                self.run({last: self.action(last, "append")})
        count = CLUSTER_ACTIONS if self.is_cluster else ACTIONS
        kinds = {one: self.choices.choices(self.kinds, k=count) for one in racing}
        self.run(
            {one: [c for kind in kinds[one] for c in self.action(one, kind)] for one in racing}
        )
        for one in self.racers:
            script = [("list", {}), *(self.opening(one, 0, name) for name in NAMES)]
            script += [("read", {"handle": handle}) for handle, _ in self.handles[one]]
            self.run({one: script}, changes=False)
        for one in self.racers:
            ask(one, "close_all")

    def run(self, scripts, *, changes=True):
        """Run one phase, in which each process makes the calls of its script."""
        phase = next(self.phases)
        start_ns = time.monotonic_ns() + 10**6 if len(scripts) > 1 else 0
        for (_, process), script in scripts.items():
            print(json.dumps([start_ns, script]), file=process.stdin, flush=True)
        for (node, process), script in scripts.items():
            for asked, outcome in zip(script, json.loads(process.stdout.readline()), strict=True):
                if outcome[1] != "EBADF":
                    self.calls.append(Call(phase, node, *asked, *outcome))
        if self.is_cluster and changes:
            ask(self.racers[0], "catch_up")
            ask(self.racers[-1], "catch_up")

    def data(self):
        return {"fill": next(self.fills), "size": self.choices.randint(SIZE_MIN, self.size_max)}

    def opening(self, one, flags, name=None):
        handle = str(next(self.serial))
        self.handles[one].append((handle, flags & os.O_APPEND))
        name = name or self.choices.choice(self.names)
        return "open", {"handle": handle, "name": name, "flags": flags}

    def action(self, one, kind):
        """Return the calls for one action. It uses an open descriptor, or opens a new one."""
        choices = self.choices
        name, target = choices.sample(NAMES, 2)
        by_name = {
            "list": {},
            "remove": {"name": name},
            "rename": {"name": name, "target": target},
            "save": {"name": name} | self.data(),
        }
        if kind in by_name:
            return [(kind, by_name[kind])]
        if kind == "empty":
            return [self.opening(one, os.O_CREAT | os.O_TRUNC)]
        appends = kind == "append" or (kind != "write" and choices.random() < 0.3)
        flags = os.O_APPEND if appends else 0
        fitting, calls = [handle for handle, has in self.handles[one] if has == flags], []
        if not fitting or choices.random() < 0.4:
            calls = [self.opening(one, flags | choices.choice((0, os.O_CREAT)))]
            fitting = [self.handles[one][-1][0]]
        position = choices.randrange(self.size_max)
        arguments = {
            "append": self.data(),
            "write": self.data() | {"offset": position},
            # To extend a file that another node empties is a known bug of the C daemon's protocol.
            "truncate": {"size": 0 if self.is_contested else choices.choice((0, position))},
        }
        return [*calls, (kind, {"handle": choices.choice(fitting)} | arguments.get(kind, {}))]


def ask(one, kind):
    print(json.dumps([0, [(kind, {})]]), file=one[1].stdin, flush=True)
    [(result, failure, *_)] = json.loads(one[1].stdout.readline())
    assert failure is None, (kind, failure)
    return result


def race(command, second_command=None, *, rounds=ROUNDS):
    """Play rounds with racers that these commands start on one or two nodes; return the last."""
    pids = set()
    with ExitStack() as processes:

        def start(node, words):
            """Start a racer with a new pid. Equal pids on two nodes would share NAME.tmp.PID."""
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            while True:
                process = processes.enter_context(subprocess.Popen(words, text=True, **pipes))
                processes.callback(process.kill)
                pid = ask((node, process), "pid")
                if pid not in pids:
                    pids.add(pid)
                    return node, process

        racers = [start(1, command) for _ in range(RACERS)]
        racers += [start(2, second_command) for _ in range(RACERS // 2) if second_command]
        for number in range(rounds):
            played = Round(racers, random.Random(f"{SEED} {number}"))
            played.play()
            if stuck := Model(played.calls, is_cluster=played.is_cluster).unexplained():
                calls = sorted(played.calls, key=lambda call: call.began_ns)
                lines = [f"{'>>' if call in stuck else '  '} {call}" for call in calls]
                title = f"SEED={SEED}, round {number}: no order explains the marked calls"
                raise AssertionError("\n".join([title, *lines]))
        return played
