"""A test harness for the state machine: a scripted application, with the test as the peers."""

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import Member, NodeId, Pid, value
from pmxcfs.core.storage.effects import Effect, Ticket
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.events import (
    Comparison,
    ConfigurationChange,
    Connected,
    Multicast,
    MulticastAll,
)
from pmxcfs.daemon.replication.state_machine import Machine
from pmxcfs.daemon.replication.wire import Epoch, MessageType, StateHeader
from tests.support.message_headers import NormalHeader

VERSION = 1
NOW_S = 1001
SENT_S = 500
SUBTYPE = 4

LOW = Member(NodeId(1), Pid(11))
ME = Member(NodeId(2), Pid(22))
HIGH = Member(NodeId(3), Pid(33))
STRANGER = Member(NodeId(9), Pid(99))

EPOCH = Epoch(7, 900, LOW)
OTHER_EPOCH = Epoch(6, 800, LOW)
CHECKSUM = b"c" * 32


@value(frozen=True, slots=True)
class Said(Effect):
    """A marker effect that the scripted application returns."""

    word: str


class Script:
    """A fake application that records its ``calls``, and returns the answers that the test set."""

    def __init__(self):
        self.is_idempotent = False
        self.calls = []
        self.errors = {}
        self.effects = {}
        self.result = 0
        self.own_state = b"mine"
        self.own_checksum = CHECKSUM
        self.synced = None
        self.updates = None

    def deliver(self, sender, subtype, payload, time_s, now_s, ticket=None):
        is_odd = sender != ME and (subtype, time_s, now_s) != (SUBTYPE, SENT_S, NOW_S)
        self._note("deliver", f"{sender.node_id}:{payload.decode('latin1')}{'?' * is_odd}")
        return self.result, self.effects.get("deliver", ())

    def state(self):
        self._note("state")
        return self.own_state

    def compare_states(self, states):
        self._note("compare_states", *(str(member.node_id) for member in states))
        synced = frozenset(states) if self.synced is None else self.synced
        effects = self.effects.get("compare_states", ())
        return Comparison(synced, min(synced, default=None), self.updates, effects)

    def collect_update(self, payload):
        self._note("collect_update", payload.decode("latin1"))

    def is_contained_in_leader(self):
        return False

    def commit(self, now_s):
        self._note("commit")
        return self.effects.get("commit", ())

    def drop_sync(self):
        self._note("drop_sync")

    def checksum(self):
        self._note("checksum")
        return self.own_checksum

    def on_members(self, members, now_s):
        self._note("on_members", *(str(member.node_id) for member in sorted(members)))
        return self.effects.get("on_members", ())

    def on_agreed(self, now_s):
        return self.effects.get("on_agreed", ())

    def on_synced(self, now_s):
        self._note("on_synced")
        return self.effects.get("on_synced", ())

    def refuse(self, call):
        """Have ``call`` raise ProtocolError from now on."""
        self.errors[call] = ProtocolError("as the script has it")

    def _note(self, call, *details):
        self.calls.append(" ".join((call, *details)))
        if call in self.errors:
            raise self.errors[call]


class Stage:
    """The connected state machine of ``ME``. Its effects are returned, and not executed."""

    def __init__(self):
        self.script = Script()
        self.machine = Machine(self.script, protocol_version=VERSION, domain="dcdb")
        self.step(Connected(ME))
        self.script.calls.clear()

    @property
    def mode(self):
        return self.machine.mode

    def step(self, event):
        """Make the state machine process an event."""
        return self.machine.step(event, NOW_S)

    def members(self, *members, joined=()):
        """Change the group's membership to ``members``."""
        return self.step(ConfigurationChange(members, joined=tuple(joined)))

    def hears(self, sender, data):
        """Deliver a message to the state machine."""
        return self.machine.on_message(sender, data, NOW_S)

    def sends(self, payload, ticket=None):
        """Send a message for a local caller; return the message."""
        given = None if ticket is None else Ticket(ticket)
        effect = self.machine.core.message(1, payload, NOW_S, given)
        return effect.data


def normal(count, payload=b"x", *, version=VERSION):
    """Return an application message."""
    return NormalHeader(SUBTYPE, version, SENT_S, count).encode() + payload


def protocol(kind, payload=b"", epoch=EPOCH, *, version=VERSION):
    """Return a message of the protocol itself."""
    return StateHeader(kind, version, SENT_S, epoch).encode() + payload


def stage_in(mode):
    """Return a harness in a mode, with members LOW, ME and HIGH. In UPDATE, HIGH is out of sync."""
    stage = Stage()
    if mode is Mode.START:
        stage.members(LOW, HIGH)
    else:
        stage.members(LOW, ME, HIGH, joined=(ME,))
        stage.hears(LOW, protocol(MessageType.SYNC_START))
    if mode is Mode.UPDATE:
        stage.script.synced = frozenset({LOW})
    if mode in (Mode.UPDATE, Mode.SYNCED):
        for member in (LOW, ME, HIGH):
            stage.hears(member, protocol(MessageType.STATE, b"s"))
    assert stage.mode is mode
    stage.script.calls.clear()
    return stage


def sent_by(effects):
    """Yield the messages among the effects, in the order of sending."""
    for effect in effects:
        if isinstance(effect, Multicast):
            yield effect.data
        elif isinstance(effect, MulticastAll):
            yield from effect.messages
