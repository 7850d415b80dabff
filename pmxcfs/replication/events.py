"""The events of a group, and the effects that the pure code returns.

The driver carries out the effects in order. ``Application`` is the interface between the protocol
and the replicated state.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NewType

from pmxcfs.errors import ProtocolError
from pmxcfs.ids import Member, NodeId, value
from pmxcfs.merge.divergence import Fork, Undo
from pmxcfs.tree.entry import Change, Entry
from pmxcfs.tree.state import AppliedMessage


@value(frozen=True, slots=True)
class Connected:
    """We are about to join the group as ``me``; earlier messages will not be delivered."""

    me: Member


@value(frozen=True, slots=True)
class Disconnected:
    """The connection is lost, or we have left: no more messages until we rejoin."""


@value(frozen=True, slots=True)
class ConfigurationChange:
    """A membership change: the group has these members from this point in the total order on."""

    members: tuple[Member, ...]
    left: tuple[Member, ...] = ()
    joined: tuple[Member, ...] = ()


@value(slots=True, unsafe_hash=True)
class Delivered:
    """A message, at its place in the total order. Own messages are delivered too."""

    sender: Final[Member]
    data: Final[bytes]

    def __init__(self, sender: Member, data: bytes) -> None:
        self.sender = sender
        self.data = data


@value(frozen=True, slots=True)
class SendFailed:
    """A message was not sent, and will not be delivered."""

    data: bytes


GroupEvent = Connected | Disconnected | ConfigurationChange | Delivered | SendFailed


Ticket = NewType("Ticket", int)
"""A number that identifies a local caller who waits for a result."""


class Effect:
    """An action, such as I/O, that the pure code asks the driver to perform."""

    __slots__ = ()


@value(slots=True, unsafe_hash=True)
class Multicast(Effect):
    """Send a message to all members, including this one."""

    data: Final[bytes]

    def __init__(self, data: bytes) -> None:
        self.data = data


@value(frozen=True, slots=True)
class MulticastAll(Effect):
    """Send messages in order. Each is created lazily when it is sent, to save memory.

    Their failures are not reported, because the next ordinary message then fails as well.
    """

    messages: Iterator[bytes]


@value(slots=True, unsafe_hash=True)
class Answer(Effect):
    """Answer a local caller. ``result`` is zero, a count, or a negative errno."""

    ticket: Final[Ticket]
    result: Final[int]

    def __init__(self, ticket: Ticket, result: int) -> None:
        self.ticket = ticket
        self.result = result


@value(frozen=True, slots=True)
class LeaveGroup(Effect):
    """Leave the group; rejoin afterwards unless ``permanently`` is set."""

    permanently: bool


@value(slots=True, unsafe_hash=True)
class Send(Effect):
    """An application's request to send a message without waiting for its result.

    The driver never sees it, because ``Machine`` replaces it by a numbered Multicast.
    """

    subtype: Final[int]
    payload: Final[bytes]

    def __init__(self, subtype: int, payload: bytes) -> None:
        self.subtype = subtype
        self.payload = payload


@value(slots=True, unsafe_hash=True)
class Commit(Effect):
    """Write these changes to the database, then invalidate the kernel's cache.

    The changes must not become visible before they are stored.

    Attributes:
        is_copy: whether they were copied in a synchronisation. InvalidateAll follows.
        message: the message that caused them, if there was one.
        is_own: whether this node sent that message.
        ticket: the local caller that requested it, if it is still waiting.
    """

    changes: Final[tuple[Change, ...]]
    is_copy: Final[bool]
    message: Final[AppliedMessage | None]
    is_own: Final[bool]
    ticket: Final[Ticket | None]

    def __init__(
        self,
        changes: tuple[Change, ...],
        is_copy: bool = False,
        message: AppliedMessage | None = None,
        is_own: bool = False,
        ticket: Ticket | None = None,
    ) -> None:
        self.changes = changes
        self.is_copy = is_copy
        self.message = message
        self.is_own = is_own
        self.ticket = ticket


@value(frozen=True, slots=True)
class InvalidateAll(Effect):
    """Invalidate everything in the kernel's cache."""


@value(frozen=True, slots=True)
class PublishCorosyncConf(Effect):
    """Write this corosync.conf to the host; with ``notify`` corosync reloads it."""

    text: bytes
    notify: bool


@value(frozen=True, slots=True)
class RemoveLock(Effect):
    """Remove this orphaned lock as soon as changes are accepted again."""

    path: bytes
    entry: Entry


@value(frozen=True, slots=True)
class ChangesDropped(Effect):
    """Make the next ``fsync`` fail: a synchronisation dropped changes (temporary files count)."""


@value(frozen=True, slots=True)
class Loss:
    """What a later merge needs to know about a tree that lost a synchronisation.

    Attributes:
        winners: the nodes that have the winning tree.
        winner_version: the version of that tree.
        fork: where the two trees diverged; None if that is unknown.
        undos: the undo records for the last changes of the kept tree.
        eras: the names of the eras in the kept tree's lineage.
        paths: the paths that it changed since the fork, and that differ in the winning tree.
        branch: the name of the era of its first change after the fork; empty if that is unknown.
    """

    winners: frozenset[NodeId]
    winner_version: int
    fork: Fork | None
    undos: tuple[Undo, ...] = ()
    eras: frozenset[bytes] = frozenset()
    paths: tuple[bytes, ...] = ()
    branch: bytes = b""


@value(frozen=True, slots=True)
class KeepTree(Effect):
    """Save these entries as a kept tree before the next commit, which replaces them.

    ``loss`` is None if they belong to another cluster, so that there is nothing to merge.
    """

    entries: tuple[Entry, ...]
    now_s: int
    loss: Loss | None = None


@value(frozen=True, slots=True)
class StoreCommonTree(Effect):
    """Store a snapshot of the tree as absent nodes last saw it, as a candidate merge base.

    Attributes:
        nodes: the absent nodes; 0 stands for all that this node has not been in sync with.
        entries: the tree.
        undos: the undo records for its last changes, which these nodes may not have received.
        era: the name of the era that begins with this tree.
    """

    nodes: frozenset[NodeId]
    entries: tuple[Entry, ...]
    undos: tuple[Undo, ...]
    era: bytes


@value(frozen=True, slots=True)
class DropCommonTrees(Effect):
    """Delete the common trees of these nodes, which have caught up; with ``are_all``, of all."""

    nodes: frozenset[NodeId]
    are_all: bool


@value(frozen=True, slots=True)
class StorePast(Effect):
    """Persist the state of ``Past``, which the next process passes to its ``Replica``.

    It must be stored before the next commit, but after the commit of a preceding tree copy.
    """

    record: bytes


Delivery = tuple[int, Sequence[Effect]]
"""The result of a message for its sender (perhaps a negative errno), and its effects."""


@value(frozen=True, slots=True)
class Comparison:
    """The result of comparing all members' states.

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
    """The state that a group replicates, as the protocol machine sees it.

    If a method raises ProtocolError, we leave the group and rejoin it with a full synchronisation.
    A StorageError from any of the methods makes us leave it permanently. Effects may contain Send,
    which the machine turns into a numbered Multicast.

    The defaults suit a leaderless group: no updates, checksums or extension messages.

    Attributes:
        is_idempotent: whether it does no harm to apply a message twice.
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
            payload: what follows the 24 bytes of header.
            time_s: the sender's clock when it sent the message.
            ticket: the local caller who waits for this message, if there is one.

        Raises:
            ProtocolError: the message is refused; a local caller gets -EPERM.
        """
        raise NotImplementedError

    def on_extension(self, sender: Member, kind: int, payload: bytes) -> Sequence[Effect]:
        """Process an extension message (see ``wire.py``) in any mode; ignore an invalid one."""
        return ()

    def state(self) -> bytes:
        """Return a summary or a copy of the state for the other members; ProtocolError if none."""
        raise NotImplementedError

    def compare_states(self, states: Mapping[Member, bytes]) -> Comparison:
        """Decide which members are up to date; ``states`` has one per member, in their order.

        Raises:
            ProtocolError: a state is malformed.
        """
        raise NotImplementedError

    def collect_update(self, payload: bytes) -> None:
        """Store an update until the commit; raise ProtocolError if it is malformed."""
        raise ProtocolError("received an update in a group that does not use updates")

    def commit(self, now_s: int) -> Sequence[Effect]:
        """Adopt the leader's state by applying the collected updates.

        Raises:
            ProtocolError: the result differs from the leader's state.
            StorageError: the result cannot be stored.
        """
        raise ProtocolError("received an update in a group that does not use updates")

    def drop_sync(self) -> None:
        """Discard the collected updates and all other state of the current synchronisation."""

    def checksum(self) -> bytes | None:
        """Return the checksum that must be equal on all members (32 bytes); None if unsupported."""
        return None

    def on_members(self, members: frozenset[Member], now_s: int) -> Sequence[Effect]:
        """Handle a membership change; ``members`` includes this one."""
        raise NotImplementedError

    def on_agreed(self, now_s: int) -> Sequence[Effect]:
        """Called when all members have our state, or are about to commit it."""
        return ()

    def on_synced(self, now_s: int) -> Sequence[Effect]:
        """Called when this member is in sync, so that normal operation begins or resumes."""
        raise NotImplementedError
