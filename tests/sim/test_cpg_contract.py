"""The simulated group satisfies the CPG contract of real corosync under any fault."""

import random
from collections import defaultdict
from itertools import count

import pytest

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.daemon.replication.events import ConfigurationChange, Delivered
from tests.sim.world.cpg import SimulatedCpg
from tests.support.cpg_contract import check_contract

ONE, TWO, THREE = (Member(NodeId(number), Pid(100 + number)) for number in (1, 2, 3))
NODES = [member.node_id for member in (ONE, TWO, THREE)]


class Recorder:
    """A group in which every member records the events that it receives."""

    def __init__(self, nodes):
        self.cpg = SimulatedCpg()
        self.present = {}
        self.logs = {}
        self.sent = defaultdict(list)
        self.killed = set()
        self._pids = count(100)
        self._texts = count()
        for node_id in nodes:
            self.cpg.start_node(node_id)
        self.cpg.reform([nodes])

    def join(self, member):
        self.present[member.node_id] = member
        self.logs[member] = []
        self.cpg.join(member)

    def send(self, member, data):
        if self.cpg.multicast(member, data):
            self.sent[member].append(data)

    def read(self, node_id):
        event = self.cpg.deliver(node_id)
        if event is None:
            return False
        member = self.present[node_id]
        self.logs[member].append(event)
        if isinstance(event, ConfigurationChange) and member not in event.members:
            del self.present[node_id]
        return True

    def read_all(self):
        while any(self.read(node_id) for node_id in list(self.present)):
            pass

    def kill(self, member):
        self.cpg.kill(member)
        self.killed.add(member)
        del self.present[member.node_id]

    def check(self, *, is_settled):
        """Check all logs. After settling, check only those of members that have not died."""
        cut_short = self.killed if is_settled else set()
        logs = {member: log for member, log in self.logs.items() if member not in cut_short}
        check_contract(logs, self.sent, is_settled=is_settled)

    def act(self, rng):
        node_id = rng.choice(self.cpg.nodes)
        member = self.present.get(node_id)
        acts = {
            "send": 9,
            "read": 25,
            "split": 2,
            "come": 3,
            "leave": 1,
            "kill": 1,
            "busy": 1,
            "free": 2,
        }
        match rng.choices([*acts], [*acts.values()]):
            case ["send"] if member is not None:
                self.send(member, b"%d" % next(self._texts))
            case ["read"]:
                self.read(node_id)
            case ["split"]:
                sides = defaultdict(list)
                for node in self.cpg.nodes:
                    sides[rng.randrange(3)].append(node)
                self.cpg.reform(list(sides.values()), keep=rng.randrange(4))
            case ["come"] if member is None:
                self.join(Member(node_id, Pid(next(self._pids))))
            case ["leave"] if member is not None:
                self.cpg.leave(member)
            case ["busy" | "free" as act]:
                self.cpg.set_busy(node_id, is_busy=act == "busy")
            case ["kill"] if member is not None:
                self.kill(member)


@pytest.fixture
def group():
    recorder = Recorder(NODES)
    for member in (ONE, TWO, THREE):
        recorder.join(member)
    recorder.read_all()
    return recorder


def test_leaves_and_joins_are_separate_membership_changes(group):
    group.cpg.reform([NODES[:1], NODES[1:]])
    group.cpg.reform([NODES[:2], NODES[2:]])
    group.read_all()
    assert group.logs[TWO][-2:] == [
        ConfigurationChange((TWO,), left=(THREE,)),
        ConfigurationChange((ONE, TWO), joined=(ONE,)),
    ]


def test_message_sent_before_a_crash_is_still_delivered(group):
    group.send(ONE, b"last words")
    group.kill(ONE)
    group.read_all()
    assert group.logs[TWO][-2:] == [
        Delivered(ONE, b"last words"),
        ConfigurationChange((TWO, THREE), left=(ONE,)),
    ]


def test_queued_message_is_delivered_after_a_membership_change_seen_by_its_sender(group):
    group.cpg.set_busy(ONE.node_id, is_busy=True)
    group.send(ONE, b"waits")
    group.cpg.reform([NODES[:2], NODES[2:]])
    group.read_all()
    group.cpg.set_busy(ONE.node_id, is_busy=False)
    group.read_all()
    assert group.logs[TWO][-2:] == [
        ConfigurationChange((ONE, TWO), left=(THREE,)),
        Delivered(ONE, b"waits"),
    ]
    assert Delivered(ONE, b"waits") not in group.logs[THREE]
    group.check(is_settled=True)


def test_rejoining_member_receives_only_messages_sent_after_rejoin(group):
    group.cpg.leave(ONE)
    group.read_all()
    group.send(TWO, b"between")
    group.read_all()
    group.cpg.join(ONE)
    group.present[ONE.node_id] = ONE
    group.send(ONE, b"again")
    group.read_all()
    assert group.logs[ONE][-3:] == [
        ConfigurationChange((TWO, THREE), left=(ONE,)),
        ConfigurationChange((ONE, TWO, THREE), joined=(ONE,)),
        Delivered(ONE, b"again"),
    ]
    group.check(is_settled=True)


@pytest.mark.parametrize("seed", range(40))
def test_the_contract_holds_in_a_random_run(seed):
    rng = random.Random(seed)
    group = Recorder([NodeId(number) for number in range(1, 3 + seed % 3)])
    for _ in range(300):
        group.act(rng)
    group.check(is_settled=False)
    for node_id in group.cpg.nodes:
        group.cpg.set_busy(node_id, is_busy=False)
    group.read_all()
    group.check(is_settled=True)
