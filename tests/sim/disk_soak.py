"""Crashes a daemon's storage at random instants and restarts it.

In each world a daemon runs several times on the same directory. At some instants of each run, a
kill or a power failure is simulated, and a daemon is started on the surviving files. The next run
begins from the last such crash, so that recovery is interrupted too. Sometimes an operator copies
files before the start. Syncs can be slow, also at a stop, which an orderly reboot may cut short.
"""

import random
import subprocess
import tempfile
from collections import Counter
from concurrent.futures import Executor
from contextlib import closing
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import takewhile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch
from zlib import crc32

from pmxcfs.core.errors import FullDiskError, StorageError
from pmxcfs.core.storage import (
    backlog,
    checkpoints,
    connection,
    logs,
    replay,
    schema,
    spool,
    statements,
    wal,
)
from pmxcfs.core.storage.database import Database
from pmxcfs.core.storage.spool import fingerprint_of
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.storage import lane, schedule
from pmxcfs.tools.offline.snapshots import take_snapshot
from tests.sim.disk_daemon import Daemon, Past, is_lock_or_ha_state, state_of
from tests.sim.disk_model import Disk, Left, PowerFailure, cut_short, lay_out, nothing_lost
from tests.sim.disk_recorder import Recorder
from tests.support.crashed_state import IN_MEMORY, options_for, started
from tests.support.log_capture import capture_logs

SMALL_BYTES = 16 * 1024
"""Replaces the size limits of the logs, so that they are often reached."""

LIVES = 4
STEPS_MAX = 25
CUTS_PER_LIFE = 12

PUT_BACK = tuple(f"{how} copy.db state/config.db" for how in ("cp", "cp -p", "mv"))
LOOK = "sqlite3 state/config.db 'PRAGMA integrity_check'"
COPY_ALL = (
    "cp -a state other",
    "cp -r state other",
    "mkdir other; tar -cC state . | tar -xC other",
)

LOGS = {"config.db-journal", "config.db-wal", "config.db-shm", "config.db-redo"}
EXPECTED_WARNINGS = ("recovered changes", "the database is new and empty")
WARNINGS_AFTER_A_COPY = ("the database was replaced after a crash", "changes from before a crash")


class DiskError(AssertionError):
    """A daemon has failed to start, or has served the wrong state."""


@dataclass(frozen=True, slots=True)
class Expected:
    """The numbers of the last synced, the last acknowledged and the last begun state."""

    synced: int = 0
    has: int = 0
    newest: int = 0

    def after(self, mark):
        """Return the expectation after a mark in the record."""
        verb, _, number = mark.partition(" ")
        match verb:
            case "begins":
                return replace(self, newest=int(number))
            case "has":
                return replace(self, has=int(number))
            case "synced":
                return replace(self, synced=max(self.synced, int(number)))
        return self


@dataclass(frozen=True, slots=True)
class Cut:
    """The files that survive a crash at one instant.

    Attributes:
        possible: the numbers of the states that may be served.
        boot: how often the machine has lost power.
        spool: the content of the spool, which a power failure destroys.
    """

    kind: str
    disk: Disk
    left: dict[str, Left]
    possible: range
    boot: int
    spool: bytes | None = None


class World:
    """One state directory, with a series of daemon runs and crashes.

    Attributes:
        starts: the number of daemon starts so far.
        trace: a checksum of the files that each of them has found, and of what it has served.
    """

    def __init__(self, seed, directory):
        self.starts = self.trace = 0
        self._rng = random.Random(seed)
        self._directory = directory
        self._state, self._inodes = directory / "state", directory / "inodes"
        self._copy = directory / "copy.db"
        self._state.mkdir()
        self._inodes.mkdir()
        self._recorder = Recorder(self._state, self._inodes)
        self._past = Past([frozenset()])
        self._disk = Disk()
        self._boot = 0
        self._expected = Expected()
        self._is_ready = False
        self._dropped = 0
        self._copies = []
        self._spool = None
        self._spool_path = logs.spool_of(
            self._state / "config.db", options_for(self._state).run_dir
        )

    def live(self):
        """Run a daemon, and test recovery from crashes at some instants of that run.

        Raises:
            DiskError: a start has failed, or served something wrong.
        """
        rng = self._rng
        self._recorder.start()
        try:
            Daemon(self._state, self._recorder, self._past, rng, rng.randint(0, STEPS_MAX)).live()
        finally:
            records = self._recorder.stop()
        _check_syncs_of_stop(records)
        start = next(at for at, record in enumerate(records) if record.data.startswith(b"begins "))
        last = rng.randrange(rng.choice((start, len(records), len(records))))
        if rng.random() < 0.15:  # during the stop
            last = rng.randrange(max(0, len(records) - 20), len(records))
        instants = Counter([last, *(rng.randint(0, last) for _ in range(CUTS_PER_LIFE - 1))])
        self._disk.begin()
        for at, record in enumerate(records[: last + 1]):
            for _ in range(instants[at]):
                cut = self._cut(record)
                served = self._try(cut)
            if at < last:
                self._disk.perform(record)
                self._note(record)
        self._go_on(cut, served)

    def _note(self, record):
        """Update the expectation from the daemon's marks."""
        if record.kind != "m":
            return
        mark = record.data.decode()
        self._expected = expected = self._expected.after(mark)
        self._is_ready |= mark.startswith("has")
        if mark.startswith("spool"):
            self._spool = self._past.spools[int(mark.split()[1])]
        if expected.has in self._past.dropped:
            self._dropped = expected.has
        if mark == "stopping":
            lay_out(self._disk.left(nothing_lost), self._state, self._inodes)
            self._spool_path.unlink(missing_ok=True)
            self._start("an orderly reboot", {self._past.states[expected.newest]})
        if mark == "quiet":
            state, left = (
                self._past.states[expected.has],
                self._disk.left(nothing_lost)["config.db"],
            )
            self._copies.append((state, left.content))
            if self._rng.random() < 0.5:
                lay_out({"config.db": left}, self._state, self._inodes)
                self._spool_path.unlink(missing_ok=True)  # a run whose stop has failed leaves it
                self._start("cp config.db", {state})

    def _cut(self, record):
        """Simulate a power failure, or a kill before or during a recorded operation."""
        rng, disk, expected = self._rng, self._disk, self._expected
        if rng.random() < 0.5:
            loss = PowerFailure(rng, disk.number)
            left = disk.left(loss)
            possible = range(expected.synced, expected.newest + 1)
            return Cut(f"power failure, {loss.kind}", Disk(left), left, possible, self._boot + 1)
        if (short := cut_short(record, rng)) is not None:
            disk = deepcopy(disk)
            disk.perform(short)
        possible = range(expected.has, expected.newest + 1)
        return Cut("kill -9", disk, disk.left(nothing_lost), possible, self._boot, self._spool)

    def _go_on(self, cut, served):
        """Prepare the next run from the files that survived a crash."""
        has = self._past.add(served)
        # The writes of a killed process can still be lost in a power failure.
        synced = self._expected.synced if cut.boot == self._boot else has
        self._disk, self._boot, self._spool = cut.disk, cut.boot, cut.spool
        self._is_ready, self._dropped = False, 0
        self._expected = Expected(synced, has, has)
        self._lay_out(cut)

    def _lay_out(self, cut):
        lay_out(cut.left, self._state, self._inodes)
        self._spool_path.unlink(missing_ok=True)
        if cut.spool is not None:
            self._spool_path.write_bytes(cut.spool)

    def _try(self, cut):
        """Start a daemon on the surviving files, and again after an operator has copied files.

        Returns:
            The state that was served before any copying.
        """
        self._lay_out(cut)
        served = self._start(cut.kind, {self._past.states[number] for number in cut.possible})
        self._check_kept_tree(cut, served)
        if self._rng.random() < 0.3:
            self._lay_out(cut)
            self._try_people(cut, served)
        elif self._is_ready and self._rng.random() < 0.2:
            self._lay_out(cut)
            self._try_full_disk(cut, served)
        return served

    def _try_full_disk(self, cut, served):
        """Start a daemon on a full disk, and then again with free space."""
        self.starts += 1
        cause = f"{cut.kind} ({_files_in(self._state)}) and a start on a full disk"
        with patch.object(
            connection, "guard_against_sigbus", side_effect=FullDiskError("the disk is full")
        ):
            try:
                with capture_logs(), started(options_for(self._state)) as stored:
                    found = state_of(stored.memdb.tree)
            except StorageError as error:
                raise DiskError(f"{cause}: {error}") from error
        if found != served:
            raise DiskError(f"{cause} serve {self._name(found)} instead of {self._name(served)}")
        self._start(cause, {served})

    def _check_kept_tree(self, cut, served):
        """Check that the tree that a synchronisation replaced is kept, if the new tree survived."""
        before = (self._past.states[number] for number in cut.possible if number < self._dropped)
        if not self._dropped or served in before:
            return
        for path in sorted(self._state.glob("config.db.lost-*[0-9]"), reverse=True):
            with closing(Database.open(path, 0)) as kept:
                if state_of(kept.load()) == self._past.dropped[self._dropped]:
                    return
        raise DiskError(f"after {cut.kind}, the tree that a synchronisation replaced is missing")

    def _try_people(self, cut, served):
        rng = self._rng
        is_writing = "config.db-wal" in cut.left and bool(cut.left["config.db-wal"].content)
        match rng.choice(("put back", "put back", "look", "copy all", "snapshot")):
            case "put back" if self._copies:
                state, copy = rng.choice(self._copies)
                self._copy.write_bytes(copy)
                commands = [rng.choice(PUT_BACK)]
                # SQLite itself would write the log of an interrupted transaction into the copy.
                if not is_writing and rng.random() < 0.5:
                    commands.append(LOOK)
                # A copy gets the later changes only from a log that continues it.
                log = cut.left["config.db-wal"].content if is_writing else b""
                replays = logs.parse_log(self._spool_path, cut.spool or b"").replays.values()
                fingerprint = fingerprint_of(state or Tree.new().entries())
                possible = {state}
                mark, marks = int.from_bytes(copy[60:64]), list(wal.marks_in(log))
                if mark in (marks if mark else marks[::2]):  # the 0 of a stop continues no copy
                    possible = {*self._past.states}
                elif fingerprint in map(spool.fingerprint_in, replays):
                    possible = {self._past.states[number] for number in cut.possible}
                    if cut.spool in self._past.full_spools:
                        possible = {*self._past.states}
                if not (is_writing and _fits_any_file(cut.left["config.db-wal"].content)):
                    self._do(cut, commands, possible, replaces=True)
            case "look":
                self._do(cut, [LOOK], {served})
            case "copy all":
                self._do(cut, [rng.choice(COPY_ALL), "rm -r state", "mv other state"], {served})
            case "snapshot" if "config.db" in cut.left and "config.db-journal" not in cut.left:
                self._copy.unlink(missing_ok=True)
                take_snapshot(self._state / "config.db", self._copy)
                if copy := self._copy.read_bytes():  # otherwise there was no database yet
                    self._copies.append((served, copy))

    def _do(self, cut, commands, possible, *, replaces=False):
        """Run an operator's shell commands, and start the daemon."""
        before = _files_in(self._state)
        for command in commands:
            subprocess.run(
                ["sh", "-c", command],
                cwd=self._directory,
                env={"PATH": "/usr/bin:/bin"},
                stdout=subprocess.DEVNULL,
                check=True,
            )
        cause = f"{cut.kind} ({before}) and {'; '.join(commands)}"
        self._start(cause, possible, EXPECTED_WARNINGS + WARNINGS_AFTER_A_COPY * replaces)

    def _start(self, cause, possible, expected_warnings=EXPECTED_WARNINGS):
        """Start and stop a daemon; return the state that it served."""
        self.starts += 1
        cause = f"after {cause} ({_files_in(self._state)}), a start"
        spooled = self._spool_path.read_bytes() if self._spool_path.exists() else b""
        if spooled in self._past.full_spools:  # it cannot show that the database has its changes
            expected_warnings += ("changes from before a crash",)
        if any(record.subtype == spool.KEEP for record in spool.parse(spooled)[2]):
            expected_warnings += ("saved a copy of this node's /etc/pve",)
        with capture_logs() as lines:
            try:
                with started(options_for(self._state)) as stored:
                    served = state_of(stored.memdb.tree)
            except StorageError as error:
                raise DiskError(f"{cause} fails: {error}") from error
        self.trace = crc32(f"{cause} {self._name(served)}".encode(), self.trace)
        if served not in possible:
            names = " or ".join(sorted(map(self._name, possible)))
            raise DiskError(f"{cause} serves {self._name(served)} instead of {names}: {lines}")
        for line in lines:
            if line["log_level"] != "info" and not line["event"].startswith(expected_warnings):
                raise DiskError(f"{cause} warns: {line}")
        if left := {*LOGS, self._spool_path.name} & {
            path.name for path in (*self._state.iterdir(), *self._spool_path.parent.iterdir())
        }:
            raise DiskError(f"{cause} and a clean stop leave {', '.join(sorted(left))}")
        return served

    def _name(self, state):
        numbers = [number for number, each in enumerate(self._past.states) if each == state]
        return f"state {numbers[-1]}" if numbers else "a mixture"


def _check_syncs_of_stop(records):
    """Nobody is served during the last checkpoint, so it may only sync as the C daemon's does."""
    marks = [record.data if record.kind == "m" else None for record in records]
    if b"idle" in marks:
        syncs = sum(record.kind == "d" for record in records[marks.index(b"idle") :])
        if syncs > 2:
            raise DiskError(f"a stop syncs {syncs} times")


def _fits_any_file(log):
    """Whether a write-ahead log can have rows, which began without a mark or at the mark 0.

    docs/guarantees.md excepts a backup that is copied beside it.
    """
    starts = range(32, len(log), 24 + statements.PAGE_BYTES)
    pages = [int.from_bytes(log[start : start + 4]) for start in starts]
    if pages and pages[0] > 1:  # only page 1 has marks
        return True
    marks = list(wal.marks_in(log))
    before_rows = len(list(takewhile(lambda page: page == 1, pages)))
    return before_rows < len(pages) and 0 in (*marks[:2], *marks[::2][:before_rows])


def _files_in(state):
    """Describe the files that a start will find."""
    found = [f"{path.name}: {path.stat().st_size} bytes" for path in sorted(state.glob("config*"))]
    file = state / "config.db"
    if file.exists():
        found.append(f"mark {int.from_bytes(file.read_bytes()[60:64])}")
    return ", ".join(found)


async def _without_thread(call, thread):
    return call()


class _InlineExecutor(Executor):
    def submit(self, call, *arguments):
        return SimpleNamespace(result=lambda: call(*arguments))


def run(seed):
    """Run one world, and return it.

    Raises:
        DiskError: a start has failed, or served something wrong.
    """
    random.seed(seed)  # for the first mark
    with (
        tempfile.TemporaryDirectory(prefix="pmxcfs-disk-", dir=IN_MEMORY) as directory,
        patch.object(lane, "in_thread", _without_thread),
        patch.object(lane, "ReserveThread", lambda: Mock(native_id=0)),
        patch.object(schema, "ThreadPoolExecutor", lambda _: _InlineExecutor()),
        patch.object(backlog, "is_lock_or_ha_state", is_lock_or_ha_state),
        patch.object(replay, "is_lock_or_ha_state", is_lock_or_ha_state),
        patch.object(schedule, "LOG_BYTES_MAX", 16 * SMALL_BYTES),
        patch.object(checkpoints, "KEPT_BYTES", 4 * SMALL_BYTES),
        patch.object(spool, "SLACK_BYTES", SMALL_BYTES),
    ):
        world = World(seed, Path(directory))
        for _ in range(LIVES):
            world.live()
        return world
