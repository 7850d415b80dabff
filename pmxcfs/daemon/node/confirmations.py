"""Asks the other members to commit this node's saves, and answers their requests.

corosync delivers a COMMIT_REQUEST after the saves that it concerns. So a member that is in sync
only has to commit all that it has, and reply with COMMITTED. Nobody syncs a disk for this. The C
daemon and earlier releases ignore both messages.

Source: docs/formats.md, "Commit confirmations".
"""

from collections.abc import Callable
from time import monotonic
from typing import Final

from pmxcfs.core.ids import Member
from pmxcfs.core.storage.effects import Effect
from pmxcfs.daemon.replication.events import CommitRequested
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.replication.tree_group import extension
from pmxcfs.daemon.replication.wire import MessageType, encode_commit_request
from pmxcfs.daemon.storage.disk_health import RECENT_S
from pmxcfs.daemon.storage.schedule import COMMIT_DELAY_S
from pmxcfs.daemon.storage.writer import Writer

REQUEST_AGAIN_S: Final = 1.0
"""A request is lost if no other member is in sync when it arrives."""

_PER_SECOND: Final = 1_000_000


class Confirmations:
    """Both sides of the exchange. A request's number is its time, in monotonic microseconds.

    Attributes:
        requested: the number of our last request.
        confirmed: the highest number that another member has confirmed.
        owed: for each member, its oldest and its newest open request, each with its batch.
    """

    def __init__(self, replica: Replica, storage: Writer, clock: Callable[[], int]) -> None:
        self.requested = self.confirmed = 0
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

    def request(self) -> list[Effect]:
        """Ask for a commit of all changes so far, if any member could confirm it."""
        replica = self._replica
        me = replica.application.me
        if me is None or not replica.chain.is_open or not replica.has_python_peer:
            return []
        self.requested = max(self.requested + 1, int(monotonic() * _PER_SECOND))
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


def _age_s(number: int) -> float:
    return monotonic() - number / _PER_SECOND
