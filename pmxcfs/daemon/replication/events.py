"""The inputs (events) and outputs (effects) of the replication state machine.

An effect is a request for I/O, such as sending a message. ``node/driver.py`` carries out the
effects in order. ``Application`` is the interface between the protocol and the replicated data.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import Member, value
from pmxcfs.core.storage.effects import Effect, Ticket
from pmxcfs.core.tree.entry import Entry


@value(frozen=True, slots=True)
class Connected:
    """Event: this process has connected to corosync, and is about to join the group as ``me``.

    No message from before the join will be delivered to it.
    """

    me: Member


@value(frozen=True, slots=True)
class Disconnected:
    """Event: this process has left the group, or lost its connection to corosync.

    No more messages are delivered until it rejoins.
    """


@value(frozen=True, slots=True)
class ConfigurationChange:
    """Event: the group's membership has changed. Later messages are delivered to ``members``."""

    members: tuple[Member, ...]
    left: tuple[Member, ...] = ()
    joined: tuple[Member, ...] = ()


@value(slots=True, unsafe_hash=True)
class Delivered:
    """Event: corosync has delivered a message in total order; it may be this node's own."""

    sender: Final[Member]
    data: Final[bytes]

    def __init__(self, sender: Member, data: bytes) -> None:
        self.sender = sender
        self.data = data


@value(frozen=True, slots=True)
class SendFailed:
    """Event: a message could not be sent to the group, and will not be delivered."""

    data: bytes


GroupEvent = Connected | Disconnected | ConfigurationChange | Delivered | SendFailed


@value(slots=True, unsafe_hash=True)
class Multicast(Effect):
    """Send a message to all members, including this one."""

    data: Final[bytes]

    def __init__(self, data: bytes) -> None:
        self.data = data


@value(frozen=True, slots=True)
class MulticastAll(Effect):
    """Multicast several messages in order; each is only created when sent, to save memory.

    If sending is aborted, for example on a disconnection, the messages not yet created are dropped
    without ``SendFailed`` events. To detect that, follow this effect with a plain ``Multicast``,
    which then fails too and is reported.
    """

    messages: Iterator[bytes]


@value(slots=True, unsafe_hash=True)
class Answer(Effect):
    """Effect: reply to a local program that is waiting for its file system operation.

    ``ticket`` is the id of its request. ``result`` is zero, a byte count, or a negative errno.
    """

    ticket: Final[Ticket]
    result: Final[int]

    def __init__(self, ticket: Ticket, result: int) -> None:
        self.ticket = ticket
        self.result = result


@value(frozen=True, slots=True)
class DoubtBegan(Effect):
    """This node will soon leave the group to compare the trees, and should rejoin it quickly."""


@value(frozen=True, slots=True)
class LeaveGroup(Effect):
    """Leave the group; rejoin afterwards unless ``permanently`` is set."""

    permanently: bool


@value(slots=True, unsafe_hash=True)
class Send(Effect):
    """An application's request to send a message without waiting for its result.

    The state machine (``Machine``) turns it into a ``Multicast`` with a sequence number.
    """

    subtype: Final[int]
    payload: Final[bytes]

    def __init__(self, subtype: int, payload: bytes) -> None:
        self.subtype = subtype
        self.payload = payload


@value(frozen=True, slots=True)
class InvalidateAll(Effect):
    """Invalidate everything in the kernel's cache."""


@value(frozen=True, slots=True)
class PublishCorosyncConf(Effect):
    """Write ``text`` to the host's corosync.conf; with ``notify``, make corosync reload it."""

    text: bytes
    notify: bool


@value(frozen=True, slots=True)
class RemoveLock(Effect):
    """Effect: remove a lock directory that nobody owns.

    Its ``mkdir`` was applied, but the program got an error because delivery to all nodes
    could not be confirmed. If this node is read-only, the removal waits until it is writable.
    """

    path: bytes
    entry: Entry


@value(frozen=True, slots=True)
class ChangesDropped(Effect):
    """Make the next ``fsync`` fail, because a synchronisation has discarded local changes."""

    # Unlike ``KeepTree``, this is also issued if only changes to temporary files were discarded.


Delivery = tuple[int, Sequence[Effect]]
"""The outcome of applying a message: its sender's result (or a negative errno), and the effects."""


@value(frozen=True, slots=True)
class Comparison:
    """The result of comparing the states that all members sent during a synchronisation.

    Attributes:
        synced: the members that have the leader's state.
        leader: the leader, whose state all others copy; None in the status group.
        updates: if this member is the leader, the payloads of the UPDATE messages to send, in
            order. UPDATE_COMPLETE follows, even if there are none.
    """

    synced: frozenset[Member]
    leader: Member | None = None
    updates: Iterable[bytes] | None = None
    effects: tuple[Effect, ...] = ()


class Application:
    """The interface through which the replication state machine accesses the replicated data.

    If a method raises ProtocolError, this node leaves the group and rejoins with a full
    synchronisation. After a StorageError, it leaves permanently. The returned effects may include
    Send, which the state machine turns into a numbered Multicast.

    The defaults suit a leaderless group: no updates, checksums or extension messages.

    Attributes:
        is_idempotent: whether a message can safely be applied twice.
    """

    is_idempotent: bool

    def deliver(
        self,
        sender: Member,
        subtype: int,
        payload: bytes,
        time_s: int,
        now_s: int,
        ticket: Ticket | None = None,
    ) -> Delivery:
        """Apply a message; all members apply the same messages in the same order.

        Args:
            subtype: the application's own number for the kind of message.
            payload: the message without its 24-byte header.
            time_s: the sender's clock when it sent the message.
            ticket: the local caller who waits for this message, if there is one.

        Raises:
            ProtocolError: the message is refused; a local caller gets -EIO.
        """
        raise NotImplementedError

    def on_extension(
        self, sender: Member, kind: int, payload: bytes, level: int = 0
    ) -> Sequence[Effect]:
        """Process a message type that the C daemon does not know, even while not in sync.

        An invalid message is ignored.
        """
        return ()

    def state(self) -> bytes:
        """Return the payload of this member's STATE message: a summary or a copy of its data.

        Raises ProtocolError if the state cannot be provided.
        """
        raise NotImplementedError

    def compare_states(self, states: Mapping[Member, bytes]) -> Comparison:
        """Compare the members' states, and decide which members are up to date.

        ``states`` has one item per member, sorted by member.

        Raises:
            ProtocolError: a state is malformed.
        """
        raise NotImplementedError

    def collect_update(self, payload: bytes) -> None:
        """Buffer an UPDATE message until ``commit``; raise ProtocolError if it is malformed."""
        raise ProtocolError(
            "received UPDATE or UPDATE_COMPLETE in a process group that does not use these messages"
        )

    def is_contained_in_leader(self) -> bool:
        """Whether the leader is known to have applied all messages that this member has."""
        return False

    def commit(self, now_s: int) -> Sequence[Effect]:
        """Adopt the leader's state by applying the collected updates.

        Raises:
            ProtocolError: the result differs from the leader's state.
            StorageError: the result cannot be stored.
        """
        raise ProtocolError(
            "received UPDATE or UPDATE_COMPLETE in a process group that does not use these messages"
        )

    def drop_sync(self) -> None:
        """Discard the collected updates and all other state of the current synchronisation."""

    def checksum(self) -> bytes | None:
        """Return the checksum that must be equal on all members (32 bytes); None if unsupported."""
        return None

    def on_members(self, members: frozenset[Member], now_s: int) -> Sequence[Effect]:
        """Handle a membership change; ``members`` includes this process."""
        raise NotImplementedError

    def on_agreed(self, now_s: int) -> Sequence[Effect]:
        """Called when the leader has sent all updates of a synchronisation.

        This member now has the leader's state. Other members may still be applying the updates.
        """
        return ()

    def on_synced(self, now_s: int) -> Sequence[Effect]:
        """Called when this member is in sync, so that normal operation begins or resumes."""
        raise NotImplementedError
