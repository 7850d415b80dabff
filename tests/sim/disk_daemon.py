"""Runs a daemon's storage layer under random load, in a directory whose writes are recorded.

Only the clock, corosync and the threads are simulated. The event loop may make changes between any
two disk operations of the writer thread. A seed therefore reproduces a run.
"""

from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from errno import ENOSPC
from itertools import chain, repeat
from unittest.mock import DEFAULT, patch

import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from pmxcfs.core.errors import TemporaryStorageError
from pmxcfs.core.storage import logs, spool
from pmxcfs.core.storage.effects import (
    Commit,
    KeepTree,
    StorePast,
)
from pmxcfs.core.tree.entry import Entry
from pmxcfs.core.tree.operations import (
    Create,
    Delete,
    Mkdir,
    Rename,
    Write,
    encode_operation,
)
from pmxcfs.core.tree.state import AppliedMessage
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.node import storage_start, storage_stop
from pmxcfs.daemon.node.storage_start import open_storage
from pmxcfs.daemon.node.storage_stop import confirm_stop, prepare_stop, store_last_saves
from pmxcfs.daemon.storage import disk_health as progress
from pmxcfs.daemon.storage import schedule, writer
from tests.support.crashed_state import options_for
from tests.support.simulated_threads import simulate_threads

State = frozenset[Entry]

QUIET_S = 10.0
"""After this long without a change, the database must be complete without any log."""

STOP_S = 10.0
"""How long a stop may take to commit the last changes, while syncs take up to 15 s."""

NAMES = [b"a", b"b", b"c", b"d", b"e", b"f"]


def is_lock_or_ha_state(path):
    """The last two names stand for locks and HA's status, both in a run and in its recovery."""
    return path.lstrip(b"/") in NAMES[-2:]


def state_of(tree):
    """Return all attributes and contents of a tree that are visible to callers."""
    if tree.root.version == 1:  # its time stamp is lost with the first restart
        return frozenset()
    return frozenset(tree.entries())


@dataclass(slots=True)
class Past:
    """All states that the tree has had, or that were about to be stored."""

    states: list[State] = field(default_factory=list)
    dropped: dict[int, State] = field(default_factory=dict)
    """Trees that had to be kept before a state was stored, by its number."""
    spools: list[bytes | None] = field(default_factory=list)
    full_spools: set[bytes | None] = field(default_factory=set)
    """Those that lack records, because the run directory was full."""

    def add(self, state):
        """Add a state, and return its number."""
        self.states.append(state)
        return len(self.states) - 1


class Daemon:
    """One run of the daemon, from its start to a clean stop. The test truncates its record later.

    It adds these marks to the record: ``begins 5`` before it stores state 5, ``has 5`` when that
    was acknowledged, ``synced 5`` when an fsync that began after that has returned, and ``quiet``
    when the database should be complete without any log. ``spool 7`` says that the spool now has
    the content with that number, and ``stopping`` that a reboot could now delete it. After
    ``idle``, the stop has nothing left to do but its own checkpoint.
    """

    def __init__(self, directory, recorder, past, rng, steps):
        self._options = options_for(directory)
        self._recorder = recorder
        self._past = past
        self._rng = rng
        self._steps = steps
        self._time_s = 1_000_000 + len(past.states) * 100
        self._latest = 0
        self._unanswered = []
        self._actions_left = 4 * steps
        self._is_run_dir_full = self._is_serving = self._is_storing_ahead = False
        self._may_lock = rng.random() < 0.7
        self._changed_s = 0.0
        self._failure = None

    def live(self):
        """Start the daemon, make random changes, and stop it."""
        with ExitStack() as stack:
            for module, name, value in (
                (writer, "START_WAIT_S", self._rng.choice((0, writer.START_WAIT_S))),
                (trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True),
                (trio._core._run, "_r", self._rng),
                (schedule, "RETRY_S", 0.05),  # so a locked database is complete when quiet
                (writer, "monotonic", trio.current_time),
                (progress, "monotonic", trio.current_time),
                (spool, "_write", self._filling(spool._write)),
                (spool.Spool, "rewrite", self._recording(spool.Spool.rewrite)),
                (spool.Spool, "try_to_clear", self._recording(spool.Spool.try_to_clear)),
                (spool.Spool, "append", self._recording(spool.Spool.append)),
                (spool.Spool, "close", self._recording(spool.Spool.close)),
                (storage_stop, "in_thread", self._copy_spool),
                (storage_start, "now_s", lambda: self._time_s),
            ):
                stack.enter_context(patch.object(module, name, value))
            simulate_threads(
                lambda *what: stack.enter_context(patch.object(*what)), self._in_thread
            )
            trio.run(self._live, clock=MockClock(autojump_threshold=0))

    def _recording(self, method):
        def recorded(*arguments, **named):
            result = method(*arguments, **named)
            path = logs.spool_of(self._options.database, self._options.run_dir)
            self._recorder.mark(f"spool {len(self._past.spools)}")
            self._past.spools.append(path.read_bytes() if path.exists() else None)
            if not arguments[0].is_intact:
                self._past.full_spools.add(self._past.spools[-1])
            return result

        return recorded

    def _filling(self, write):
        def write_unless_full(descriptor, parts):
            if not self._is_run_dir_full:
                return write(descriptor, parts)
            content = b"".join(parts)
            write(descriptor, [content[: self._rng.randrange(len(content))]])
            raise OSError(ENOSPC, "No space left on device")

        return write_unless_full

    async def _live(self):
        with open_storage(self._options) as stored:
            self._stored = stored
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                await nursery.start(stored.storage.run, self._follow_disk, self._fail)
                self._is_serving = True
                self._has(self._begins())
                for _ in range(self._steps):
                    self._act()
                    await self._pause()
                    if self._rng.random() < 0.1:
                        await self._store_ahead()
                is_idle = self._rng.random() < 0.5
                if is_idle:
                    await prepare_stop(stored, trio.lowlevel.checkpoint, lambda seconds: None)
                self._act()
                self._is_serving = False
                with trio.move_on_after(STOP_S):
                    await store_last_saves(stored, lambda seconds: None)
                    await stored.storage.flush()  # the deferred changes too
                self._recorder.mark("stopping")
                if is_idle:
                    with trio.move_on_after(600):  # with a planted bug, it may never end
                        await stored.storage.finish_work()
                nursery.cancel_scope.cancel()
            if self._failure is not None:
                raise self._failure
            if is_idle and not self._may_lock:
                self._recorder.mark("idle")
            await stored.storage.stop()
            await confirm_stop(stored)

    async def _pause(self):
        await trio.sleep(self._rng.choice((0, 0, 0, 0.013, 0.13, 3.1, 11.7, 71.3)))
        await wait_all_tasks_blocked()
        if trio.current_time() - self._changed_s > QUIET_S:
            self._recorder.mark("quiet")

    async def _in_thread(self, function, *arguments, thread=None):
        """Simulate a worker thread: run a function, and interleave actions of the event loop."""
        await trio.lowlevel.checkpoint()
        await self._let_others_run()
        for _ in range(self._rng.choice((0,) * 40 + (1, 1, 8))):  # the disk stalls
            self._act()
        if function == self._stored.database.checkpoints.sync:
            sync_s = self._rng.choice((0, 0, 0, 0.1, 1, 5, 15))
            self._changed_s = max(self._changed_s, trio.current_time() + sync_s)
            await trio.sleep(sync_s)
        self._recorder.act_between(self._act_perhaps)
        try:
            with self._perhaps_locked():
                return function(*arguments)
        finally:
            self._recorder.act_between(None)
            await self._let_others_run()

    async def _copy_spool(self, function, **options):
        await trio.lowlevel.checkpoint()
        return function()

    async def _let_others_run(self):
        for _ in range(self._rng.choice((0, 0, 6))):
            await trio.lowlevel.cancel_shielded_checkpoint()

    def _perhaps_locked(self):
        """Let another program write to the database, or read it, which delays the checkpoint."""
        database = self._stored.database
        locked = self._rng.choice((None, None, None, None, "commit", "run"))
        if locked is None or not self._may_lock:
            return nullcontext()
        owner = database if locked == "commit" else database.checkpoints
        call, successes = getattr(owner, locked), self._rng.choice((0, 0, 0, 1, 2))
        outcomes = chain(successes * [DEFAULT], repeat(TemporaryStorageError("database is locked")))
        return patch.object(owner, locked, wraps=call, side_effect=outcomes)

    def _act_perhaps(self):
        try:
            if self._rng.random() < 0.1:
                self._act()
        except Exception as error:  # it cannot propagate through the C callback
            self._failure = self._failure or error

    def _act(self):
        """Perform one random action that the event loop could perform now."""
        if self._actions_left <= 0 or not self._is_serving:
            return
        self._actions_left -= 1
        rng = self._rng
        choice = rng.random()
        self._is_run_dir_full = rng.random() < (0.6 if self._is_run_dir_full else 0.02)
        if choice < 0.2:
            self._nursery.start_soon(self._fsync, self._latest)
        elif choice < 0.25:
            self._stored.storage.schedule_check()
        elif self._is_storing_ahead:
            return
        elif choice < 0.35:
            self._synchronise()
        else:
            self._change(rng.choice((1, 1, 1, 3)))

    async def _fsync(self, latest):
        await self._stored.storage.flush()
        self._stored.storage.sync()
        self._recorder.mark(f"synced {latest}")

    def _change(self, count):
        """Apply messages, all in one batch."""
        effects = []
        for _ in range(count):
            root, operation = self._stored.memdb.tree.root, self._operation()
            if changes := self._apply(operation):
                self._begins()  # a part of the batch can survive
                made = (root.version, root.writer, root.mtime, 1, self._time_s)
                message = AppliedMessage(*made, *encode_operation(operation))
                effects.append(Commit(changes, message=message, is_own=True))
        if effects and self._rng.random() < 0.1:
            effects.insert(0, StorePast(b"%d" % self._stored.memdb.tree.root.version))
        self._commit(effects)

    async def _store_ahead(self):
        """Store a change before it is applied. If that fails, no start may ever serve it."""
        storage, memdb, operation = self._stored.storage, self._stored.memdb, self._operation()
        self._is_storing_ahead = True
        with suppress(TemporaryStorageError):
            await storage.catch_up()
            async with storage.database_lock:
                before, changes = state_of(memdb.tree), memdb.preview(operation, 1, self._time_s)
                if changes:
                    await self._store_and_apply(operation, changes, before)
        self._is_storing_ahead = False

    async def _store_and_apply(self, operation, changes, before):
        memdb, number = self._stored.memdb, self._begins()
        with suppress(TemporaryStorageError):
            assert await self._stored.storage.store_ahead(changes)
            assert state_of(memdb.tree) == before
            assert memdb.apply(operation, 1, self._time_s, self._time_s).changes == changes
            self._past.states[number] = state_of(memdb.tree)
        self._changed_s = max(self._changed_s, trio.current_time())
        self._has(number)

    def _synchronise(self):
        """Simulate a synchronisation: copy another node's tree, for which there is no message."""
        before = tuple(self._stored.memdb.tree.entries())
        changes = [change for _ in range(4) for change in self._apply(self._operation())]
        effects = [Commit(tuple(changes), is_copy=True)] if changes else []
        if effects and self._rng.random() < 0.3:
            effects.insert(0, KeepTree(before, self._time_s))
            self._past.dropped[len(self._past.states)] = state_of(Tree.from_entries(before))
        self._commit(effects)

    def _operation(self):
        rng, tree = self._rng, self._stored.memdb.tree
        path = rng.choice(NAMES)
        if tree.find(path) is None:
            return Mkdir(path) if rng.random() < 0.1 else Create(path)
        size_bytes = rng.choice((0, 5, 5, 5, 700, 3000, 9000))
        return rng.choice(
            (
                Write(path, 0, rng.randbytes(size_bytes), truncate=True),
                Write(path, 0, rng.randbytes(size_bytes)),
                Write(path, 0, rng.randbytes(size_bytes)),
                Delete(path),
                Rename(path, rng.choice(NAMES)),
            )
        )

    def _apply(self, operation):
        self._time_s += self._rng.choice((0, 0, 1))
        return self._stored.memdb.apply(operation, 1, self._time_s, self._time_s).changes

    def _commit(self, effects):
        if effects:
            self._changed_s = max(self._changed_s, trio.current_time())
            number, storage = self._begins(), self._stored.storage
            if self._rng.random() < 0.3:  # as beside a C daemon
                storage.begin_transaction()
            storage.commit(effects)
            self._unanswered.append((storage.awaited, number))
            self._follow_disk()

    def _follow_disk(self):
        """Acknowledge states as the committer does."""
        while self._unanswered and self._unanswered[0][0] <= self._stored.storage.progress.stored:
            self._has(self._unanswered.pop(0)[1])

    def _fail(self, error):
        self._failure = self._failure or error

    def _begins(self):
        number = self._past.add(state_of(self._stored.memdb.tree))
        self._recorder.mark(f"begins {number}")
        return number

    def _has(self, number):
        self._latest = number
        self._recorder.mark(f"has {number}")
