"""Decides when a change is acknowledged, and tells the replica what the disk does.

**The rule.** A *save* is any change but those of locks and HA's status, which never wait.

1. A save is acknowledged when a database has committed it: this node's, or that of a member that
   confirms it. If neither happens in time, the call fails.
2. It is acknowledged on delivery only while two databases are keeping up: this node's and another
   member's have each committed within ``RECENT_S``. A series of saves then shares its commits.

corosync delivers a COMMIT_REQUEST after the saves that it concerns. So a member that is in sync
only has to commit all that it has, and reply with COMMITTED. Nobody syncs a disk for this. The C
daemon and earlier releases ignore both messages. A save that waits sends its request at once.
In a series, the request follows this node's next commit, when the others have made theirs too.

While the spool cannot be written, all changes wait for this node's commit.

If only this node could store a save, ``CommitFirst`` makes sure that a refusal changes nothing:

- A standalone node commits a save first, and applies it afterwards.
- A cluster node cannot, since another node may join before corosync delivers the message. It
  commits all earlier changes, and sends the save if a trial allocation of its size succeeds, or as
  soon as another member could store it.

Locks and HA's status pass the waiting saves. On a standalone node every save takes this path, so
it is a direct job (``run_directly``).

A slow, full or silent disk never keeps a node from following its group. If that lasts too long, the
node only refuses the changes of its own programs, until the disk works again. After any other
failure it leaves the group, and refuses changes until a restart.

Source: docs/formats.md, "Commit confirmations".
"""

from collections.abc import Awaitable, Callable
from errno import EIO
from functools import partial
from math import inf
from time import monotonic
from typing import Final

import trio

from pmxcfs.core.errors import FullDiskError, StorageError, TemporaryStorageError
from pmxcfs.core.ids import LOCAL_NODE_ID, Member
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
from pmxcfs.daemon.loop.event_loop import CallbackScheduler, callback_scheduler, run_directly
from pmxcfs.daemon.replication.events import Answer, CommitConfirmed, CommitRequested
from pmxcfs.daemon.replication.gate import CALLERS_MAX, is_lock_release
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.replication.tree_group import DiskState, extension
from pmxcfs.daemon.replication.wire import MessageType, encode_commit_request
from pmxcfs.daemon.storage.disk_health import RECENT_S
from pmxcfs.daemon.storage.schedule import COMMIT_DELAY_S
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

    def __init__(self, replica: Replica, storage: Writer, clock: Callable[[], int]) -> None:
        self.waiting: dict[Ticket, Operation] = {}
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
        if replica.has_python_peer or replica.refusal is not None or not _is_save(operation):
            return True
        return not replica.is_alone and not self._storage.progress.is_stalled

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


REQUEST_AGAIN_S: Final = 1.0
"""A request is lost if no other member is in sync when it arrives."""

_PER_SECOND: Final = 1_000_000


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
        self._confirmations = Confirmations(replica, storage, clock)
        self._waits: dict[Ticket, _Wait] = {}  # also of claims, whose answers come later

    def commit(self, effects: list[Effect]) -> list[Effect]:
        """Queue the changes among ``effects`` for the disk."""
        if self._replica.disk is DiskState.FAILED:
            return effects
        self._storage.commit(effects)
        confirmations = self._confirmations
        due: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Commit):
                self._note_change(effect)
            elif isinstance(effect, Answer) and self._try_to_hold(effect):
                continue
            elif isinstance(effect, CommitRequested):
                confirmations.note_request(effect)
            elif isinstance(effect, CommitConfirmed):
                confirmations.confirmed = max(confirmations.confirmed, effect.number)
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
        storage = self._storage
        confirmations = self._confirmations
        if confirmations.is_recent and storage.progress.is_keeping_up:
            confirmations.series_save = _now_us()
        else:
            batch = storage.request_commit()
            self._waits[commit.ticket] = _Wait(batch, confirmations.requested + 1)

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
        is_confirmed = wait.request is not None and wait.request <= self._confirmations.confirmed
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
        confirmations = self._confirmations
        if self._last_request and confirmations.is_due(self._last_request):
            effects += confirmations.request(_now_us())
        return effects + confirmations.replies()

    @property
    def _last_request(self) -> int:
        """The request that covers all held answers; 0 if no member could confirm any."""
        if not self.held or not self._replica.has_python_peer:
            return 0
        return max([self._waits[each.ticket].request or 0 for each in self.held])

    @property
    def has_news(self) -> bool:
        """Whether ``follow_disk`` may have anything to do."""
        if self.held or self._confirmations.owed or self._confirmations.series_save:
            return True
        return (self._storage.progress.refusal is None) != (self.refusal is None)

    def follow_disk(self) -> list[Effect]:
        """Release the answers whose changes are stored, and begin or end refusing changes."""
        progress = self._storage.progress
        disk = self._replica.disk
        effects = self._follow_commits() + self._confirmations.continue_series()
        if self.held and isinstance(progress.trouble, FullDiskError) and not self._last_request:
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


class Confirmations:
    """Asks the other members to commit this node's saves, and answers their requests.

    A request's number is a time in monotonic microseconds, at which it or its last save was made.

    Attributes:
        requested: the number of our last request.
        confirmed: the highest number that another member has confirmed.
        series_save: the time of the last save that did not wait; 0 after ``continue_series``.
        owed: for each member, its oldest and its newest open request, each with its batch.
    """

    def __init__(self, replica: Replica, storage: Writer, clock: Callable[[], int]) -> None:
        self.requested = self.confirmed = self.series_save = 0
        self.owed: dict[Member, list[tuple[int, int]]] = {}
        self._replica = replica
        self._storage = storage
        self._clock = clock
        self._era = -1
        self._first_of_era = 0

    @property
    def is_recent(self) -> bool:
        """Whether another member of the present group has just shown that it commits."""
        chain = self._replica.chain
        is_same_group = chain.is_open and chain.era == self._era
        is_confirmed = is_same_group and self.confirmed >= self._first_of_era
        return is_confirmed and _age_s(self.confirmed) < RECENT_S

    @property
    def request_age_s(self) -> float:
        """The time since our last request."""
        return _age_s(self.requested)

    def is_due(self, needed: int) -> bool:
        """Whether to send a request now, for a save that only those from ``needed`` on cover."""
        if needed <= self.requested:
            return self.request_age_s >= REQUEST_AGAIN_S
        # Members that never answer get few requests.
        return self.confirmed == self.requested or self.request_age_s >= COMMIT_DELAY_S

    def continue_series(self) -> list[Effect]:
        """After a commit, ask for the confirmation that keeps ``is_recent`` true, if it is due."""
        saved, self.series_save = self.series_save, 0
        is_due = saved > self.requested and self.request_age_s >= COMMIT_DELAY_S
        return self.request(saved) if is_due else []

    def request(self, number: int) -> list[Effect]:
        """Ask for a commit of all changes so far, if any member could confirm it."""
        replica = self._replica
        me = replica.application.me
        if me is None or not replica.chain.is_open or not replica.has_python_peer:
            return []
        self.requested = max(self.requested + 1, number)
        if self._era != replica.chain.era:
            self._era = replica.chain.era
            self._first_of_era = self.requested
        return [self._message(MessageType.COMMIT_REQUEST, me, self.requested)]

    def note_request(self, request: CommitRequested) -> None:
        """Begin the commit that another member has asked for."""
        requests = self.owed.setdefault(request.requester, [])
        requests[1:] = [(self._storage.request_commit(), request.number)]

    def replies(self) -> list[Effect]:
        """Return the confirmations whose commits have succeeded."""
        if not self._replica.chain.is_open:  # the members ask again after the synchronisation
            self.owed.clear()
        stored = self._storage.progress.stored
        effects: list[Effect] = []
        for member, requests in list(self.owed.items()):
            done = [number for batch, number in requests if batch <= stored]
            if done:
                effects.append(self._message(MessageType.COMMITTED, member, done[-1]))
                del requests[: len(done)]
            if not requests:
                del self.owed[member]
        return effects

    def _message(self, kind: MessageType, requester: Member, number: int) -> Effect:
        return extension(kind, encode_commit_request(requester, number), self._clock())


def _now_us() -> int:
    return int(monotonic() * _PER_SECOND)


def _age_s(number: int) -> float:
    return monotonic() - number / _PER_SECOND
