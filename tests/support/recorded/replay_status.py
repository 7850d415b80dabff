"""Replays a recorded C daemon process of the status group through a StatusNode.

The node gets every event that the process received. Each message that the process sent must equal
the node's next message byte for byte, except for the header's time and the padding bytes, which are
unspecified. Requests of local clients are reconstructed from the messages they caused.
"""

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon import virtual_files
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.events import Connected, Delivered, Disconnected, Multicast
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.replication.status_group import RecordMetrics, StatusNode
from pmxcfs.daemon.replication.wire import MessageType, decode_state
from pmxcfs.daemon.status.cluster_log import decode_ring
from pmxcfs.daemon.status.log_entry import decode_entry
from pmxcfs.daemon.status.state import IP_KEY, ClusterStatus
from pmxcfs.daemon.status.values import KEY_FIELD_BYTES, StatusSubtype, decode_update
from tests.support.message_headers import decode_base, decode_normal
from tests.support.recorded.replay_tree import SENT_WELL, RecordedEvent, configuration_change


@dataclass(frozen=True)
class StatusLife:
    """The events that one process received and sent, in order, and the steps of the recording."""

    me: Member
    events: Sequence[RecordedEvent]

    def own(self, kind):
        """Yield the sent messages of one type."""
        for event in self.events:
            if event["ev"] == "send" and decode_base(bytes.fromhex(event["hex"])).type == kind:
                yield bytes.fromhex(event["hex"])

    def first_entry(self):
        """Return the cluster log entry that the process made at its start."""
        _, ring = decode_state(next(self.own(MessageType.STATE)))
        node = f"node{self.me.node_id}".encode()
        return next(
            e for e in decode_ring(ring) if (e.node, e.uid, e.pid) == (node, 1, self.me.pid)
        )

    def first_ip(self):
        """Return the first IP address that the process published."""
        updates = (decode_update(decode_normal(data)[1]) for data in self.own(MessageType.NORMAL))
        return next(update.value[:-1].decode() for update in updates if update.key == IP_KEY)


class StatusProcess:
    """A status node in the place of a recorded process."""

    def __init__(self, life, cluster, original):
        """`original` maps a logged message to the text that the client had submitted."""
        self.life = life
        self.original = original
        self.start_s = self.now_s = life.first_entry().time_s
        self.node = StatusNode(ClusterStatus(f"node{life.me.node_id}", ip=life.first_ip()))
        self.node.start_log(life.me.pid, self.start_s)
        self.node.status.learn_nodes(cluster)
        self.to_send = deque()
        self.sent = Counter()
        self.counts = []

    def relive(self, until=None):
        for event in self.life.events:
            if event["ev"] == "mark":
                if until is not None and event["step"].startswith(until):
                    return
                continue
            self.now_s = int(event["t"])
            match event["ev"]:
                case "join":
                    self.perform(self.node.step(Connected(self.life.me), self.now_s))
                case "finalize":
                    self.perform(self.node.step(Disconnected(), self.now_s))
                    self.to_send.clear()
                case "confchg":
                    self.perform(self.node.step(configuration_change(event), self.now_s))
                case "deliver":
                    sender = Member(NodeId(event["nodeid"]), Pid(event["pid"]))
                    message = Delivered(sender, bytes.fromhex(event["hex"]))
                    self.perform(self.node.step(message, self.now_s))
                case "send" if event["rc"] == SENT_WELL:
                    self.compare(bytes.fromhex(event["hex"]))
        assert not self.to_send
        assert self.node.mode is Mode.SYNCED
        assert self.counts == [*range(1, len(self.counts) + 1)]

    def perform(self, effects):
        for effect in effects:
            if isinstance(effect, RecordMetrics):
                continue
            assert isinstance(effect, Multicast)
            self.to_send.append(effect.data)

    def compare(self, data):
        kind = MessageType(decode_base(data).type)
        if kind is MessageType.NORMAL:
            self.counts.append(decode_normal(data)[0].count)
            if not self.to_send:
                self.ask_for(data)
        ours = {definite(message): message for message in self.next_to_send()}
        assert definite(data) in ours
        self.to_send.remove(ours[definite(data)])
        self.sent[kind.name] += 1

    def next_to_send(self):
        """Return the candidates for the next message: one message, or values in any order."""
        values = [*takewhile(is_value, self.to_send)]
        return values or [self.to_send[0]]

    def ask_for(self, data):
        """Repeat the client request that caused this message."""
        header, payload = decode_normal(data)
        if header.subtype == StatusSubtype.UPDATE:
            update = decode_update(payload)
            self.perform(self.node.publish(update.key, update.value, header.time_s))
            return
        entry = decode_entry(payload)
        effects = self.node.log(
            priority=entry.priority,
            ident=entry.ident,
            tag=entry.tag,
            text=self.original(entry.message),
            pid=entry.pid,
            now_s=entry.time_s,
        )
        self.perform(effects)

    def version_text(self):
        replica = Replica(Memdb(Tree.new(), 0), node_name="", standalone=False)
        process = virtual_files.Process(self.life.me.pid, self.start_s)
        return virtual_files.version_text(replica, self.node.status, process)


def definite(data):
    """Return a message without its time, its count and its unspecified padding."""
    header, payload = data[:8], data[24:]
    if decode_base(data).type == MessageType.STATE:
        return header + data[16:32] + definite_ring(data[32:])
    # Its epoch also contains the sender's time.
    if decode_base(data).type == MessageType.SYNC_START:
        return header + data[16:20] + data[24:]
    if decode_base(data).subtype == StatusSubtype.UPDATE:
        update = decode_update(payload)
        return header + update.key.ljust(KEY_FIELD_BYTES, b"\0") + update.value
    return header + payload[:-4] + bytes(4)


def definite_ring(ring):
    """Return a ring with zeros in the four bytes at the end of each entry and between entries."""
    data = bytearray(ring)
    place = int.from_bytes(ring[4:8], "little")
    while place:
        previous, following = (
            int.from_bytes(ring[at : at + 4], "little") for at in (place, place + 4)
        )
        lengths = [
            *ring[place + 37 : place + 40],
            int.from_bytes(ring[place + 40 : place + 44], "little"),
        ]
        end = place + 44 + sum(lengths)
        data[end:following] = bytes(following - end)
        place = previous
    return bytes(data)


def is_value(data):
    base = decode_base(data)
    if base.type != MessageType.NORMAL or base.subtype != StatusSubtype.UPDATE:
        return False
    return decode_update(data[24:]).key != IP_KEY
