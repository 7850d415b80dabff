"""A simulated host: the real storage, driver and corosync clients, under a model of systemd.

All hosts share one trio loop and no threads. A context variable tells whose code is running.
"""

import shutil
import sys
from contextlib import ExitStack, closing, contextmanager
from contextvars import ContextVar
from math import inf
from types import SimpleNamespace

import apsw
import trio

import pmxcfs.daemon.node.cluster  # noqa: F401  # ``simulate`` only patches the modules that are loaded
from pmxcfs.core.ids import Member, Pid
from pmxcfs.core.options import Options
from pmxcfs.core.storage.database import write_database
from pmxcfs.core.tree.operations import Write
from pmxcfs.daemon.ipc.freshness import Freshness
from pmxcfs.daemon.node.assembly import Node
from pmxcfs.daemon.node.driver import Wiring
from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.node.storage_start import open_storage
from pmxcfs.daemon.node.storage_tasks import run_storage
from pmxcfs.daemon.node.timer import Ticker
from pmxcfs.daemon.replication.status_group import StatusNode
from pmxcfs.daemon.status.state import ClusterStatus
from tests.sim.checkers.counters import ClientCache, status_answers
from tests.sim.live.corosync import CmapConnection, CpgConnection, QuorumConnection
from tests.sim.live.disk import Disk, intercept
from tests.support.simulated_threads import simulate_threads

EPOCH_S = 1_700_000_000
WATCHDOG_S = 20.5
"""``WatchdogSec`` of the service, plus the time that the kill takes."""
RESTART_S = 0.7
DEFECTS = ("garbles", "hangs-at-join", "never-starts")

_current = ContextVar("host", default=None)


def now_s():
    return EPOCH_S + int(trio.current_time())


class Host:
    """A node with its directories, and a daemon that is restarted whenever it ends.

    Attributes:
        driver: that of the running daemon, or None.
        defect: one of ``DEFECTS``, or None. A daemon that garbles cannot parse any message.
        awake: unset while the daemon hangs.
        starved_s: since when the daemon has had too little CPU time for a flood of changes.
        is_foreign: whether it acts as a C daemon: no extension messages, and a slow reader.
        guarded: the descriptors that a running membership guard has.
        started_s: when the daemon last started.
        woke_s: when its last hang ended.
        hosts: all hosts of its cluster.
    """

    def __init__(self, node_id, directory, corosync, entries):
        self.node_id, self.corosync = node_id, corosync
        self.options = Options(
            f"node{node_id}",
            state_dir=directory / "state",
            run_dir=directory / "run",
            corosync_conf=directory / "corosync.conf",
            fsync_wait_s=0,  # ``world/`` simulates the fsync group
        )
        self.member = Member(node_id, Pid(0))
        self.disk = Disk(self.options.state_dir)
        self.driver = self.defect = None
        self.started_s = self.woke_s = -inf
        self.hosts = [self]
        self.starved_s = inf
        self.is_foreign = False
        self.guarded = set()
        self.awake = trio.Event()
        self.awake.set()
        self._directory = directory
        self._process, self._watchdog = trio.CancelScope(), trio.CancelScope()
        self._stop = trio.Event()
        self._files_at_kill = self._last_tree = None
        self._has_lost_power = False
        self._restore({})
        write_database(self.options.database, entries)

    @property
    def tree(self):
        return {entry.inode: entry for entry in self.driver.replica.memdb.tree.entries()}

    @property
    def is_starved(self):
        return self.starved_s < inf

    async def save(self, path, content):
        """Overwrite a file. This node's database must have it afterwards."""
        await self.driver.submit(Write(path, 0, content, truncate=True))
        assert self.has_stored(path, content), (
            f"node {self.node_id} has acknowledged a save that its database lacks"
        )

    def has_stored(self, path, content):
        with running_as(None), closing(apsw.Connection(str(self.options.database))) as database:
            query = "SELECT data FROM tree WHERE name = ?"
            return database.execute(query, (path.decode(),)).fetchall() == [(content,)]

    def stop(self):
        """Stop the daemon cleanly, unless it cannot stop in time."""
        if self.disk.is_blocking or not self.awake.is_set():
            self.kill()
        self._stop.set()

    def kill(self):
        """Kill the daemon. Whatever it writes while its tasks unwind is undone afterwards."""
        if self.driver is None:
            return
        with running_as(None):
            files = filter(lambda path: path.is_file(), self._directory.rglob("*"))
            self._files_at_kill = {path: path.read_bytes() for path in files}
        for connection in self.corosync.connections:
            if connection.me == self.member:
                # A killed process keeps its sockets while one of its threads waits for the disk.
                connection.lingers = (
                    self.disk.fault == "stalled" and connection.fd not in self.guarded
                )
                connection.abort()
        self._note_end()
        self._process.cancel()

    def cut_power(self):
        """Kill the daemon, and empty its run directory. ``disk_soak`` covers unsynced writes."""
        self.kill()
        self._has_lost_power = True

    def hang(self):
        """Keep events, ticks and the results of threads from the daemon."""
        if self.driver is not None and self.awake.is_set():
            self.awake = trio.Event()
            self._watchdog.deadline = trio.current_time() + WATCHDOG_S

    def resume(self):
        if not self.awake.is_set():
            self.woke_s, self._watchdog.deadline = trio.current_time(), inf
            self.awake.set()
            self.corosync.wake()

    async def run(self, program):
        """Keep a daemon running, and ``program`` beside it."""
        while True:
            if self.defect != "never-starts" and self.disk.fault != "failed":
                with running_as(self), trio.CancelScope() as self._process, ExitStack() as stack:
                    await self._serve(await self.disk.perform(self._open, stack), program)
            if self._files_at_kill is not None:
                self._restore(self._files_at_kill)
            await trio.sleep(RESTART_S)

    def _open(self, stack):
        if self._has_lost_power:
            for path in self.options.run_dir.iterdir():
                path.unlink()
            self._has_lost_power, self._last_tree = False, None
        return stack.enter_context(open_storage(self.options))

    async def _serve(self, stored, program):
        name = self.options.node_name
        self.member, self._stop = Member(self.node_id, Pid(self.member.pid + 1)), trio.Event()
        node = Node(self.options, stored, now_s, trio.current_time)
        status = StatusDriver(StatusNode(ClusterStatus(name, ip=None, first_uid=1)), now_s)
        driver = node.driver
        wiring = _with_client(driver.replica, status.node.status)
        cluster = node.connect(status, wiring, None)
        self.driver, self.started_s = driver, trio.current_time()
        assert self._last_tree in (None, self.tree), f"{name} has lost changes in a restart"
        self.disk.may_block, self._watchdog = False, trio.CancelScope()
        try:
            async with (
                run_storage(stored, driver, node.syncs),
                cluster.stay_connected(self.awake),
                trio.open_nursery() as programs,
            ):
                programs.start_soon(program)
                with self._watchdog:
                    await self._stop.wait()
                if self._watchdog.cancelled_caught:
                    self.kill()
                programs.cancel_scope.cancel()
        finally:
            self._note_end()

    def _note_end(self):
        if self.driver is not None:
            self._last_tree, self.driver, self.disk.may_block = self.tree, None, True
            self.resume()

    def _restore(self, files):
        shutil.rmtree(self._directory, ignore_errors=True)
        for directory in (self.options.state_dir, self.options.run_dir):
            directory.mkdir(parents=True)
        for path, content in files.items():
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(content)
        self._files_at_kill = None


def _with_client(replica, status):
    """Return the wiring of a daemon whose client polls after every change."""
    freshness = Freshness(replica, status, SimpleNamespace(advance=lambda topic: None))
    client = ClientCache()

    def on_change():
        freshness.update()
        client.update(status_answers(status))

    return Wiring(on_change=on_change)


@contextmanager
def running_as(host):
    token = _current.set(host)
    try:
        yield
    finally:
        _current.reset(token)


class _Idle:
    """Replaces a component that needs the real host: inotify, a thread, or a child process."""

    def __init__(self, *arguments):
        self.run = self.wait = trio.sleep_forever
        self.settled = trio.lowlevel.checkpoint
        self.native_id = 0
        self.put = self.close = lambda *arguments, **options: None


class _Guard(set):
    """Replaces the membership guard, which only has its descriptors while it runs."""

    async def run(self):
        _current.get().guarded = self
        await trio.sleep_forever()

    def __bool__(self):
        return True


async def _call_disk(call, *arguments, **options):
    host = _current.get()
    if sys.exception() is not None:  # the last write of a failing daemon must not hide the failure
        with running_as(None):
            return call(*arguments)
    if not host.awake.is_set():
        await host.awake.wait()
    return await host.disk.perform(call, *arguments)


async def _call_corosync(call, *arguments, **options):
    await _current.get().awake.wait()
    return call(*arguments)


def simulate(patch):
    """Replace the daemon's threads, clocks and corosync libraries."""
    replacements = {
        "in_thread": _call_disk,
        "monotonic": trio.current_time,
        "now_s": now_s,
        "CpgHandle": lambda: CpgConnection(_current.get()),
        "CmapHandle": lambda: CmapConnection(_current.get()),
        "QuorumHandle": lambda: QuorumConnection(_current.get()),
        "call_with_late_warning": lambda call, *rest: call(),
        "device_votes": lambda path: None,
        "MembershipGuard": _Guard,
        **dict.fromkeys(("DirectoryWatch", "Publisher", "ReserveThread"), _Idle),
    }
    for module_name, module in list(sys.modules.items()):
        if module_name.startswith(
            (
                "pmxcfs.daemon.node.",
                "pmxcfs.core.storage.",
                "pmxcfs.daemon.storage.",
                "pmxcfs.daemon.corosync.",
            )
        ):
            for name in replacements.keys() & vars(module):
                patch.setattr(module, name, replacements[name])
    simulate_threads(patch.setattr, _call_disk)
    patch.setattr("pmxcfs.daemon.corosync.handle.in_thread", _call_corosync)
    notify = Ticker._notify
    patch.setattr(Ticker, "_notify", lambda *tick: _current.get().awake.is_set() and notify(*tick))
    intercept(patch, lambda: getattr(_current.get(), "disk", None))
