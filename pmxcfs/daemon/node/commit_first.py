"""Keeps a save that only this node could store from being applied before the disk takes it.

``committer.py`` has the rule for acknowledging. This module makes sure that a refused save has
also changed nothing:

- A standalone node commits a save first, and applies it afterwards.
- A cluster node cannot, since another node may join before corosync delivers the message. It
  commits all earlier changes, and sends the save if a trial allocation of its size succeeds, or as
  soon as another member could store it.

Locks and HA's status pass the waiting saves. On a standalone node every save takes this path, so
it is a direct job (``run_directly``).
"""

from collections.abc import Awaitable, Callable
from errno import EIO
from functools import partial
from math import inf

from pmxcfs.core.errors import FullDiskError, StorageError, TemporaryStorageError
from pmxcfs.core.ids import LOCAL_NODE_ID
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.database import log_bytes_for
from pmxcfs.core.storage.disk_space import FREE_BYTES_MIN
from pmxcfs.core.storage.effects import Commit, Effect, Ticket
from pmxcfs.core.tree.entry import Change, inverse_of
from pmxcfs.core.tree.operations import Delete, Operation, Rename, Write, is_replacement
from pmxcfs.core.tree.paths import is_recorded, is_temporary_file
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.loop.coroutines import Future
from pmxcfs.daemon.loop.event_loop import CallbackScheduler, callback_scheduler, run_directly
from pmxcfs.daemon.replication.events import Answer
from pmxcfs.daemon.replication.gate import CALLERS_MAX, is_lock_release
from pmxcfs.daemon.replication.replica import Replica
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
