"""Runs scripts against node 2's state machine. Scripts act as the peers and the application.

    start UPDATE            with members 1, 2 and 3, of which 1 is the leader. Also START_SYNC,
                            SYNCED, in which a scene begins, and ``anew``: we are about to join
    members 1 2 +3          the group has these members from now on; 3 has joined
    1 3: STATE s            messages of members; also NORMAL 5 text, or a number for the type
    1: NORMAL 5 x | version 2       also: other epoch; 15 bytes
    send text for 7         a local caller, with a ticket; the message comes back with ``2: own 1``
    unsent own 1            it could not be sent; also ``unsent STATE s``
    application refuses deliver     also: breaks; in-sync 1 3; updates a b; answers 12; state;
                            checksum; idempotent; ``wants deliver note``; ``sends deliver text``
    leave, fail, connect, disconnect, verify, every message

Outputs are what the application is asked, the effects, and the mode with what it waits for, if that
has changed. The epoch is 1/11/7 (the 7th of node 1 with pid 11) if none is named.
"""

from pmxcfs.core.errors import ProtocolError, StorageError
from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.events import (
    Answer,
    Connected,
    Disconnected,
    LeaveGroup,
    Send,
    SendFailed,
)
from pmxcfs.daemon.replication.wire import MessageType, decode_state
from tests.support.log_capture import capture_logs
from tests.support.message_headers import decode_base, decode_normal
from tests.support.message_text import text_of_result
from tests.support.scenes import stage

MODES = (Mode.START, Mode.START_SYNC, Mode.SYNCED, Mode.UPDATE)


def member(number):
    """Return the process of a node; 2b is a second one of node 2."""
    node_id = int(number.rstrip("b"))
    return Member(NodeId(node_id), Pid(11 * node_id + number.endswith("b")))


class MachinePlayer:
    """The machine, and the messages that it has sent for local callers."""

    def __init__(self):
        self.scene = stage.stage_in(Mode.SYNCED)
        self._own = {}
        self._state = self._describe_state()

    def play(self, line):
        """Execute a script line, and yield its outputs."""
        if line == "every message":
            with capture_logs():
                outcomes = list(self._every_message())
            yield from outcomes
            return
        self.scene.script.calls.clear()
        effects = list(self._do(line))
        if line.startswith("start"):
            self._state = self._describe_state()
            return
        if calls := [call for call in self.scene.script.calls if "on_members" not in call]:
            yield f"ask {', '.join(calls)}"
        yield from self._texts(effects)
        before, self._state = self._state, self._describe_state()
        if self._state != before and LeaveGroup(permanently=False) not in effects:
            yield f"now {self._state}"

    def _do(self, line):
        verb, *words = line.split()
        machine = self.scene.machine
        if line[0].isdigit():
            senders, text = line.split(": ")
            data = self._data(text)
            heard = [self.scene.hears(member(sender), data) for sender in senders.split()]
            return [effect for effects in heard for effect in effects]
        match verb:
            case "start":
                self.scene = stage.Stage() if words == ["anew"] else stage.stage_in(Mode[words[0]])
            case "members":
                members = [member(word.lstrip("+")) for word in words]
                return self.scene.members(
                    *members, joined=[member(word[1:]) for word in words if word[0] == "+"]
                )
            case "send":
                text, ticket = words[0], int(words[2]) if words[1:] else None
                data = self.scene.sends(text.encode(), ticket)
                self._own[decode_normal(data)[0].count] = data
            case "unsent":
                return self.scene.step(SendFailed(self._data(line.partition(" ")[2])))
            case "application":
                self._direct(*words)
            case "verify":
                return machine.request_verify(stage.NOW_S)
            case "connect":
                return self.scene.step(Connected(member("2")))
            case "disconnect":
                return self.scene.step(Disconnected())
            case "leave":
                return machine.leave("asked to leave")
            case "fail":
                return machine.fail()
            case _:
                raise ValueError(line)
        return []

    def _data(self, text):
        text, _, change = text.partition(" | ")
        kind, *words = text.split()
        version = int(change.split()[1]) if change.startswith("version") else 1
        if kind == "own":
            data = self._own[int(words[0])]
        elif kind == "NORMAL":
            data = stage.normal(int(words[0]), " ".join(words[1:]).encode(), version=version)
        else:
            number = int(kind) if kind.isdigit() else MessageType[kind]
            current = self.scene.machine.core.epoch
            epoch = stage.EPOCH if number == MessageType.SYNC_START or current is None else current
            if change == "other epoch":
                epoch = stage.OTHER_EPOCH
            data = stage.protocol(number, self._payload(number, words), epoch, version=version)
        return data[: int(change.split()[0])] if change.endswith("bytes") else data

    def _payload(self, kind, words):
        if kind in (MessageType.VERIFY_REQUEST, MessageType.VERIFY) and words:
            number = int(words[0]).to_bytes(8, "little")
            return number + (words[1].encode() * 32 if words[1:] else b"")
        return " ".join(words).encode()

    def _direct(self, what, *words):
        script = self.scene.script
        match what:
            case "refuses":
                script.errors[words[0]] = ProtocolError("the application refuses it")
            case "breaks":
                script.errors[words[0]] = StorageError("the application's disk fails")
            case "in-sync":
                script.synced = frozenset(map(member, words))
            case "updates":
                script.updates = [word.encode() for word in words]
            case "answers":
                script.result = int(words[0])
            case "state":
                script.own_state = b""
            case "checksum":
                script.own_checksum = words[0].encode() * 32 if words else None
            case "idempotent":
                script.is_idempotent = True
            case "wants":
                script.effects[words[0]] = (stage.Said(words[1]),)
            case "sends":
                script.effects[words[0]] = tuple(Send(1, word.encode()) for word in words[1:])
            case _:
                raise ValueError(what)

    def _texts(self, effects):
        for effect in effects:
            match effect:
                case Answer(ticket, result):
                    yield f"answer {ticket}: {text_of_result(result)}"
                case LeaveGroup(permanently):
                    yield "leave for good" if permanently else "leave"
                case stage.Said(word):
                    yield f"do {word}"
                case _:
                    yield from (f"send {self._text(data)}" for data in stage.sent_by([effect]))

    def _text(self, data):
        kind = decode_base(data).type
        if kind == MessageType.NORMAL:
            header, payload = decode_normal(data)
            self._own[header.count] = data
            return f"NORMAL {header.count} {payload.decode()}"
        state, payload = decode_state(data)
        if kind in (MessageType.VERIFY_REQUEST, MessageType.VERIFY):
            text = f"{payload[0]} {payload[8:9].decode()}"
        else:
            text = payload.decode()
        epoch = f" (epoch {state.epoch})" if state.epoch != stage.EPOCH else ""
        return f"{MessageType(kind).name} {text}".rstrip() + epoch

    def _describe_state(self):
        machine = self.scene.machine
        text, wait = machine.mode.name, machine.waits_for
        if wait is None:
            return text if machine.may_send or machine.mode is not Mode.SYNCED else f"{text}, busy"
        members = " ".join(str(member.node_id) for member in wait.members)
        what = wait.kind.name.lower().replace("_", " ")
        return f"{text}, waits for {what}{' of ' * bool(members)}{members}"

    def _every_message(self):
        """Yield the outcome of each message type from a member, this node and a non-member."""
        for mode in MODES:
            found = {}
            for number in range(8):
                kind = MessageType(number).name if number < 7 else "7"
                words = {0: " 1 x", 2: " s", 3: " a", 5: " 1", 6: " 1 c"}.get(number, "")
                senders = {}
                for sender in "1239":
                    player = MachinePlayer()
                    list(player.play(f"start {mode.name}"))
                    result = "; ".join(player.play(f"{sender}: {kind}{words}"))
                    result = "leave" if "leave" in result else result or "nothing"
                    senders[result] = senders.get(result, "") + sender
                for result, who in senders.items():
                    found.setdefault(result, []).append(
                        kind if who == "1239" else f"{kind} of {who}"
                    )
            for result, messages in found.items():
                yield f"{mode.name}: {', '.join(messages)}: {result}"
