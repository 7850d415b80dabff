"""Runs scripts against one replica. Scripts act as the other nodes, which share one tree.

    with 2 3                we are node 1 of 3, quorate and in sync with 2 and 3;
                            ``3 with 1 2 of 5`` is node 3 of 5
    members 1 3             the group changes; who joined and left follows from that
    agree                   what a synchronisation sends, until all have the same tree;
                            ``agree but for the end``: UPDATE_COMPLETE does not come
    write f text            a local caller asks, and the message comes back; also create, mkdir and
                            delete f; write f at 3 text; cut f at 3 text, which ends the file there;
                            rename f g; touch f 0
    later create f          the same, but the message is under way until ``back``, or is ``unsent``;
                            ``back once`` only delivers the first message that is under way
    2: create f             another member's change, which all apply
    waiting 2 yes           another member says that it waits for the others; or ``no``
    apart: create f         only the others' tree has it; ``others new``: they have an empty one
    wait 10                 seconds pass; ``clock 60`` only sets the clock
    undone draft            begin with the first lines of ``replica_drafts.txt``; behind a comma may
                            stand a change that is under way meanwhile: then ``agree`` comes next
    quorum off, ring 1 2, disk refusing, connect, disconnect, stopping, verify;
    anew                    our tree becomes a newcomer's, who may ``found`` a cluster

Outputs are the effects but for ``StorePast``, then the mode if it has changed. A ticket is the
number of its request.
"""

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.storage.effects import StorePast, Ticket
from pmxcfs.core.tree import operations
from pmxcfs.core.tree.index import differing_inodes, index_of
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.replication import wire
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.events import (
    ConfigurationChange,
    Connected,
    Delivered,
    Disconnected,
    Multicast,
    MulticastAll,
    SendFailed,
)
from pmxcfs.daemon.replication.monitor import NodeListChanged, RingChanged, TimePassed
from pmxcfs.daemon.replication.replica import QuorumChanged, Replica, VerifyDue
from pmxcfs.daemon.replication.tree_group import TREE_PROTOCOL_VERSION
from pmxcfs.daemon.replication.wire import MessageType
from tests.support.log_capture import capture_logs
from tests.support.message_headers import NormalHeader, decode_base, decode_normal
from tests.support.message_text import texts_of

START_S = 1_700_000_000


def member(number):
    """Return the process of a node."""
    return Member(NodeId(number), Pid(100 + number))


def operation_of(text):
    """Return the operation that a line names."""
    verb, path, *words = text.split()
    name = path.encode()
    if verb in ("write", "cut"):
        offset, words = (int(words[1]), words[2:]) if words[:1] == ["at"] else (0, words)
        return operations.Write(name, offset, " ".join(words).encode(), truncate=verb == "cut")
    if verb == "rename":
        return operations.Rename(name, words[0].encode())
    if verb == "touch":
        return operations.SetMtime(name, int(words[0]))
    kinds = {"create": operations.Create, "mkdir": operations.Mkdir}
    return kinds.get(verb, operations.Delete)(name)


class ReplicaPlayer:
    """One node, and the tree of all others.

    Attributes:
        sent: our messages that have not come back.
    """

    def __init__(self):
        self.now_s = START_S
        self.sent = []
        self._counts = dict.fromkeys(range(1, 10), 0)
        self._ticket = 0
        self._members = ()
        self._held = []
        self._epoch = wire.Epoch(1, START_S, member(1))

    def play(self, line):
        """Execute a script line, and yield its outputs."""
        if line.startswith("undone draft"):
            with capture_logs():
                self._undo_a_draft(*line.split(", ")[1:])
            return
        if "with" in line.split():
            self._begin(line)
            return
        before = self.replica.mode
        yield from texts_of(each for each in self._do(line) if not isinstance(each, StorePast))
        if self.replica.mode is not before:
            yield f"now {self.replica.mode.name}"

    def _undo_a_draft(self, *under_way):
        self._begin("3 with 1 2")
        for line in (
            "1: create draft, create other, write draft old",
            "members 3",
            "cut draft new-text",
            *under_way,
            "apart: write other newer, mkdir d, mkdir e",
            "members 1 2 3",
            *(() if under_way else ("agree",)),
        ):
            self._do(line)

    def _begin(self, line):
        me, _, rest = line.partition("with")
        others, _, size = rest.partition("of")
        self.me = member(int(me or 1))
        self.others = Memdb(Tree.new(), START_S)
        self.replica = Replica(Memdb(Tree.new(), self.now_s), node_name="node", standalone=False)
        names = {NodeId(number): f"node{number}" for number in range(1, int(size or 3) + 1)}
        for event in (
            NodeListChanged(names),
            TimePassed(0.5),
            QuorumChanged(True),
            Connected(self.me),
        ):
            self._step(event)
        self._change_members([self.me.node_id, *map(int, others.split())])
        self._agree()

    def _do(self, line):
        if ":" in line:
            return self._speak(*line.split(": ", 1))
        verb, *words = line.split()
        match verb:
            case "members":
                return self._change_members(map(int, words))
            case "agree":
                return self._agree(is_interrupted=bool(words))
            case "waiting":
                kind, payload = MessageType.WAITING, bytes([words[1] == "yes"])
                remark = wire.encode_extension(kind, TREE_PROTOCOL_VERSION, self.now_s, payload)
                return self._deliver(member(int(words[0])), remark)
            case "back":
                return self._deliver(self.me, self.sent.pop(0)) if words else self._come_back()
            case "unsent":
                return self._step(SendFailed(self.sent.pop()))
            case "later":
                self._ticket += 1
                operation = operation_of(line.partition(" ")[2])
                return self._note(self.replica.submit(Ticket(self._ticket), operation, self.now_s))
            case "wait":
                self.now_s += int(words[0])
                return [e for _ in range(2 * int(words[0])) for e in self._step(TimePassed(0.5))]
            case "clock":
                steady_s, self.now_s = self.now_s, self.now_s + int(words[0])
                self.replica.memdb.locks.follow(steady_s, self.now_s)
            case "others":
                self.others = Memdb(Tree.new(), START_S)
            case "disk":
                return self._note(getattr(self.replica, f"on_disk_{words[0]}")(self.now_s))
            case "anew":
                return self._note(self.replica.reset_for_join(b"totem {}", self.now_s))
            case "found":
                return self._note(self.replica.bootstrap(self.now_s))
            case "stopping":
                self.replica.on_stopping()
            case "quorum":
                return self._step(QuorumChanged(words == ["on"]))
            case "ring":
                return self._step(RingChanged(frozenset(NodeId(int(word)) for word in words)))
            case "connect":
                return self._step(Connected(self.me))
            case "disconnect":
                self._members = ()
                self.sent.clear()
                return self._step(Disconnected())
            case "verify":
                return self._step(VerifyDue())
            case _:
                effects = self._do(f"later {line}")
                others = [effect for effect in effects if not isinstance(effect, Multicast)]
                return others + self._come_back()
        return []

    def _step(self, event):
        return self._note(self.replica.step(event, self.now_s))

    def _note(self, effects):
        """Record the messages that this node sends, so that they can be delivered to it later."""
        noted = []
        for effect in effects:
            parts = [effect]
            if isinstance(effect, MulticastAll):
                parts = [Multicast(data) for data in effect.messages]
            noted += parts
            self.sent += [part.data for part in parts if isinstance(part, Multicast)]
        return noted

    def _change_members(self, numbers):
        before, self._members = self._members, tuple(member(number) for number in sorted(numbers))
        joined = tuple(one for one in self._members if one not in before)
        left = tuple(one for one in before if one not in self._members)
        self.sent = [data for data in self.sent if decode_base(data).type == MessageType.NORMAL]
        return self._step(ConfigurationChange(self._members, left, joined))

    def _come_back(self):
        """Deliver this node's pending messages, and any further ones that they cause."""
        effects = []
        while self.sent:
            data = self.sent.pop(0)
            if MessageType.NORMAL < decode_base(data).type <= MessageType.VERIFY:
                self._epoch = wire.decode_state(data)[0].epoch
            effects += self._deliver(self.me, data)
        return effects

    def _deliver(self, sender, data):
        """Deliver a message to us, and a change to all others too."""
        if decode_base(data).type == MessageType.NORMAL and len(self._members) > 1:
            self._held.append((sender, data))
            if self.replica.mode is Mode.SYNCED:
                self._apply_there()
        return self._step(Delivered(sender, data))

    def _apply_there(self):
        """Apply the held changes to the tree of the other nodes."""
        for sender, data in self._held:
            header, payload = decode_normal(data)
            operation = operations.decode_operation(header.subtype, payload)
            self.others.apply(operation, sender.node_id, header.time_s, self.now_s)
        self._held.clear()

    def _speak(self, who, text):
        first, *rest = text.split()
        if first.isupper():
            return self._say(member(int(who)), MessageType[first], " ".join(rest).encode())
        if text == "newer protocol":
            return self._step(Delivered(member(int(who)), NormalHeader(1, 2, 0, 1).encode()))
        effects = []
        for operation in map(operation_of, text.split(", ")):
            if who == "apart":
                assert self.others.apply(operation, 9, self.now_s, self.now_s).result >= 0, text
                continue
            self._counts[int(who)] += 1
            subtype, payload = operations.encode_operation(operation)
            header = NormalHeader(subtype, 1, self.now_s, self._counts[int(who)])
            effects += self._deliver(member(int(who)), header.encode() + payload)
        return effects

    def _say(self, sender, kind, payload=b""):
        header = wire.StateHeader(kind, 1, self.now_s, self._epoch)
        return self._step(Delivered(sender, header.encode() + payload))

    def _agree(self, *, is_interrupted=False):
        """Act as the other nodes in a synchronisation, until all have the same tree."""
        others = [one for one in self._members if one != self.me]
        if not others:
            return []
        effects = []
        if self._members[0] != self.me:
            self._epoch = wire.Epoch(self._epoch.counter + 1, self.now_s, self._members[0])
            effects += self._say(self._members[0], MessageType.SYNC_START)
        effects += self._come_back()
        theirs, ours = index_of(self.others.tree), index_of(self.replica.memdb.tree)
        for other in others:
            effects += self._say(other, MessageType.STATE, theirs.encode())
        if self.replica.mode is Mode.UPDATE:
            for inode in differing_inodes(theirs, [ours]):
                entry = self.others.tree.get(inode)
                assert entry is not None
                effects += self._say(others[0], MessageType.UPDATE, operations.encode_update(entry))
            if is_interrupted:
                return effects
            effects += self._say(others[0], MessageType.UPDATE_COMPLETE)
        elif theirs != ours:
            self.others.replace(Tree.from_entries(self.replica.memdb.tree.entries()), self.now_s)
        elif others[0] < self.me:
            effects += self._say(others[0], MessageType.UPDATE_COMPLETE)
        self._apply_there()
        return effects + self._come_back()
