"""Passes the replica's effects to the storage, and tells the replica what the disk does.

A slow, full or silent disk never keeps a node from following its group. If that lasts too long, the
node only refuses the changes of its own programs, until the disk works again. After any other
failure it leaves the group, and refuses changes until a restart.
"""

from collections import deque
from collections.abc import Callable
from errno import EIO

import trio

from pmxcfs.errors import FullDiskError, StorageError
from pmxcfs.log import get_logger
from pmxcfs.node.commit_first import CommitFirst
from pmxcfs.replication.events import Answer, Commit, Effect, Ticket
from pmxcfs.replication.replica import Replica
from pmxcfs.replication.tree_group import DiskState
from pmxcfs.storage.backlog import is_status
from pmxcfs.storage.writer import Writer

log = get_logger("database")


class Committer:
    """Decides when a change may be acknowledged. Its methods return the effects that are due.

    Attributes:
        held: the answers that wait for the disk, each with its batch. Either the spool lacks
            their changes, or the rule in ``commit_first.py`` requires their commit.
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
        self.held: deque[tuple[int, Answer]] = deque()
        self.unconfirmed: set[Ticket] = set()
        self.commit_first: CommitFirst | None = None
        self.refusal: StorageError | None = None
        self.failed = trio.Event()
        self.accepting = trio.Event()
        self.accepting.set()
        self._is_alone = False
        self._only_copies: dict[Ticket, int] = {}
        self._replaced_batch = 0

    def commit(self, effects: list[Effect]) -> list[Effect]:
        """Queue the changes among ``effects`` for the disk."""
        storage = self._storage
        if self._replica.disk is DiskState.FAILED:
            return effects
        storage.commit(effects)
        # A node that has just joined did not receive the earlier changes among these effects.
        was_alone, self._is_alone = self._is_alone, self._replica.is_alone
        if (was_alone or self._is_alone) and not storage.has_reserved(0):
            self._note_only_copies(effects)
        if self.held or self._only_copies:
            effects = effects + self._release_shared(effects)
        if storage.awaited <= storage.progress.stored and not self._only_copies:
            return effects
        due: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Answer):
                batch = max(storage.awaited, self._only_copies.pop(effect.ticket, 0))
                if effect.result >= 0 and batch > storage.progress.stored:
                    self.held.append((batch, effect))
                    continue
            due.append(effect)
        return due

    def _release_shared(self, effects: list[Effect]) -> list[Effect]:
        """Return the held answers once a member that has joined has received their changes."""
        storage = self._storage
        if any(isinstance(effect, Commit) and effect.is_copy for effect in effects):
            # The other tree has won, so these changes are only in the tree that has to be kept.
            self._replaced_batch = storage.request_commit()
        needed_batch = max(storage.awaited, self._replaced_batch)
        if not self._replica.shares_tree or needed_batch > storage.progress.stored:
            return []
        self._only_copies.clear()
        held, self.held = self.held, deque()
        return [answer for _, answer in held]

    def _note_only_copies(self, effects: list[Effect]) -> None:
        """Make the answers to local saves wait for their commit. A claim's answer comes later."""
        tree = self._replica.memdb.tree
        for effect in effects:
            if not isinstance(effect, Commit) or effect.ticket is None:
                continue
            if not all(is_status(change, tree) for change in effect.changes):
                self._only_copies[effect.ticket] = self._storage.request_commit()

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
        if self.held and isinstance(progress.trouble, FullDiskError):  # waiting does not help
            effects += self._fail_held()
        refusal = progress.refusal
        if refusal is not None and disk is DiskState.WRITABLE:
            log.critical(
                "cannot write to the database: refusing changes until it works again",
                error=str(refusal),
            )
            self.refusal = refusal
            self.accepting = trio.Event()
            self._only_copies.clear()  # they are claims, which fail now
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
