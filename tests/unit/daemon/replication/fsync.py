"""Runs scripts against the fsync group of node 1 of 3 equal voters. Scripts act as the others.

    fsync 7                 a local caller waits for all present changes
    synced 7                its disk has them; without a number nobody had asked for that
    change                  all apply a change; ``change here`` and ``change there`` are two;
                            ``catch-up``: the last change there comes here too
    2: DURABLE              a report with what the others have, or had ``| earlier``
    2: ASK                  also CALL, HERE, and ``junk``
    members 1 2 +3          the group; ``tree 1 2``: those in the tree's group
    part, agree             the era ends, and a new one begins; ``replaced``: with another tree than
                            ours; also ``agree they``, then ``agree we``
    wait 5, quorum off, disconnect, connect, lag on, withdraw 7, call, who 7, votes 1 1 1 of 3

Outputs are the effects, and what ``fsync`` guarantees if that has changed.
"""

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.storage.effects import Ticket
from pmxcfs.daemon.replication import events
from pmxcfs.daemon.replication.core import MessageChain
from pmxcfs.daemon.replication.fsync.guarantee import Votes
from pmxcfs.daemon.replication.fsync.messages import FsyncMessageType, Message, decode
from pmxcfs.daemon.replication.fsync.protocol import FsyncProtocol
from tests.support.message_text import text_of_result


def member(number):
    """Return the process of a node."""
    return Member(NodeId(number), Pid(11 * number))


class FsyncPlayer:
    """One member of the fsync group, with its own hash chain and that of the other members."""

    def __init__(self):
        self.ours, self.theirs = MessageChain(), MessageChain()
        self.tree_nodes = frozenset(map(NodeId, (1, 2, 3)))
        self.is_lagging = False
        self.machine = FsyncProtocol(
            self.ours, lambda: not self.is_lagging, lambda: self.tree_nodes
        )
        self._before = None
        self._sync_point = None
        self._call = None
        self._count = 0
        self._agreements = 0
        for line in ("votes 1 1 1", "quorum on", "connect", "members 1 2 3", "agree"):
            self._do(line)
        self._guarantee = self.machine.guarantee

    def play(self, line):
        """Execute a script line, and yield its outputs."""
        yield from map(self._text, self._do(line))
        if line.startswith("who"):
            yield ", ".join(self.machine.missing_nodes(Ticket(int(line.split()[1]))))
        if line == "call" or "HERE" in line or "CALL" in line:
            answers = self.machine.ping.answers
            here = [str(node_id) for node_id, is_here in sorted(answers.items()) if is_here]
            end = "complete" if self.machine.ping.is_complete else "incomplete"
            yield f"answers of {' '.join(here) or 'nobody'} ({len(answers)} were called): {end}"
        if self.machine.guarantee is not self._guarantee:
            self._guarantee = self.machine.guarantee
            yield f"fsync now guarantees: {self._guarantee.value}"

    def _do(self, line):
        if ":" in line:
            return self._hear(*line.split(": "))
        machine, (verb, *words) = self.machine, line.split()
        numbers = [int(word) for word in words if word.lstrip("+").isdigit()]
        match verb:
            case "fsync":
                return machine.ask(Ticket(numbers[0]))
            case "mark":
                self._sync_point = machine.sync_point()
            case "synced":
                sync_point, self._sync_point = self._sync_point or machine.sync_point(), None
                return machine.note_synced(sync_point, Ticket(numbers[0]) if numbers else None)
            case "withdraw":
                machine.withdraw(Ticket(numbers[0]))
            case "change":
                self._change(words)
                return machine.advance()
            case "catch-up":
                self.ours.note(member(2), self._count)
                return machine.advance()
            case "agree":
                self._agreements += words != ["we"]
                name = b"%d" % self._agreements
                if words != ["we"]:
                    self.theirs.begin(name, is_replaced=False)
                if words != ["they"]:
                    self.ours.begin(name, is_replaced=words == ["replaced"])
                return machine.advance()
            case "part":
                self.ours.end()
            case "members":
                joined = tuple(member(int(word)) for word in words if word[0] == "+")
                members = tuple(map(member, numbers))
                return machine.step(events.ConfigurationChange(members, (), joined))
            case "tree":
                self.tree_nodes = frozenset(map(NodeId, numbers))
            case "votes":
                votes = {NodeId(node): count for node, count in enumerate(numbers, 1)}
                return machine.learn_nodes(Votes(votes), {node: f"node{node}" for node in votes})
            case "wait":
                return [effect for _ in range(2 * numbers[0]) for effect in machine.pass_time(0.5)]
            case "quorum":
                machine.learn_quorum(words == ["on"])
            case "lag":
                self.is_lagging = words == ["on"]
                return machine.advance()
            case "connect":
                return machine.step(events.Connected(member(1)))
            case "disconnect":
                return machine.step(events.Disconnected())
            case "unsent":
                return machine.step(events.SendFailed(b""))
            case "call":
                return machine.ping_members()
        return []

    def _change(self, words):
        self._before = self.theirs.point
        for chain in (self.ours, self.theirs):
            self._count += bool(words)
            if words != [{id(self.ours): "there", id(self.theirs): "here"}[id(chain)]]:
                chain.note(member(2), self._count)

    def _hear(self, who, text):
        kind, _, change = text.partition(" | ")
        sender = member(int(who.rstrip("b")))
        if who.endswith("b"):
            sender = Member(sender.node_id, Pid(99))
        if kind == "junk":
            return self.machine.step(events.Delivered(sender, b"pmxD\1\0junk" * 4))
        point = self._before if change == "earlier" else self.theirs.point
        if kind in ("CALL", "HERE") and self._call is not None and change != "another":
            point = self._call
        assert point is not None
        data = Message(FsyncMessageType[kind], point).encode()
        if change == "damaged":
            data = data[:-1] + bytes([data[-1] ^ 1])
        return self.machine.step(events.Delivered(sender, data))

    def _text(self, effect):
        match effect:
            case events.Answer(ticket, result):
                return f"answer {ticket}: {text_of_result(result)}"
            case events.Multicast(data):
                message = decode(data)
                if message.type is FsyncMessageType.CALL:
                    self._call = message.point
                return f"send {message.type.name} {message.point.position}"
        return "sync the disk"
