"""Replays a recorded C daemon process of the tree's group through a Replica.

The Replica gets every event that the process received. Each message that the process sent must
equal the Replica's next message byte for byte, except for timestamps. Local operations and the
moments of verification are taken from the recording, since nothing else determines them.
"""

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from errno import ENOTEMPTY
from itertools import count, takewhile
from typing import Any

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.tree.index import Index
from pmxcfs.core.tree.operations import (
    Create,
    SetMtime,
    UnlockRequest,
    Write,
    decode_operation,
)
from pmxcfs.core.tree.state import Memdb
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.events import (
    Answer,
    ConfigurationChange,
    Connected,
    Delivered,
    Disconnected,
    LeaveGroup,
    Multicast,
    MulticastAll,
    Ticket,
)
from pmxcfs.daemon.replication.replica import QuorumChanged, Replica, VerifyDue
from pmxcfs.daemon.replication.wire import MessageType, decode_state
from tests.support.message_headers import decode_base, decode_normal

RecordedEvent = dict[str, Any]

SENT_WELL = 1
"""corosync's return code for an accepted message (CS_OK)."""


@dataclass(frozen=True)
class Life:
    """The events that one process received and sent, in order."""

    me: Member
    events: Sequence[RecordedEvent]

    def own_messages(self, kind):
        """Yield the payloads of the sent messages of one type."""
        for event in self.events:
            if event["ev"] == "send":
                header, payload = decode_state(bytes.fromhex(event["hex"]))
                if header.type == kind:
                    yield payload


class Process:
    """A replica in the place of a recorded process."""

    def __init__(self, memdb, life):
        self.life = life
        self.start_s = int(life.events[0]["t"])
        fresh_memdb = Memdb(memdb.tree, self.start_s)  # all locks count as newly taken
        self.replica = Replica(fresh_memdb, node_name=f"node{life.me.node_id}", standalone=False)
        self.tickets = (Ticket(number) for number in count(1))
        self.waiting = set()
        self.to_send = deque()
        self.remarks = deque()  # not in the recording: the C daemon sends none
        self.sent = Counter()

    def relive(self):
        for event in self.life.events:
            now_s = int(event["t"])
            match event["ev"]:
                case "join":
                    self.step(Connected(self.life.me), now_s)
                case "quorum":
                    self.step(QuorumChanged(bool(event["quorate"])), now_s)
                case "finalize":
                    self.step(Disconnected(), now_s)
                    self.to_send.clear()
                case "confchg":
                    self.step(configuration_change(event), now_s)
                case "deliver":
                    sender = Member(NodeId(event["nodeid"]), Pid(event["pid"]))
                    self.step(Delivered(sender, bytes.fromhex(event["hex"])), now_s)
                case "send" if event["rc"] == SENT_WELL:
                    self.compare(bytes.fromhex(event["hex"]), now_s)
        assert not self.to_send
        assert not self.waiting
        assert self.replica.mode is Mode.SYNCED

    def step(self, event, now_s):
        self.perform(self.replica.step(event, now_s))
        while self.remarks:
            self.step(Delivered(self.life.me, self.remarks.popleft()), now_s)

    def perform(self, effects):
        for effect in effects:
            assert not isinstance(effect, LeaveGroup)
            if isinstance(effect, Multicast) and decode_base(effect.data).type > MessageType.VERIFY:
                self.remarks.append(effect.data)
            elif isinstance(effect, Multicast):
                self.to_send.append(effect.data)
            elif isinstance(effect, MulticastAll):
                self.to_send += effect.messages
            elif isinstance(effect, Answer):
                self.waiting.remove(effect.ticket)

    def compare(self, data, now_s):
        kind = MessageType(decode_base(data).type)
        if not self.to_send:
            self.cause(kind, data, now_s)
        ours = {timeless(message): message for message in self.next_to_send()}
        assert timeless(data) in ours
        self.to_send.remove(ours[timeless(data)])
        self.sent[kind.name] += 1

    def next_to_send(self):
        """Return the candidates for the next message: one message, or updates in any order."""
        updates = [*takewhile(is_update, self.to_send)]
        return updates or [self.to_send[0]]

    def cause(self, kind, data, now_s):
        """Trigger the local operation or timer that caused this message."""
        if kind is MessageType.VERIFY_REQUEST:
            self.step(VerifyDue(), now_s)
        else:
            assert kind is MessageType.NORMAL
            header, payload = decode_normal(data)
            self.submit(decode_operation(header.subtype, payload), header.time_s)

    def submit(self, operation, now_s):
        if isinstance(operation, UnlockRequest):  # the C daemon sends this, then sets mtime 0
            operation = SetMtime(operation.path, 0)
        ticket = next(self.tickets)
        self.waiting.add(ticket)
        effects = self.replica.submit(ticket, operation, now_s)
        if effects == [Answer(ticket, -ENOTEMPTY)]:  # a rename that only the C daemon sends
            effects = self.replica.send(operation, now_s, ticket)
        self.perform(effects)


def timeless(data):
    """Return a message without its timestamps, which differ in a replay."""
    if decode_base(data).type == MessageType.SYNC_START:  # its epoch also contains a timestamp
        return data[:8] + data[12:20] + data[24:]
    return data[:8] + data[12:]


def is_update(data):
    return decode_base(data).type == MessageType.UPDATE


def configuration_change(event):
    members, left, joined = (
        tuple(Member(NodeId(node_id), Pid(pid)) for node_id, pid, _ in event[key])
        for key in ("members", "left", "joined")
    )
    return ConfigurationChange(members, left, joined)


def change_offline(memdb, life, operations):
    """Apply the changes made before the process joined, with the time from its first index."""
    time_s = Index.decode(next(life.own_messages(MessageType.STATE))).mtime
    for operation in operations:
        assert memdb.apply(operation, 0, time_s, time_s).result >= 0


def import_of_corosync_conf(text):
    """Return the operations with which a daemon imports the host's corosync.conf into its tree."""
    return [Create(b"corosync.conf"), Write(b"corosync.conf", 0, text)]
