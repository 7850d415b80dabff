"""Asks the other members to commit this node's saves, and answers their requests.

corosync delivers a COMMIT_REQUEST after the saves that it concerns. So a member that is in sync
only has to commit all that it has, and reply with COMMITTED. Nobody syncs a disk for this. The C
daemon and earlier releases ignore both messages.

The replies only count once their senders have half of the votes. Every later quorum then includes
one of them, whose tree has the saves.

Source: docs/formats.md, "Commit confirmations".
"""

from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Final

from pmxcfs.core.ids import Member, NodeId
from pmxcfs.core.storage.effects import Effect
from pmxcfs.daemon.replication.events import CommitConfirmed, CommitRequested
from pmxcfs.daemon.replication.fsync.guarantee import Votes
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.replication.tree_group import extension
from pmxcfs.daemon.replication.wire import MessageType, encode_commit_request
from pmxcfs.daemon.storage.disk_health import LATE_S
from pmxcfs.daemon.storage.writer import Writer

REQUEST_AGAIN_S: Final = 1.0
"""A request is lost on a member that is not in sync when it arrives."""


class Confirmations:
    """This node's requests, which it numbers from 1, and those of the other members.

    Attributes:
        votes: those of corosync's configuration. No reply counts until they are known.
        requested: the number of our last request.
        confirmed: the highest number that enough members have confirmed.
        owed: for each member, its oldest and its newest open request, each with its batch.
    """

    def __init__(self, replica: Replica, storage: Writer, clock: Callable[[], int]) -> None:
        self.votes = Votes()
        self.requested = self.confirmed = 0
        self.owed: dict[Member, list[tuple[int, int]]] = {}
        self._replica = replica
        self._storage = storage
        self._clock = clock
        self._requested_s = -inf
        self._confirmed_by: dict[NodeId, int] = {}

    @property
    def are_possible(self) -> bool:
        """Whether enough members are present that know the messages."""
        return self.votes.are_in_every_quorum(self._replica.confirming_nodes)

    def request_due_s(self, needed: int) -> float | None:
        """Return when to ask for a save that the requests from ``needed`` on cover, if at all."""
        if not needed or not self._replica.chain.is_open or not self.are_possible:
            return None
        if needed <= self.requested:
            return self._requested_s + REQUEST_AGAIN_S
        # Members that never answer get few requests.
        return -inf if self.confirmed == self.requested else self._requested_s + LATE_S

    def request(self) -> Effect:
        """Ask for a commit of all changes so far."""
        me = self._replica.application.me
        assert me is not None, "a request is only due while this node is in sync"
        self.requested += 1
        self._requested_s = monotonic()
        return self._message(MessageType.COMMIT_REQUEST, me, self.requested)

    def note_reply(self, reply: CommitConfirmed) -> None:
        """Count a member's confirmation, which also covers our earlier requests."""
        numbers = self._confirmed_by
        numbers[reply.node_id] = reply.number
        for number in numbers.values():
            holders = [node_id for node_id in numbers if numbers[node_id] >= number]
            if number > self.confirmed and self.votes.are_in_every_quorum(holders):
                self.confirmed = number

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
