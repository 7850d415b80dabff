"""The replication protocol of one group, as a state machine: events in, effects out.

It orders messages, and brings all members up to date. It does not know what it replicates (see
``Application``), nor corosync, nor the time.

Source: docs/protocol/replication.md, "Modes" and "Synchronisation".
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from pmxcfs.errors import ProtocolError, StorageError
from pmxcfs.ids import Member, value
from pmxcfs.replication import wire
from pmxcfs.replication.core import Core, GroupMembers, MessageChain, Mode
from pmxcfs.replication.events import (
    Application,
    ConfigurationChange,
    Connected,
    Delivered,
    Disconnected,
    Effect,
    GroupEvent,
    LeaveGroup,
    SendFailed,
)
from pmxcfs.replication.sync import Deliveries, HeldMessage, Synchronisation, Verification
from pmxcfs.replication.wire import MessageType, StateHeader


class Action(Enum):
    """What to do with a message."""

    APPLY = auto()
    HOLD = auto()
    HOLD_OR_FOLLOW = auto()
    """Apply it right after the updates if its sender is in sync, else hold it longer."""
    ANSWER_SYNC_START = auto()
    GATHER_STATE = auto()
    COLLECT_UPDATE = auto()
    COMMIT = auto()
    RELEASE = auto()
    """All members agree now: deliver the messages that were held back."""
    TAKE_CHECKSUM = auto()
    COMPARE_CHECKSUM = auto()
    IGNORE = auto()
    LEAVE = auto()
    REJOIN = auto()
    """Members synchronise, and corosync has reported no change to us: leave, and join again.

    Corosync can omit the report on a node that was away, if its own synchronisation is interrupted.
    """


_TABLE: Final[dict[Mode, dict[int, Action]]] = {
    Mode.START: {
        MessageType.NORMAL: Action.HOLD,
    },
    Mode.START_SYNC: {
        MessageType.NORMAL: Action.HOLD,
        MessageType.SYNC_START: Action.ANSWER_SYNC_START,
        MessageType.STATE: Action.GATHER_STATE,
        MessageType.VERIFY_REQUEST: Action.IGNORE,
        MessageType.VERIFY: Action.IGNORE,
    },
    Mode.UPDATE: {
        MessageType.NORMAL: Action.HOLD_OR_FOLLOW,
        MessageType.UPDATE: Action.COLLECT_UPDATE,
        MessageType.UPDATE_COMPLETE: Action.COMMIT,
        MessageType.VERIFY_REQUEST: Action.IGNORE,
        MessageType.VERIFY: Action.IGNORE,
    },
    Mode.SYNCED: {
        MessageType.NORMAL: Action.APPLY,
        MessageType.SYNC_START: Action.REJOIN,
        MessageType.UPDATE_COMPLETE: Action.RELEASE,
        MessageType.VERIFY_REQUEST: Action.TAKE_CHECKSUM,
        MessageType.VERIFY: Action.COMPARE_CHECKSUM,
    },
}

_OTHERWISE: Final[dict[Mode, Action]] = {
    Mode.START: Action.LEAVE,
    Mode.START_SYNC: Action.LEAVE,
    Mode.UPDATE: Action.LEAVE,
    Mode.SYNCED: Action.IGNORE,
}


def action_for(mode: Mode, message_type: int) -> Action:
    """Return what to do with a message of any type. ``mode`` must not be an error mode."""
    step = _TABLE[mode].get(message_type)
    return _OTHERWISE[mode] if step is None else step


class WaitKind(Enum):
    """What is missing; the value is the log message."""

    MEMBERSHIP = "not a member of the group yet: corosync has not confirmed it"
    DEPARTURE = "still in the group that we are leaving: corosync has not confirmed it"
    RETURN = "left the group: we rejoin it when the database can be used"
    START = "nobody has started the synchronisation"
    STATES = "members have not sent their state"
    UPDATES = "the source has not finished its updates"
    OWN_MESSAGE = "our own message has not come back: leaving the group to rejoin it"


@value(frozen=True, slots=True)
class Wait:
    """What this member waits for. Equal waits mean that there was no progress in between.

    Attributes:
        members: those whose message is missing; none if corosync has to act.
        steps: how many events of the protocol were processed, or which message of ours is missing.
    """

    kind: WaitKind
    members: tuple[Member, ...] = ()
    steps: int = 0


def wait_of(core: Core) -> Wait | None:
    """Return what this member waits for; None if it is not waiting, or has left for good."""
    match core.mode:
        case Mode.START:
            return Wait(WaitKind.MEMBERSHIP, steps=core.steps)
        case Mode.LEAVE:
            kind = WaitKind.RETURN if core.me is None else WaitKind.DEPARTURE
            return Wait(kind, steps=core.steps)
        case Mode.START_SYNC:
            return _wait_for_states(core)
        case Mode.UPDATE:
            return Wait(WaitKind.UPDATES, (core.source,) if core.source else (), core.steps)
        case Mode.SYNCED:
            oldest = core.callers.oldest
            return None if oldest is None else Wait(WaitKind.OWN_MESSAGE, steps=oldest)
        case _:
            return None


def _wait_for_states(core: Core) -> Wait:
    if core.members.has_begun:
        return Wait(WaitKind.STATES, tuple(sorted(core.members.awaiting)), core.steps)
    lowest = core.members.coordinator_id
    starters = [member for member in core.members.all if member.node_id == lowest]
    return Wait(WaitKind.START, tuple(sorted(starters)), core.steps)


VERSIONS_AHEAD_MAX: Final = 8
"""Up to so many versions ahead, a message is of a newer protocol, and we leave for good. A higher
version is noise, since there has been one new version in many years."""


class Machine:
    """The protocol machine of one member.

    Every step returns the effects to be performed, in order. After a LeaveGroup effect whoever
    drives the machine calls ``disconnect`` once we have left, and ``connect`` before joining again.

    A ProtocolError in a step sets the mode to LEAVE, a StorageError to ERROR. Effects from before
    the error are still returned.

    Attributes:
        core: the state, for callers that read it often. Only this package changes it.
    """

    def __init__(
        self,
        application: Application,
        *,
        protocol_version: int,
        domain: str,
        chain: MessageChain | None = None,
    ) -> None:
        core = Core(application, protocol_version, domain, chain or MessageChain())
        self.core = self._core = core
        self._deliveries = deliveries = Deliveries(core)
        self._synchronisation = synchronisation = Synchronisation(core, deliveries)
        self._verification = verification = Verification(core)
        self._state_steps: dict[Action, Callable[[Member, StateHeader, bytes, int], None]] = {
            Action.ANSWER_SYNC_START: synchronisation.answer_sync_start,
            Action.GATHER_STATE: synchronisation.gather_state,
            Action.COLLECT_UPDATE: synchronisation.collect_update,
            Action.COMMIT: synchronisation.commit,
            Action.RELEASE: synchronisation.release,
            Action.TAKE_CHECKSUM: verification.take_checksum,
            Action.COMPARE_CHECKSUM: verification.compare_checksum,
            Action.LEAVE: self._refuse,
            Action.REJOIN: self._rejoin,
        }

    @property
    def mode(self) -> Mode:
        """The state of the synchronisation."""
        return self._core.mode

    @property
    def may_send(self) -> bool:
        """Whether new messages may be sent: in sync, and without overtaking repeated ones."""
        return self._core.mode is Mode.SYNCED and not self._core.outgoing.repeated

    @property
    def me(self) -> Member | None:
        """This member; None while not connected."""
        return self._core.me

    @property
    def members(self) -> frozenset[Member]:
        """The members according to the last configuration change."""
        return self._core.members.all

    @property
    def awaiting(self) -> frozenset[Member]:
        """The members whose state is missing in the current synchronisation."""
        is_waiting = self.mode is Mode.START_SYNC
        return self._core.members.awaiting if is_waiting else frozenset()

    @property
    def waits_for(self) -> Wait | None:
        """What blocks normal work or a local caller; None if nothing does."""
        return wait_of(self._core)

    def may_apply(self, event: GroupEvent) -> bool:
        """Whether this event could make the application apply a message."""
        match event:
            case Delivered(_, data) if wire.is_normal(data):
                return self.mode is Mode.SYNCED
            case Delivered() | ConfigurationChange():
                return self._deliveries.holds_any and not self.mode.is_error
            case _:
                return False

    def step(self, event: GroupEvent, now_s: int) -> list[Effect]:
        """Process an event of the group."""
        match event:
            case Delivered(sender, data):
                return self.on_message(sender, data, now_s)
            case ConfigurationChange():
                return self.on_configuration(event, now_s)
            case SendFailed(data):
                return self.on_send_failed(data)
            case Connected(me):
                return self.connect(me)
            case Disconnected():
                return self.disconnect()

    def connect(self, me: Member) -> list[Effect]:
        """Start anew, before joining the group as ``me``. VERSION_ERROR and ERROR stay."""
        self._reset(me)
        self._core.steps += 1
        if self.mode.is_final:
            self._core.effects.append(LeaveGroup(for_good=True))
        else:
            self._core.mode = Mode.START
        return self._take_effects()

    def disconnect(self) -> list[Effect]:
        """Note that no messages are delivered until ``connect``. An error mode stays."""
        self._reset(None)
        if not self.mode.is_error:
            self._core.mode = Mode.START
        return self._take_effects()

    def on_configuration(self, change: ConfigurationChange, now_s: int) -> list[Effect]:
        """Process new members, and synchronise with them."""
        try:
            self._reconfigure(change, now_s)
        except (ProtocolError, StorageError) as error:
            self._give_up(error)
        return self._take_effects()

    def on_message(self, sender: Member, data: bytes, now_s: int) -> list[Effect]:
        """Process a message at its place in the total order, even one of our own."""
        core = self._core
        if core.me is None or core.mode >= Mode.LEAVE:
            return []
        if not core.members.table:
            core.abandon(Mode.LEAVE, "a message before any configuration change")
            return self._take_effects()
        try:
            kind, subtype, version, time_s, count = wire.header_of(data)
            if version != core.protocol_version:
                self._receive_other_version(sender, version)
            elif kind != MessageType.NORMAL or count < 0:  # -1: too short for any header
                remark = wire.remark_in(data) if kind > MessageType.VERIFY else None
                if remark is None:
                    self._receive_state(sender, data, now_s)
                else:
                    core.effects += core.application.hear_remark(sender, kind, remark)
            else:
                if core.outgoing.repeated and sender == core.me:
                    core.outgoing.repeated.discard(count)
                step = _TABLE[core.mode][MessageType.NORMAL]
                if step is Action.APPLY:
                    self._deliveries.apply(sender, count, subtype, time_s, data, now_s)
                else:
                    message = HeldMessage(sender, count, subtype, time_s, data)
                    if step is Action.HOLD_OR_FOLLOW:
                        self._deliveries.hold_or_follow(message)
                    else:
                        self._deliveries.hold(message)
        except (ProtocolError, StorageError) as error:
            self._give_up(error)
        effects, core.effects = core.effects, []
        return effects

    def on_send_failed(self, data: bytes) -> list[Effect]:
        """Note that a message was not sent, and will not be delivered."""
        try:
            self._send_failed(data)
        except (ProtocolError, StorageError) as error:
            self._give_up(error)
        return self._take_effects()

    def request_verify(self, now_s: int) -> list[Effect]:
        """Make all members compare their checksums, if this node is the coordinator."""
        if self.mode is Mode.SYNCED and self._core.is_coordinator:
            self._verification.request(now_s)
        return self._take_effects()

    def fail(self) -> list[Effect]:
        """Leave the group for good, because our database has failed."""
        self._core.abandon(Mode.ERROR, "our database failed")
        return self._take_effects()

    def leave(self, reason: str = "asked to leave") -> list[Effect]:
        """Leave the group; rejoining requires a full synchronisation."""
        self._core.abandon(Mode.LEAVE, reason)
        return self._take_effects()

    def _reconfigure(self, change: ConfigurationChange, now_s: int) -> None:
        core = self._core
        self._verification.cancel()
        self._deliveries.drop_following()
        if core.me is None:
            return
        core.chain.end()
        core.outgoing.open_epoch(core.me, now_s)
        core.steps += 1
        if core.mode.is_error:
            return
        core.application.drop_sync()
        if not core.members.all <= set(change.members):
            self._deliveries.mark_own_uncertain()
        core.members = GroupMembers(change.members)
        if core.me in core.members:
            self._synchronisation.begin(change, now_s)
            core.perform(core.application.on_members(core.members.all, now_s), now_s)
        elif core.mode is not Mode.START:  # in START it is late news of having left before
            raise ProtocolError("the group's configuration does not list us")

    def _receive_other_version(self, sender: Member, version: int) -> None:
        core = self._core
        if version > core.protocol_version + VERSIONS_AHEAD_MAX:
            raise ProtocolError(f"{sender} sent an invalid protocol version: {version}")
        if version > core.protocol_version:
            core.abandon(Mode.VERSION_ERROR, f"{sender} speaks a newer protocol")
        else:
            core.log.warning("dropped a message in an older protocol", sender=sender)

    def _receive_state(self, sender: Member, data: bytes, now_s: int) -> None:
        header, payload = wire.decode_state(data)
        if header.type != MessageType.SYNC_START and header.epoch != self._core.outgoing.epoch:
            self._core.log.debug("dropped a message of another epoch", type=header.type)
            return
        step = action_for(self.mode, header.type)
        self._core.steps += 1
        if step is Action.IGNORE:
            self._ignore(header)
        else:
            self._state_steps[step](sender, header, payload, now_s)

    def _ignore(self, header: StateHeader) -> None:
        # All updates come to all members, a message for each entry that only one of them may lack.
        if header.type != MessageType.UPDATE:
            self._core.log.debug("ignored a message", type=header.type, mode=self.mode.name)

    def _rejoin(self, sender: Member, header: StateHeader, payload: bytes, now_s: int) -> None:
        if sender in self._core.members:
            raise ProtocolError(
                f"{sender} synchronises, but corosync has reported no change of members"
            )

    def _refuse(self, sender: Member, header: StateHeader, payload: bytes, now_s: int) -> None:
        raise ProtocolError(f"{sender} sent type {header.type} in mode {self.mode.name}")

    def _send_failed(self, data: bytes) -> None:
        if self.me is None or self.mode.is_error:
            return
        if wire.decode_base(data).type == MessageType.NORMAL:
            self._normal_failed(data)
        else:
            self._state_failed(data)

    def _normal_failed(self, data: bytes) -> None:
        header, _ = wire.decode_normal(data)
        self._core.log.warning("a message could not be sent", subtype=header.subtype)
        if header.count in self._core.outgoing.repeated:
            raise ProtocolError("a message could not be sent again")
        self._core.effects += self._core.callers.fail(header.count)

    def _state_failed(self, data: bytes) -> None:
        header, _ = wire.decode_state(data)
        self._core.log.warning("a message could not be sent", type=header.type)
        if header.epoch != self._core.outgoing.epoch and header.type != MessageType.LINEAGE:
            return  # an ECHO, or a newer configuration change has begun all anew
        if header.type == MessageType.VERIFY_REQUEST:
            self._verification.cancel()
        elif header.type != MessageType.UPDATE:
            raise ProtocolError(f"our message of type {header.type} could not be sent")

    def _reset(self, me: Member | None) -> None:
        self._core.reset()
        self._deliveries.clear()
        self._core.me = me

    def _take_effects(self) -> list[Effect]:
        effects, self._core.effects = self._core.effects, []
        return effects

    def _give_up(self, error: Exception) -> None:
        is_ours = isinstance(error, StorageError)
        self._core.abandon(Mode.ERROR if is_ours else Mode.LEAVE, str(error))
