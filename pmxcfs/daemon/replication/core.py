"""The state shared by all parts of a process group's replication state machine.

It comprises the mode, the membership, this node's undelivered messages, and a running hash (*hash
chain*) of the applied messages. ``Core.message`` numbers a message, and ``Core.apply`` applies it.

A version number does not identify a tree's history: partitioned members continue counting from the
same number. So a ``MessageChain`` starts from the state that a synchronisation agreed on, and
hashes in each applied message. Equal digests mean the same initial state and the same messages.

Source: docs/formats.md, "Modes" and "Fsync group".
"""

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from enum import IntEnum
from errno import EBUSY, EIO
from hashlib import blake2b
from struct import Struct
from typing import Final

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import Member, NodeId, value
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.effects import Effect, Ticket
from pmxcfs.daemon.replication.events import (
    Answer,
    Application,
    LeaveGroup,
    Multicast,
    MulticastAll,
    Send,
)
from pmxcfs.daemon.replication.wire import (
    NORMAL_BYTES,
    Epoch,
    MessageType,
    StateHeader,
    encode_normal,
)

DIGEST_BYTES: Final = 16

POINTS_MAX = 32_768
"""How many recent digests of the hash chain are kept: a few seconds at the highest write rate."""

_PENDING_MAX: Final = 1024
"""Digests are computed lazily, but at the latest after this many messages."""

_MESSAGE: Final = Struct("<IIQ")
"""The sender's node id and process id, and the message's sequence number."""


@value(frozen=True, slots=True)
class Point:
    """A position in the sequence of applied messages: their count and their running hash."""

    position: int
    digest: bytes


class MessageChain:
    """A running hash (hash chain) of the messages applied since the last synchronisation.

    Two members with the same hash have applied the same messages to the same tree.

    Attributes:
        era: how often the chain was restarted. Positions from before and after a restart cannot be
            compared.
        replacements: how many synchronisations have replaced this member's tree with the leader's.
        agreement: the seed of the hash. A synchronisation gives all members the same seed.
        is_open: whether the chain is valid: true from the end of a synchronisation until the group
            is no longer in sync.
        is_wanted: whether hashing is enabled. Only cluster-wide ``fsync`` needs the hash, so this
            is false if that feature is turned off or the node is standalone.
    """

    def __init__(self) -> None:
        self.era = 0
        self.replacements = 0
        self.is_open = False
        self.is_wanted = True
        self._digests: deque[bytes] = deque(maxlen=POINTS_MAX)
        self._pending: list[tuple[Member, int]] = []
        self._hashed = 0
        self.agreement = b""

    @property
    def position(self) -> int:
        """The number of messages applied since the last synchronisation."""
        return self._hashed + len(self._pending)

    @property
    def point(self) -> Point:
        """The count and running hash of the messages applied so far; only valid while in sync."""
        assert self.is_open, (
            "the running hash of the applied messages is only valid while the group is in sync"
        )
        self._hash_pending()
        return Point(self._hashed, self._digests[-1])

    def begin(self, agreement: bytes, *, is_replaced: bool) -> None:
        """Reset the running hash of the applied messages after a synchronisation.

        ``agreement`` seeds the hash. It must be equal on all members that start from the same
        state, and differ on all others.

        Pass ``is_replaced`` if the synchronisation has replaced the local tree with one that may
        lack its changes. This increments ``replacements``, which fails pending ``fsync`` calls.
        """
        self.era += 1
        if is_replaced:
            self.replacements += 1
        self.is_open = True
        self._pending.clear()
        self._digests.clear()
        self.agreement = agreement
        self._hashed = 0

    def end(self) -> None:
        """Mark the running hash of applied messages as invalid until the group is back in sync."""
        self.is_open = False

    def note(self, sender: Member, count: int) -> None:
        """Add an applied message to the running hash; ``count`` is its sequence number.

        This is on the hot path of every change.
        """
        if not self.is_wanted:
            return
        self._pending.append((sender, count))
        if len(self._pending) >= _PENDING_MAX:
            self._hash_pending()

    def point_at(self, position: int) -> Point | None:
        """Return the running hash as it was after ``position`` messages had been applied.

        The result is None if that position is too old or has not been reached, or if the group is
        not in sync.
        """
        self._hash_pending()
        index = position - self._hashed - 1 + len(self._digests)
        if not self.is_open or not 0 <= index < len(self._digests):
            return None
        return Point(position, self._digests[index])

    def holds(self, point: Point) -> bool | None:
        """Check another member's running hash (``point``) against ours at the same message count.

        Returns:
            True: the hashes match, so both nodes have applied the same messages.
            False: they differ, or ours is so old that it has been discarded.
            None: unknown for now, because this node is out of sync or has applied fewer messages.
        """
        if not self.is_open or point.position > self.position:
            return None
        return self.point_at(point.position) == point

    def _hash_pending(self) -> None:
        """Update the running hash with the messages that were recorded but not yet hashed."""
        if not self._digests:
            self._digests.append(blake2b(self.agreement, digest_size=DIGEST_BYTES).digest())
        for sender, count in self._pending:
            link = self._digests[-1] + _MESSAGE.pack(sender.node_id, sender.pid, count)
            self._digests.append(blake2b(link, digest_size=DIGEST_BYTES).digest())
        self._hashed += len(self._pending)
        self._pending.clear()


class Mode(IntEnum):
    """A member's synchronisation state in its group. LEAVE and higher values are error states."""

    START = 0
    """Connecting: corosync has not reported the members yet."""

    START_SYNC = 1
    """The membership has changed: this member waits for SYNC_START, and for all members' STATE."""

    SYNCED = 2
    """This member is in sync, and applies messages as they are delivered."""

    UPDATE = 3
    """This member is out of date, and waits for the leader's updates."""

    LEAVE = 253
    """This member is leaving the group, and will then rejoin it."""

    VERSION_ERROR = 254
    """Another member uses a newer protocol version, so this one leaves the group permanently."""

    ERROR = 255
    """The local database has failed, so this member leaves the group permanently."""

    @property
    def is_error(self) -> bool:
        """Whether this is an error mode, in which messages are ignored."""
        return self >= Mode.LEAVE

    @property
    def is_final(self) -> bool:
        """Whether this is an error mode after which the process never rejoins the group."""
        return self > Mode.LEAVE


class GroupMembers:
    """The current members of the group, and their progress in the synchronisation.

    Attributes:
        states: the payload of the STATE message of each member that has sent one.
        synced: the members that have the leader's state.
        has_begun: whether SYNC_START was delivered, so that states are expected.
    """

    def __init__(self, members: Iterable[Member]) -> None:
        self.all = frozenset(members)
        self.states: dict[Member, bytes] = {}
        self.synced: frozenset[Member] = frozenset()
        self.has_begun = False

    @property
    def coordinator_id(self) -> NodeId | None:
        """The lowest node id in the group; None if the group is empty.

        That node (the coordinator) starts synchronisations and checksum verifications.
        """
        return min((member.node_id for member in self.all), default=None)

    @property
    def awaiting(self) -> frozenset[Member]:
        """The members that have not yet sent their STATE message in this synchronisation."""
        return self.all.difference(self.states)

    def add_state(self, sender: Member, state: bytes) -> None:
        """Store the payload of a member's STATE message.

        Raises ProtocolError if the sender is not a member, or has already sent its state.
        """
        if sender not in self.all:
            raise ProtocolError(
                f"received a STATE message from {sender}, which is not a group member"
            )
        if sender in self.states:
            raise ProtocolError(
                f"received a second STATE message from {sender} in the same synchronisation"
            )
        # An empty payload counts as no state at all, so its sender is still awaited.
        if state:
            self.states[sender] = state


class PendingCallers:
    """Local callers that are waiting for corosync to deliver their message back to this node.

    Our messages are delivered in the order of their sequence numbers (counts). So when one is
    delivered, all earlier ones that are still missing are lost, except for those that were resent.
    The caller of a lost message gets EIO, since other members may have applied it.

    Attributes:
        ticket_of: maps each message's sequence number to its caller's request id, in ascending
            order.
    """

    def __init__(self) -> None:
        self.ticket_of: dict[int, Ticket] = {}

    @property
    def oldest(self) -> int | None:
        """The sequence number of the oldest message that a caller waits for, or None."""
        return next(iter(self.ticket_of), None)

    def settle(self, count: int, result: int, repeated: Collection[int]) -> list[Answer]:
        """Return ``result`` to the caller whose message, number ``count``, was just delivered.

        Messages arrive in order, so any earlier undelivered message is lost, and its caller gets
        EIO. The messages in ``repeated`` are an exception: they were resent and can still arrive.
        """
        settled: list[Answer] = []
        for awaited in list(self.ticket_of):
            if awaited > count:
                break
            if awaited == count:
                settled.append(Answer(self.ticket_of.pop(awaited), result))
            elif awaited not in repeated:
                settled.append(Answer(self.ticket_of.pop(awaited), -EIO))
        return settled

    def fail(self, count: int, errno: int = EBUSY) -> list[Answer]:
        """Fail the caller of one message. EBUSY says that no member has applied it."""
        ticket = self.ticket_of.pop(count, None)
        return [] if ticket is None else [Answer(ticket, -errno)]

    def fail_all(self) -> list[Answer]:
        """Fail all waiting callers with EIO, because the fate of their messages is unknown."""
        lost, self.ticket_of = self.ticket_of, {}
        return [Answer(ticket, -EIO) for ticket in lost.values()]


class Core:
    """The protocol state of this group member, shared by all parts of the state machine.

    The sequence numbers of this member's messages and of its epochs (synchronisation ids) start at
    1, and are not reset when it rejoins the group.

    Attributes:
        members: the group's current members; empty before the first membership change.
        leader: the leader of the last synchronisation, whose state all others copied.
        agreement: identifies the result of the last synchronisation with other members: its
            ``epoch``, followed by a hash of the leader's state if there is a leader. All members
            compute the same value.
        steps: the number of protocol events processed, by which a stall is detected.
        epoch: the id that tags the messages of a synchronisation. It changes when a new one starts,
            and is None before the first membership change.
        repeated: the sequence numbers of this member's messages that were resent and have not been
            delivered since.
        effects: the effects collected while processing the current event, to be returned to the
            driver.
    """

    def __init__(
        self, application: Application, protocol_version: int, domain: str, chain: MessageChain
    ) -> None:
        self.application = application
        self.protocol_version = protocol_version
        self.log = get_logger(domain)
        self.mode = Mode.START
        self.me: Member | None = None
        self.members = GroupMembers(())
        self.leader: Member | None = None
        self.agreement = b""
        self.steps = 0
        self.chain = chain
        self.epoch: Epoch | None = None
        self.repeated: set[int] = set()
        self.callers = PendingCallers()
        self.effects: list[Effect] = []
        self._message_count = 0
        self._epoch_count = 0

    @property
    def is_coordinator(self) -> bool:
        """Whether this node has the lowest id, and so starts synchronisations and verifications."""
        return self.me is not None and self.me.node_id == self.members.coordinator_id

    def open_epoch(self, me: Member, now_s: int) -> None:
        """Create a new epoch (synchronisation id); this happens at every membership change."""
        self._epoch_count += 1
        self.epoch = Epoch(self._epoch_count, now_s & 0xFFFFFFFF, me)

    def abandon(self, mode: Mode, reason: str) -> None:
        """Fail all waiting callers, leave the group, and enter the error mode ``mode``.

        Does nothing if the current mode is already at least as severe.
        """
        if mode <= self.mode:
            return
        self.log.warning("leaving the group", mode=mode.name, reason=reason)
        self.mode = mode
        self.chain.end()
        self.application.drop_sync()
        self.effects += self.callers.fail_all()
        self.effects.append(LeaveGroup(permanently=mode.is_final))

    def become_synced(self, effects: Sequence[Effect], now_s: int) -> None:
        """Enter SYNCED mode, and then queue ``effects`` in ``self.effects``.

        ``effects`` are the application's I/O requests from the synchronisation. They may include
        messages, which can only be sent in this mode.

        If the mode was not SYNCED before, also call the application's ``on_synced``.
        """
        was_synced = self.mode is Mode.SYNCED
        self.mode = Mode.SYNCED
        self.perform(effects, now_s)
        if not was_synced:
            self.log.info("in sync with the group", members=len(self.members.all))
            self.perform(self.application.on_synced(now_s), now_s)

    def perform(self, effects: Iterable[Effect], now_s: int) -> None:
        """Queue the application's I/O requests in ``self.effects``, to be executed later.

        Each ``Send`` request becomes a ``Multicast`` with the next sequence number. It is dropped
        instead if this node is not in sync.
        """
        for effect in effects:
            if not isinstance(effect, Send):
                self.effects.append(effect)
            elif self.mode is Mode.SYNCED:
                self.effects.append(self.message(effect.subtype, effect.payload, now_s))
            else:
                self.log.warning(
                    "dropped an outgoing message: this node is not in sync with the group",
                    subtype=effect.subtype,
                )

    def message(
        self, subtype: int, payload: bytes, now_s: int, ticket: Ticket | None = None
    ) -> Multicast:
        """Build an application message with the next sequence number, as a ``Multicast`` request.

        Call it only if ``Machine.may_send`` is true, or members could apply messages in different
        orders. The caller with ``ticket`` is answered when the message is delivered to this node,
        or is lost.
        """
        self._message_count = count = self._message_count + 1
        if ticket is not None:
            self.callers.ticket_of[count] = ticket
        header = encode_normal(subtype, self.protocol_version, now_s, count)
        return Multicast(header + payload)

    def apply(
        self, sender: Member, count: int, subtype: int, time_s: int, data: bytes, now_s: int
    ) -> None:
        """Apply a message and answer its local caller; raise ProtocolError if it is refused."""
        is_own = sender == self.me
        payload = data[NORMAL_BYTES:]
        ticket = self.callers.ticket_of.get(count) if is_own else None
        try:
            result, effects = self.application.deliver(
                sender, subtype, payload, time_s, now_s, ticket
            )
        except ProtocolError:
            if is_own:  # other members may have applied it
                self.effects += self.callers.settle(count, -EIO, self.repeated)
            raise
        self.chain.note(sender, count)
        if effects:
            self.perform(effects, now_s)
        if is_own:
            self.effects += self.callers.settle(count, result, self.repeated)

    def multicast(self, kind: MessageType, payload: bytes, now_s: int) -> None:
        """Multicast a control message, tagged with the id of the current synchronisation."""
        self.effects.append(Multicast(self._state_header(kind, now_s) + payload))

    def multicast_all(self, kind: MessageType, payloads: Iterable[bytes], now_s: int) -> None:
        """Multicast one control message per payload; each is only encoded when it is sent."""
        header = self._state_header(kind, now_s)
        self.effects.append(MulticastAll(_with_header(header, payloads)))

    def _state_header(self, kind: MessageType, now_s: int) -> bytes:
        assert self.epoch is not None, (
            "the synchronisation id (epoch) must have been set by a membership change"
        )
        return StateHeader(kind, self.protocol_version, now_s, self.epoch).encode()


def _with_header(header: bytes, payloads: Iterable[bytes]) -> Iterator[bytes]:
    """Lazily yield each payload with ``header`` prepended.

    A generator expression would not be lazy: the mypyc compiler turns it into a list.
    """
    for payload in payloads:
        yield header + payload
