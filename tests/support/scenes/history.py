"""An in-memory tree whose changes are recorded, with a clock and authors that a test sets."""

import re
import shlex
import threading
import time
from contextlib import ExitStack, closing, contextmanager
from unittest.mock import patch

import typer
from typer.testing import CliRunner

from pmxcfs.core.errors import CommandError
from pmxcfs.core.history import db_reader
from pmxcfs.core.history.author_lookup import Author
from pmxcfs.core.history.db_reader import History
from pmxcfs.core.pve.answers import Volume
from pmxcfs.core.storage.effects import Commit
from pmxcfs.core.tree.entry import ROOT_INODE
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, Write
from pmxcfs.core.tree.state import AppliedMessage, Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.history import recorder
from pmxcfs.daemon.history.coalescing import AppliedCommit
from pmxcfs.daemon.history.db_writer import HistoryStore
from pmxcfs.tools.check import Context
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.history.command_line import diff, history, show
from pmxcfs.tools.planner import plan as executor
from pmxcfs.tools.planner.undo_reasons import Ambiguity
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.timeline import arguments, past
from pmxcfs.tools.timeline.recorded import SinceTime, Timeline
from pmxcfs.tools.undo import command_line as undo
from pmxcfs.tools.undo.proposals.differences import Facts, Request
from pmxcfs.tools.undo.proposals.last_action import actions_on, start_of_last_action
from pmxcfs.tools.undo.proposals.plan import plan_undo, refusals_in
from pmxcfs.tools.wording import text as wording

MIB = 2**20
ANN = Author("vim", 1000, None, "ann", "1000 1")
BOB = Author("sed", 1001, None, "bob", "1001 2")

_app = typer.Typer(add_completion=False)
for _command in (undo.undo, history, show, diff):
    _app.command()(_command)


def printed_commands(said):
    """Return the commands that an undo offers, in order, and each as if it had been confirmed."""
    offers = re.sub("To run this without confirmation.*", "", said)
    assert not re.search("pmxcfs-ctl undo.* --yes", offers), "pasting these would change files"
    commands = re.findall(r"(?m)(?:: |^    )(pmxcfs-ctl (?:undo|show|history)\b.*)$", said)
    return [re.sub("^pmxcfs-ctl undo(?!.* --yes)", r"\g<0> --yes", each) for each in commands]


class Clock:
    """Stands in for the module ``time``. Only the wall clock is affected by ``ahead_s``."""

    def __init__(self, node):
        self._node, self.ahead_s = node, 0

    def time(self):
        return self._node.now_s + self.ahead_s

    def monotonic(self):
        return self._node.now_s


class Node:
    def __init__(self, path, budget_bytes=64 * MIB):
        self.path, self.budget_bytes = path, budget_bytes
        self.memdb = Memdb(Tree.new(), 0)
        self.author, self.recorder = ANN, None
        self.volumes = None
        """The size of each volume on the storages, by its ID. None is a host without Proxmox."""
        self.node_of_volumes = None
        self.offline = set()
        """The only node that has them. None makes all storages shared."""
        self.now_s, self.clock = time.time(), Clock(self)
        self._patches = ExitStack()
        for module in (recorder, db_reader, arguments, past):
            self._patches.enter_context(patch.object(module, "time", self.clock))
        self._patches.enter_context(patch.object(undo, "Mount", lambda _: _Mount(self)))
        self._patches.enter_context(patch.object(undo, "mount_on", lambda place: place))
        self._patches.enter_context(patch.object(undo, "CheckFacts", lambda _: self._ask))
        for module in (undo, past):
            self._patches.enter_context(patch.object(module, "open_history", self._open_history))
        self.start()
        self.now_s += 1

    def close(self):
        with self._patches:
            self.stop()

    def open_store(self):
        return HistoryStore(self.path, self.budget_bytes)

    def start(self):
        self.recorder = recorder.HistoryRecorder(
            self.path, lambda: self.open_store(), self.memdb.tree.entries()
        )

    def stop(self):
        running, self.recorder = self.recorder, None
        assert running is None or running.stop(60)

    def apply(self, operation):
        """Make a change without recording it in the history."""
        self.now_s += 0.001
        version, now_s = self.memdb.tree.root.version, int(self.clock.time())
        outcome = self.memdb.apply(operation, 2, now_s, now_s)
        assert outcome.result >= 0, operation
        message = AppliedMessage(version, 0, 0, 2, now_s, 0, b"")
        return AppliedCommit(Commit(outcome.changes, message=message), self.clock.time())

    def do(self, *operations):
        for commit in map(self.apply, operations):
            if self.recorder is not None:
                if self.author is not None:
                    self.recorder.notes.append((self.author, [commit.key]))
                self.recorder.put([commit])

    def make_directories(self, path):
        names = path.split(b"/")
        places = (b"/".join(names[:count]) for count in range(1, len(names) + 1))
        self.do(*(Mkdir(each) for each in places if each and self.memdb.tree.find(each) is None))

    def save(self, path, text):
        """Replace a file as Proxmox's programs do, and create its directories."""
        self.make_directories(path.rpartition(b"/")[0])
        temporary = path + b".tmp.7"
        self.do(Create(temporary), Write(temporary, 0, text), Rename(temporary, path))

    def pause(self, seconds=3):
        """Let time pass; return a moment in the middle of it."""
        self.now_s += seconds
        return int((self.clock.time() - seconds / 2) * 1000)

    def flush(self):
        written = threading.Event()
        self.recorder.flush(written.set)
        assert written.wait(60)

    def revisions(self, path=b""):
        with self._open_history(None) as (history, _):
            return history.revisions(path)

    def snapshot(self):
        tree = self.files()
        files = {path: text for path, text in tree.items() if text is not None}
        return executor.Snapshot(files, frozenset(tree.keys() - files.keys()))

    def files(self):
        """Return the content of each path; None for a directory."""
        tree = self.memdb.tree
        entries = (entry for entry in tree.entries() if entry.inode != ROOT_INODE)
        return {tree.path_of(e.inode): None if e.is_directory else e.data for e in entries}

    def run(self, line):
        """Run a command line of pmxcfs-ctl on this tree; return its status and its output."""
        self.pause(0.5)
        words = shlex.split(line.removeprefix("pmxcfs-ctl "))
        result = CliRunner().invoke(_app, words)
        if isinstance(result.exception, CommandError):
            return 1, f"{result.output}{result.exception}\n"
        if not isinstance(result.exception, SystemExit | None):
            raise result.exception
        return result.exit_code, result.output

    def plan(self, *scopes, since=None, is_exact=False, is_forced=False):
        """Return the plan of an undo, or the reason why the last action is ambiguous."""
        with self._open_history(None) as (history, _):
            timeline = Timeline(history.revisions(), history.content)
            target = SinceTime(since)
            if since is None:
                actions = actions_on(timeline, scopes)
                start = start_of_last_action(timeline, actions, scopes, is_exact=is_exact)
                if isinstance(start, Ambiguity):
                    return start
                target = timeline.just_before(start, scopes)
            request = Request(target, scopes, is_exact, is_forced)
            return plan_undo(Facts(timeline, self.snapshot(), ask=self._ask), request)

    def undone(self, *scopes, **options):
        """Return what an undo would write to each path, its other operation, or why it refuses."""
        plan = self.plan(*scopes, **options)
        if isinstance(plan, Ambiguity):
            return plan
        verbs = {None: "remove", executor.DIRECTORY: "restore"}
        written = {change.path: verbs.get(change.after, change.after) for change in plan.changes}
        return written | {
            path: "; ".join(map(wording.sentence_of, reasons))
            for path, reasons in refusals_in(plan).items()
        }

    def _ask(self, _present, _after):
        def list_volumes(node, storage):
            if storage in self.offline:
                return None
            if self.node_of_volumes not in (None, node):
                return {}
            own = (name for name in self.volumes if name.startswith(f"{storage.decode()}:"))
            return {name: Volume(int(name.split("-")[1]), self.volumes[name]) for name in own}

        return Context(Inventory(None if self.volumes is None else list_volumes))

    @contextmanager
    def _open_history(self, _state_dir, is_quiet=False):
        self.flush()
        with closing(History(self.path)) as history:
            yield history, True


class _Mount(Mount):
    """Carries out the changes of an undo on a node's tree."""

    def __init__(self, node):
        super().__init__(node.path.parent, node.path.parent)
        self._node = node
        self._author = ANN._replace(program="pmxcfs-ctl undo", session=f"task {node.now_s}")

    def read(self, path):
        entry = self._node.memdb.tree.find(path)
        return entry and (executor.DIRECTORY if entry.is_directory else entry.data)

    def snapshot(self):
        return self._node.snapshot()

    def write(self, change):
        node, (path, before, after, *_) = self._node, change
        author, node.author = node.author, self._author
        if before is not None and (after is None or executor.DIRECTORY in (before, after)):
            node.do(Delete(path))
        if change.source:
            node.make_directories(path.rpartition(b"/")[0])
            node.do(Rename(change.source, path))
        elif after is executor.DIRECTORY:
            node.make_directories(path)
        elif after is not None:
            node.save(path, after)
        node.author = author

    def sync(self):
        pass
