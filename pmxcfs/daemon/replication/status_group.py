"""Replicates the nodes' status values and the cluster log through the status process group.

This node's values and log entries are applied locally at once, and then sent to the others. Log
entries are queued while that is impossible, and values are resent in each synchronisation. This
group (in the C daemon: kvstore) has no leader: each member sends its own values to all others.

corosync sends the messages of all groups through one queue. So it only gets a few samples of
metrics at a time, and a change of /etc/pve never waits behind a whole round of them.

Source: docs/formats.md, "Key-value group".
"""

from collections import OrderedDict, deque
from collections.abc import Mapping, Sequence
from typing import Final

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import Member, Pid, value
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.effects import Effect, Ticket
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.events import (
    Application,
    Comparison,
    ConfigurationChange,
    Connected,
    Delivered,
    Delivery,
    GroupEvent,
    Send,
    SendFailed,
)
from pmxcfs.daemon.replication.monitor import CurrentWait, Monitor, MonitorEvent
from pmxcfs.daemon.replication.state_machine import Machine
from pmxcfs.daemon.status.log_entry import LogEntry
from pmxcfs.daemon.status.state import ClusterStatus, is_metrics
from pmxcfs.daemon.status.values import (
    StatusSubtype,
    Update,
    decode_update,
    encode_log,
    encode_update,
)

log = get_logger("status")

STATUS_PROTOCOL_VERSION = 0


@value(slots=True, unsafe_hash=True)
class RecordMetrics(Effect):
    """Effect: write a metrics update, from this or another node, to its RRD file."""

    update: Final[Update]

    def __init__(self, update: Update) -> None:
        self.update = update


class StatusApplication(Application):
    """Replicates the nodes' status data (key-value pairs, metrics) and the cluster log.

    It applies the other members' messages. In each synchronisation with other members, it merges
    the cluster logs and resends this node's key-value pairs. Metrics are not resent.
    """

    is_idempotent = True

    def __init__(self, status: ClusterStatus) -> None:
        self.status = status
        self.me: Member | None = None

    def deliver(
        self,
        sender: Member,
        subtype: int,
        payload: bytes,
        time_s: int,
        now_s: int,
        ticket: Ticket | None = None,
    ) -> Delivery:
        """Apply another member's status message; this node's own were applied before sending.

        An invalid message is logged and ignored.
        """
        if sender == self.me:
            return 0, ()
        self.status.clock_ahead_s[sender.node_id] = time_s - now_s
        try:
            return 0, self._apply_message(sender, subtype, payload, now_s)
        except ProtocolError as error:
            log.warning("ignored a malformed status message", sender=sender, reason=str(error))
        return 0, ()

    def state(self) -> bytes:
        """Return the serialised cluster log, which members exchange in a synchronisation."""
        return self.status.log.state()

    def compare_states(self, states: Mapping[Member, bytes]) -> Comparison:
        """Merge the cluster logs that all members have sent, and resend this node's status values.

        All members count as in sync afterwards, since the status group has no leader.
        """
        self.status.log.merge(states, self.me)
        updates = self.status.own_updates()
        return Comparison(
            synced=frozenset(states),
            effects=tuple(Send(*encode_update(update)) for update in updates),
        )

    def on_members(self, members: frozenset[Member], now_s: int) -> Sequence[Effect]:
        """Record which nodes are online after a membership change."""
        self.status.log.note_time(now_s)
        self.status.learn_online({member.node_id for member in members})
        return ()

    def on_synced(self, now_s: int) -> Sequence[Effect]:
        """Announce this node's IP address to the group once it is in sync."""
        address = self.status.own_address()
        return () if address is None else (Send(*encode_update(address)),)

    def _apply_message(
        self, sender: Member, subtype: int, payload: bytes, now_s: int
    ) -> tuple[Effect, ...]:
        match subtype:
            case StatusSubtype.UPDATE:
                update = decode_update(payload)
                if self.status.receive(sender.node_id, update, now_s):
                    return (RecordMetrics(update),)
            case StatusSubtype.LOG:
                self.status.log.receive(payload, now_s)
            case _:
                raise ProtocolError(f"a status message has an unknown subtype: {subtype}")
        return ()


StatusEvent = GroupEvent | MonitorEvent

UNSENT_ENTRIES_MAX = 256
"""How many unsent log entries are queued. Older entries are sent in the next synchronisation."""

SAMPLES_IN_FLIGHT_MAX = 48
"""How many samples may be sent but not yet delivered: about what one visit of the token carries."""

START_TAG = b"cluster"
START_IDENT = b"root"
START_TEXT = b"starting cluster log"
START_PRIORITY = 6


class StatusNode:
    """This node's copy of the cluster status, with the state machine that replicates it.

    Without a group, as in standalone mode, it only has the status of this node.

    Attributes:
        coalesced: how many samples the group never got, because a newer one replaced them.
    """

    def __init__(self, status: ClusterStatus) -> None:
        self.status = status
        self._application = StatusApplication(status)
        self._machine = Machine(
            self._application, protocol_version=STATUS_PROTOCOL_VERSION, domain="status"
        )
        self._machine.core.chain.is_wanted = False
        self._monitor = Monitor(
            self._machine,
            self._process_event,
            domain="status",
            consequence="status data from other nodes is not being updated",
        )
        self._unsent_updates: dict[bytes, Update] = {}
        self._unsent_samples: OrderedDict[bytes, Update] = OrderedDict()
        self._samples_in_flight = 0
        self.coalesced = 0
        self._unsent_entries: deque[LogEntry] = deque(maxlen=UNSENT_ENTRIES_MAX)

    @property
    def mode(self) -> Mode:
        """This node's synchronisation state in the status group."""
        return self._machine.mode

    @property
    def needs_time(self) -> bool:
        """Whether a timeout is running. If so, the driver must send ``TimePassed`` often."""
        return self._monitor.needs_time

    @property
    def waiting(self) -> CurrentWait | None:
        """What the status group is waiting for, and for how long; None if it is not waiting."""
        return self._monitor.waiting

    def start_log(self, pid: Pid, now_s: int) -> None:
        """Add the entry "starting cluster log" to the cluster log, as the C daemon does."""
        self.status.log.add(
            priority=START_PRIORITY,
            ident=START_IDENT,
            tag=START_TAG,
            text=START_TEXT,
            pid=pid,
            now_s=now_s,
        )

    def step(self, event: StatusEvent, now_s: int) -> list[Effect]:
        """Process an event and return the effects."""
        if isinstance(event, Delivered) and self._monitor.allows_fast_path:
            return self._finish(self._process_event(event, now_s), now_s)
        return self._finish(self._monitor.step(event, now_s, is_quorate=True), now_s)

    def publish(self, key: bytes, value: bytes, now_s: int) -> list[Effect]:
        """Set one of this node's status values; an empty value removes the key.

        Raises:
            OperationError: EFBIG if the value is too long. ENOMEM if a storage limit is exceeded.
                An invalid value also gives ENOMEM, for compatibility with the C daemon.
        """
        update = self.status.publish(key, value, now_s)
        if is_metrics(update):
            if update.key in self._unsent_samples and self._application.me is not None:
                self.coalesced += 1
            self._unsent_samples[update.key] = update
            return self._finish([RecordMetrics(update)], now_s)
        self._unsent_updates.pop(update.key, None)
        if self._machine.may_send:
            return [self._machine.core.message(*encode_update(update), now_s)]
        if self.mode is Mode.SYNCED or not self.status.is_sent_at_sync(update):
            self._unsent_updates[update.key] = update
        return []

    def log(
        self, *, priority: int, ident: bytes, tag: bytes, text: bytes, pid: int, now_s: int
    ) -> list[Effect]:
        """Add an entry from this node to the cluster log. ``LogEntry`` describes the fields."""
        entry = self.status.log.add(
            priority=priority, ident=ident, tag=tag, text=text, pid=pid, now_s=now_s
        )
        if self._machine.may_send:
            return [self._machine.core.message(*encode_log(entry), now_s)]
        self._unsent_entries.append(entry)
        return []

    def _process_event(self, event: GroupEvent, now_s: int) -> list[Effect]:
        if isinstance(event, Connected):
            self._application.me = event.me
        elif isinstance(event, ConfigurationChange):  # messages may have been lost
            self._samples_in_flight = 0
        elif isinstance(event, SendFailed) or (
            isinstance(event, Delivered) and event.sender == self._application.me
        ):
            # If the message was no sample, one sample too many is sent, which does no harm.
            self._samples_in_flight = max(0, self._samples_in_flight - 1)
        return self._machine.step(event, now_s)

    def _finish(self, effects: list[Effect], now_s: int) -> list[Effect]:
        """Return ``effects``, plus messages for any status values and log entries not yet sent.

        If this node cannot send to the group now, the values and entries stay queued.
        """
        has_unsent = self._unsent_updates or self._unsent_entries or self._unsent_samples
        if not (has_unsent and self._machine.may_send):
            return effects
        messages = [*map(encode_update, self._unsent_updates.values())]
        messages += map(encode_log, self._unsent_entries)
        self._unsent_updates.clear()
        self._unsent_entries.clear()
        while self._unsent_samples and self._samples_in_flight < SAMPLES_IN_FLIGHT_MAX:
            self._samples_in_flight += 1
            messages.append(encode_update(self._unsent_samples.popitem(last=False)[1]))
        for subtype, payload in messages:
            effects.append(self._machine.core.message(subtype, payload, now_s))
        return effects
