"""The fsync protocol of one member, as a state machine: events in, effects out.

A member that wants its changes to be durable sends ASK with a *point*: a position in the sequence
of applied messages, with the running hash of those messages. Every member that has reached this
point syncs its disk, and reports up to which point it is durable. All members receive all reports,
so one request serves all waiting callers. Reports are only valid until the next synchronisation,
which could roll the changes back.

If the reports are late, the member sends a ping. corosync delivers it after the changes, so a
member that answers has received them. If a majority does, only its disks are late, and this node's
suffices.

Source: docs/formats.md, "Fsync group".
"""

from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from errno import EIO

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import Member, NodeId, value
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.effects import Effect, Ticket
from pmxcfs.daemon.replication.core import MessageChain, Point
from pmxcfs.daemon.replication.events import (
    Answer,
    ConfigurationChange,
    Connected,
    Delivered,
    Disconnected,
    GroupEvent,
    Multicast,
    SendFailed,
)
from pmxcfs.daemon.replication.fsync.guarantee import Guarantee, GuaranteeTracker, Votes
from pmxcfs.daemon.replication.fsync.messages import (
    FsyncMessageType,
    Message,
    NewerProtocolError,
    decode,
)
from pmxcfs.daemon.replication.fsync.ping import Ping

log = get_logger("dcdb")


@dataclass(slots=True)
class PendingFsync:
    """A local ``fsync`` call that has not been answered yet.

    Attributes:
        replacements: how often a synchronisation had replaced the local tree when ``fsync`` was
            called. If that count grows, the call fails, since its changes may be lost.
        position: the position, in the order of applied messages, up to which changes must be on
            disk for this call; None until the group is in sync.
        is_on_disk: whether the local disk has been synced for this call.
        accepts_late: whether a majority's answers to a ping suffice.
        probe: the number of the first such ping since ``position`` was set; None before it.
    """

    replacements: int
    era: int = 0
    position: int | None = None
    is_on_disk: bool = False
    accepts_late: bool = False
    probe: int | None = None


ASK_PERIOD_S = 0.9
"""The retry interval for ASK. A reply is lost if its sender has left the group, and useless if it
names a point that is no longer in the local hash chain.
"""


@value(frozen=True, slots=True)
class SyncDisk(Effect):
    """Effect that asks the driver to sync this node's disk.

    The driver gets the current message position from ``FsyncProtocol.sync_point``, syncs the disk,
    and then passes that position to ``FsyncProtocol.note_synced``.
    """


@value(frozen=True, slots=True)
class SyncPoint:
    """Says how many of the group's messages had been applied when a disk sync started.

    Once that disk sync is done, the changes from the first ``position`` messages are durable. The
    count restarts whenever the members resynchronise, and ``era`` is the number of restarts.
    """

    era: int
    position: int


class FsyncProtocol:
    """Tracks which messages each node has on disk, and answers this node's ``fsync`` calls.

    Args:
        chain: the running hash of the messages applied to the tree. It is updated in place.
        is_settled: returns whether the storage has taken all changes, and the group is in sync.
        tree_nodes: returns the nodes that currently replicate /etc/pve. It is used to decide
            whether enough nodes are available for a majority.

    Attributes:
        ping: pings the other daemons, and records which of them answered.
        late_results: how many calls have succeeded although the disks of a majority were late.
    """

    def __init__(
        self,
        chain: MessageChain,
        is_settled: Callable[[], bool],
        tree_nodes: Callable[[], AbstractSet[NodeId]] = frozenset,
    ) -> None:
        self.ping = Ping()
        self.late_results = 0
        self._late: set[NodeId] = set()  # until their next report
        self._chain = chain
        self._is_settled = is_settled
        self._tree_nodes = tree_nodes
        self._guarantees = GuaranteeTracker()
        self._waiters: dict[Ticket, PendingFsync] = {}
        self._me: Member | None = None
        self._members: frozenset[Member] = frozenset()
        self._names: Mapping[NodeId, str] = {}
        self._era = 0
        # For each node, the chain position up to which its disk is durable in this era.
        self._position_of: dict[NodeId, int] = {}
        self._reports: dict[NodeId, Point] = {}
        self._asks: dict[Member, Point] = {}
        # The position up to which our own disk is durable, and that of our last ASK; -1 if none.
        self._durable_position = -1
        self._asked_position = -1
        self._asked_ago_s = 0.0
        self._is_ask_due = False
        self._warned_about: set[Member] = set()

    @property
    def guarantee(self) -> Guarantee:
        """The durability that ``fsync`` can currently guarantee."""
        return Guarantee.THIS_NODE if self.has_late_disks else self._guarantees.now

    @property
    def has_late_disks(self) -> bool:
        """Whether a majority is present, but needs a disk that is known to be late."""
        if not self._late:
            return False
        votes = self._guarantees.votes
        present = self._guarantees.present
        return votes.are_majority(present) and not votes.are_majority(present - self._late)

    @property
    def needs_time(self) -> bool:
        """Whether a timer is running, so that ``pass_time`` must be called regularly.

        A timer runs while an ``fsync`` is pending, and during the delay before ``fsync`` falls back
        to waiting for the local disk only.
        """
        return bool(self._waiters) or self._guarantees.is_changing

    @property
    def is_idle(self) -> bool:
        """Whether no ``fsync``, local or remote, is waiting for this node."""
        return not (self._waiters or self._asks)

    def missing_nodes(self, ticket: Ticket) -> list[str]:
        """Return what an ``fsync`` call is still waiting for, as phrases for logs and status.

        Normally there is one per node that has not confirmed the changes, such as "pve2 (id 2)".
        The list can also be ``["quorum"]`` or ``["the group to be in sync"]``.
        """
        waiter = self._waiters.get(ticket)
        position = None if waiter is None else waiter.position
        if not self._guarantees.is_quorate:
            return ["quorum"]
        if position is None:
            return ["the group to be in sync"]
        return [
            f"{self._names.get(node_id, 'an unnamed node')} (id {node_id}"
            f"{'' if node_id in self._guarantees.present else ', not in the group'})"
            for node_id in sorted(self._guarantees.votes.of)
            if self._position_of.get(node_id, -1) < position
        ]

    def ask(self, ticket: Ticket) -> list[Effect]:
        """Begin an ``fsync``; it is answered once a majority has all current changes on disk."""
        self._waiters[ticket] = PendingFsync(self._chain.replacements)
        return self.advance()

    def accept_late_disks(self, ticket: Ticket) -> list[Effect]:
        """Let a call, whose changes are on this node's disk, succeed once a majority answers."""
        waiter = self._waiters.get(ticket)
        if waiter is None:
            return []
        waiter.accepts_late = True
        return self.advance()

    def ping_members(self) -> list[Effect]:
        """Ping all members. Their replies are collected in the attribute ``ping``."""
        call = self.ping.call(self._me, self._members)
        return [] if call is None else [Multicast(call)]

    def withdraw(self, ticket: Ticket) -> None:
        """Forget an ``fsync`` call whose caller has stopped waiting."""
        self._waiters.pop(ticket, None)

    def sync_point(self) -> SyncPoint | None:
        """Return the position of the last message that a disk sync started now would persist.

        The result is None if that position is currently unknown.
        """
        if not self._has_all_messages():
            return None
        return SyncPoint(self._chain.era, self._chain.position)

    def note_synced(
        self, sync_point: SyncPoint | None, ticket: Ticket | None = None
    ) -> list[Effect]:
        """Record the success of a local disk sync that began at ``sync_point``.

        ``ticket`` identifies the local ``fsync`` call that requested the sync, if any.
        """
        waiter = None if ticket is None else self._waiters.get(ticket)
        if waiter is not None:
            waiter.is_on_disk = True
        self._begin_era()
        if sync_point is not None and sync_point.era == self._era:
            self._durable_position = max(self._durable_position, sync_point.position)
        return self.advance()

    def learn_nodes(self, votes: Votes, names: Mapping[NodeId, str]) -> list[Effect]:
        """Update the votes and names of the nodes after corosync's configuration has changed."""
        self._guarantees.votes = votes
        self._names = names
        return self.advance()

    def learn_quorum(self, is_quorate: bool) -> None:
        """Process a change of quorum."""
        self._guarantees.learn_quorum(is_quorate)

    def pass_time(self, passed_s: float) -> list[Effect]:
        """Advance the timers of ``fsync``.

        One timer resends the request for the other nodes to sync their disks. The other makes
        ``fsync`` fall back to the local disk when no majority is available.
        """
        self._note_present()
        self._guarantees.pass_time(passed_s)
        self._asked_ago_s += passed_s
        self._is_ask_due |= self._asked_ago_s >= ASK_PERIOD_S
        return self.advance()

    def step(self, event: GroupEvent) -> list[Effect]:
        """Process a corosync event from the process group used for ``fsync``."""
        match event:
            case Connected(me):
                self._me = me
            case Disconnected():
                self._me = None
                self._set_members(())
            case ConfigurationChange(members, _, joined):
                self._set_members(members)
                self._is_ask_due |= bool(joined)  # new members have not received the ASK
            case Delivered(sender, data):
                self._receive(sender, data)
            case SendFailed():
                pass  # ASK is retried, which also repeats the replies
        answers: list[Effect] = [Multicast(answer) for answer in self.ping.take_replies()]
        return answers + self.advance()

    def advance(self) -> list[Effect]:
        """Return the effects that are due now: answers to callers, disk syncs, and messages.

        Call this whenever the state may have changed, such as after a message was applied.
        """
        self._note_present()
        if not self._has_all_messages():
            return self._answer_local()
        self._begin_era()
        effects = self._assign_positions()
        self._accept_reports()
        effects += self._answer_majority()
        effects += self._answer_local()
        effects += self._answer_late()
        effects += self._send_durable()
        effects += self._send_probe()
        effects += self._send_ask()
        return effects

    def _has_all_messages(self) -> bool:
        """Whether this node is up to date, and a disk sync would cover every applied change."""
        return self._chain.is_open and self._is_settled()

    def _begin_era(self) -> None:
        """Forget how many messages each node has on disk, if message counting has restarted.

        Counting restarts from 0 after each membership change, which begins a new *era*.
        """
        if self._era != self._chain.era:
            self._era = self._chain.era
            # ``_reports`` is kept: a DURABLE message in it may already refer to the new era.
            self._position_of.clear()
            self._late.clear()
            self._durable_position = self._asked_position = -1

    def _assign_positions(self) -> list[Effect]:
        """Set how many messages must be on disk before each pending ``fsync`` call may return.

        Also fail a call if the local tree was replaced with the leader's while it waited, since its
        changes may be lost. Return the EIO replies for those calls.
        """
        chain = self._chain
        lost = []
        for ticket, waiter in self._waiters.items():
            if waiter.replacements != chain.replacements:
                lost.append(ticket)
            elif waiter.era != chain.era:
                # A new call waits for all messages applied so far. A synchronisation restarts the
                # message count, so a call that is still pending then gets a new position too.
                waiter.era = chain.era
                waiter.position = chain.position
                waiter.probe = None
        if lost:
            log.warning(
                "failing fsync with EIO: during the call, this node's /etc/pve was replaced with "
                "another node's copy, so the caller's changes may be lost",
                callers=len(lost),
            )
        return self._answer(lost, -EIO)

    def _set_members(self, members: tuple[Member, ...]) -> None:
        self._members = frozenset(members) if self._me in members else frozenset()
        self._note_present()
        self._asks = {member: point for member, point in self._asks.items() if member in members}
        self._warned_about &= self._members
        self._late &= {member.node_id for member in self._members}
        self.ping.keep(self._members)

    def _note_present(self) -> None:
        here = frozenset(member.node_id for member in self._members)
        # A node whose disk fails leaves the tree group, but stays in the fsync group. It must not
        # count as present, or ``fsync`` would wait for it.
        in_tree = self._tree_nodes()
        is_member = self._me is not None and self._me.node_id in in_tree
        self._guarantees.present = here & in_tree if is_member else here

    def _receive(self, sender: Member, data: bytes) -> None:
        try:
            message = decode(data)
        except ProtocolError as error:
            self._warn_invalid(sender, error)
            return
        if message.type in (FsyncMessageType.CALL, FsyncMessageType.HERE):
            self.ping.receive(sender, self._me, message)
        elif sender == self._me:
            return
        elif message.type is FsyncMessageType.ASK:
            self._asks[sender] = message.point
        else:
            self._reports[sender.node_id] = message.point
            self._late.discard(sender.node_id)

    def _warn_invalid(self, sender: Member, error: ProtocolError) -> None:
        """Log a warning about an invalid message, but only for the first one from each member."""
        if sender not in self._warned_about:
            self._warned_about.add(sender)
            is_newer = isinstance(error, NewerProtocolError)
            log.warning(
                "ignoring an fsync message that uses a newer protocol version"
                if is_newer
                else "ignoring an invalid fsync message",
                sender=f"node {sender.node_id}, pid {sender.pid}",
                error=str(error),
            )

    def _accept_reports(self) -> None:
        """Record how far each node has synced to disk, according to its last DURABLE message.

        A message only counts if its digest matches this node's running hash of the applied
        messages, which proves that the sender has applied the same changes.
        """
        for node_id, point in self._reports.items():
            if self._chain.holds(point):
                known = self._position_of.get(node_id, -1)
                self._position_of[node_id] = max(known, point.position)
        if self._me is not None and self._durable_position >= 0:
            self._position_of[self._me.node_id] = self._durable_position

    def _answer_majority(self) -> list[Effect]:
        agreed = self._guarantees.votes.majority_position(self._position_of)
        done = [
            ticket
            for ticket, waiter in self._waiters.items()
            if waiter.position is not None and waiter.position <= agreed
        ]
        return self._answer(done, 0)

    def _answer_local(self) -> list[Effect]:
        """Answer the ``fsync`` calls whose local disk sync is done, if no majority is required."""
        if self._guarantees.now is not Guarantee.THIS_NODE:
            return []
        return self._answer(
            [ticket for ticket, each in self._waiters.items() if each.is_on_disk], 0
        )

    def _answer_late(self) -> list[Effect]:
        """Answer the calls whose changes a majority has received, but has not stored in time."""
        guarantees = self._guarantees
        done = []
        for ticket, waiter in self._waiters.items():
            if waiter.probe is None or waiter.position is None or not guarantees.is_quorate:
                continue
            holders = self.ping.nodes_answering(waiter.probe) & guarantees.present
            if not guarantees.votes.are_majority(holders):
                continue
            if not self.has_late_disks:
                log.warning(
                    "fsync only covers this node's disk: other nodes have the changes, but their "
                    "disks are late. Run pmxcfs-ctl explain there",
                    waits_for=self.missing_nodes(ticket),
                )
            for node_id in guarantees.present:
                is_own = self._me is not None and node_id == self._me.node_id
                if not is_own and self._position_of.get(node_id, -1) < waiter.position:
                    self._late.add(node_id)
            done.append(ticket)
        self.late_results += len(done)
        return self._answer(done, 0)

    def _send_probe(self) -> list[Effect]:
        """Ping the members for the calls that accept late disks, and again with each ASK."""
        waiters = [each for each in self._waiters.values() if each.accepts_late]
        is_due = any(each.probe is None or self._is_ask_due for each in waiters)
        if not is_due or self._me is None or self._me not in self._members:
            return []
        number, call = self.ping.probe(self._me)
        for waiter in waiters:
            waiter.probe = waiter.probe or number
        return [Multicast(call)]

    def _answer(self, tickets: list[Ticket], result: int) -> list[Effect]:
        for ticket in tickets:
            del self._waiters[ticket]
        return [Answer(ticket, result) for ticket in tickets]

    def _send_durable(self) -> list[Effect]:
        """Confirm to members waiting in ``fsync`` that their changes are on this node's disk.

        If the changes are not on disk yet, request a disk sync first.
        """
        due = {member: point for member, point in self._asks.items() if self._chain.holds(point)}
        wanted = [point.position for point in due.values()]
        # A synchronisation resets the durable position. So a local call whose disk sync is already
        # done can need another one, before this node counts towards its majority.
        for waiter in self._waiters.values():
            if waiter.is_on_disk and waiter.position is not None:
                wanted.append(waiter.position)
        effects: list[Effect] = []
        if any(position > self._durable_position for position in wanted):
            effects.append(SyncDisk())
        own = self._chain.point_at(self._durable_position)
        answered = [
            member for member, point in due.items() if point.position <= self._durable_position
        ]
        if own is not None and answered:
            effects.append(Multicast(Message(FsyncMessageType.DURABLE, own).encode()))
            for member in answered:
                del self._asks[member]
        return effects

    def _send_ask(self) -> list[Effect]:
        """Ask the other members to sync their disks (ASK) if local ``fsync`` calls are waiting.

        An unanswered request is repeated periodically.
        """
        positions = [each.position for each in self._waiters.values() if each.position is not None]
        if not positions or self._me not in self._members:
            return []
        is_open = min(positions) <= self._asked_position
        if is_open and not self._is_ask_due:
            return []
        # A retry repeats the chain position of the original request. If each retry asked for a
        # newer position, a slow member could never answer any of them.
        again = self._chain.point_at(self._asked_position) if is_open else None
        point = again or self._chain.point
        self._asked_position = point.position
        self._asked_ago_s = 0.0
        self._is_ask_due = False
        return [Multicast(Message(FsyncMessageType.ASK, point).encode())]
