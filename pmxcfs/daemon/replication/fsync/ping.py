"""Detects hung daemons by pinging all members of the process group used for ``fsync``.

While all members are in sync, a hung daemon looks just like an idle one. So a member can ping all
others, and those that do not reply are reported. If our own ping is not delivered, the fault is in
corosync.

Source: docs/formats.md, "Fsync group".
"""

from collections.abc import Collection
from struct import Struct

from pmxcfs.core.ids import Member, NodeId
from pmxcfs.daemon.replication.core import DIGEST_BYTES, Point
from pmxcfs.daemon.replication.fsync.messages import FsyncMessageType, Message

_CALLER = Struct(f"<II{DIGEST_BYTES - 8}x")

UNANSWERED_MAX = 64
"""How many replies to pings may be queued for sending. No group has more members than this."""


class Ping:
    """Tracks the replies to this node's last ping (CALL), and the pings it has yet to answer."""

    def __init__(self) -> None:
        self._number = 0
        self._call: Point | None = None
        self._was_delivered = False
        self._pinged: frozenset[Member] = frozenset()
        self._replied: set[Member] = set()
        self._replies_due: list[Point] = []
        self._last_answer_of: dict[NodeId, int] = {}

    @property
    def is_complete(self) -> bool:
        """Whether all pinged members have replied, or no ping is outstanding."""
        return self._call is None or (self._was_delivered and self._pinged <= self._replied)

    @property
    def answers(self) -> dict[NodeId, bool]:
        """For each pinged node, whether it has replied; empty until the ping is delivered."""
        if not self._was_delivered:
            return {}
        return {member.node_id: member in self._replied for member in self._pinged}

    def call(self, me: Member | None, members: Collection[Member]) -> bytes | None:
        """Start a ping and return the message to send; None if this node is not in the group."""
        self._was_delivered = False
        if me is None or me not in members:
            self._call = None
            return None
        self._call = self._next_point(me)
        self._pinged = frozenset(members)
        self._replied = {me}
        return Message(FsyncMessageType.CALL, self._call).encode()

    def probe(self, me: Member) -> tuple[int, bytes]:
        """Return the number and the message of a ping that leaves ``answers`` as they are."""
        point = self._next_point(me)
        return point.position, Message(FsyncMessageType.CALL, point).encode()

    def nodes_answering(self, number: int) -> set[NodeId]:
        """Return the nodes that have answered this ping or a later one, this node included."""
        return {node_id for node_id, last in self._last_answer_of.items() if last >= number}

    def _next_point(self, me: Member) -> Point:
        self._number += 1
        return Point(self._number, _CALLER.pack(me.node_id, me.pid))

    def receive(self, sender: Member, me: Member | None, message: Message) -> None:
        """Process a ping (CALL), or a reply (HERE) to this node's own ping."""
        is_ours = me is not None and message.point.digest == _CALLER.pack(me.node_id, me.pid)
        if is_ours and message.point.position <= self._number:
            self._last_answer_of[sender.node_id] = message.point.position
        if message.type is FsyncMessageType.HERE:
            if message.point == self._call:
                self._replied.add(sender)
        elif sender == me:
            self._was_delivered |= message.point == self._call
        elif len(self._replies_due) < UNANSWERED_MAX:
            self._replies_due.append(message.point)

    def keep(self, members: Collection[Member]) -> None:
        """Stop expecting ping replies from daemons that are no longer in ``members``."""
        self._pinged = self._pinged.intersection(members)
        if not self._pinged:
            self._call = None
            self._was_delivered = False

    def take_replies(self) -> list[bytes]:
        """Return the unsent replies to other members' pings, and clear that queue."""
        owed, self._replies_due = self._replies_due, []
        return [Message(FsyncMessageType.HERE, point).encode() for point in owed]
