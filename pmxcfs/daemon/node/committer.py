"""Decides when a change is acknowledged, and tells the replica what the disk does.

**The rule.** A *save* is any change but those of locks and HA's status, which never wait.

1. A save is acknowledged when a database has committed it: this node's, or that of a member that
   confirms it (``confirmations.py``). If neither happens in time, the call fails.
2. It is acknowledged on delivery only while two databases are keeping up: this node's and another
   member's have each committed within ``RECENT_S``. A series of saves then shares its commits.

A standalone node has no second database, and commits before it even applies a save
(``commit_first.py``). While the spool cannot be written, all changes wait for this node's commit.

A slow, full or silent disk never keeps a node from following its group. If that lasts too long, the
node only refuses the changes of its own programs, until the disk works again. After any other
failure it leaves the group, and refuses changes until a restart.
"""

from collections.abc import Callable
from dataclasses import dataclass
from errno import EIO

import trio

from pmxcfs.core.errors import FullDiskError, StorageError
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.backlog import is_status
from pmxcfs.core.storage.effects import Commit, Effect, Ticket
from pmxcfs.daemon.node.commit_first import CommitFirst
from pmxcfs.daemon.node.confirmations import Confirmations
from pmxcfs.daemon.replication.events import Answer, CommitConfirmed, CommitRequested
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.replication.tree_group import DiskState
from pmxcfs.daemon.storage.schedule import COMMIT_DELAY_S
from pmxcfs.daemon.storage.writer import Writer

log = get_logger("database")


@dataclass(slots=True)
class _Wait:
    """What an answer waits for. Either suffices.

    Attributes:
        batch: the batch that this node's database has to store.
        request: the first request whose confirmation covers the change; None if none does.
    """

    batch: int
    request: int | None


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
        needs_request = False
        due: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Commit):
                needs_request |= self._note_change(effect)
            elif isinstance(effect, Answer) and self._try_to_hold(effect):
                continue
            elif isinstance(effect, CommitRequested):
                confirmations.note_request(effect)
            elif isinstance(effect, CommitConfirmed):
                confirmations.confirmed = max(confirmations.confirmed, effect.number)
            due.append(effect)
        if needs_request:
            due += confirmations.request()
        if self.held or confirmations.owed:
            due += self._follow_commits()
        return due

    def _note_change(self, commit: Commit) -> bool:
        """Decide what a change waits for; return whether a series needs a new confirmation."""
        if commit.is_copy:  # another tree has won, so no other member may have the waiting saves
            for wait in self._waits.values():
                wait.request = None
        tree = self._replica.memdb.tree
        if commit.ticket is None or all(is_status(change, tree) for change in commit.changes):
            return False
        storage = self._storage
        confirmations = self._confirmations
        if confirmations.is_recent and storage.progress.is_keeping_up:
            return confirmations.request_age_s >= COMMIT_DELAY_S
        self._waits[commit.ticket] = _Wait(storage.request_commit(), confirmations.requested + 1)
        return False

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
            effects += confirmations.request()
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
        if self.held or self._confirmations.owed:
            return True
        return (self._storage.progress.refusal is None) != (self.refusal is None)

    def follow_disk(self) -> list[Effect]:
        """Release the answers whose changes are stored, and begin or end refusing changes."""
        progress = self._storage.progress
        disk = self._replica.disk
        effects = self._follow_commits()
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
