"""A model test of ``undo``: users edit at random with real tools, and snapshots are taken.

``undo --since MOMENT --exact`` on any node must restore the snapshot of that moment, or name every
path that differs. A plain ``undo`` after one more command must restore the snapshot from before
that command, if necessary through the commands that it prints. The model knows nothing about how
the history is stored.

    python -m tests.e2e.tools.undo_model --seed 1 --rounds 250 [--calm]
"""

import argparse
import json
import os
import re
import time
from collections import Counter
from contextlib import ExitStack, closing
from dataclasses import dataclass
from random import Random

from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.plan import make_plan
from pmxcfs_lab.provider import Service

from tests.support.login_shell import ACCOUNTS, CTL, Shell
from tests.support.scenes.history import printed_commands

TOOLS = ("vim", "nano", "rsync", "script", "dash")
PAUSE_S = 0.15
"""The pause before and after a snapshot."""

ACTION_PAUSE_S = 2.1
"""After this pause, the next command of a session is an action of its own."""

ROUNDS_OF_A_SCENE = 10

SAVES = (
    "printf '{text}\\n' >{file}",
    "printf '{text}\\n' >>{file}",
    "dash -c 'echo {text} >{file}'",
    "(sleep 0.1; echo {text}) >{file}",
    "echo {text} >{file}.tmp.$$ && mv -T {file}.tmp.$$ {file}",
    "vim -u DEFAULTS -i NONE -es -c 'normal Go{text}' -c wq {file}",
    "printf '{text}\\030' | TERM=vt100 timeout 5 script -qec 'nano -t {file}' /dev/null",
    "sed -i '$a{text}' {file}",
    "sed -i.bak '$a{text}' {file}",
    "echo {text} >/run/source; cp /run/source {file}",
    "echo {text} >/run/source; install /run/source {file}",
    "echo {text} >/run/source; rsync -I /run/source {file}",
    "echo {text} >/run/source; rsync -I --inplace /run/source {file}",
    "echo {text} | tee {file}",
    "seq -f '{text} %g' 3000 | dd of={file} obs=8k",
    "for i in 1 2 3 4 5 6 7; do echo {text} $i >{file}.new; mv -T {file}.new {file}; done",
)
SLOW_SAVE = "(echo {text}; sleep 2.1; /bin/echo {text}) >{file}"
OTHERS = (
    *("rm {file}", "rm {file}", "touch {file}", ": >{file}", "mv -T {plain} {other}"),
    *("mv {guest} {place}/", "rm -r {directory}", "mkdir -p {directory}", "mkdir -p {place}"),
    *("rm -r {plain}; mkdir {plain}", "rmdir {plain}", "mkdir {top}/e; mv -T {top}/e {top}/f"),
)
NO_CONTENT = {"directory", "d41d8cd98f00b204e9800998ecf8427e"}
"""States that unrelated paths share: a directory, and the MD5 of an empty file."""

COPY = (
    "find . -mindepth 1 -type d -printf 'directory %p\\n'; "
    "find . -type f ! -regex '\\./\\.[a-z]*' -exec md5sum {} +"
)


@dataclass
class Moment:
    time_s: float
    tree: dict


class Model:
    """Three nodes and their users. A calm model has one account and no faults."""

    def __init__(self, lab, seed, *, is_calm):
        self.lab, self.chance, self.seed, self.is_calm = lab, Random(seed), seed, is_calm
        self.accounts = list(ACCOUNTS)[: 1 if is_calm else 2]
        self.shells = {
            (node, account): Shell(lab, node, account)
            for node in lab.plan.names
            for account in self.accounts
        }
        self.up = list(lab.plan.names)
        self.faulted = set()
        self.tally, self.story, self.count = Counter(), [], 0

    def close(self):
        for shell in self.shells.values():
            shell.close()

    def run(self, node, command, account=None):
        account = account or self.accounts[0]
        status, output = self.shells[node, account].run(command)
        if command != COPY:
            self.story.append(f"{time.time():.3f} {account}@{node}: {command} [{status}]")
        return status, output

    def play(self, rounds):
        """Run scenarios, each in its own directories; fail at the first wrong result."""
        for scene in range(-(-rounds // ROUNDS_OF_A_SCENE)):
            self.top, self.story = f"s{self.seed}x{scene}", []
            self.places = [f"nodes/{self.top}{name}/qemu-server" for name in "ab"]
            self.directories = [self.top, f"{self.top}/d", f"priv/{self.top}"]
            self.run("node1", f"mkdir -p {' '.join(self.directories + self.places)}")
            self.edit(12)
            moments = []
            for _ in range(min(ROUNDS_OF_A_SCENE, rounds - scene * ROUNDS_OF_A_SCENE)):
                self.play_round(moments)
            self.run("node1", f"rm -rf {self.top} priv/{self.top} nodes/{self.top}?")

    def play_round(self, moments):
        chance = self.chance
        is_faulty = not self.is_calm and (not self.faulted or chance.random() < 0.12)
        victim = chance.choice(self.up)
        fault_at = chance.randrange(3) if is_faulty else None
        for part in range(3):
            if part == fault_at:
                end = chance.choice([self.lab.stop, self.lab.kill])
                end(victim, [Service.PMXCFS])
                self.up.remove(victim)
                self.faulted.add(victim)
                self.story.append(f"{time.time():.3f} {end.__name__} {victim}")
                self.lab.wait(self.up)
            if part == 1:
                moments.append(self.moment())
            self.edit(chance.choice([1, 2, 5]))
        if is_faulty:
            self.lab.start(victim)
            self.up.append(victim)
            self.lab.wait(self.up)
        node = victim if is_faulty and chance.random() < 0.7 else chance.choice(self.up)
        self.judge(node, chance.choice([moments[-1], chance.choice(moments)]))
        self.judge_plain(chance.choice(self.up))

    def edit(self, count):
        chance = self.chance
        for _ in range(count):
            self.count += 1
            plain = [f"{directory}/{name}" for directory in self.directories for name in "ab"]
            name, place = f"{chance.randint(100, 102)}.conf", chance.choice(self.places)
            guest = f"$(ls nodes/*/*/{name} 2>/dev/null || echo {place}/{name})"
            command = chance.choice(chance.choice([SAVES, SAVES, OTHERS])).format(
                text=f"text{self.count}",
                file="$f",
                plain=chance.choice(plain),
                other=chance.choice(plain),
                guest=guest,
                place=chance.choice(self.places),
                directory=chance.choice(self.directories + self.places),
                top=self.top,
            )
            file = chance.choice([*plain, guest, guest])
            guard = '[ -d "$f" ] || [ ! -d "${f%/*}" ] || ' if "$f" in command else ""
            line = f"export f={file}; {guard}{{ {command}; }}"
            self.run(chance.choice(self.up), line, chance.choice(self.accounts))

    def copy(self):
        """Return the tree, once all nodes that are up have the same."""
        for _ in range(100):
            first, *others = (sorted(self.run(node, COPY)[1].splitlines()) for node in self.up)
            if all(other == first for other in others):
                return {path[2:]: state for state, path in map(str.split, first)}
        raise AssertionError("the nodes' trees stay different")

    def moment(self):
        tree = self.copy()
        time.sleep(PAUSE_S / 2)
        moment = Moment(time.time(), tree)
        time.sleep(PAUSE_S / 2)
        return moment

    def judge(self, node, moment):
        before, wanted = self.copy(), moment.tree
        # Files of an unknown kind are only undone in a directory that is named.
        scope = f"{self.top} priv/{self.top} nodes"
        since = f"--since @{moment.time_s:.3f}"
        status, said = self.run(node, f"{CTL} undo --exact --yes {since} {scope}")
        self.story.append(said)
        after = self.copy()
        named = set(re.findall(r"^(?:leave +|left )(\S+?)/?(?: as it is)?: ", said, re.MULTILINE))
        differing = {path for path in wanted | after if wanted.get(path) != after.get(path)}
        silent = differing - named
        if "created and removed during" in said and node in self.faulted:
            # The node has never seen these paths, so it cannot list them. It has warned about that.
            unseen = {path for path in silent if path not in after and path not in before}
            self.tally["paths that came and went in a gap"] += len(unseen)
            silent -= unseen
        lost = set(before.values()) & set(wanted.values()) - set(after.values()) - NO_CONTENT
        self.require(status in (0, 1) and "Traceback" not in said, "undo failed")
        self.require(not silent, f"these differ silently: {sorted(silent)}")
        self.require(status == 1 or not differing, "paths differ, but undo exited with 0")
        self.require(not lost, f"undo removed contents of that moment: {lost}")
        self.require(
            all(before.get(p) == after.get(p) for p in named), "a skipped path has changed"
        )
        if self.is_calm:
            refused = {path for path in named if not path.startswith("nodes/")}
            self.require(not refused, f"undo refused {sorted(refused)}")
        self.tally.update(rounds=1, exact=not differing, named=len(named))
        self.tally["paths restored"] += sum(before.get(p) != after.get(p) for p in before | after)

    def judge_plain(self, node):
        """Make one mistake in a directory, and undo it without giving a moment."""
        chance, place = self.chance, f"{self.top}p"
        self.run(node, f"mkdir -p {place}; echo first | tee {place}/a {place}/b")
        time.sleep(ACTION_PAUSE_S)
        self.run(chance.choice(self.up), f"for f in a b; do echo {self.count}$f >{place}/$f; done")
        wanted = self.copy()
        time.sleep(ACTION_PAUSE_S)
        others = (f"rm -r {place}", f"sed -i s/a/bad/ {place}/*", f"mv {place}/a {place}/b")
        mistake = chance.choice(chance.choice([SAVES, SAVES, (*others, SLOW_SAVE)]))
        self.run(chance.choice(self.up), mistake.format(text="bad", file=f"{place}/a"))
        self.moment()
        scope = chance.choice([place, f"/etc/pve/{place}", f"{place}/a {place}/b"])
        status, said = self.run(node, f"{CTL} undo --yes {scope}")
        self.story.append(said)
        asks = "run one of the commands listed above" in said
        leaves_b = scope.endswith("/b") and mistake not in others and not asks
        self.require(status == int(asks or leaves_b), f"undo exited with {status}")
        self.require((f"{place}/b: an earlier action" in said) == leaves_b, "b is misreported")
        if asks:
            # A write without truncation looks like the second half of a slow save.
            may_ask = mistake == SLOW_SAVE or ">>" in mistake or "--inplace" in mistake
            self.require(may_ask, "an ordinary mistake takes more than one command")
            # The first choice is before both writes; the second, before the one after the pause.
            choice = printed_commands(said)[0 if mistake == SLOW_SAVE else 1]
            status, said = self.run(node, choice.replace("pmxcfs-ctl", CTL, 1))
            self.story.append(said)
            self.require(status == 0, "the offered command failed")
            self.tally["choices"] += 1
        after = self.copy()
        after.pop(f"{place}/a.bak", None)  # it is new
        self.require(after == wanted, "undo did not restore the earlier tree")
        status, said = self.run(node, f"{CTL} undo --yes {place}")
        self.require(status == 1 and "itself an undo" in said, f"a second undo said: {said}")
        self.run(node, f"rm -r {place}")
        self.tally["plain undos"] += 1

    def judge_names(self):
        """Create a file with each account on each node; every node must report the right author."""
        wanted = {f"by-{account}-on-{node}": account for node, account in self.shells}
        for node, account in self.shells:
            self.run(node, f"mkdir -p by; echo x | tee by/by-{account}-on-{node}", account)
        self.moment()
        for node in self.up:
            lines = self.run(node, f"{CTL} history --json by")[1].splitlines()
            named = {
                row["path"][3:]: (row["person"], row["program"]) for row in map(json.loads, lines)
            }
            for name, account in wanted.items():
                self.require(named[name] == (account, "tee"), f"{name} is by {named[name]}")

    def require(self, holds, complaint):
        assert holds, "\n".join([*self.story[-150:], f"seed {self.seed}: {complaint}"])


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=250)
    parser.add_argument("--calm", action="store_true", help="one account, and no faults")
    wanted = parser.parse_args()
    lab = open_lab(f"undo-{os.getpid()}", lambda text: None)
    with ExitStack() as stack:
        stack.callback(lab.down)
        lab.up(make_plan(lab.name, 3, None), is_owned=True)
        model = stack.enter_context(closing(Model(lab, wanted.seed, is_calm=wanted.calm)))
        stack.callback(lambda: print(dict(model.tally)))
        model.play(wanted.rounds)
        model.judge_names()


if __name__ == "__main__":
    main()
