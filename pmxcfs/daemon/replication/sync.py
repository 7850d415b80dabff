"""Synchronisation after a change of membership, and the hourly verification.

The node with the lowest id is the *coordinator*. It starts a synchronisation by asking all members
to send their states. From these, each member picks the same *leader*: the member whose state the
others will copy. The leader sends them what they lack. Application messages are queued meanwhile,
and then applied in the same order everywhere.

For a verification the coordinator sends a request. Every member computes its checksum when the
request is delivered, and compares it with the coordinator's.

Source: docs/formats.md, "Modes" and "Synchronisation".
"""

from bisect import insort_right
from collections import deque
from collections.abc import Mapping
from errno import EIO
from functools import cmp_to_key
from hashlib import sha256

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import Member, value
from pmxcfs.core.tree.index import Index
from pmxcfs.daemon.replication import wire
from pmxcfs.daemon.replication.core import Core, Mode
from pmxcfs.daemon.replication.events import Comparison, ConfigurationChange, Multicast
from pmxcfs.daemon.replication.wire import Epoch, MessageType


@value(frozen=True, slots=True)
class HeldMessage:
    """An application message queued during a synchronisation, with its parsed header fields.

    ``data`` is the complete encoded message, which is needed to resend it.
    """

    sender: Member
    count: int
    subtype: int
    time_s: int
    data: bytes


def _difference(one: int, other: int) -> int:
    """Return ``one - other`` as a signed 32-bit integer.

    The C daemon compares sequence numbers this way, and both daemons must sort messages alike.
    """
    difference = (one - other) & 0xFFFFFFFF
    return difference - 2**32 if difference & 0x80000000 else difference


def _by_count(one: HeldMessage, other: HeldMessage) -> int:
    """Compare two messages by sequence number only, ignoring the sender, as the C daemon does."""
    return _difference(one.count, other.count)


_BY_COUNT = cmp_to_key(_by_count)


HELD_BYTES_MAX = 64 * 1024 * 1024
"""The size limit of the message queue during a synchronisation. Beyond it, this member rejoins."""

_OVERHEAD_BYTES = 256
"""The estimated memory usage of a queued message, apart from its data."""


class DeliveryQueue:
    """Queues the messages that arrive during a synchronisation.

    A queued message is applied once both its sender and this node have the leader's state.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        # Messages that wait until their sender and this node have the same state. All members sort
        # them alike: by the sequence number in the message, whoever sent it. Messages with equal
        # numbers stay in delivery order.
        self._held: list[HeldMessage] = []
        # Messages that up-to-date members exchange while this node is still copying the leader's
        # state. They are applied right after the copy, in delivery order.
        self._after_updates: deque[HeldMessage] = deque()
        self._size_bytes = 0
        self._uncertain: set[int] = set()

    @property
    def has_messages(self) -> bool:
        """Whether any message is waiting to be applied."""
        return bool(self._held) or bool(self._after_updates)

    def apply_held(self, message: HeldMessage, now_s: int) -> None:
        """Apply a message that was queued during a synchronisation."""
        self._core.apply(
            message.sender, message.count, message.subtype, message.time_s, message.data, now_s
        )

    def hold(self, message: HeldMessage) -> None:
        """Queue a message until both its sender and this node are in sync.

        Raises:
            ProtocolError: the sender is not a member, or the queue is full.
        """
        members = self._core.members
        if message.sender not in members.all:
            raise ProtocolError(
                f"received a message from {message.sender}, which is not a group member"
            )
        self._size_bytes += _size_bytes(message)
        if self._size_bytes > HELD_BYTES_MAX:
            raise ProtocolError(
                f"too many messages queued during a synchronisation: {self._size_bytes} bytes"
            )
        if self._core.mode is Mode.UPDATE and message.sender in members.synced:
            self._after_updates.append(message)
        else:
            insort_right(self._held, message, key=_BY_COUNT)

    def deliver_held(self, now_s: int) -> None:
        """Release the queued messages whose senders now have the leader's state.

        A released message is applied at once if this node is in sync. Otherwise it is applied after
        this node has copied the leader's state.

        Raises:
            ProtocolError: the application refuses a message.
        """
        members = self._core.members
        kept = []
        for message in self._take_held():
            if message.sender not in members.all:
                self._core.log.info(
                    "dropped a queued message because its sender has left the group",
                    sender=message.sender,
                )
            elif message.sender not in members.synced:
                kept.append(message)
            elif self._core.mode is Mode.SYNCED:
                self.apply_held(message, now_s)
            else:
                self._after_updates.append(message)
        self._held = kept
        self._size_bytes = sum(map(_size_bytes, (*kept, *self._after_updates)))

    def deliver_after_updates(self, now_s: int) -> None:
        """Apply the messages that in-sync members sent during this node's state transfer.

        Raises ProtocolError if the application refuses one of them.
        """
        while self._after_updates:
            self.apply_held(self._after_updates.popleft(), now_s)

    def drop_after_updates(self) -> None:
        """Drop the queued messages that are waiting for the leader's updates to be applied.

        Call this when a membership change interrupts the synchronisation.
        """
        self._size_bytes -= sum(map(_size_bytes, self._after_updates))
        self._after_updates.clear()

    def mark_own_uncertain(self) -> None:
        """Mark this node's queued messages as unsafe to resend. Call this when members have left.

        Queued messages are normally resent when a member joins. But a member that left may have
        applied them already. If it returns and its tree is copied, a resend would apply them twice.
        """
        if not self._core.application.is_idempotent:
            self._uncertain |= {held.count for held in self._held if held.sender == self._core.me}

    def resend_own(self) -> None:
        """Resend this node's queued messages so that new members get them, and clear the queue.

        Messages marked as unsafe to resend (``mark_own_uncertain``) are dropped instead, and their
        callers get EIO.
        """
        for message in self._take_held():
            self._size_bytes -= _size_bytes(message)
            if message.sender == self._core.me:
                self._resend(message)
        self._uncertain.clear()

    def clear(self) -> None:
        """Drop all queued messages."""
        self._held.clear()
        self._after_updates.clear()
        self._uncertain.clear()
        self._size_bytes = 0

    def _resend(self, message: HeldMessage) -> None:
        core = self._core
        # If the departed member rejoins as the leader, its tree may already contain this change.
        if message.count in self._uncertain:
            core.log.warning(
                "not retransmitting a queued change: a node that has left the group may have "
                "applied it already, and it must not be applied twice"
            )
            core.effects += core.callers.fail(message.count, EIO)
        else:
            core.repeated.add(message.count)
            core.effects.append(Multicast(message.data))

    def _take_held(self) -> list[HeldMessage]:
        held, self._held = self._held, []
        return held


def _size_bytes(message: HeldMessage) -> int:
    """Return the approximate memory usage of a queued message, in bytes."""
    return len(message.data) + _OVERHEAD_BYTES


class Synchronisation:
    """The steps from a membership change until all members have the same state.

    Each method raises ProtocolError if this node cannot continue and must leave the group.
    """

    def __init__(self, core: Core, deliveries: DeliveryQueue) -> None:
        self._core = core
        self._queue = deliveries

    def begin(self, change: ConfigurationChange, now_s: int) -> None:
        """Start a synchronisation after the group's membership has changed."""
        core = self._core
        if len(core.members.all) > 1:
            if change.joined:
                self._queue.resend_own()
            core.mode = Mode.START_SYNC
            core.log.info("synchronising", members=sorted(core.members.all))
            if core.is_coordinator:
                core.multicast(MessageType.SYNC_START, b"", now_s)
        else:
            core.chain.begin(_encoded_epoch(core), is_replaced=False)
            core.become_synced((), now_s)
            core.members.synced = core.members.all
            self._queue.deliver_held(now_s)

    def answer_sync_start(self, sender: Member, epoch: Epoch, now_s: int) -> None:
        """Reply to SYNC_START: adopt its epoch (synchronisation id), and send this node's state."""
        core = self._core
        if sender.node_id != core.members.coordinator_id:
            core.log.warning(
                "a synchronisation was started by an unexpected node: only the member with the "
                "lowest node id should start one",
                sender=sender,
            )
        core.epoch = epoch
        core.members.has_begun = True
        core.members.states.clear()
        state = core.application.state()
        if not state:
            raise ProtocolError(
                "cannot take part in the synchronisation: this node's STATE message would be empty"
            )
        core.multicast(MessageType.STATE, state, now_s)

    def gather_state(self, sender: Member, state: bytes, now_s: int) -> None:
        """Store a member's STATE message; once all have arrived, compare the states.

        If this node turns out to be the leader, it sends the updates that the others need.
        """
        core = self._core
        members = self._core.members
        members.add_state(sender, state)
        if members.awaiting:
            return
        comparison = core.application.compare_states(dict(sorted(members.states.items())))
        members.synced = comparison.synced
        core.leader = comparison.leader
        core.agreement = _encoded_epoch(core)
        if comparison.leader is not None:
            core.agreement += sha256(members.states[comparison.leader]).digest()
        behind = sorted(members.all - members.synced)
        core.log.debug("received all states", leader=comparison.leader, behind=behind)
        if comparison.updates is not None:
            core.multicast_all(MessageType.UPDATE, comparison.updates, now_s)
            core.multicast(MessageType.UPDATE_COMPLETE, b"", now_s)
        self._apply_comparison(comparison, now_s)

    def commit(self, now_s: int) -> None:
        """Handle UPDATE_COMPLETE on an outdated member: adopt the leader's state.

        Then apply the application messages that were queued during the synchronisation.
        """
        core = self._core
        effects = core.application.commit(now_s)
        core.members.synced = core.members.all
        core.chain.begin(core.agreement, is_replaced=not core.application.is_contained_in_leader())
        core.become_synced([*effects, *core.application.on_agreed(now_s)], now_s)
        self._queue.deliver_after_updates(now_s)
        self._queue.deliver_held(now_s)
        core.application.drop_sync()

    def finish(self, now_s: int) -> None:
        """Handle UPDATE_COMPLETE from the leader on a member that was already up to date.

        All members are up to date now. So apply the messages that were queued because their senders
        were outdated.
        """
        core = self._core
        core.members.synced = core.members.all
        core.perform(core.application.on_agreed(now_s), now_s)
        self._queue.deliver_held(now_s)

    def _apply_comparison(self, comparison: Comparison, now_s: int) -> None:
        core = self._core
        if core.me in comparison.synced:
            core.chain.begin(core.agreement, is_replaced=False)
            core.become_synced(comparison.effects, now_s)
            core.application.drop_sync()
        else:
            core.mode = Mode.UPDATE
            core.perform(comparison.effects, now_s)
        self._queue.deliver_held(now_s)


def _encoded_epoch(core: Core) -> bytes:
    assert core.epoch is not None, (
        "the synchronisation id (epoch) must have been set by a membership change"
    )
    return core.epoch.encode()


class Verification:
    """Runs the hourly check that all members' trees have the same checksum.

    Each VERIFY_REQUEST has a sequence number, which is not reset when this node rejoins the group.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._request_count = 0
        self._last_id = 0
        self._epoch: Epoch | None = None
        self._checksum = b""

    def request(self, now_s: int) -> None:
        """Send the next VERIFY_REQUEST, unless the last one has not been delivered yet."""
        if self._request_count != self._last_id:
            self._core.log.warning(
                "checksum verification delayed: corosync has not delivered the previous request"
            )
            return
        self._request_count += 1
        payload = wire.encode_verify_request(self._request_count)
        self._core.multicast(MessageType.VERIFY_REQUEST, payload, now_s)

    def cancel(self) -> None:
        """Abandon the checksum verification that is in progress, if any."""
        self._last_id = self._request_count
        self._epoch = None

    def compute_checksum(self, sender: Member, epoch: Epoch, payload: bytes, now_s: int) -> None:
        """Handle VERIFY_REQUEST: compute the checksum of the local tree, and remember it.

        The node that sent the request also multicasts its checksum. Each member then compares that
        with its own.

        Raises:
            ProtocolError: the request is malformed.
        """
        request_id = wire.decode_verify_request(payload)
        checksum = self._core.application.checksum()
        if checksum is None:
            return
        self._last_id = request_id
        self._epoch = epoch
        self._checksum = checksum
        if sender == self._core.me:
            answer = wire.encode_verify(request_id, checksum)
            self._core.multicast(MessageType.VERIFY, answer, now_s)

    def compare_checksum(self, sender: Member, epoch: Epoch, payload: bytes) -> None:
        """Compare the local checksum with the one sent by the member that requested the check.

        Raises:
            ProtocolError: the checksums differ, or the message is malformed.
        """
        request_id, checksum = wire.decode_verify(payload)
        if (request_id, epoch) != (self._last_id, self._epoch):
            self._core.log.info("skipped an outdated checksum verification", request_id=request_id)
        elif checksum != self._checksum:
            raise ProtocolError(
                f"the checksum of this node's /etc/pve differs from the one sent by {sender}"
            )
        else:
            self._core.log.notice(
                "data verification successful: the trees are equal", request_id=request_id
            )


def _by_member_id(one: Member, other: Member) -> int:
    return _difference(one.node_id, other.node_id) or _difference(one.pid, other.pid)


_BY_MEMBER_ID = cmp_to_key(_by_member_id)


def choose_leader(index_of: Mapping[Member, Index]) -> Member:
    """Choose the leader, whose tree all others will copy, from the index that each member sent.

    The highest version wins, then the latest mtime of the root, then the lowest member. All members
    have the same indexes, so all choose the same leader.

    Source: docs/formats.md, "Synchronisation".
    """
    return max(
        sorted(index_of, key=_BY_MEMBER_ID),
        key=lambda member: (index_of[member].version, index_of[member].mtime),
    )
