"""Implements ``fsync`` on /etc/pve: waits until a majority of the nodes has the changes on disk.

It only waits for the local disk on a standalone node, or if the daemon is configured that way. It
also falls back to that if the cluster has quorum, but too few nodes can confirm to form a majority,
or if a majority answers and only its disks are late.

``Fsyncs.wait`` is the entry point. ``SharedSync`` flushes this node's disk. ``FsyncDriver`` asks
the other nodes to flush theirs, and answers their requests; the protocol is in
``pmxcfs.daemon.replication.fsync``.

Writes do not trigger any of this. Only an ``fsync`` call, on any node, does.

Linux holds the lock of the file or directory until the daemon answers (``fuse_fsync`` and
``fuse_dir_fsync``), and no FUSE option changes that. Listings, first lookups and saves in the
directory need the same lock. So ``WaitBudget`` limits the wait, and a call past it fails with EIO.
"""

import itertools
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from errno import EIO
from time import perf_counter_ns

import trio

from pmxcfs.core.errors import OperationError, StorageError, TemporaryStorageError
from pmxcfs.core.ids import NodeId, value
from pmxcfs.core.log import get_logger
from pmxcfs.core.options import FSYNC_WAIT_S
from pmxcfs.core.storage.effects import Effect, Ticket
from pmxcfs.daemon.loop.threads import in_thread
from pmxcfs.daemon.node.ping import Pinger
from pmxcfs.daemon.process.counters import Durations
from pmxcfs.daemon.replication.events import Answer, GroupEvent, Multicast
from pmxcfs.daemon.replication.fsync.guarantee import Guarantee, Votes
from pmxcfs.daemon.replication.fsync.protocol import FsyncProtocol, SyncDisk
from pmxcfs.daemon.replication.monitor import TimePassed
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.replication.tree_group import DiskState

log = get_logger("dcdb")

LOG_PERIOD_S = 10.0
"""The minimum interval between two log messages about ``fsync`` timeouts."""

DROPPED_S_MAX = 60
"""How long after a synchronisation has discarded acknowledged changes the next ``fsync`` fails.
A later caller is assumed not to have written those changes."""

PROBE_S = 2.0
"""The last part of the wait for other nodes, in which it suffices that their daemons answer."""

SYNC_WAIT_S_MAX = 60
"""The timeout for a disk sync. After it, callers get an error, since the outcome is unknown."""

FREE_WAIT_S = 1.0
"""How long each call may wait without using the ``WaitBudget``."""

BUDGET_PERIODS = 3
"""Slow calls may block other programs for one part in so many of the time."""


class _SyncRound:
    """One disk sync, whose result is shared by all callers that requested it before it began."""

    __slots__ = ("done", "error")

    def __init__(self) -> None:
        self.done = trio.Event()
        self.error: StorageError | None = None


class SharedSync:
    """Lets concurrent callers share one disk sync (group commit), while ``run`` is active.

    Args:
        sync: syncs the disk, in a thread; raises StorageError.
        flush: awaited before each sync, until the disk has been given all changes.

    Attributes:
        durations: how long each sync took, including failed ones.
        waiting: when each caller began to wait, by trio's clock, oldest first.
    """

    def __init__(
        self,
        sync: Callable[[], None],
        flush: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> None:
        self.durations = Durations()
        self.waiting: dict[object, float] = {}
        self._sync = sync
        self._flush = flush
        self._next = _SyncRound()
        self._wanted = trio.Event()
        self._running_since_s: float | None = None
        self._logged_at_s = -LOG_PERIOD_S

    async def wait(self) -> None:
        """Wait until a sync that began after this call has succeeded.

        Raises:
            TemporaryStorageError: the sync timed out, or the previous one is still running and has
                already taken longer than the caller's cancel scope allows.
            StorageError: the sync failed.
        """
        self._refuse_if_overdue()
        call = self._next
        caller = object()
        self._wanted.set()
        self.waiting[caller] = trio.current_time()
        try:
            with trio.move_on_after(SYNC_WAIT_S_MAX) as timeout:
                await call.done.wait()
        finally:
            del self.waiting[caller]
        if timeout.cancelled_caught:
            log.warning(
                "timed out waiting for the database to be flushed to disk", waited_s=SYNC_WAIT_S_MAX
            )
            raise TemporaryStorageError("the disk sync timed out")
        if call.error is not None:
            raise call.error

    def _refuse_if_overdue(self) -> None:
        """Fail at once, or a program that repeats its call would keep a directory locked."""
        if self._running_since_s is None:
            return
        now_s = trio.current_time()
        running_s = now_s - self._running_since_s
        if running_s < trio.current_effective_deadline() - now_s:
            return
        if now_s - self._logged_at_s >= LOG_PERIOD_S:
            self._logged_at_s = now_s
            log.warning(
                "failing fsync with EIO, because the disk has not finished an earlier sync",
                running_s=round(running_s),
            )
        raise TemporaryStorageError("an earlier disk sync has not finished")

    async def run(self) -> None:
        """Sync the disk whenever callers are waiting for that; run until cancelled."""
        while True:
            await self._wanted.wait()
            call, self._next, self._wanted = self._next, _SyncRound(), trio.Event()
            began_ns = perf_counter_ns()
            self._running_since_s = trio.current_time()
            try:
                await self._flush()
                await in_thread(self._sync, abandon_on_cancel=True)
            except StorageError as error:
                call.error = error
            self.durations.note(perf_counter_ns() - began_ns)
            self._running_since_s = None
            call.done.set()


class WaitBudget:
    """Limits how long ``fsync`` calls wait, together.

    A limit for each call would not do: the kernel passes on the calls for one directory one at a
    time, so a program behind them waits for the sum.

    The budget is used while any call has waited for more than ``FREE_WAIT_S``. Used time returns
    after ``BUDGET_PERIODS`` times ``budget_s``.
    """

    def __init__(self, budget_s: float) -> None:
        self._budget_s = budget_s
        self._left_s = budget_s
        self._began_s: dict[object, float] = {}
        self._counted_until_s = 0.0
        self._refunds: deque[tuple[float, float]] = deque()  # when, and how many seconds

    def begin(self, call: object, now_s: float) -> float:
        """Register a call, and return how long it may wait."""
        self._count(now_s)
        self._began_s[call] = now_s
        return FREE_WAIT_S + max(self._left_s, 0.0)

    def end(self, call: object, now_s: float) -> None:
        """Record that a call has stopped waiting."""
        self._count(now_s)
        del self._began_s[call]

    def _count(self, now_s: float) -> None:
        if self._began_s:
            oldest_s = next(iter(self._began_s.values()))
            used_s = now_s - max(oldest_s + FREE_WAIT_S, self._counted_until_s)
            if used_s > 0:
                self._left_s -= used_s
                self._refunds.append((now_s + BUDGET_PERIODS * self._budget_s, used_s))
                self._counted_until_s = now_s
        while self._refunds and self._refunds[0][0] <= now_s:
            self._left_s += self._refunds.popleft()[1]


@value(frozen=True, slots=True)
class FsyncWait:
    """Status of pending ``fsync`` calls: their number, and what the oldest one is waiting for."""

    callers: int
    waits_for: tuple[str, ...]
    waited_s: float


class FsyncDriver:
    """Does the I/O for ``FsyncProtocol``: sends messages, syncs the disk, and wakes callers.

    Args:
        sync_local_disk: returns when all earlier commits are durable on this node; raises
            OperationError if they may not be.
        wait_s_max: how long an ``fsync`` call waits for other nodes before it fails with EIO.
        is_strict: whether it also fails if they answer, and only their disks are late.

    Attributes:
        multicast: sends a message to the fsync process group. It must not call back into this
            object. Set it before the first event.
        on_wait: called before a caller waits, to start the timer that the timeouts need.
        callers: the local ``fsync`` calls that are waiting.
        waits: a histogram of the durations of ``fsync`` calls, including the local disk sync.
        results: the number of ``fsync`` calls by outcome: ``done``, ``gave_up`` (timed out) or
            ``failed``.
    """

    def __init__(
        self,
        node: FsyncProtocol,
        sync_local_disk: Callable[[], Awaitable[None]],
        wait_s_max: float = FSYNC_WAIT_S,
        is_strict: bool = False,
    ) -> None:
        self.waits = Durations()
        self.results = Counter({"done": 0, "gave_up": 0, "failed": 0})
        self.protocol = node
        self._sync_local_disk = sync_local_disk
        self._wait_s_max = wait_s_max
        self._is_strict = is_strict
        self.multicast: Callable[[bytes], None] = lambda message: None
        self.on_wait: Callable[[], None] = lambda: None
        self._tickets = itertools.count(1)
        self.callers: dict[Ticket, _Caller] = {}
        self._sync_wanted = trio.Event()
        self._logged_at_s = -LOG_PERIOD_S
        self.pinger = Pinger(node, self._perform)

    @property
    def needs_time(self) -> bool:
        """Whether a timeout is pending, so that the timer must send a tick every second."""
        return self.protocol.needs_time

    @property
    def waiting(self) -> FsyncWait | None:
        """The status of the pending ``fsync`` calls; None if there are none."""
        if not self.callers:
            return None
        ticket, caller = next(iter(self.callers.items()))
        whom = self._awaited_by(ticket, caller)
        return FsyncWait(len(self.callers), tuple(whom), trio.current_time() - caller.began_s)

    def feed(self, events: Iterable[GroupEvent | TimePassed]) -> None:
        """Pass group events and timer ticks to the fsync protocol, and do the I/O it asks for."""
        for event in events:
            if isinstance(event, TimePassed):
                self._perform(self.protocol.pass_time(event.passed_s))
            else:
                self.pinger.note(event)
                self._perform(self.protocol.step(event))

    def learn_nodes(self, votes: Votes, names: Mapping[NodeId, str]) -> None:
        """Process a new node list from corosync's configuration."""
        self._perform(self.protocol.learn_nodes(votes, names))

    def on_progress(self) -> None:
        """Check whether waiting ``fsync`` calls can proceed; called after each stored change."""
        if not self.protocol.is_idle:
            self._perform(self.protocol.advance())

    async def wait(self) -> None:
        """Wait until a majority of the nodes has written all of this node's changes to disk.

        While the guarantee is ``THIS_NODE``, wait only for the local disk.

        Raises:
            OperationError: EIO if the local disk has failed, or no majority has confirmed in time.
        """
        self.on_wait()
        ticket = Ticket(next(self._tickets))
        caller = _Caller(trio.current_time())
        self.callers[ticket] = caller
        limit_s = trio.current_effective_deadline()
        try:
            await self._wait_as(ticket, caller, limit_s)
        except trio.Cancelled:
            if trio.current_time() >= limit_s:  # and not because the caller was killed
                self._give_up(ticket, caller)
            raise
        finally:
            self.protocol.withdraw(ticket)
            del self.callers[ticket]
            self.waits.note(int((trio.current_time() - caller.began_s) * 1e9))

    async def _wait_as(self, ticket: Ticket, caller: "_Caller", limit_s: float) -> None:
        self._perform(self.protocol.ask(ticket))
        sync_point = self.protocol.sync_point()
        try:
            await self._sync_local_disk()
        except OperationError:
            self.results["failed"] += 1
            raise
        caller.is_on_disk = True
        self._perform(self.protocol.note_synced(sync_point, ticket))
        deadline_s = min(caller.began_s + self._wait_s_max, limit_s)
        if not self._is_strict:
            probe_s = min(PROBE_S, (deadline_s - caller.began_s) / 2)
            if not self.protocol.has_late_disks:  # or each call would wait for them again
                with trio.move_on_at(deadline_s - probe_s):
                    await caller.woken.wait()
            self._perform(self.protocol.accept_late_disks(ticket))
            deadline_s = max(deadline_s, trio.current_time() + probe_s)
        with trio.move_on_at(deadline_s):
            await caller.woken.wait()
        if caller.result is None:
            self._give_up(ticket, caller)
        else:
            self.results["failed" if caller.result else "done"] += 1
        if caller.result != 0:
            raise OperationError(EIO)

    async def run(self) -> None:
        """Sync the local disk whenever the fsync protocol requests it; run until cancelled."""
        while True:
            await self._sync_wanted.wait()
            self._sync_wanted = trio.Event()
            sync_point = self.protocol.sync_point()
            try:
                await self._sync_local_disk()
            except OperationError:
                continue  # the error is already logged, and the other nodes will ask again
            self._sync_wanted = trio.Event()  # the protocol asks again if this sync was too early
            self._perform(self.protocol.note_synced(sync_point))

    def _perform(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            match effect:
                case Multicast(data):
                    self.multicast(data)
                case Answer(ticket, result):
                    self.callers[ticket].wake(result)
                case SyncDisk():
                    self._sync_wanted.set()

    def _awaited_by(self, ticket: Ticket, caller: "_Caller") -> list[str]:
        return list(self.protocol.missing_nodes(ticket)) if caller.is_on_disk else ["our disk"]

    def _give_up(self, ticket: Ticket, caller: "_Caller") -> None:
        self.results["gave_up"] += 1
        now_s = trio.current_time()
        if now_s - self._logged_at_s >= LOG_PERIOD_S:
            self._logged_at_s = now_s
            log.warning(
                "fsync timed out waiting for a majority of the nodes to store the changes",
                waits_for=self._awaited_by(ticket, caller),
                waited_s=round(now_s - caller.began_s),
                waiting=len(self.callers),
            )


class _Caller:
    """A task that waits in ``fsync``."""

    __slots__ = ("began_s", "is_on_disk", "result", "woken")

    def __init__(self, began_s: float) -> None:
        self.began_s = began_s
        self.is_on_disk = False
        self.result: int | None = None
        self.woken = trio.Event()

    def wake(self, result: int) -> None:
        self.result = result
        self.woken.set()


class Fsyncs:
    """Implements ``fsync``: callers wait until all acknowledged changes are durable.

    Args:
        sync_disk: syncs this node's disk, usually ``SharedSync.wait``; raises StorageError.
        wait_s_max: the timeout for other nodes to confirm. With 0, only the local disk is synced.
        is_strict: see ``FsyncDriver``.
        is_settled: returns whether the storage has taken all changes, and the group is in sync.
        on_storage_failed: called if the disk has failed permanently.

    Attributes:
        majority: the ``FsyncDriver`` that collects the other nodes' confirmations; None on a
            standalone node, or if ``wait_s_max`` is 0.
        dropped_at_s: when (by trio's clock) acknowledged writes were lost. That can happen after a
            network partition, when the cluster's /etc/pve replaces this node's. The next ``fsync``
            fails with EIO if it comes within ``DROPPED_S_MAX`` seconds. None if no such loss
            remains to be reported.
    """

    def __init__(
        self,
        replica: Replica,
        sync_disk: Callable[[], Awaitable[None]],
        wait_s_max: float,
        *,
        is_strict: bool,
        is_settled: Callable[[], bool],
        on_storage_failed: Callable[[StorageError], None],
    ) -> None:
        self.dropped_at_s: float | None = None
        self.majority: FsyncDriver | None = None
        self._replica = replica
        self._sync_disk = sync_disk
        self._on_storage_failed = on_storage_failed
        self._budget = WaitBudget(max(wait_s_max, FSYNC_WAIT_S))
        self._logged_at_s = -LOG_PERIOD_S
        replica.chain.is_wanted = bool(wait_s_max) and not replica.is_standalone
        if replica.chain.is_wanted:
            node = FsyncProtocol(
                replica.chain,
                is_settled,
                lambda: {member.node_id for member in replica.members},
            )
            self.majority = FsyncDriver(node, self._wait_for_local_disk, wait_s_max, is_strict)

    @property
    def guarantee(self) -> Guarantee:
        """The durability that ``fsync`` can currently guarantee."""
        return Guarantee.THIS_NODE if self.majority is None else self.majority.protocol.guarantee

    async def wait(self) -> None:
        """Like ``wait_in_full``, but fail with EIO once the ``WaitBudget`` is used up."""
        call = object()
        limit_s = self._budget.begin(call, trio.current_time())
        with trio.move_on_after(limit_s) as timeout:
            try:
                await self.wait_in_full()
            finally:
                self._budget.end(call, trio.current_time())
        if not timeout.cancelled_caught:
            return
        if trio.current_time() - self._logged_at_s >= LOG_PERIOD_S:
            self._logged_at_s = trio.current_time()
            log.warning(
                "failing fsync with EIO, because the changes are not durable yet and a longer wait "
                "would block other programs",
                waited_s=round(limit_s),
            )
        raise OperationError(EIO)

    async def wait_in_full(self) -> None:
        """Wait until all acknowledged changes would survive a power failure.

        In a cluster they are then normally on the disks of a majority of the nodes. If
        ``guarantee`` is ``THIS_NODE``, as on a standalone node, only the local disk is waited for.

        Raises:
            OperationError: EIO if the local database has failed, no majority has confirmed in time,
                or acknowledged changes were lost because the cluster's /etc/pve replaced this
                node's.
        """
        dropped_at_s, self.dropped_at_s = self.dropped_at_s, None
        if dropped_at_s is not None and trio.current_time() - dropped_at_s < DROPPED_S_MAX:
            log.warning(
                "failing one fsync call with EIO: already acknowledged changes were discarded when "
                "this node synchronised with the cluster"
            )
            raise OperationError(EIO)
        if self.majority is None:
            await self._wait_for_local_disk()
        else:
            await self.majority.wait()

    async def _wait_for_local_disk(self) -> None:
        """Wait until all changes are on the local disk.

        Raises:
            OperationError: EIO if the sync fails or times out, or the database has failed.
        """
        try:
            await self._sync_disk()
        except TemporaryStorageError:
            raise OperationError(EIO) from None
        except StorageError as error:
            self._on_storage_failed(error)
        if self._replica.disk is DiskState.FAILED:
            raise OperationError(EIO)


def fsync_wait_of(durable: FsyncDriver | None, syncs: SharedSync) -> FsyncWait | None:
    """Return how many ``fsync`` calls are waiting, and for what; None if no call is waiting.

    Args:
        durable: tracks the calls that wait until their data is durable on other nodes too. None on
            a standalone node, or if ``fsync`` is set up to wait only for the local disk.
        syncs: tracks the calls that wait for the local disk. Used only if ``durable`` is None.
    """
    if durable is not None:
        return durable.waiting
    if not syncs.waiting:
        return None
    began_s = next(iter(syncs.waiting.values()))
    return FsyncWait(len(syncs.waiting), ("our disk",), trio.current_time() - began_s)
