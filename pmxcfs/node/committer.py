"""Stores the tree changes that the replication code produces, and handles storage errors.

Changes normally go to the daemon's redo log, ``config.db-redo``. If they do not fit there, they
must first be written to the database. Until then, readers see the old contents, and no other event
is processed.

If the database cannot be written for a minute, changes are refused until it works again. After any
other failure they are refused until a restart.
"""

from collections.abc import Callable
from dataclasses import dataclass
from errno import EIO
from time import perf_counter_ns

import trio

from pmxcfs.errors import StorageError, TemporaryStorageError
from pmxcfs.log import get_logger
from pmxcfs.process.counters import Durations
from pmxcfs.replication.events import (
    Answer,
    Commit,
    Effect,
    KeepTree,
    LeaveGroup,
    StorePast,
)
from pmxcfs.replication.replica import Replica
from pmxcfs.replication.tree_group import DiskState
from pmxcfs.storage.writer import Writer
from pmxcfs.tree.entry import Change
from pmxcfs.tree.state import AppliedMessage

log = get_logger("database")

FAILURES_MAX = 60
"""How many failed writes of a batch are retried before changes are refused."""


@dataclass(eq=False, slots=True)
class Batch:
    """Tree changes that could not be stored yet, with the last storage error.

    ``effects`` are the commands, such as replies to callers, that must wait until the changes are
    stored.
    """

    effects: list[Effect]
    changes: list[Change]
    error: TemporaryStorageError
    since_s: int
    failures: int = 0


class Committer:
    """Stores /etc/pve changes in the database, and handles write errors.

    The replication state machine (``Replica``) does no I/O. It returns commands (*effects*), such
    as "store this change" or "answer this caller". This class does the storing. Its methods return
    the commands that can be executed now, in order.

    Attributes:
        waiting: the changes that could not be stored yet, with their commands; or None.
        may_join: a ``trio.Event`` that is set while this node may join the process group. It is
            unset while a temporary database error keeps the node from accepting any changes.
        failed: a ``trio.Event`` that is set once the storage has failed permanently.
        refusal: the storage error that is causing changes to be refused; None if they are accepted.
        durations: how long it took to store each batch.
    """

    def __init__(self, replica: Replica, storage: Writer, clock: Callable[[], int]) -> None:
        self.durations = Durations()
        self._replica = replica
        self._storage = storage
        self._clock = clock
        self._past_record = replica.past_record
        self.waiting: Batch | None = None
        self.refusal: StorageError | None = None
        self.failed = trio.Event()
        self.may_join = trio.Event()
        self.may_join.set()

    def commit(self, effects: list[Effect]) -> list[Effect]:
        """Store the changes to /etc/pve, and return the commands that can be executed now.

        ``effects`` are the replica's commands, such as "store this change" or "answer this caller".

        If the storage is temporarily unavailable, the changes are undone in memory, and the result
        is empty. The commands are kept in ``self.waiting`` for ``retry``. Do not call this method
        while ``self.waiting`` is set.
        """
        changes: list[Change] = []
        record = b""
        for effect in effects:
            if isinstance(effect, Commit):
                changes += effect.changes
            elif isinstance(effect, StorePast):
                record = effect.record
        if not changes:
            self._store_past(record)
            return effects
        try:
            self._write(effects, changes)
        except TemporaryStorageError as error:
            self._replica.memdb.revert(changes, self._clock())
            self.waiting = Batch(effects, changes, error, self._clock())
            return []
        except StorageError as error:
            self._replica.memdb.revert(changes, self._clock())
            return self._failed(effects, error)
        return effects

    def retry(self) -> list[Effect]:
        """Check the result of the last database write, and resume normal work if it succeeded.

        Changes that were waiting for that write become visible. If new changes were being refused
        after a temporary error, they are accepted from now on. After more than ``FAILURES_MAX``
        failed writes, the waiting changes fail with EIO.

        Returns:
            The I/O commands that the caller must now execute, such as replies to local programs.
        """
        # ``Writer.run`` writes the database in the background, and triggers this after an attempt.
        try:
            if self.waiting is not None:
                self._write(self.waiting.effects, self.waiting.changes)
                return self._reapply_waiting()
            if self._replica.disk is DiskState.REFUSING:
                self._storage.probe()
                return self._recovered()
        except TemporaryStorageError as error:
            if (batch := self.waiting) is not None:
                batch.error = error
                batch.failures += 1
                if batch.failures > FAILURES_MAX:
                    return self.stop_waiting()
                if batch.failures == 1:
                    log.warning(
                        "cannot write to the database at the moment: pending changes wait, reads "
                        "still work",
                        error=str(error),
                    )
        except StorageError as error:
            return self.fail(error)
        return []

    def stop_waiting(self) -> list[Effect]:
        """Give up on the batch of changes that is waiting for the database, if there is one.

        Its callers get EIO, and further changes are refused until the database works again.
        """
        batch, self.waiting = self.waiting, None
        if batch is None:
            return []
        self._storage.withdraw()
        self._replica.revert_past(self._past_record)
        return self._refused(batch.effects, self.refuse(batch.error))

    def refuse(self, error: TemporaryStorageError) -> list[Effect]:
        """Refuse all changes until the database is writable again.

        If changes are still waiting to be stored, call ``stop_waiting`` instead.
        """
        log.critical(
            "cannot write to the database: refusing changes until it works again", error=str(error)
        )
        self.may_join = trio.Event()
        self.refusal = error
        return self._replica.on_disk_refusing(self._clock())

    def fail(self, error: StorageError) -> list[Effect]:
        """After a permanent storage error, refuse pending and new changes until a restart."""
        batch, self.waiting = self.waiting, None
        return self._failed(batch.effects if batch is not None else [], error)

    def _write(self, effects: list[Effect], changes: list[Change]) -> None:
        """Store ``changes``, and the extra data that the commands in ``effects`` ask to store.

        A ``KeepTree`` command saves a backup of /etc/pve before the changes replace it.
        A ``StorePast`` command updates ``config.db.past``. That file holds the version history of
        /etc/pve, which is used to detect a split brain.
        """
        messages: list[AppliedMessage | None] = []
        before = after = b""
        is_copied = False
        for effect in effects:
            if isinstance(effect, Commit):
                messages.append(effect.message)
                is_copied |= effect.is_copy
            elif isinstance(effect, KeepTree):
                self._storage.keep(effect)
            elif isinstance(effect, StorePast):
                before, after = (before, effect.record) if is_copied else (effect.record, after)
        # The tree's version history (``config.db.past``) is normally stored first. That of a tree
        # copied from another node is stored last: otherwise, a crash in between would leave a
        # history with changes that the stored tree never had.
        self._store_past(before)
        began_ns = perf_counter_ns()
        self._storage.commit(changes, messages)
        self.durations.note(perf_counter_ns() - began_ns)
        self._store_past(after)

    def _store_past(self, record: bytes) -> None:
        if record and record is not self._past_record:
            self._storage.store_past(record)
            self._past_record = record

    def _reapply_waiting(self) -> list[Effect]:
        """Reapply changes in memory, after a retry has stored them in the database.

        They were rolled back when the first attempt failed. Return the I/O commands that were held
        back with them, such as replies to callers.
        """
        batch, self.waiting = self.waiting, None
        assert batch is not None
        if batch.failures:
            log.info("the queued changes have been written to the database")
        self._replica.memdb.redo(batch.changes, self._clock())
        return batch.effects

    def _recovered(self) -> list[Effect]:
        log.warning("the database is writable again: accepting changes")
        self.may_join.set()
        self.refusal = None
        return self._replica.on_disk_writable(self._clock())

    def _failed(self, effects: list[Effect], error: StorageError) -> list[Effect]:
        if self._replica.disk is DiskState.FAILED:
            return self._refused(effects, [])
        log.critical(
            "the database failed: refusing changes until pmxcfs is restarted", error=str(error)
        )
        self.may_join.set()
        self.failed.set()
        self._replica.revert_past(self._past_record)
        self.refusal = error
        return self._refused(effects, self._replica.on_disk_failed(self._clock()))

    def _refused(self, effects: list[Effect], consequences: list[Effect]) -> list[Effect]:
        """Return the I/O commands to execute after a batch of changes could not be stored.

        Args:
            effects: the commands that would have run on success. Each reply to a caller becomes
                EIO. A ``LeaveGroup`` command is kept. All others are dropped.
            consequences: the commands that the storage error itself causes; appended unchanged.
        """
        # Dropping outgoing messages is harmless: in a cluster, this node is about to leave the
        # group, and a standalone node sends no messages together with changes.
        answers = [Answer(effect.ticket, -EIO) for effect in effects if isinstance(effect, Answer)]
        leaving = [effect for effect in effects if isinstance(effect, LeaveGroup)]
        return [*answers, *leaving, *consequences]
