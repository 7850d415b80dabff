"""Passes the replica's effects to the storage, and tells the replica what the disk does.

A slow, full or silent disk never keeps a node from following its group. If that lasts too long, the
node only refuses the changes of its own programs, until the disk works again. After any other
failure it leaves the group, and refuses changes until a restart.
"""

from collections import deque
from collections.abc import Callable
from errno import EIO

import trio

from pmxcfs.errors import StorageError
from pmxcfs.log import get_logger
from pmxcfs.node.commit_first import CommitFirst
from pmxcfs.replication.events import Answer, Effect, Ticket
from pmxcfs.replication.replica import Replica
from pmxcfs.replication.tree_group import DiskState
from pmxcfs.storage.writer import Writer

log = get_logger("database")


class Committer:
    """Decides when a change may be acknowledged. Its methods return the effects that are due.

    Attributes:
        held: the answers that wait for the disk, each with its batch; see ``Writer.awaited``.
        unconfirmed: the last held changes that were answered with EIO, although they are applied.
        commit_first: takes the local changes of a standalone node.
        accepting: unset while changes are refused until the disk works again.
        failed: set once the storage has failed permanently.
        refusal: why changes are refused; None if they are accepted.
    """

    def __init__(self, replica: Replica, storage: Writer, clock: Callable[[], int]) -> None:
        self._replica = replica
        self._storage = storage
        self._clock = clock
        self.held: deque[tuple[int, Answer]] = deque()
        self.unconfirmed: set[Ticket] = set()
        self.commit_first: CommitFirst | None = None
        self.refusal: StorageError | None = None
        self.failed = trio.Event()
        self.accepting = trio.Event()
        self.accepting.set()

    def commit(self, effects: list[Effect]) -> list[Effect]:
        """Queue the changes among ``effects`` for the disk."""
        storage = self._storage
        if self._replica.disk is DiskState.FAILED:
            return effects
        storage.commit(effects)
        if storage.awaited <= storage.progress.stored:
            return effects
        due: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Answer) and effect.result >= 0:
                self.held.append((storage.awaited, effect))
            else:
                due.append(effect)
        return due

    @property
    def has_news(self) -> bool:
        """Whether ``follow_disk`` may have anything to do."""
        return bool(self.held) or (self._storage.progress.refusal is None) != (self.refusal is None)

    def follow_disk(self) -> list[Effect]:
        """Release the answers whose changes are stored, and begin or end refusing changes."""
        progress = self._storage.progress
        disk = self._replica.disk
        effects: list[Effect] = []
        while self.held and self.held[0][0] <= progress.stored:
            effects.append(self.held.popleft()[1])
        refusal = progress.refusal
        if refusal is not None and disk is DiskState.WRITABLE:
            log.critical(
                "cannot write to the database: refusing changes until it works again",
                error=str(refusal),
            )
            self.refusal = refusal
            self.accepting = trio.Event()
            effects += self._fail_held() + self._replica.on_disk_refusing(self._clock())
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
        held, self.held = self.held, deque()
        self.unconfirmed = {answer.ticket for _, answer in held}
        effects = [] if self.commit_first is None else self.commit_first.fail_waiting()
        return [*effects, *[Answer(answer.ticket, -EIO) for _, answer in held]]
