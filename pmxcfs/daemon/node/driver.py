"""Does the I/O for the state machine that replicates /etc/pve (``Replica``).

The driver passes corosync events and requests from local programs to the state machine. That
returns commands (effects), such as "send this message" or "store this change". The driver executes
them in order.

Each event or request is processed at once, without yielding to the event loop.

``Wiring`` says where the effects go. For storage and its errors, see
``pmxcfs.daemon.node.committer``.

A change is applied and spooled in one step. So while ``/run`` has space, no program sees a change
that a crash would lose. The answer to a save then waits for a commit.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import suppress
from errno import EBUSY, EEXIST, EIO
from functools import partial
from math import inf
from time import monotonic
from typing import Protocol

import trio

from pmxcfs.core.errors import OperationError, StorageError
from pmxcfs.core.ids import LOCAL_NODE_ID, Member, Pid, value
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.effects import Commit, Effect, Ticket
from pmxcfs.core.tree.entry import Change, is_lock_path
from pmxcfs.core.tree.operations import Operation
from pmxcfs.daemon.loop.coroutines import Future
from pmxcfs.daemon.node.committer import Committer
from pmxcfs.daemon.node.conf_validator import ConfValidator
from pmxcfs.daemon.node.fsync import Fsyncs
from pmxcfs.daemon.node.orphaned_locks import OrphanedLocks
from pmxcfs.daemon.node.pacer import Pacer
from pmxcfs.daemon.node.vmid_conflicts import VmidConflictLog
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.events import (
    Answer,
    ChangesDropped,
    ConfigurationChange,
    Connected,
    DoubtBegan,
    InvalidateAll,
    LeaveGroup,
    Multicast,
    MulticastAll,
    PublishCorosyncConf,
    RemoveLock,
)
from pmxcfs.daemon.replication.replica import Event, Replica
from pmxcfs.daemon.replication.tree_group import DiskState, touches_corosync_conf
from pmxcfs.daemon.storage.writer import Writer


class Group(Protocol):
    """A corosync closed process group (CPG)."""

    def multicast(self, data: bytes) -> None:
        """Send to all members, including this one, without blocking. Failures become events."""

    def multicast_all(self, messages: Iterator[bytes]) -> None:
        """Send messages that are created lazily, one at a time; failures are not reported."""

    def leave(self, *, permanently: bool) -> None:
        """Leave the group, and rejoin it unless ``permanently`` is set; never blocks."""


class KernelCache(Protocol):
    """Interface for invalidating the kernel's cache of /etc/pve. No method blocks."""

    def invalidate(
        self, changes: Sequence[Change], ticket: Ticket | None, is_replacement: bool
    ) -> None:
        """Invalidate the kernel's cached data for the entries that one operation has changed.

        ``ticket`` identifies the local request that caused the operation; None if there is none.
        """

    def invalidate_all(self) -> None:
        """Invalidate all cached entries and attributes, including file permissions."""


class ConfPublisher(Protocol):
    """Copies corosync.conf from the replicated tree to the host's file that corosync reads."""

    def put(self, text: bytes, *, notify: bool) -> None:
        """Queue ``text`` as the host's corosync.conf; with ``notify``, make corosync reload it."""

    def in_effect(self) -> Future[None]:
        """Return a future that is done once the last queued corosync.conf has been handled.

        Handled means either rejected, or written to the host and, if requested, reloaded by
        corosync. If that takes too long, the future is done after a timeout.
        """


@value(frozen=True, slots=True)
class Wiring:
    """The components and callbacks that do the I/O for a ``Driver``; none of them may block.

    ``assembly.py`` creates this object.

    Attributes:
        group: the process group that carries the messages, and passes its events to the driver's
            ``feed``. A standalone node has none: it applies its changes at once.
        on_change: called when any state may have changed, before any caller is answered.
        cache: the kernel's cache, which is invalidated after each change.
        on_commit: called after changes to /etc/pve were applied. It receives the replica's
            commands (``Effect`` objects), which include those changes.
        on_wait: called when a submitted change has to wait, for work that can use that time.
        publisher: writes each new corosync.conf to the host.
        fsync_group: the process group in which nodes confirm that changes are on their disks.
        on_doubt: called when this node plans to rejoin the group, to compare the trees.
        pacer: stores the changes one by one, while a C daemon is a member.
    """

    group: Group | None = None
    on_change: Callable[[], None] | None = None
    cache: KernelCache | None = None
    on_commit: Callable[[Sequence[Effect]], None] | None = None
    on_wait: Callable[[Ticket], None] | None = None
    publisher: ConfPublisher | None = None
    fsync_group: Group | None = None
    on_doubt: Callable[[], None] | None = None
    pacer: Pacer | None = None


log = get_logger("dcdb")

_Request = tuple[Ticket, Operation]
"""A local caller's request id and operation, queued for the replica."""


class Driver:
    """Does the I/O for ``Replica``, the state machine that replicates /etc/pve on this node.

    It connects the state machine to the database, the process group and local programs.

    Args:
        steady_clock: a monotonic clock in seconds, for the ages of locks.
        sync_disk: flushes the storage; returns once all committed changes would survive a power
            failure.
        fsync_wait_s: the timeout for ``fsync`` to hear from a majority of the nodes. With 0,
            ``fsync`` only waits for the local disk.
        is_fsync_strict: whether ``fsync`` fails if the disks of that majority are late.

    Attributes:
        committer: stores the changes, and knows whether the database is writable.
        conf_validator: validates each new corosync.conf that a local program writes.
        fsyncs: lets callers wait until acknowledged changes are on disk.
        wiring: the process group, kernel cache and callbacks to use. Set it before the first event.
    """

    def __init__(
        self,
        replica: Replica,
        storage: Writer,
        clock: Callable[[], float],
        steady_clock: Callable[[], float],
        *,
        sync_disk: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
        fsync_wait_s: float = 0.0,
        is_fsync_strict: bool = False,
        conf_validator: ConfValidator | None = None,
    ) -> None:
        self.replica = replica
        self.conf_validator = conf_validator or ConfValidator()
        self.wiring = Wiring()
        self.fsyncs = Fsyncs(
            replica,
            sync_disk,
            fsync_wait_s,
            is_strict=is_fsync_strict,
            is_settled=lambda: self.is_settled,
            on_storage_failed=self.on_storage_failed,
        )
        self._steady_clock = steady_clock
        self.committer = Committer(replica, storage, lambda: int(clock()))
        self._clock = clock
        self._now_s = -1
        self._last_ticket = Ticket(0)
        self._callers: dict[Ticket, Callable[[int], None]] = {}
        self._orphaned = OrphanedLocks(replica, self.begin)
        self._vmid_conflicts = VmidConflictLog()
        self._awaited: deque[tuple[float, Future[int | None]]] = deque()
        self._disk_responded_s = -inf  # when it last did so while changes were waiting for it
        self._inbox: list[Event | _Request] = []
        self._is_pumping = False
        self._has_acknowledged = False

    @property
    def queued(self) -> int:
        """The number of local changes that wait for a commit."""
        queue = self.committer.queue
        return len(self.committer.held) + (0 if queue is None else len(queue.waiting))

    @property
    def needs_time(self) -> bool:
        """Whether a timeout is pending, so that the timer must send a tick every second."""
        return self.replica.needs_time

    @property
    def next_ticket(self) -> Ticket:
        """The request id (ticket) that the next submitted operation will get."""
        return Ticket(self._last_ticket + 1)

    def start_standalone(self, pid: Pid) -> None:
        """Make a standalone node writable, by simulating a process group with only this node."""
        me = Member(LOCAL_NODE_ID, pid)
        self.feed((Connected(me), ConfigurationChange((me,), joined=(me,))))

    def begin(self, operation: Operation, on_result: Callable[[int], None]) -> Ticket:
        """Submit an operation without waiting for it, and return its request id (ticket).

        ``on_result`` is called once, with the result (such as a byte count) or a negative errno.
        """
        self._last_ticket = ticket = Ticket(self._last_ticket + 1)
        self._callers[ticket] = on_result
        self._inbox.append((ticket, operation))
        self._pump()
        return ticket

    def give_up(self, ticket: Ticket, operation: Operation) -> int:
        """Stop waiting for the result of a submitted operation, after a timeout or an interrupt.

        Returns:
            The negative errno for the caller: EBUSY if the operation was not sent and never will
            be, EIO if it has waited for the disk, or its outcome is unknown.
        """
        self._callers.pop(ticket, None)
        if self.replica.gate.withdraw(ticket):
            self._orphaned.on_refused(operation)
            return -EBUSY
        queue = self.committer.queue
        if queue is not None and queue.waiting.pop(ticket, None) is not None:
            self._orphaned.on_refused(operation)
        elif is_lock_path(operation.path):
            self._callers[ticket] = partial(self._clean_up, ticket, operation)
        return -EIO

    def _clean_up(self, ticket: Ticket, operation: Operation, result: int) -> None:
        """Remove a lock that a call has taken, although its caller has got an error."""
        if result >= 0 or ticket in self.committer.uncommitted:
            self._orphaned.on_applied(operation)

    async def submit(self, operation: Operation) -> int:
        """Replicate a file operation, wait until this node has applied it, and return its result.

        The result is what the system call would return: for a write, the number of bytes.

        Raises:
            OperationError: EACCES without quorum. EBUSY if the group could not accept the change,
                or too many changes are pending. EIO if its outcome is unknown, or the local
                database has failed. EINTR if the caller was interrupted; a change that was already
                sent may still be made.
        """
        answer: Future[int | None] = Future()
        ticket = self.begin(operation, answer.set)
        if not answer.is_done:
            if self.wiring.on_wait is not None:
                self.wiring.on_wait(ticket)
            self._awaited.append((monotonic(), answer))
            self.replica.gate.count_caller(operation, 1)
            try:
                await answer
            except (OperationError, trio.Cancelled):  # the caller was interrupted
                self.give_up(ticket, operation)
                raise
            finally:
                self.replica.gate.count_caller(operation, -1)
        result = answer.result
        if result is None:
            result = self._log_and_give_up(ticket, operation)
        elif result == -EIO and not self.replica.is_standalone and not self.replica.has_failed:
            log.warning(
                "a change failed with EIO: other nodes may have applied it",
                operation=type(operation).__name__,
                path=operation.path.decode(errors="replace"),
            )
        if result < 0:
            if result in (-EBUSY, -EIO):
                self._orphaned.on_refused(operation)
                self._clean_up(ticket, operation, result)
            elif result == -EEXIST:
                self._vmid_conflicts.explain(self.replica.memdb.guests, operation)
            raise OperationError(-result)
        self._has_acknowledged = True
        publisher = self.wiring.publisher
        if publisher is not None and touches_corosync_conf(operation):
            with suppress(OperationError):  # the caller was interrupted, but the change is made
                await publisher.in_effect()
        return result

    def end_overdue(self) -> None:
        """Time out the local callers whose operations have not been delivered by their deadline.

        Call this about every second while there may be such callers.
        """
        now_s = monotonic()
        overdue_s = now_s - self.replica.monitor.own_message_s_max
        queue = self.committer.queue
        if queue is not None and self.queued:
            self._disk_responded_s = max(self._disk_responded_s, now_s - queue.silent_s)
        pacer = self.wiring.pacer
        # While the pace or the disk lets changes through, the others only wait for their turn.
        is_moving = pacer is not None and pacer.released_s > overdue_s
        is_moving |= self._disk_responded_s > overdue_s
        while self._awaited:
            began_s, answer = self._awaited[0]
            if not answer.is_done and (is_moving or began_s > overdue_s):
                break
            self._awaited.popleft()
            if not answer.is_done:
                answer.set(None)

    def feed(self, events: Sequence[Event]) -> None:
        """Pass events to the replica in order, and execute the commands (effects) that result.

        If the driver is busy executing a command, the events are processed after it.
        """
        self._inbox.extend(events)
        self._pump()

    def release_paced(self, tickets: Collection[Ticket]) -> None:
        """Free the room of these changes in the pace, and send those that have waited for it."""
        self.replica.gate.pace.release(tickets)
        self._pump(lambda: self.replica.send_held(int(self._clock())))

    def follow_disk(self) -> None:
        """React to the disk's progress, or to the lack of it."""
        if not self.committer.has_news:
            return
        was_writable = self.replica.disk is DiskState.WRITABLE
        self._pump(self.committer.follow_disk)
        has_begun_refusing = was_writable and self.replica.disk is DiskState.REFUSING
        if has_begun_refusing and self.wiring.fsync_group is not None:
            self.wiring.fsync_group.leave(permanently=False)  # or others would wait for our disk

    def on_storage_failed(self, error: StorageError) -> None:
        """Refuse all changes until a restart, because the database is broken."""
        self._pump(lambda: self.committer.fail(error))

    @property
    def is_settled(self) -> bool:
        """Whether the storage has taken all changes, and this node is in sync."""
        return (
            self.replica.mode is Mode.SYNCED
            and self.replica.disk is DiskState.WRITABLE
            and not self._is_pumping
        )

    @property
    def _may_release(self) -> bool:
        return self.replica.mode is Mode.SYNCED and self.replica.gate.release_refusal is None

    async def run_save_queue(self) -> None:
        """Complete the changes that wait for the disk before they are applied, until cancelled."""
        assert self.committer.queue is not None
        await self.committer.queue.run(self._pump)

    def publish_corosync_conf(self) -> None:
        """Queue /etc/pve/corosync.conf for copying to /etc/corosync, when a cluster node starts."""
        self._perform(self.replica.publication())

    def reset_for_join(self, corosync_conf: bytes) -> None:
        """Reset the contents of /etc/pve so that this node can join a different cluster.

        The old tree is saved to a file and replaced with a minimal tree that holds only
        ``corosync_conf``.

        Do not call this while the node is in a group.
        """
        self._pump(
            lambda: self.committer.commit(
                self.replica.reset_for_join(corosync_conf, int(self._clock()))
            )
        )

    def bootstrap(self) -> None:
        """Make a newly created cluster writable.

        A new node is read-only until it receives data from the cluster. If all nodes are new, none
        has data to send. This method ends the wait by sending a dummy change to all nodes: it sets
        the mtime of corosync.conf.
        """
        self._pump(lambda: self.replica.bootstrap(int(self._clock())))

    def _pump(self, begin: Callable[[], list[Effect]] | None = None) -> None:
        """Pass the queued events and local requests to the state machine, and do the resulting I/O.

        Args:
            begin: an optional step to run before the queue. It returns the I/O to do for that step,
                such as messages to send or replies to local programs.
        """
        if self._is_pumping:
            return
        self._is_pumping = True
        committer = self.committer
        pacer = self.wiring.pacer
        queue = committer.queue
        is_standalone = self.replica.is_standalone
        has_events = begin is not None  # a request changes nothing until it is delivered
        try:
            if begin is not None:
                self._perform(begin())
            now_s = int(self._clock())
            if now_s != self._now_s:
                self.read_clocks()
            while self._inbox:
                batch, self._inbox = self._inbox, []
                effects: list[Effect] = []  # the whole batch is spooled with one write
                for item in batch:
                    if not isinstance(item, tuple):
                        has_events = True
                        effects += self.replica.step(item, self._now_s)
                        continue
                    due = None if queue is None else queue.take(item[0], item[1], self._now_s)
                    if due is None:
                        effects += self.replica.submit(item[0], item[1], self._now_s)
                    elif due:
                        self._perform(due)
                if pacer is not None and self.replica.gate.pace.outstanding:
                    self._perform(pacer.commit(effects, committer.commit))
                elif effects or has_events or not is_standalone:
                    self._perform(committer.commit(effects))
        finally:
            self._is_pumping = False
        if self._orphaned.kept and self._may_release:
            self._orphaned.remove()
        if has_events and self.fsyncs.majority is not None:
            self.fsyncs.majority.on_progress()
        if queue is not None and queue.waiting:
            queue.work()

    def read_clocks(self) -> None:
        """Refresh the cached wall-clock time, and time out local changes that are overdue.

        Also track jumps of the wall clock, so that setting the time does not change the ages of the
        locks in ``priv/lock``.
        """
        # The events that ``_pump`` processes together all use this cached time.
        now_s = self._clock()
        self._now_s = int(now_s)
        self.replica.memdb.locks.follow(self._steady_clock(), now_s)
        self.end_overdue()

    def _perform(self, effects: Sequence[Effect]) -> None:
        """Execute the state machine's commands: send messages, answer callers, invalidate caches.

        Any file changes in ``effects`` must already be queued for the database.
        """
        wiring = self.wiring
        group, cache = wiring.group, wiring.cache
        if wiring.on_change is not None:
            wiring.on_change()
        has_changes = False
        for effect in effects:
            # ``isinstance`` is used because ``match`` is slow when compiled with mypyc.
            if isinstance(effect, Commit):
                has_changes = True
                if cache is not None and not effect.is_copy:
                    cache.invalidate(effect.changes, effect.ticket, effect.is_replacement)
            elif isinstance(effect, Answer):
                on_result = self._callers.pop(effect.ticket, None)
                if on_result is not None:
                    on_result(effect.result)
            elif isinstance(effect, Multicast):
                assert group is not None, "a standalone node has no process group"
                group.multicast(effect.data)
            else:
                self._perform_rare(effect)
        if wiring.pacer is not None and self.replica.gate.pace.outstanding:
            wiring.pacer.note_answers(effects)
        if has_changes and wiring.on_commit is not None:
            wiring.on_commit(effects)

    def _perform_rare(self, effect: Effect) -> None:
        wiring = self.wiring
        match effect:
            case InvalidateAll():
                if wiring.cache is not None:
                    wiring.cache.invalidate_all()
            case MulticastAll(messages):
                assert wiring.group is not None, "a standalone node has no process group"
                wiring.group.multicast_all(messages)
            case LeaveGroup(permanently):
                if wiring.group is not None:
                    wiring.group.leave(permanently=permanently)
            case PublishCorosyncConf(text, notify):
                if wiring.publisher is not None:
                    wiring.publisher.put(text, notify=notify)
            case DoubtBegan() if wiring.on_doubt is not None:
                wiring.on_doubt()
            case RemoveLock(path, entry):
                self._orphaned.kept[path] = entry
            case ChangesDropped():
                self.fsyncs.dropped_at_s = trio.current_time() if self._has_acknowledged else None

    def _log_and_give_up(self, ticket: Ticket, operation: Operation) -> int:
        culprits = ["our database"] if self.queued else self.replica.monitor.culprits
        result = self.give_up(ticket, operation)
        log.warning(
            "a change timed out: it may or may not have been applied"
            if result == -EIO and not self.replica.is_standalone
            else "a change timed out before it was sent: it was not applied",
            operation=type(operation).__name__,
            path=operation.path.decode(errors="replace"),
            waits_for=culprits,
            waited_s=round(self.replica.monitor.own_message_s_max),
            waiting=self.replica.gate.callers,
        )
        return result
