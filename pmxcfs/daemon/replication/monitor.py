"""Monitors a process group: delays events until quorum is reported, and detects stalls.

Quorum notifications and messages come from two corosync services, and can race. A change that is
delivered before quorum is reported would be rejected, which forces a synchronisation of the whole
cluster. So events are queued, in order, until quorum is reported or a timeout expires. Nothing is
applied without quorum.

Members that leave cannot bring quorum. So if the last membership change only removed members, a
message that arrives without quorum is rejected at once, instead of being queued.

A group can list members that no longer exist. If a node's corosync joins the ring and dies at once,
its processes can stay in the group forever (corosync pull request 828). They never send their
state, so no synchronisation would finish. Such a stale member is detected because its node is
missing from the ring that the quorum service reports.

A node ignores such a member only from the *next* synchronisation on, after a configuration change
that all nodes see. So nodes that disagree about a member never get into sync with each other.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from pmxcfs.core.ids import Member, NodeId, value
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.effects import Effect
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.events import (
    ConfigurationChange,
    Connected,
    Delivered,
    Disconnected,
    GroupEvent,
    SendFailed,
)
from pmxcfs.daemon.replication.state_machine import Machine, Wait, WaitKind

STALL_S_MAX = 10.0
"""How long a step of a synchronisation may take before changes are refused. A step normally takes
milliseconds, or seconds with a large tree on a busy node. The limit is low because a program that
waits to create or remove an entry blocks all listings of that directory."""

OWN_MESSAGE_S_MAX = 30.0
"""The delivery timeout for this node's messages, unless corosync needs longer to form a ring."""

RING_SLACK_S = 15.0
"""The time allowed for corosync to deliver messages again after it has formed a new ring."""

REPEAT_S_MIN, REPEAT_S_MAX = 60.0, 3600.0
"""The bounds of the interval between repeated warnings of a stall, which doubles each time."""


@value(frozen=True, slots=True)
class CurrentWait:
    """What a group is waiting for, for status output: the reason, the members, the duration."""

    kind: WaitKind
    waits_for: tuple[str, ...]
    waited_s: float


@dataclass(slots=True)
class StallDetector:
    """Measures how long a group has been blocked on a message or event, and warns of a stall.

    Attributes:
        consequence: the text with which the warning tells users the effect of a stall, such as
            "changes are refused".
        is_stuck: whether the group has exceeded a timeout, and has not been back in sync since.
        own_message_s_max: the timeout for corosync to deliver a message sent by this node.
        names: the configured names of the nodes.
    """

    domain: str
    consequence: str
    is_stuck: bool = False
    own_message_s_max: float = OWN_MESSAGE_S_MAX
    names: Mapping[NodeId, str] = field(default_factory=dict)
    _wait: Wait | None = None
    _is_late: bool = False
    _waited_s: float = 0.0
    _stuck_s: float = 0.0
    _warn_at_s: float = 0.0

    def observe(self, wait: Wait | None, passed_s: float) -> bool:
        """Add ``passed_s`` to the time the group has been blocked; return true on a timeout.

        ``wait`` describes what the group is waiting for, and is None if it is not blocked. The
        duration restarts when ``wait`` changes. The result is true only once per wait.
        """
        if wait != self._wait:
            self._wait = wait
            self._is_late = False
            self._waited_s = self._warn_at_s = 0.0
        self._waited_s += passed_s
        self._stuck_s += passed_s
        is_in_sync = wait is None or wait.kind is WaitKind.OWN_MESSAGE
        if self.is_stuck and not self._is_late and is_in_sync:
            get_logger(self.domain).info("the group works again", waited_s=round(self._stuck_s))
            self.is_stuck = False
        if wait is None or self._waited_s < (self.own_message_s_max if is_in_sync else STALL_S_MAX):
            return False
        if not self.is_stuck:
            self.is_stuck, self._stuck_s = True, self._waited_s
        if self._waited_s >= self._warn_at_s:
            self._warn(wait)
        was_late, self._is_late = self._is_late, True
        return not was_late

    def waited_s(self, wait: Wait) -> float:
        """Return for how many seconds the group has been blocked on ``wait``.

        The result is 0 if ``wait`` differs from the one last passed to ``observe``.
        """
        return self._waited_s if wait == self._wait else 0.0

    def culprits(self, wait: Wait) -> list[str]:
        """Return the names of whoever is blocking the group, for logs and status output.

        These are normally the members that have yet to send a message. The name is "corosync" if no
        member is awaited. It is "this node" if this node has left the group and not yet rejoined.
        """
        if wait.kind is WaitKind.RETURN:
            return ["this node"]
        return [
            f"{self.names.get(node_id) or 'an unnamed node'} (id {node_id}, pid {pid})"
            for node_id, pid in wait.members
        ] or ["corosync"]

    def _warn(self, wait: Wait) -> None:
        self._warn_at_s = self._waited_s + min(max(self._waited_s, REPEAT_S_MIN), REPEAT_S_MAX)
        get_logger(self.domain).warning(
            wait.kind.value,
            meanwhile=self.consequence,
            waits_for=self.culprits(wait),
            waited_s=round(self._waited_s),
        )


SILENCE_S_MAX = 15.0
"""How long a member may be silent, with its node missing from the ring, before it counts as stale.
A new member's node normally appears within milliseconds.
"""


class StaleMembers:
    """Detects stale members: dead processes that corosync still lists in the group.

    A member counts as stale if it has sent nothing, and its node stays absent from corosync's
    current membership (the ring).

    Attributes:
        ring: the nodes in the ring; empty while the quorum service is unavailable.
        silent_s: for each member that has sent nothing since the last membership change, for how
            many seconds its node has been missing from the ring.
        found: the members that count as stale.
    """

    def __init__(self, domain: str) -> None:
        self._log = get_logger(domain)
        self.ring: frozenset[NodeId] = frozenset()
        self.silent_s: dict[Member, float] = {}
        self.found: frozenset[Member] = frozenset()

    @property
    def has_suspects(self) -> bool:
        """Whether a member may be dead: it has sent nothing, and corosync cannot reach its node."""
        return any(member.node_id not in self.ring for member in self.silent_s)

    def receive(self, member: Member) -> bool:
        """Record that a member has sent a message; return whether it was presumed dead (stale)."""
        if member not in self.silent_s:
            return False  # every stale member is in silent_s
        del self.silent_s[member]
        was_stale = member in self.found
        self.found -= {member}
        return was_stale

    def live_members(self, members: Iterable[Member]) -> tuple[Member, ...]:
        """Return the members after a membership change, except for those presumed dead (stale)."""
        listed = frozenset(members)
        self.found &= listed
        self.silent_s = {
            member: waited_s for member, waited_s in self.silent_s.items() if member in listed
        }
        for member in (listed - self.found).difference(self.silent_s):
            self.silent_s[member] = 0.0
        return tuple(sorted(listed - self.found))

    def pass_time(self, passed_s: float, me: Member | None) -> None:
        """Advance the timers of silent members, and warn about those now presumed dead (stale).

        Nothing is done if corosync's list of reachable nodes (the ring) lacks even this node,
        because the list is then unreliable.
        """
        if me is None or me.node_id not in self.ring:
            return
        for member, waited_s in self.silent_s.items():
            is_absent = member.node_id not in self.ring
            self.silent_s[member] = waited_s + passed_s if is_absent else 0.0
        found = frozenset(
            member for member, waited_s in self.silent_s.items() if waited_s >= SILENCE_S_MAX
        )
        new = found - self.found
        self.found = self.found | found
        if new:
            self._log.warning(
                "ignoring stale members of the group (presumably dead processes): corosync still "
                "lists them, but cannot reach their nodes. Restart corosync on those nodes",
                members=[f"node {member.node_id}, pid {member.pid}" for member in sorted(new)],
                ring=sorted(self.ring),
            )


class LastChange:
    """Remembers a ``value`` and the time ``since_s`` of its last change (None until it is set)."""

    def __init__(self) -> None:
        self.since_s: int | None = None
        self.value: object = None

    def note(self, value: object, now_s: int) -> None:
        """Store ``value``. If it is not the same object as before, set ``since_s`` to ``now_s``."""
        if value is not self.value or self.since_s is None:
            self.value = value
            self.since_s = now_s


QUORUM_WAIT_S_MAX = 2.0
"""How long events are delayed until corosync reports quorum, which usually takes milliseconds.
Meanwhile, the other members wait for this node's STATE message."""


class QuorumDelay:
    """Queues a process group's events while corosync's quorum notification may be in transit."""

    def __init__(self) -> None:
        self.events: deque[GroupEvent] = deque()
        self._waited_s = 0.0
        self._has_clock = False
        self._is_over = False
        self._have_members_left = False

    def take(self, event: GroupEvent, *, needs_quorum: bool) -> bool:
        """Accept an incoming event: return true if it can be processed now, or else queue it.

        ``needs_quorum`` means that the event could apply a change, but quorum is still missing.
        Such an event is queued if quorum may yet be reported. Later events queue up behind it.
        """
        if isinstance(event, Connected | Disconnected):
            self.events.clear()  # the connection to which they belong is gone
            self._waited_s = 0.0
            self._is_over = False
            self._have_members_left = False
            return True
        if isinstance(event, ConfigurationChange):
            self._note_members(event)
        # Delay nothing before the first call of ``pass_time``: without a clock, the wait would
        # never time out.
        if (self._is_over and not self.events) or not self._has_clock:
            return True
        # After members have left, quorum is lost rather than late. If messages were queued then,
        # the network could recover before the timeout, and they would be applied although they were
        # delivered without quorum.
        if not self.events and (self._have_members_left or not needs_quorum):
            return True
        self.events.append(event)
        return False

    def _note_members(self, change: ConfigurationChange) -> None:
        if change.joined:
            self._have_members_left = False
            if not self.events:  # the new members may bring quorum, which is reported later
                self._waited_s = 0.0
                self._is_over = False
        elif change.left:
            self._have_members_left = True
            self._is_over |= bool(self.events)  # later events were delivered without them

    def pass_time(self, passed_s: float) -> None:
        """Advance the timer that limits how long queued events wait for quorum."""
        self._has_clock = True
        if self.events:
            self._waited_s += passed_s
            self._is_over |= self._waited_s >= QUORUM_WAIT_S_MAX

    def due(self, *, is_quorate: bool) -> Iterator[GroupEvent]:
        """Dequeue and yield the delayed events, if there is quorum or the wait for it is over."""
        if is_quorate:
            self._waited_s = 0.0
            self._is_over = False
        while self.events and (is_quorate or self._is_over):
            yield self.events.popleft()


SILENT_MEMBER_S_MAX = 23.0
"""A member that sends nothing for this long has probably missed this node's join.

systemd kills a daemon that hangs after 20 s. This node must still be in the group at that moment.
"""

_WAITS_FOR_MEMBERS = (WaitKind.START, WaitKind.STATES)
_GROUP_EVENTS = (Connected, Disconnected, ConfigurationChange, Delivered, SendFailed)


@value(frozen=True, slots=True)
class TimePassed:
    """Event: another ``passed_s`` seconds have passed in which this process was running.

    Time in which the process was suspended does not count. Otherwise a timeout could expire on
    resuming, before the process has read the messages that arrived meanwhile.
    """

    passed_s: float


@value(frozen=True, slots=True)
class RingChanged:
    """Event: the set of reachable nodes has changed; it is empty if the quorum service is down."""

    node_ids: frozenset[NodeId]


@value(frozen=True, slots=True)
class NodeListChanged:
    """Event: corosync's configuration has new node names or timeouts.

    ``ring_s`` is how many seconds corosync needs to remove a dead node from its membership.
    """

    names: Mapping[NodeId, str]
    ring_s: float = 0.0


MonitorEvent = TimePassed | RingChanged | NodeListChanged


class Monitor:
    """Passes a group's events to the state machine, and detects stalls.

    Events that arrive before corosync has reported quorum are delayed.

    Send the monitor regular ``TimePassed`` events: they drive its timeouts. No event is delayed
    before the first one.

    Args:
        handle: processes an event when it is due.
        consequence: the effect of a stall on users, as stated in the logged warning.

    Attributes:
        has_unread: tells whether messages are waiting to be read. No timeout advances then: what
            is awaited may be among them, and leaving would drop acknowledged changes.
    """

    def __init__(
        self,
        machine: Machine,
        handle: Callable[[GroupEvent, int], list[Effect]],
        *,
        domain: str,
        consequence: str,
    ) -> None:
        self._machine = machine
        self._handle = handle
        self._delay = QuorumDelay()
        self._stale = StaleMembers(domain)
        self._stalls = StallDetector(domain, consequence)
        self._has_rejoined = False
        self.has_unread: Callable[[], bool] = lambda: False
        self._behind_s = 0.0
        self._effects: list[Effect] = []

    @property
    def allows_fast_path(self) -> bool:
        """Whether a delivered message can go straight to the state machine, without any checks.

        That is the case if no event is queued to wait for quorum, and every member has proved that
        it is alive by sending a message.
        """
        return not (self._stale.silent_s or self._delay.events)

    @property
    def is_stuck(self) -> bool:
        """Whether the group has made no progress for too long, so that changes are refused.

        It stays true until this node is back in sync, even if there is some progress before then.
        """
        return self._stalls.is_stuck and self._machine.mode is not Mode.SYNCED

    @property
    def needs_time(self) -> bool:
        """Whether a timeout is running, so that the monitor needs ``TimePassed`` events."""
        return (
            self._machine.waits_for is not None
            or self._machine.mode is not Mode.SYNCED
            or self._stalls.is_stuck
            or self._behind_s > 0
            or self._stale.has_suspects
            or bool(self._delay.events)
        )

    @property
    def delayed(self) -> int:
        """The number of events that are queued until corosync reports quorum."""
        return len(self._delay.events)

    @property
    def culprits(self) -> list[str]:
        """The names of whoever is blocking the group; empty if it is not blocked.

        These are the members that have yet to send a message of the synchronisation. The name is
        "corosync" if no member is awaited, or "this node" if this node has yet to rejoin or to
        catch up.
        """
        waiting = self.waiting
        return [] if waiting is None else list(waiting.waits_for)

    @property
    def waiting(self) -> CurrentWait | None:
        """What the group is waiting for, and how long it has waited; None if it is not waiting."""
        if self._behind_s >= STALL_S_MAX:
            return CurrentWait(WaitKind.BACKLOG, ("this node",), self._behind_s)
        wait = self._machine.waits_for
        if wait is None:
            return None
        return CurrentWait(
            wait.kind, tuple(self._stalls.culprits(wait)), self._stalls.waited_s(wait)
        )

    @property
    def own_message_s_max(self) -> float:
        """The timeout for corosync to deliver a message sent by this node."""
        return self._stalls.own_message_s_max

    @property
    def ring(self) -> frozenset[NodeId]:
        """The nodes that corosync can currently reach, as last reported by the quorum service."""
        return self._stale.ring

    def step(
        self, event: GroupEvent | MonitorEvent, now_s: int, *, is_quorate: bool
    ) -> list[Effect]:
        """Process an event, or queue it until corosync reports quorum.

        Also process the queued events whose wait is over.
        """
        machine = self._machine
        effects: list[Effect] = []
        if not isinstance(event, _GROUP_EVENTS):
            self._process_monitor_event(event)
        elif self._delay.take(event, needs_quorum=not is_quorate and machine.may_apply(event)):
            effects = self._handle(self._without_stale(event), now_s)
        return effects + self.catch_up(now_s, is_quorate=is_quorate)

    def catch_up(self, now_s: int, *, is_quorate: bool) -> list[Effect]:
        """Process the delayed events, if quorum has been reported or their delay has expired."""
        effects: list[Effect] = []
        for late in self._delay.due(is_quorate=is_quorate):
            effects += self._handle(self._without_stale(late), now_s)
        noticed, self._effects = self._effects, []
        return effects + noticed

    def _process_monitor_event(self, event: MonitorEvent) -> None:
        match event:
            case TimePassed(passed_s):
                self._delay.pass_time(passed_s)
                self._note_backlog(self._behind_s + passed_s if self.has_unread() else 0.0)
                self._check_timeouts(0.0 if self._behind_s else passed_s)
            case RingChanged(node_ids):
                if node_ids - self._stale.ring:  # corosync may again fail to report a join
                    self._has_rejoined = False
                self._stale.ring = node_ids
            case NodeListChanged(names, ring_s):
                self._stalls.names = names
                self._stalls.own_message_s_max = max(OWN_MESSAGE_S_MAX, ring_s + RING_SLACK_S)

    def _note_backlog(self, behind_s: float) -> None:
        if self._behind_s < STALL_S_MAX <= behind_s:
            get_logger(self._stalls.domain).warning(
                f"{WaitKind.BACKLOG.value}, and can block them: give it more CPU time"
            )
        self._behind_s = behind_s

    def _check_timeouts(self, passed_s: float) -> None:
        machine = self._machine
        self._stale.pass_time(passed_s, machine.core.me)
        wait = machine.waits_for
        is_late = self._stalls.observe(wait, passed_s)
        if is_late and wait is not None and wait.kind is WaitKind.OWN_MESSAGE:
            self._effects += machine.leave(
                "timed out waiting for corosync to deliver a message sent by this node"
            )
        if wait is not None and wait.kind in _WAITS_FOR_MEMBERS:
            self._rejoin_once(wait)
        elif machine.mode is Mode.SYNCED:
            self._has_rejoined = False
        is_waiting = machine.mode is Mode.START_SYNC  # later, all members have sent a STATE
        if is_waiting and self._stale.found & machine.core.members.all:
            self._effects += machine.leave("the group lists a member that no longer exists")

    def _rejoin_once(self, wait: Wait) -> None:
        """Leave and rejoin the group if other members have not responded for too long.

        They may have missed this node's join. Joining again makes corosync announce this node once
        more. This is only tried once, until the group is in sync or another node becomes reachable.

        Source: docs/formats.md, "What corosync does not report".
        """
        if self._has_rejoined or self._stalls.waited_s(wait) < SILENT_MEMBER_S_MAX:
            return
        self._has_rejoined = True
        reason = (
            "other members are not responding, and may not know that this node has joined the group"
        )
        self._effects += self._machine.leave(reason)

    def _without_stale(self, event: GroupEvent) -> GroupEvent:
        """Return the event with members that are presumed dead (stale) removed from it.

        If such a member turns out to be alive by sending a message, leave the group to
        resynchronise.
        """
        if isinstance(event, Delivered):
            if self._stale.receive(event.sender):
                self._effects += self._machine.leave(
                    f"{event.sender} was presumed dead, but has sent a message: resynchronising"
                )
        elif isinstance(event, ConfigurationChange):
            members = self._stale.live_members(event.members)
            return ConfigurationChange(members, event.left, event.joined)
        return event
