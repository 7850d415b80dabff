"""Makes sure that a call that fails on a standalone node has changed nothing.

Such a node has the only copy. It applies a change at once if the spool and the disk are known to
have room for it, and that call cannot fail any more. Any other change is *stored ahead*: the tree
only gets it after its commit has succeeded. Later changes wait behind it.

The release of a lock needs no room, since a refusal would leave the lock without an owner.

Only a real commit shows whether a change fits on a nearly full disk. Taking it back afterwards
would be too late for readers, watches and the history. In a cluster this is impossible, since the
other nodes apply it anyway.

The disk is known to have room if the reserve could take the largest change, or if it had 128 MiB to
spare within the last 0.1 s, or when it last responded.
"""

from collections.abc import Callable
from contextlib import closing
from errno import EIO
from functools import partial
from time import monotonic

import trio

from pmxcfs.errors import FullDiskError, StorageError, TemporaryStorageError
from pmxcfs.ids import LOCAL_NODE_ID
from pmxcfs.log import get_logger
from pmxcfs.loop.threads import ReserveThread, in_thread
from pmxcfs.replication.events import Answer, Commit, Effect, Ticket
from pmxcfs.replication.gate import is_lock_release
from pmxcfs.replication.replica import Replica
from pmxcfs.storage.database import Database, log_bytes_for
from pmxcfs.storage.disk_space import free_bytes
from pmxcfs.storage.writer import Writer
from pmxcfs.tree.entry import Change, inverse_of
from pmxcfs.tree.operations import Delete, Operation, Rename, Write
from pmxcfs.tree.paths import is_recorded, is_temporary_file
from pmxcfs.tree.tree import Tree

log = get_logger("database")

CHANGE_BYTES_MAX = 3500 * 1024
"""What one change can add to the write-ahead log: a rename overwrites two files, and writes one."""

PLENTY_BYTES = 128 * 1024 * 1024
MEASUREMENT_AGE_S_MAX = 0.1

MEASUREMENT_S_MAX = 1.0
"""After this long the last result counts: a disk that does not respond does not fill up either."""

SMALL_SAVE_BYTES = 160 * 1024
"""The room that the first step of a save has to leave for the others."""

Perform = Callable[[Callable[[], list[Effect]]], None]
"""Calls a function, and carries out the effects that it returns."""


class CommitFirst:
    """Submits the changes of a standalone node. Those that have to wait need ``run``.

    Attributes:
        waiting: the changes that are not applied yet, in order. Removing one withdraws it.
    """

    def __init__(self, replica: Replica, storage: Writer, clock: Callable[[], int]) -> None:
        self.waiting: dict[Ticket, Operation] = {}
        self._replica = replica
        self._storage = storage
        self._clock = clock
        self._room = _Room(storage.database)
        self._has_work = trio.Event()
        self._is_storing = False

    def submit(self, ticket: Ticket, operation: Operation, now_s: int) -> list[Effect]:
        """Apply, refuse or queue a change; return the effects, which the storage already has."""
        if not (self.waiting or self._is_storing) and self._fits(operation):
            return self._apply(ticket, operation, now_s)
        if refusal := self._replica.gate.admit(ticket, operation, now_s, True):
            return [Answer(ticket, -refusal)]
        self.waiting[ticket] = operation
        self._has_work.set()
        return []

    def is_moving(self, silent_s_max: float) -> bool:
        """Whether the disk is only slow, so that the waiting changes will get their turn."""
        progress = self._storage.progress
        return progress.trouble is None and progress.silent_s < silent_s_max

    def fail_waiting(self) -> list[Effect]:
        """Withdraw the waiting changes that need the disk, and return their answers."""
        tickets = [ticket for ticket, each in self.waiting.items() if not is_lock_release(each)]
        for ticket in tickets:
            del self.waiting[ticket]
        return [Answer(ticket, -EIO) for ticket in tickets]

    async def run(self, perform: Perform) -> None:
        """Work through the waiting changes, until cancelled."""
        with closing(ReserveThread()) as thread:
            while True:
                if not self.waiting:
                    self._has_work = trio.Event()
                    await self._has_work.wait()
                await self._room.measure(thread)
                while self.waiting and self._fits(next(iter(self.waiting.values()))):
                    perform(self._apply_first)
                if self.waiting:
                    await self._store_first(perform)

    def _fits(self, operation: Operation) -> bool:
        storage = self._storage
        pending = self._storage.pending
        pending.check_spool()
        if storage.is_stopping and _is_save(operation):  # a reboot may soon delete the spool
            return False
        is_spooled = pending.spool.try_to_reserve(_message_bytes(operation))
        has_room = (
            is_spooled
            and not storage.database.is_edited  # the spool cannot be replayed onto an edit
            and not isinstance(storage.progress.trouble, FullDiskError)
            and self._room.is_certain(pending.size_bytes)
        )
        return has_room or is_lock_release(operation)

    def _apply(self, ticket: Ticket, operation: Operation, now_s: int) -> list[Effect]:
        effects = self._replica.submit(ticket, operation, now_s)
        self._storage.commit(effects, True)
        return effects

    def _apply_first(self) -> list[Effect]:
        ticket = next(iter(self.waiting))
        return self._apply(ticket, self.waiting.pop(ticket), self._clock())

    async def _store_first(self, perform: Perform) -> None:
        replica = self._replica
        now_s = self._clock()
        ticket, operation = next(iter(self.waiting.items()))
        errno = replica.gate.admit(ticket, operation, now_s, False)
        operation = replica.resolve_expiry(operation, now_s)
        changes = () if errno else replica.memdb.preview(operation, LOCAL_NODE_ID, now_s)
        if changes:
            self._is_storing = True
            outcome = await self._store(operation, changes)
            self._is_storing = False
            if outcome is None:
                return
            errno = outcome
        if self.waiting.pop(ticket, None) is not None:
            perform(partial(self._finish, ticket, operation, now_s, errno))
        elif not errno:  # the disk was so late that the call has failed meanwhile
            self._storage.commit([Commit(inverse_of(changes))])
            self._storage.request_commit()

    async def _store(self, operation: Operation, changes: tuple[Change, ...]) -> int | None:
        """Return 0 if the changes are stored, None to try again, or else an errno."""
        room_bytes = 0
        if _begins_save(operation, self._replica.memdb.tree):
            room_bytes = log_bytes_for(changes) + SMALL_SAVE_BYTES
        try:
            await self._storage.store_ahead(changes, room_bytes)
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

    def _finish(self, ticket: Ticket, operation: Operation, now_s: int, errno: int) -> list[Effect]:
        if errno:
            return [Answer(ticket, -errno)]
        effects = self._replica.send(operation, now_s, ticket)
        self._storage.commit([each for each in effects if not isinstance(each, Commit)])
        return effects


class _Room:
    """The database's reserve, and the free space as it was last measured."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._spare_bytes = 0
        self._valid_until_s = 0.0
        self._is_measuring = False
        self._measure()

    def is_certain(self, pending_bytes: int) -> bool:
        """Whether any change can be stored after those that are pending."""
        if monotonic() <= self._valid_until_s and 2 * pending_bytes < self._spare_bytes:
            return True
        checkpoints = self._database.checkpoints
        if checkpoints.is_log_reused:  # the next commit has to wait for a sync
            return False
        return 2 * pending_bytes + CHANGE_BYTES_MAX < checkpoints.room_bytes

    async def measure(self, thread: ReserveThread) -> None:
        """Measure the free space again."""
        if not self._is_measuring:
            with trio.move_on_after(MEASUREMENT_S_MAX):
                await in_thread(self._measure, thread=thread, abandon_on_cancel=True)
        self._valid_until_s = monotonic() + MEASUREMENT_AGE_S_MAX

    def _measure(self) -> None:
        self._is_measuring = True
        self._spare_bytes = free_bytes(self._database.path.parent) - PLENTY_BYTES
        self._is_measuring = False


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
        return operation.truncate and operation.offset + len(operation.data) < entry.size
    if isinstance(operation, Rename):
        return is_temporary_file(operation.target) or tree.find(operation.target) is None
    return isinstance(operation, Delete)


def _message_bytes(operation: Operation) -> int:
    if isinstance(operation, Write):
        return len(operation.path) + len(operation.data)
    return len(operation.path) + (len(operation.target) if isinstance(operation, Rename) else 0)
