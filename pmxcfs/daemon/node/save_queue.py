"""Keeps a save from changing anything unless this node's disk can take it.

- ``CommitFirst``: a standalone node commits a save first, and applies it afterwards.
- ``RoomFirst``: a cluster node cannot, since corosync decides the order of the changes, and a
  message cannot be withdrawn. It only sends a save for which the database has room.

Locks and HA's status pass the waiting saves. But a waiting call keeps its directory locked in the
kernel, where HA may need it. So once a stall has lasted as long as a call may wait, saves fail at
once.
"""

from collections.abc import Callable
from errno import EIO
from functools import partial
from math import inf

from pmxcfs.core.errors import FullDiskError, StorageError, TemporaryStorageError
from pmxcfs.core.ids import LOCAL_NODE_ID
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.disk_space import FREE_BYTES_MIN
from pmxcfs.core.storage.effects import Commit, Effect, Ticket
from pmxcfs.core.storage.statements import log_bytes_for
from pmxcfs.core.tree.entry import Change, inverse_of
from pmxcfs.core.tree.operations import Delete, Operation, Rename, Write, is_replacement
from pmxcfs.core.tree.paths import is_lock_or_ha_state, is_temporary_file
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.loop.coroutines import Future
from pmxcfs.daemon.loop.event_loop import run_directly
from pmxcfs.daemon.replication.events import Answer
from pmxcfs.daemon.replication.gate import CALLERS_MAX, is_lock_release
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.storage.writer import Writer

log = get_logger("database")

CHANGE_BYTES_MAX = 3500 * 1024
"""What one change can add to the write-ahead log: a rename overwrites two files, and writes one."""

SMALL_SAVE_BYTES = 160 * 1024
"""The room that the first step of a save has to leave for the others."""

Perform = Callable[[Callable[[], list[Effect]]], None]
"""Calls a function, and carries out the effects that it returns."""


class SaveQueue:
    """The local changes that wait for the disk. They need ``run``.

    Attributes:
        waiting: the changes that are not applied yet, in order. Removing one withdraws it.
    """

    def __init__(self, replica: Replica, storage: Writer, clock: Callable[[], int]) -> None:
        self.waiting: dict[Ticket, Operation] = {}
        self._replica = replica
        self._storage = storage
        self._clock = clock
        self._has_work: Future[None] | None = None
        self._is_running = False

    def take(self, ticket: Ticket, operation: Operation, now_s: int) -> list[Effect] | None:
        """Take a change over, and return the effects that are due. The storage has them.

        Return None if the change can go to the replica instead. Call ``work`` afterwards.
        """
        raise NotImplementedError

    async def _use_disk(self, ticket: Ticket, operation: Operation, perform: Perform) -> None:
        """Complete the first waiting change, unless it is withdrawn; raise StorageError."""
        raise NotImplementedError

    @property
    def silent_s(self) -> float:
        """For how long the disk has not responded. It is infinite if the database has a fault."""
        progress = self._storage.progress
        return progress.silent_s if progress.trouble is None else inf

    @property
    def has_given_up(self) -> bool:
        """Whether the database has taken no changes for as long as a call may wait."""
        storage = self._storage
        if isinstance(storage.progress.trouble, FullDiskError):  # each save finds that out quickly
            return False
        return storage.stalled_s >= self._replica.monitor.own_message_s_max

    def fail_waiting(self) -> list[Effect]:
        """Withdraw the waiting changes that need the disk, and return their answers."""
        tickets = [ticket for ticket, each in self.waiting.items() if not is_lock_release(each)]
        for ticket in tickets:
            del self.waiting[ticket]
        return [Answer(ticket, -EIO) for ticket in tickets]

    async def run(self, perform: Perform) -> None:
        """Work through the waiting changes, until cancelled."""
        self._is_running = True
        await run_directly(partial(self._work, perform), self._end)

    def work(self) -> None:
        """Begin with the waiting changes now. On a quick disk they are done when this returns."""
        has_work, self._has_work = self._has_work, None
        if has_work is not None:
            has_work.set(None)

    def _end(self) -> None:
        self._is_running = False
        self.work()

    def _enqueue(self, ticket: Ticket, operation: Operation) -> list[Effect]:
        if self.has_given_up:
            return _failure(ticket, EIO)
        self.waiting[ticket] = operation
        return []

    async def _work(self, perform: Perform) -> None:
        while self._is_running:
            if not self.waiting:
                has_work: Future[None] = Future(resumes_at_once=True)
                self._has_work = has_work
                await has_work
                continue
            ticket = next(iter(self.waiting))
            operation = self.waiting[ticket]
            try:
                await self._use_disk(ticket, operation, perform)
            except StorageError as error:
                if not self._may_retry(error):
                    self._refuse(ticket, error, perform)

    def _may_retry(self, error: StorageError) -> bool:
        """Whether the database is only locked. The next attempt waits for the writer's."""
        if isinstance(error, FullDiskError) or not isinstance(error, TemporaryStorageError):
            return False
        return self._storage.progress.refusal is None

    def _refuse(self, ticket: Ticket, error: StorageError, perform: Perform) -> None:
        operation = self.waiting.pop(ticket, None)
        if operation is None:
            return
        if isinstance(error, FullDiskError):  # the committer logs any other failure
            log.warning(
                "refused a change, since the database's disk has no room for it: free some space",
                operation=type(operation).__name__,
                path=operation.path.decode(errors="replace"),
                error=str(error),
            )
        perform(partial(_failure, ticket, EIO))

    def _submit(self, ticket: Ticket, operation: Operation, now_s: int) -> list[Effect]:
        effects = self._replica.submit(ticket, operation, now_s)
        self._storage.commit(effects, True)
        return effects


class CommitFirst(SaveQueue):
    """The queue of a standalone node, through which all of its saves go."""

    def take(self, ticket: Ticket, operation: Operation, now_s: int) -> list[Effect] | None:
        """Apply, refuse or queue a change."""
        if self._may_apply(operation):
            return self._submit(ticket, operation, now_s)
        if refusal := self._replica.gate.admit(ticket, operation, now_s, True):
            return _failure(ticket, refusal)
        return self._enqueue(ticket, operation)

    def _may_apply(self, operation: Operation) -> bool:
        """Whether a change may be applied and acknowledged before its commit."""
        if _is_save(operation):
            return False
        storage = self._storage
        storage.pending.check_spool()
        is_spooled = storage.pending.spool.try_to_allocate(_message_bytes(operation))
        return (is_spooled and storage.can_write_behind) or is_lock_release(operation)

    async def _use_disk(self, ticket: Ticket, operation: Operation, perform: Perform) -> None:
        """Commit a change, and then apply it and answer."""
        replica, storage = self._replica, self._storage
        if refusal := replica.gate.admit(ticket, operation, self._clock(), False):
            del self.waiting[ticket]  # the changes before it have used up a limit, for example
            perform(partial(_failure, ticket, refusal))
            return
        await storage.catch_up()
        async with storage.database_lock:
            if ticket not in self.waiting:
                return
            now_s = self._clock()
            resolved = replica.resolve_expiry(operation, now_s)
            changes = replica.memdb.preview(resolved, LOCAL_NODE_ID, now_s)
            is_exact = not changes or await storage.store_ahead(
                changes, _room_bytes(resolved, changes, replica.memdb.tree)
            )
        if self.waiting.pop(ticket, None) is not None:
            perform(partial(self._finish, ticket, resolved, now_s, is_exact))
        elif is_exact:  # the disk was so late that the call has failed meanwhile
            storage.commit([Commit(inverse_of(changes))])
            storage.request_commit()

    def _finish(
        self, ticket: Ticket, operation: Operation, now_s: int, is_exact: bool
    ) -> list[Effect]:
        """Apply a stored change. If others have passed it, it is stored again with its version."""
        effects = self._replica.send(operation, now_s, ticket)
        self._storage.commit(
            [each for each in effects if not (is_exact and isinstance(each, Commit))]
        )
        return effects


class RoomFirst(SaveQueue):
    """The queue of a cluster node. Most saves pass it, since the log has blocks for them."""

    def take(self, ticket: Ticket, operation: Operation, now_s: int) -> list[Effect] | None:
        """Queue a save for a trial of the disk, unless the database is known to have room."""
        replica = self._replica
        if not _is_save(operation):
            return None
        if replica.refusal is not None or replica.gate.callers >= CALLERS_MAX:
            return None  # the gate refuses it
        if not self.waiting and self._storage.has_room(_log_bytes(operation, replica.memdb.tree)):
            return None
        return self._enqueue(ticket, operation)

    async def _use_disk(self, ticket: Ticket, operation: Operation, perform: Perform) -> None:
        """Send a save once a trial allocation of its size has succeeded."""
        await self._storage.try_to_allocate(_log_bytes(operation, self._replica.memdb.tree))
        if self.waiting.pop(ticket, None) is not None:
            perform(partial(self._submit, ticket, operation, self._clock()))


def _failure(ticket: Ticket, errno: int) -> list[Effect]:
    return [Answer(ticket, -errno)]


def _is_save(operation: Operation) -> bool:
    """Whether an operation changes more than a lock or HA's status."""
    if isinstance(operation, Rename) and not is_lock_or_ha_state(operation.target):
        return True
    return not is_lock_or_ha_state(operation.path)


def _begins_save(operation: Operation, tree: Tree) -> bool:
    """Whether an operation takes a file's content from its name, perhaps to write a new one.

    ``cp`` first truncates the file, ``mv`` from another disk deletes it, and editors rename it.
    If the disk took that step and refused the next, the file would be lost.
    """
    if isinstance(operation, Write) and (is_replacement(operation) or not operation.truncate):
        return False
    entry = tree.find(operation.path)
    if entry is None or not entry.size or is_temporary_file(operation.path):
        return False
    if isinstance(operation, Write):
        return operation.offset + len(operation.data) < entry.size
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
