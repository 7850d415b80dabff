"""A model test of ``undo PATH``: random commands on an in-memory tree, which is copied before each.

The model knows the true commands, and nothing of how the history groups changes. A plain undo must
give the copy from before the last command that touched the named paths, or change nothing and offer
choices. Ordinary mistakes must take one command. Every printed command is a promise, and one of
them is run after each undo.

For a longer search: UNDO_SEEDS=100-2000 pytest tests/unit/tools/undo/test_model.py
"""

import os
import re
from collections import Counter
from dataclasses import dataclass, field
from random import Random

import pytest

from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.tree.operations import Create, Delete, Rename, Write
from pmxcfs.core.tree.paths import is_within
from tests.support.scenes.history import ANN, BOB, printed_commands

pytestmark = pytest.mark.tier("ci")

FIRST, LAST = map(int, os.environ.get("UNDO_SEEDS", "1-12").split("-"))
ROUNDS = 25

DIRECTORIES = (b"d", b"d/e", b"nodes/a", b"nodes/a/lxc", b"nodes/b/lxc")
FILES = (b"d/1", b"d/2", b"d/e/1", b"d/e/2", b"nodes/a/pve-ssl.pem")
GUESTS = tuple(b"nodes/%s/lxc/%d.conf" % (n, vmid) for n in (b"a", b"b") for vmid in (100, 101))


@dataclass
class Command:
    """A command that a user has run. It is ``ordinary`` if a plain undo must not ask about it."""

    name: str
    before: dict
    is_ordinary: bool = True
    touched: set = field(default_factory=set)


class Model:
    def __init__(self, node, seed):
        self.node, self.chance = node, Random(seed)
        self.commands, self.story, self.tally = [], [], Counter()
        self.count = 0
        do = node.do

        def do_and_remember(*operations):
            for each in operations:
                self.commands[-1].touched |= {each.path, getattr(each, "target", each.path)}
            do(*operations)

        node.do = do_and_remember
        self.begin("set up")
        for path in (*FILES, GUESTS[0], GUESTS[3]):
            node.save(path, self.text())

    def text(self):
        self.count += 1
        return b"rootfs: local:disk-%d\nmemory: %d\n" % (self.chance.random() < 0.2, self.count)

    def begin(self, name):
        self.node.pause(self.chance.choice([2.5, 30, 900]))
        self.commands.append(Command(name, self.node.files()))
        self.story.append(name)

    # User actions

    def act(self):
        chance, node = self.chance, self.node
        files = [path for path, text in node.files().items() if text is not None]
        ways = [self.create] if not files else self.ways()
        way, path = chance.choice(ways), chance.choice(files or FILES)
        node.author = chance.choice([ANN, ANN, BOB])
        self.begin(f"{node.author.account}: {way.__name__} {path}")
        way(path)

    def ways(self):
        saves = [self.replace, self.rewrite, self.vim, self.append, self.slow_upload, self.sed_loop]
        return [*saves, self.create, self.create, self.remove, self.rm_r, self.move, self.task]

    def replace(self, path):
        self.node.save(path, self.text())

    def rewrite(self, path):
        self.node.do(Write(path, 0, b"", truncate=True))
        self.node.pause(self.chance.choice([0, 0.3, 20]))
        self.node.do(Write(path, 0, self.text()))

    def vim(self, path):
        directory, _, name = path.rpartition(b"/")
        swap, backup = b"%s/.%s.swp" % (directory, name), path + b"~"
        self.node.do(Create(swap), Write(swap, 0, b"swap"))
        self.node.pause(10)
        self.node.do(Rename(path, backup), Create(path), Write(path, 0, self.text()))
        self.node.do(Delete(backup))
        self.node.pause(self.chance.choice([0, 10]))
        self.node.do(Delete(swap))
        self.commands[-1].touched -= {swap, backup}

    def append(self, path):
        self.commands[-1].is_ordinary = False  # it looks like the second half of a slow upload
        self.node.do(Write(path, len(self.node.files()[path]), b"# more\n"))

    def slow_upload(self, path):
        self.commands[-1].is_ordinary = False
        self.node.do(Write(path, 0, b"", truncate=True), Write(path, 0, self.text()))
        for _ in range(self.chance.randint(1, 3)):
            self.node.pause(self.chance.choice([3, 1000]))
            self.append(path)

    def sed_loop(self, path):
        for other, text in sorted(self.node.files().items()):
            if text is not None and other[:1] == path[:1]:
                self.node.save(other, self.chance.choice([text, self.text()]))
                self.node.pause(0.4)

    def create(self, _):
        path = self.chance.choice([*FILES, *GUESTS])
        if path in FILES or not any(p.endswith(path[-8:]) for p in self.node.files()):
            self.node.save(path, self.text())

    def remove(self, path):
        self.node.do(Delete(path))

    def rm_r(self, path):
        directory = path.rpartition(b"/")[0]
        below = [each for each in self.node.files() if is_within(each, directory)]
        self.node.do(*map(Delete, sorted(below, reverse=True)))

    def move(self, path):
        same_kind = [p for p in GUESTS if p[-8:] == path[-8:]] if path in GUESTS else FILES
        target = self.chance.choice([each for each in same_kind if each != path])
        self.node.make_directories(target.rpartition(b"/")[0])
        self.node.do(Rename(path, target))

    def task(self, path):
        """Lock a guest, and later change or destroy it."""
        if path in GUESTS:
            self.node.author = Author("task vz", None, "root@pam", None, f"task {self.count}")
            text = self.text()
            self.node.save(path, b"lock: disk\n" + self.node.files()[path])
            self.node.pause(60)
            self.remove(path) if self.chance.random() < 0.4 else self.node.save(path, text)

    # Checks

    def run(self, line):
        self.begin(line)
        self.commands[-1].is_ordinary = False
        status, said = self.node.run(line)
        self.story.append(f"{said}[{status}]")
        self.commands[-1].touched -= {p for p in self.commands[-1].touched if b".tmp." in p}
        self.require(status in (0, 1), "it cannot use its command line")
        return status, said

    def play_round(self):
        for _ in range(self.chance.choice([0, 1, 1, 3])):
            self.act()
        known = {path for command in self.commands for path in command.touched}
        known = sorted(known & {*DIRECTORIES, *FILES, *GUESTS})
        scopes = self.chance.choice([[b""], *(self.chance.sample(known, n) for n in (1, 1, 3))])

        def is_named(path):
            return any(is_within(path, scope) for scope in scopes)

        last = next(each for each in reversed(self.commands) if any(map(is_named, each.touched)))
        before = self.node.files()
        status, said = self.run(f"undo --yes {' '.join(f'/etc/pve/{p.decode()}' for p in scopes)}")
        if "run one of the commands listed above" in said:
            self.tally["choices"] += 1
            self.require((status, self.node.files()) == (1, before), "it asked, and changed files")
            has_effect = any(map(is_named, differing(last.before, before)))
            self.require(not (last.is_ordinary and has_effect), f"it asked about {last.name}")
            self.judge_choice(self.chance.choice(undo_commands(said)), is_named)
            return
        self.tally["undone"] += 1
        self.require(not last.name.startswith(("undo", "pmxcfs-ctl")), "it reverted an undo")
        self.judge_result(before, last.before, status, said, is_named)
        self.judge_override(last.before, said)

    def judge_result(self, before, wanted, status, said, is_named):
        after, left = self.node.files(), left_paths(said)
        wrong = {path for path in differing(wanted, after) - left if is_named(path)}
        wrong = {path for path in wrong if not is_moved_guest(path, wanted, after)}
        self.require(not wrong, f"these differ silently: {wrong}")
        strays = {
            p for p in differing(before, after) if not is_named(p) and after.get(p, b"") is not None
        }
        # A named guest that moves back leaves its other path.
        strays = {p for p in strays if p in after or not is_moved_guest(p, before, after)}
        self.require(not strays, f"it changed {strays}")
        self.require(not left & differing(before, after), "it changed what it left")
        self.require(status == 1 or not left & set(wanted), "the status is 0")

    def judge_override(self, wanted, said):
        # Many paths that are left for the same reason share the way out that follows them.
        pattern = r"^leave +(\S+?)/?: .*\n(?=(?:.*: for the same reason.*\n)*((?:warning.*\n)*.*))"
        refusals = re.findall(pattern, said, re.MULTILINE)
        for _, way_out in refusals:
            has_way_out = re.search(": (pmxcfs-ctl|mkdir|pct) |add --force", way_out)
            self.require(has_way_out, "no way out is printed")
        if offers := [(p.encode(), c) for p, text in refusals for c in undo_commands(text)]:
            path, command = self.chance.choice(offers)
            self.tally["overrides"] += 1
            if f"to undo that too: {as_printed(command)}\n" in said:  # an earlier action
                self.judge_earlier_action(command, path)
                return
            self.require(self.run(command)[0] == 0, "the override is refused too")
            after = self.node.files()
            is_restored = path not in differing(wanted, after)
            self.require(is_restored or is_moved_guest(path, wanted, after), "it is not restored")

    def judge_earlier_action(self, command, path):
        def is_named(each):  # the command names a guest that has moved by its present path
            return is_within(each, path) or (each in GUESTS and each.decode() in command)

        commands = reversed(self.commands)
        last = next(each for each in commands if any(is_within(p, path) for p in each.touched))
        before = self.node.files()
        status, said = self.run(command)
        self.judge_result(before, last.before, status, said, is_named)
        self.require(status == 0 or left_paths(said), "it failed, but left nothing")

    def judge_choice(self, command, is_named):
        """Check that a choice restores an earlier state of the paths, or reports what it skips."""
        trees = [each.before for each in self.commands]
        before = self.node.files()
        said = self.run(command)[1]
        after, left = self.node.files(), left_paths(said)
        fits = any(
            all(
                is_moved_guest(path, tree, after)
                for path in differing(tree, after) - left
                if is_named(path)
            )
            for tree in trees
        )
        line = re.escape(as_printed(command))
        is_step = re.search(rf"last step.*\n +{line}$", self.story[-3], re.M)
        self.require(fits or is_step, "the choice gives a state that never existed")
        self.tally["choices that changed files"] += after != before

    def require(self, holds, complaint):
        assert holds, "\n".join([*self.story[-25:], complaint])


def differing(one, other):
    return {path for path in one | other if one.get(path, 0) != other.get(path, 0)}


def left_paths(said):
    return {
        p.encode()
        for p in re.findall(
            r"^(?:leave|skip) +(\S+?)/?: (?!it was created and)", said, re.MULTILINE
        )
    }


def undo_commands(said):
    return [each for each in printed_commands(said) if each.startswith("pmxcfs-ctl undo")]


def as_printed(command):
    return command.replace(" --yes", "", 1)


def is_moved_guest(path, wanted, tree):
    """Whether a guest has the wanted configuration, but on another node."""
    then, now = (
        [text for each, text in files.items() if each in GUESTS and each[-8:] == path[-8:]]
        for files in (wanted, tree)
    )
    return path in GUESTS and then == now


@pytest.mark.parametrize("seed", range(FIRST, LAST + 1))
def test_plain_undo_reverts_the_last_command_or_offers_commands_that_work(node, seed):
    model = Model(node, seed)
    for _ in range(ROUNDS):
        model.play_round()
    assert model.tally["undone"]
    assert model.tally["choices that changed files"] or model.tally["overrides"]
