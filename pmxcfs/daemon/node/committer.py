"""Decides when a change is acknowledged, and tells the replica what the disk does.

**The rule.** A *save* is any change but those of locks and HA's status, which never wait. It is
acknowledged when this node's database has committed it, or those of other members with half of the
votes. If neither happens in time, the call fails.

The others are only asked (``confirmations.py``) while this node's commit is late or failing.

While the spool cannot be written, all changes wait for this node's commit.

If too few members could confirm a save, ``CommitFirst`` makes sure that a refusal changes nothing:

- A standalone node commits a save first, and applies it afterwards.
- A cluster node cannot, since another node may join before corosync delivers the message. It
  commits all earlier changes, and sends the save if a trial allocation of its size succeeds, or as
  soon as the other members could confirm it.

Locks and HA's status pass the waiting saves. On a standalone node every save takes this path, so
it is a direct job (``run_directly``).

A slow, full or silent disk never keeps a node from following its group. If that lasts too long, the
node only refuses the changes of its own programs, until the disk works again. After any other
failure it leaves the group, and refuses changes until a restart.
"""

from collections.abc import Awaitable, Callable
from errno import EIO
from functools import partial
from math import inf
from time import monotonic

import trio

from pmxcfs.core.errors import FullDiskError, StorageError, TemporaryStorageError
from pmxcfs.core.ids import LOCAL_NODE_ID
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.backlog import is_status
from pmxcfs.core.storage.database import log_bytes_for
from pmxcfs.core.storage.disk_space import FREE_BYTES_MIN
from pmxcfs.core.storage.effects import Commit, Effect, Ticket
from pmxcfs.core.tree.entry import Change, inverse_of
from pmxcfs.core.tree.operations import Delete, Operation, Rename, Write, is_replacement
from pmxcfs.core.tree.paths import is_recorded, is_temporary_file
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.loop.coroutines import Future
from pmxcfs.daemon.loop.event_loop import Alarm, CallbackScheduler, callback_scheduler, run_directly
from pmxcfs.daemon.node.confirmations import Confirmations
from pmxcfs.daemon.replication.events import Answer, CommitConfirmed, CommitRequested
from pmxcfs.daemon.replication.gate import CALLERS_MAX, is_lock_release
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.replication.tree_group import DiskState
from pmxcfs.daemon.storage.writer import Writer

log = get_logger("database")

CHANGE_BYTES_MAX = 3500 * 1024
"""What one change can add to the write-ahead log: a rename overwrites two files, and writes one."""

SMALL_SAVE_BYTES = 160 * 1024
"""The room that the first step of a save has to leave for the others."""

RECHECK_S = 0.1
"""How often the waiting changes are checked for whether they still need the disk."""

Perform = Callable[[Callable[[], list[Effect]]], None]
"""Calls a function, and carries out the effects that it returns."""


class CommitFirst:
    """The queue of the local changes that wait for the disk. They need ``run``.

    Attributes:
        waiting: the changes that are not applied yet, in order. Removing one withdraws it.
    """

    def __init__(
        self,
        replica: Replica,
        storage: Writer,
        confirmations: Confirmations,
        clock: Callable[[], int],
    ) -> None:
        self.waiting: dict[Ticket, Operation] = {}
        self._confirmations = confirmations
        self._replica = replica
        self._storage = storage
        self._clock = clock
        self._has_work: Future[None] = Future()
        self._is_timer_set = False
        self._running: tuple[CallbackScheduler, Perform] | None = None

    def submit(self, ticket: Ticket, operation: Operation, now_s: int) -> list[Effect]:
        """Apply, refuse or queue a standalone node's change. The storage has the effects."""
        if self._may_apply(operation):
            return self._apply(ticket, operation, now_s)
        if refusal := self._replica.gate.admit(ticket, operation, now_s, True):
            return [Answer(ticket, -refusal)]
        self._enqueue(ticket, operation)
        return []

    def try_to_hold(self, ticket: Ticket, operation: Operation) -> bool:
        """Queue a cluster node's change and return true, unless it can go to the gate at once."""
        if self._may_send(operation) or self._replica.gate.callers >= CALLERS_MAX:
            return False
        self._enqueue(ticket, operation)
        return True

    @property
    def silent_s(self) -> float:
        """For how long the disk has not responded. It is infinite if the database has a fault."""
        progress = self._storage.progress
        return progress.silent_s if progress.trouble is None else inf

    def fail_waiting(self) -> list[Effect]:
        """Withdraw the waiting changes that need the disk, and return their answers."""
        tickets = [ticket for ticket, each in self.waiting.items() if not is_lock_release(each)]
        for ticket in tickets:
            del self.waiting[ticket]
        return [Answer(ticket, -EIO) for ticket in tickets]

    async def run(self, perform: Perform) -> None:
        """Work through the waiting changes, until cancelled."""
        self._running = callback_scheduler(), perform
        self._set_timer()
        await run_directly(partial(self._work, perform), self._end)

    async def _work(self, perform: Perform) -> None:
        while self._running is not None:
            if not self.waiting:
                self._has_work = Future()
                await self._has_work
            elif self._replica.is_standalone:
                await self._store_first(perform)
            else:
                await self._send_first_if_it_fits(perform)

    def _end(self) -> None:
        self._running = None
        self._wake()

    def _wake(self) -> None:
        if not self._has_work.is_done:
            self._has_work.set(None)

    def _enqueue(self, ticket: Ticket, operation: Operation) -> None:
        self.waiting[ticket] = operation
        self._wake()
        self._set_timer()

    def _set_timer(self) -> None:
        is_needed = self.waiting and not self._replica.is_standalone
        if is_needed and self._running is not None and not self._is_timer_set:
            self._is_timer_set = True
            self._running[0].call_later(RECHECK_S, self._on_timer)

    def _on_timer(self) -> None:
        """While the disk stalls the job, a member may join."""
        self._is_timer_set = False
        while self._running and self.waiting and self._may_send(next(iter(self.waiting.values()))):
            self._running[1](self._apply_first)
        self._set_timer()

    def _may_apply(self, operation: Operation) -> bool:
        """Whether a standalone node may apply and acknowledge a change before its commit."""
        if _is_save(operation):
            return False
        storage = self._storage
        storage.pending.check_spool()
        is_spooled = storage.pending.spool.try_to_allocate(_message_bytes(operation))
        return (is_spooled and storage.can_write_behind) or is_lock_release(operation)

    def _may_send(self, operation: Operation) -> bool:
        """Whether a cluster node's change can go to the gate without a trial of the disk."""
        replica = self._replica
        if not replica.is_alone and not self._storage.progress.is_stalled:
            return True
        if replica.refusal is not None or not _is_save(operation):
            return True
        return self._confirmations.are_possible

    def _apply(self, ticket: Ticket, operation: Operation, now_s: int) -> list[Effect]:
        effects = self._replica.submit(ticket, operation, now_s)
        self._storage.commit(effects, True)
        return effects

    def _apply_first(self) -> list[Effect]:
        ticket = next(iter(self.waiting))
        return self._apply(ticket, self.waiting.pop(ticket), self._clock())

    async def _send_first_if_it_fits(self, perform: Perform) -> None:
        ticket, operation = next(iter(self.waiting.items()))
        size_bytes = _log_bytes(operation, self._replica.memdb.tree)
        errno = await self._try(operation, partial(self._storage.try_to_allocate, size_bytes))
        if errno is None or self.waiting.pop(ticket, None) is None:
            return
        if errno:
            perform(partial(_failure, ticket, errno))
        else:
            perform(partial(self._apply, ticket, operation, self._clock()))

    async def _store_first(self, perform: Perform) -> None:
        ticket, operation = next(iter(self.waiting.items()))
        errno: int | None = self._replica.gate.admit(ticket, operation, self._clock(), False)
        if not errno:
            errno = await self._try(operation, partial(self._store, ticket, operation, perform))
        if errno and self.waiting.pop(ticket, None) is not None:
            perform(partial(_failure, ticket, errno))

    async def _store(self, ticket: Ticket, requested: Operation, perform: Perform) -> None:
        """Commit a change, and then apply it and answer; raise StorageError."""
        replica, storage = self._replica, self._storage
        await storage.catch_up()
        async with storage.database_lock:
            if ticket not in self.waiting:
                return
            now_s = self._clock()
            operation = replica.resolve_expiry(requested, now_s)
            changes = replica.memdb.preview(operation, LOCAL_NODE_ID, now_s)
            is_exact = not changes or await storage.store_ahead(
                changes, _room_bytes(operation, changes, replica.memdb.tree)
            )
        if self.waiting.pop(ticket, None) is not None:
            perform(partial(self._finish, ticket, operation, now_s, is_exact))
        elif is_exact:  # the disk was so late that the call has failed meanwhile
            storage.commit([Commit(inverse_of(changes))])
            storage.request_commit()

    async def _try(
        self, operation: Operation, use_disk: Callable[[], Awaitable[None]]
    ) -> int | None:
        """Return 0 if ``use_disk`` succeeds, None to try again, or else an errno."""
        try:
            await use_disk()
        except FullDiskError as error:
            log.warning(
                "refused a change, since the database's disk has no room for it: free some space",
                operation=type(operation).__name__,
                path=operation.path.decode(errors="replace"),
                error=str(error),
            )
        except StorageError as error:  # the committer logs a refusal or a failure
            if isinstance(error, TemporaryStorageError) and self._storage.progress.refusal is None:
                return None
        else:
            return 0
        return EIO

    def _finish(
        self, ticket: Ticket, operation: Operation, now_s: int, is_exact: bool
    ) -> list[Effect]:
        """Apply a stored change. If others have passed it, it is stored again with its version."""
        effects = self._replica.send(operation, now_s, ticket)
        self._storage.commit(
            [each for each in effects if not (is_exact and isinstance(each, Commit))]
        )
        return effects


def _failure(ticket: Ticket, errno: int) -> list[Effect]:
    return [Answer(ticket, -errno)]


def _is_save(operation: Operation) -> bool:
    """Whether an operation changes more than a lock or HA's status."""
    if isinstance(operation, Rename) and is_recorded(operation.target):
        return True
    return is_recorded(operation.path)


def _begins_save(operation: Operation, tree: Tree) -> bool:
    """Whether an operation takes a file's content from its name, perhaps to write a new one.

    ``cp`` first truncates the file, ``mv`` from another disk deletes it, and editors rename it.
    If the disk took that step and refused the next, the file would be lost.
    """
    entry = tree.find(operation.path)
    if entry is None or not entry.size or is_temporary_file(operation.path):
        return False
    if isinstance(operation, Write):
        is_shorter = operation.truncate and operation.offset + len(operation.data) < entry.size
        return is_shorter and not is_replacement(operation)
    if isinstance(operation, Rename):
        return is_temporary_file(operation.target) or tree.find(operation.target) is None
    return isinstance(operation, Delete)


def _room_bytes(operation: Operation, changes: tuple[Change, ...], tree: Tree) -> int:
    """Return the room that a change needs for itself and the rest of its save; 0 if it has none."""
    return log_bytes_for(changes) + SMALL_SAVE_BYTES if _begins_save(operation, tree) else 0


def _log_bytes(operation: Operation, tree: Tree) -> int:
    """Return how much free space a change needs. Old content is overwritten."""
    size_bytes = _size_bytes(operation.path, tree)
    if isinstance(operation, Write):
        end = operation.offset + len(operation.data)
        size_bytes += end if operation.truncate else max(end, size_bytes)
    elif isinstance(operation, Rename):
        size_bytes += size_bytes + _size_bytes(operation.target, tree)
    spare_bytes = SMALL_SAVE_BYTES if _begins_save(operation, tree) else FREE_BYTES_MIN
    return min(size_bytes * 9 // 8, CHANGE_BYTES_MAX) + spare_bytes


def _size_bytes(path: bytes, tree: Tree) -> int:
    entry = tree.find(path)
    return 0 if entry is None else entry.size


def _message_bytes(operation: Operation) -> int:
    if isinstance(operation, Write):
        return len(operation.path) + len(operation.data)
    return len(operation.path) + (len(operation.target) if isinstance(operation, Rename) else 0)


class _Wait:
    """What an answer waits for. Either suffices.

    Attributes:
        batch: the batch that this node's database has to store.
        request: the first request whose confirmation covers the change; None if none does.
    """

    def __init__(self, batch: int, request: int | None) -> None:
        self.batch = batch
        self.request = request


class Committer:
    """Applies the rule. Its methods return the effects that are due.

    Attributes:
        held: the answers that wait for a commit.
        confirmations: what the other members have committed, and have asked this node to.
        unconfirmed: the last held changes that were answered with EIO, although they are applied.
        commit_first: the local changes that wait for the disk before they are applied.
        accepting: unset while changes are refused until the disk works again.
        failed: set once the storage has failed permanently.
        refusal: why changes are refused; None if they are accepted.
    """

    def __init__(self, replica: Replica, storage: Writer, clock: Callable[[], int]) -> None:
        self._replica = replica
        self._storage = storage
        self._clock = clock
        self.held: list[Answer] = []
        self.unconfirmed: set[Ticket] = set()
        self.commit_first: CommitFirst | None = None
        self.refusal: StorageError | None = None
        self.failed = trio.Event()
        self.accepting = trio.Event()
        self.accepting.set()
        self.confirmations = Confirmations(replica, storage, clock)
        self._request_alarm = Alarm(self._request_due_s, monotonic)
        self._waits: dict[Ticket, _Wait] = {}  # also of claims, whose answers come later

    def commit(self, effects: list[Effect]) -> list[Effect]:
        """Queue the changes among ``effects`` for the disk."""
        if self._replica.disk is DiskState.FAILED:
            return effects
        self._storage.commit(effects)
        confirmations = self.confirmations
        due: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Commit):
                self._note_change(effect)
            elif isinstance(effect, Answer) and self._try_to_hold(effect):
                continue
            elif isinstance(effect, CommitRequested):
                confirmations.note_request(effect)
            elif isinstance(effect, CommitConfirmed):
                confirmations.note_reply(effect)
            due.append(effect)
        if self.held or confirmations.owed:
            due += self._follow_commits()
        return due

    def _note_change(self, commit: Commit) -> None:
        """Decide what a change waits for."""
        if commit.is_copy:  # another tree has won, so no other member may have the waiting saves
            for wait in self._waits.values():
                wait.request = None
        tree = self._replica.memdb.tree
        if commit.ticket is None or all(is_status(change, tree) for change in commit.changes):
            return
        batch = self._storage.request_commit()
        self._waits[commit.ticket] = _Wait(batch, self.confirmations.requested + 1)

    def _try_to_hold(self, answer: Answer) -> bool:
        storage = self._storage
        wait = self._waits.pop(answer.ticket, None)
        if storage.awaited > storage.progress.stored:  # the spool lacks changes
            wait = _Wait(storage.request_commit(), None)
        if wait is None or answer.result < 0 or self._is_over(wait):
            return False
        self._waits[answer.ticket] = wait
        self.held.append(answer)
        return True

    def _is_over(self, wait: _Wait) -> bool:
        is_confirmed = wait.request is not None and wait.request <= self.confirmations.confirmed
        return is_confirmed or wait.batch <= self._storage.progress.stored

    def _follow_commits(self) -> list[Effect]:
        """Return the answers and the confirmations whose changes a database has."""
        effects: list[Effect] = []
        held, self.held = self.held, []
        for answer in held:
            if self._is_over(self._waits[answer.ticket]):
                del self._waits[answer.ticket]
                effects.append(answer)
            else:
                self.held.append(answer)
        if self._request_alarm.is_due:
            effects.append(self.confirmations.request())
        self._request_alarm.update()
        return effects + self.confirmations.replies() if self.confirmations.owed else effects

    def _request_due_s(self) -> float | None:
        if not self.held:
            return None
        late_s = self._storage.progress.late_s
        if late_s > monotonic():
            return late_s
        return self.confirmations.request_due_s(self._last_request)

    @property
    def _last_request(self) -> int:
        """The request that covers all held answers; 0 if none covers any."""
        return max([self._waits[each.ticket].request or 0 for each in self.held])

    async def run(self, perform: Perform) -> None:
        """Run ``commit_first``, and ask for confirmations when they are due, until cancelled."""
        async with trio.open_nursery() as nursery:
            if self.commit_first is not None:
                nursery.start_soon(self.commit_first.run, perform)
            while True:
                await self._request_alarm.wait()
                perform(self._follow_commits)

    @property
    def has_news(self) -> bool:
        """Whether ``follow_disk`` may have anything to do."""
        if self.held or self.confirmations.owed:
            return True
        return (self._storage.progress.refusal is None) != (self.refusal is None)

    def follow_disk(self) -> list[Effect]:
        """Release the answers whose changes are stored, and begin or end refusing changes."""
        progress = self._storage.progress
        disk = self._replica.disk
        effects = self._follow_commits()
        is_full = isinstance(progress.trouble, FullDiskError)
        if self.held and is_full and not (self._last_request and self.confirmations.are_possible):
            effects += self._fail_held()  # waiting does not help
        refusal = progress.refusal
        if refusal is not None and disk is DiskState.WRITABLE:
            log.critical(
                "cannot write to the database: refusing changes until it works again",
                error=str(refusal),
            )
            self.refusal = refusal
            self.accepting = trio.Event()
            effects += self._fail_held() + self._replica.on_disk_refusing(self._clock())
            self._waits.clear()  # they are claims, which have failed too
        elif refusal is None and disk is DiskState.REFUSING:
            log.warning("the database is writable again: accepting changes")
            self.refusal = None
            self.accepting.set()
            # A standalone node may now make its cluster id.
            effects += self.commit(self._replica.on_disk_writable(self._clock()))
        return effects

    def fail(self, error: StorageError) -> list[Effect]:
        """After a permanent storage error, refuse pending and new changes until a restart."""
        if self._replica.disk is DiskState.FAILED:
            return []
        log.critical(
            "the database failed: refusing changes until pmxcfs is restarted", error=str(error)
        )
        self.refusal = error
        self.accepting.set()
        self.failed.set()
        return self._fail_held() + self._replica.on_disk_failed(self._clock())

    def _fail_held(self) -> list[Effect]:
        held, self.held = self.held, []
        self.unconfirmed = {answer.ticket for answer in held}
        for answer in held:
            del self._waits[answer.ticket]
        effects = [] if self.commit_first is None else self.commit_first.fail_waiting()
        return [*effects, *[Answer(answer.ticket, -EIO) for answer in held]]
