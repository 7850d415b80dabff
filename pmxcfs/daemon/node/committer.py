"""Decides when a change is acknowledged, and tells the replica what the disk does.

**The rule.** A *save* is any change but those of locks and HA's status, which never wait. It is
acknowledged when this node's database has committed it. If that fails or takes too long, so does
the call. ``save_queue.py`` refuses the saves that the disk cannot take before they change anything.

While the spool cannot be written, all changes wait for their commit.

A slow, full or silent disk never keeps a node from following its group. If that lasts too long, the
node also refuses the locks of its own programs, until the disk works again. After any other
failure it leaves the group, and refuses changes until a restart.
"""

from collections.abc import Callable
from errno import EIO

import trio

from pmxcfs.core.errors import FullDiskError, StorageError
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.backlog import is_status
from pmxcfs.core.storage.effects import Commit, Effect, Ticket
from pmxcfs.daemon.node.save_queue import SaveQueue
from pmxcfs.daemon.replication.events import Answer
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.replication.tree_group import DiskState
from pmxcfs.daemon.storage.writer import Writer

log = get_logger("database")


class Committer:
    """Applies the rule. Its methods return the effects that are due.

    Attributes:
        held: the answers that wait for a commit.
        uncommitted: the last held changes that were answered with EIO, although they are applied.
        queue: the local changes that wait for the disk before they are applied.
        accepting: unset while changes are refused until the disk works again.
        failed: set once the storage has failed permanently.
        refusal: why changes are refused; None if they are accepted.
    """

    def __init__(self, replica: Replica, storage: Writer, clock: Callable[[], int]) -> None:
        self._replica = replica
        self._storage = storage
        self._clock = clock
        self.held: list[Answer] = []
        self.uncommitted: set[Ticket] = set()
        self.queue: SaveQueue | None = None
        self.refusal: StorageError | None = None
        self.failed = trio.Event()
        self.accepting = trio.Event()
        self.accepting.set()
        self._batch_of: dict[Ticket, int] = {}  # also of claims, whose answers come later

    def commit(self, effects: list[Effect]) -> list[Effect]:
        """Queue the changes among ``effects`` for the disk."""
        if self._replica.disk is DiskState.FAILED:
            return effects
        self._storage.commit(effects)
        due: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Commit):
                self._note_change(effect)
            elif isinstance(effect, Answer) and self._try_to_hold(effect):
                continue
            due.append(effect)
        return due

    def _note_change(self, commit: Commit) -> None:
        """Begin the commit of a local save."""
        tree = self._replica.memdb.tree
        if commit.ticket is None or all(is_status(change, tree) for change in commit.changes):
            return
        self._batch_of[commit.ticket] = self._storage.request_commit()

    def _try_to_hold(self, answer: Answer) -> bool:
        storage = self._storage
        batch = self._batch_of.pop(answer.ticket, 0)
        if storage.awaited > storage.progress.stored:  # the spool lacks changes
            batch = storage.request_commit()
        if answer.result < 0 or batch <= storage.progress.stored:
            return False
        self._batch_of[answer.ticket] = batch
        self.held.append(answer)
        return True

    def _release_committed(self) -> list[Effect]:
        stored = self._storage.progress.stored
        effects: list[Effect] = []
        held, self.held = self.held, []
        for answer in held:
            if self._batch_of[answer.ticket] <= stored:
                del self._batch_of[answer.ticket]
                effects.append(answer)
            else:
                self.held.append(answer)
        return effects

    @property
    def has_news(self) -> bool:
        """Whether ``follow_disk`` may have anything to do."""
        if self.held or (self.queue is not None and self.queue.waiting):
            return True
        return (self._storage.progress.refusal is None) != (self.refusal is None)

    def follow_disk(self) -> list[Effect]:
        """Release the answers whose changes are stored, and begin or end refusing changes."""
        progress = self._storage.progress
        disk = self._replica.disk
        effects = self._release_committed()
        if isinstance(progress.trouble, FullDiskError):
            effects += self._fail_held()  # waiting does not help
        if self.queue is not None and self.queue.has_given_up:
            effects += self.queue.fail_waiting()
        refusal = progress.refusal
        if refusal is not None and disk is DiskState.WRITABLE:
            log.critical(
                "cannot write to the database: refusing changes until it works again",
                error=str(refusal),
            )
            self.refusal = refusal
            self.accepting = trio.Event()
            effects += self._fail_all() + self._replica.on_disk_refusing(self._clock())
            self._batch_of.clear()  # they are claims, which have failed too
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
        return self._fail_all() + self._replica.on_disk_failed(self._clock())

    def _fail_all(self) -> list[Effect]:
        waiting = [] if self.queue is None else self.queue.fail_waiting()
        return waiting + self._fail_held()

    def _fail_held(self) -> list[Effect]:
        held, self.held = self.held, []
        if held:
            self.uncommitted = {answer.ticket for answer in held}
        for answer in held:
            del self._batch_of[answer.ticket]
        return [Answer(answer.ticket, -EIO) for answer in held]
