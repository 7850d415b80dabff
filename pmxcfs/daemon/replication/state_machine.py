"""The replication protocol of one group, as a state machine: events in, effects out.

It orders messages and brings all members up to date. It is independent of the replicated state (see
``Application``), of corosync and of clocks.

A small adapter module for each group connects it to its state. So the protocol can be tested
without a tree, and the status group uses the same state machine.

Source: docs/formats.md, "Modes" and "Synchronisation".
"""

from enum import Enum
from typing import Final

from pmxcfs.core.errors import ProtocolError, StorageError
from pmxcfs.core.ids import Member, value
from pmxcfs.core.storage.effects import Effect
from pmxcfs.daemon.replication import wire
from pmxcfs.daemon.replication.core import Core, GroupMembers, MessageChain, Mode
from pmxcfs.daemon.replication.events import (
    Application,
    ConfigurationChange,
    Connected,
    Delivered,
    Disconnected,
    GroupEvent,
    LeaveGroup,
    SendFailed,
)
from pmxcfs.daemon.replication.sync import DeliveryQueue, HeldMessage, Synchronisation, Verification
from pmxcfs.daemon.replication.wire import MessageType


class WaitKind(Enum):
    """What this member is waiting for; the value is the log message."""

    MEMBERSHIP = "corosync has not yet confirmed that this node has joined the process group"
    DEPARTURE = "corosync has not yet confirmed that this node has left the process group"
    RETURN = "this node has left the process group, and has not yet been able to rejoin it"
    START = "the member with the lowest node id has not yet started the synchronisation"
    STATES = "some members have not yet sent their state for the synchronisation"
    UPDATES = "the leader has not finished sending its updates"
    BACKLOG = "this daemon cannot keep up with the changes of the other nodes"
    OWN_MESSAGE = (
        "corosync has not delivered a message sent by this node: leaving and rejoining the process "
        "group"
    )


@value(frozen=True, slots=True)
class Wait:
    """Describes what this member is blocked on.

    If a later ``Wait`` equals an earlier one, the member has made no progress in between.

    Attributes:
        members: the members from which a message is awaited; empty if this member is waiting for
            corosync instead.
        steps: a number that changes with any progress. For the kind ``OWN_MESSAGE``, it is the
            awaited message's sequence number. For all others, it counts protocol events.
    """

    kind: WaitKind
    members: tuple[Member, ...] = ()
    steps: int = 0


VERSIONS_AHEAD_MAX: Final = 8
"""A message whose protocol version is up to this far ahead is from a newer daemon, and makes this
member leave the group permanently. A higher version is treated as a corrupt message, since there
has been only one new version in many years.
"""


class Machine:
    """The replication state machine of one group member.

    Every step returns the effects to be performed, in order. After a LeaveGroup effect, the driver
    must pass Disconnected once this node has left, and Connected before rejoining.

    A ProtocolError in a step sets the mode to LEAVE, a StorageError to ERROR. Effects from before
    the error are still returned.

    Attributes:
        core: the protocol state, exposed for fast reads. Only this package changes it.
    """

    def __init__(
        self,
        application: Application,
        *,
        protocol_version: int,
        domain: str,
        chain: MessageChain | None = None,
    ) -> None:
        self.core = core = Core(application, protocol_version, domain, chain or MessageChain())
        self._queue = DeliveryQueue(core)
        self._synchronisation = Synchronisation(core, self._queue)
        self._verification = Verification(core)

    @property
    def mode(self) -> Mode:
        """This member's synchronisation state in the group."""
        return self.core.mode

    @property
    def may_send(self) -> bool:
        """Whether new messages may be sent: this node is in sync, and no resend is in flight."""
        return self.core.mode is Mode.SYNCED and not self.core.repeated

    @property
    def waits_for(self) -> Wait | None:
        """What this member is waiting for; None if nothing, or if it has left permanently."""
        core = self.core
        members = self.core.members
        match core.mode:
            case Mode.START:
                return Wait(WaitKind.MEMBERSHIP, steps=core.steps)
            case Mode.LEAVE:
                kind = WaitKind.RETURN if core.me is None else WaitKind.DEPARTURE
                return Wait(kind, steps=core.steps)
            case Mode.START_SYNC:
                if members.has_begun:
                    return Wait(WaitKind.STATES, tuple(sorted(members.awaiting)), core.steps)
                starters = [each for each in members.all if each.node_id == members.coordinator_id]
                return Wait(WaitKind.START, tuple(sorted(starters)), core.steps)
            case Mode.UPDATE:
                return Wait(WaitKind.UPDATES, (core.leader,) if core.leader else (), core.steps)
            case Mode.SYNCED:
                oldest = core.callers.oldest
                return None if oldest is None else Wait(WaitKind.OWN_MESSAGE, steps=oldest)
            case _:
                return None

    def may_apply(self, event: GroupEvent) -> bool:
        """Whether processing ``event`` could apply an application message to the replicated data.

        That can be the delivered message itself, or one that was queued during a synchronisation.
        """
        match event:
            case Delivered(_, data) if wire.is_normal(data):
                return self.mode is Mode.SYNCED
            case Delivered() | ConfigurationChange():
                return self._queue.has_messages and not self.mode.is_error
            case _:
                return False

    def step(self, event: GroupEvent, now_s: int) -> list[Effect]:
        """Process a corosync event from the process group, and return the I/O commands."""
        if isinstance(event, Delivered):
            return self.on_message(event.sender, event.data, now_s)
        try:
            match event:
                case ConfigurationChange():
                    self._reconfigure(event, now_s)
                case SendFailed(data):
                    self._send_failed(data)
                case Connected(me):
                    self._connect(me)
                case Disconnected():
                    self._disconnect()
        except (ProtocolError, StorageError) as error:
            self._leave_on_error(error)
        return self._take_effects()

    def on_message(self, sender: Member, data: bytes, now_s: int) -> list[Effect]:
        """Process a message that corosync has delivered, which may be this node's own."""
        core = self.core
        if core.me is None or core.mode >= Mode.LEAVE:
            return []
        if not core.members.all:
            core.abandon(Mode.LEAVE, "received a message before the first membership change")
            return self._take_effects()
        try:
            kind, subtype, version, time_s, count = wire.header_of(data)
            if version != core.protocol_version:
                self._receive_other_version(sender, version)
            elif kind != MessageType.NORMAL or count < 0:  # -1: too short for any header
                extension = wire.extension_payload(data) if kind > MessageType.VERIFY else None
                if extension is None:
                    self._receive_control(sender, data, now_s)
                else:
                    core.effects += core.application.on_extension(sender, kind, extension, subtype)
            else:
                if core.repeated and sender == core.me:
                    core.repeated.discard(count)
                if core.mode is Mode.SYNCED:
                    core.apply(sender, count, subtype, time_s, data, now_s)
                else:
                    self._queue.hold(HeldMessage(sender, count, subtype, time_s, data))
        except (ProtocolError, StorageError) as error:
            self._leave_on_error(error)
        effects, core.effects = core.effects, []
        return effects

    def request_verify(self, now_s: int) -> list[Effect]:
        """Make all members compare their checksums, if this node has the lowest id in the group."""
        if self.mode is Mode.SYNCED and self.core.is_coordinator:
            self._verification.request(now_s)
        return self._take_effects()

    def fail(self) -> list[Effect]:
        """Leave the group permanently, because the local database has failed."""
        self.core.abandon(Mode.ERROR, "the local database failed")
        return self._take_effects()

    def leave(self, reason: str) -> list[Effect]:
        """Leave the group; rejoining requires a full synchronisation.

        Pending local operations fail with EIO, since they may have taken effect on other nodes.
        """
        self.core.abandon(Mode.LEAVE, reason)
        return self._take_effects()

    def _connect(self, me: Member) -> None:
        """Reset the state for a new corosync connection as ``me``, and enter the mode START.

        After a fatal error (mode VERSION_ERROR or ERROR), this process must stay out of the group.
        So the mode is kept, and a ``LeaveGroup`` effect is emitted.
        """
        self._reset(me)
        self.core.steps += 1
        if self.mode.is_final:
            self.core.effects.append(LeaveGroup(permanently=True))
        else:
            self.core.mode = Mode.START

    def _disconnect(self) -> None:
        """Reset the state after a disconnection, and return to START unless in an error mode."""
        self._reset(None)
        if not self.mode.is_error:
            self.core.mode = Mode.START

    def _reconfigure(self, change: ConfigurationChange, now_s: int) -> None:
        core = self.core
        self._verification.cancel()
        self._queue.drop_after_updates()
        if core.me is None:
            return
        core.chain.end()
        core.open_epoch(core.me, now_s)
        core.steps += 1
        if core.mode.is_error:
            return
        core.application.drop_sync()
        if not core.members.all <= set(change.members):
            self._queue.mark_own_uncertain()
        core.members = GroupMembers(change.members)
        if core.me in core.members.all:
            self._synchronisation.begin(change, now_s)
            core.perform(core.application.on_members(core.members.all, now_s), now_s)
        elif core.mode is not Mode.START:  # in START, it is a late report of an earlier leave
            raise ProtocolError("corosync no longer lists this process as a member of the group")

    def _receive_other_version(self, sender: Member, version: int) -> None:
        core = self.core
        if version > core.protocol_version + VERSIONS_AHEAD_MAX:
            raise ProtocolError(f"{sender} sent an invalid protocol version: {version}")
        if version > core.protocol_version:
            core.abandon(Mode.VERSION_ERROR, f"{sender} uses a newer protocol version")
        else:
            core.log.warning("dropped a message with an older protocol version", sender=sender)

    def _receive_control(self, sender: Member, data: bytes, now_s: int) -> None:
        """Dispatch a control message (any type but NORMAL) by its type and the current mode."""
        core = self.core
        synchronisation = self._synchronisation
        verification = self._verification
        header, payload = wire.decode_state(data)
        if header.type != MessageType.SYNC_START and header.epoch != core.epoch:
            core.log.debug(
                "dropped a control message that does not belong to the current synchronisation",
                type=header.type,
            )
            return
        core.steps += 1
        match core.mode, header.type:
            case Mode.START_SYNC, MessageType.SYNC_START:
                synchronisation.answer_sync_start(sender, header.epoch, now_s)
            case Mode.START_SYNC, MessageType.STATE:
                synchronisation.gather_state(sender, payload, now_s)
            case Mode.UPDATE, MessageType.UPDATE:
                core.application.collect_update(payload)
            case Mode.UPDATE, MessageType.UPDATE_COMPLETE:
                synchronisation.commit(now_s)
            case Mode.SYNCED, MessageType.UPDATE:
                pass  # an update for another member; these are too frequent to log
            case Mode.SYNCED, MessageType.UPDATE_COMPLETE:
                synchronisation.finish(now_s)
            case Mode.SYNCED, MessageType.VERIFY_REQUEST:
                verification.compute_checksum(sender, header.epoch, payload, now_s)
            case Mode.SYNCED, MessageType.VERIFY:
                verification.compare_checksum(sender, header.epoch, payload)
            case Mode.SYNCED, MessageType.SYNC_START:
                # corosync can fail to report that a node was away, if its own synchronisation is
                # interrupted. So we leave and rejoin. A SYNC_START of our own is merely late: the
                # other members left before it was delivered.
                if sender in core.members.all and sender != core.me:
                    raise ProtocolError(
                        f"{sender} started a synchronisation, but corosync reported no membership "
                        "change"
                    )
            case (Mode.SYNCED, _) | (
                Mode.START_SYNC | Mode.UPDATE,
                MessageType.VERIFY_REQUEST | MessageType.VERIFY,
            ):
                core.log.debug(
                    "ignored a control message that does not apply in the current synchronisation "
                    "state",
                    type=header.type,
                    mode=core.mode.name,
                )
            case _:
                raise ProtocolError(
                    f"{sender} sent an unexpected message type {header.type} in mode "
                    f"{core.mode.name}"
                )

    def _send_failed(self, data: bytes) -> None:
        """Handle a message that could not be sent.

        For an application message, the local caller gets EBUSY. If it was a retransmission, this
        node leaves the group instead.

        For a control message, this node normally leaves the group. But a failed VERIFY_REQUEST only
        cancels the checksum verification. The failure is only logged for UPDATE, for ECHO, for
        WAITING unless states are being exchanged, and for messages of an earlier synchronisation.
        """
        core = self.core
        if core.me is None or core.mode.is_error:
            return
        kind, subtype, _, _, count = wire.header_of(data)
        if kind != MessageType.NORMAL:
            self._control_send_failed(data)
            return
        core.log.warning("a message could not be sent to the group", subtype=subtype)
        if count in core.repeated:
            raise ProtocolError("a message could not be retransmitted")
        core.effects += core.callers.fail(count)

    def _control_send_failed(self, data: bytes) -> None:
        header, _ = wire.decode_state(data)
        self.core.log.warning("a message could not be sent to the group", type=header.type)
        # Without LINEAGE or WAITING, the other members would misread this node's STATE. Outside a
        # synchronisation, sending WAITING only fails if corosync is gone or stuck, and leaving the
        # group would then delay the reconnection.
        precedes_state = header.type == MessageType.LINEAGE or (
            header.type == MessageType.WAITING and self.mode is Mode.START_SYNC
        )
        if header.epoch != self.core.epoch and not precedes_state:
            return  # another extension message, or a message of a superseded synchronisation
        if header.type == MessageType.VERIFY_REQUEST:
            self._verification.cancel()
        elif header.type != MessageType.UPDATE:
            raise ProtocolError(f"a protocol message of type {header.type} could not be sent")

    def _reset(self, me: Member | None) -> None:
        """Clear all per-connection state, and fail all waiting callers."""
        core = self.core
        core.effects += core.callers.fail_all()
        core.me, core.members, core.epoch = me, GroupMembers(()), None
        core.chain.end()
        core.repeated.clear()
        core.application.drop_sync()
        self._queue.clear()

    def _take_effects(self) -> list[Effect]:
        effects, self.core.effects = self.core.effects, []
        return effects

    def _leave_on_error(self, error: Exception) -> None:
        is_ours = isinstance(error, StorageError)
        self.core.abandon(Mode.ERROR if is_ours else Mode.LEAVE, str(error))
