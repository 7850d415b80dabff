"""A member's queues for messages of other members are bounded, and their space is released."""

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.daemon.replication.core import Mode, Point
from pmxcfs.daemon.replication.events import LeaveGroup
from pmxcfs.daemon.replication.fsync.messages import FsyncMessageType, Message
from pmxcfs.daemon.replication.fsync.ping import Ping
from pmxcfs.daemon.replication.wire import MessageType
from tests.support.scenes.stage import HIGH, LOW, ME, normal, protocol, stage_in

LARGE = normal(1, bytes(2**20))


def test_member_leaves_if_its_queue_exceeds_64_mib():
    stage = stage_in(Mode.UPDATE)
    for _ in range(3):  # completing or interrupting a synchronisation empties the queue
        for sender in (LOW, HIGH):
            assert [stage.hears(sender, LARGE) for _ in range(30)] == [[]] * 30
        stage.hears(LOW, protocol(MessageType.UPDATE_COMPLETE))
        stage.members(LOW, ME, HIGH)
        stage.hears(LOW, protocol(MessageType.SYNC_START))
        for member in (LOW, ME, HIGH):
            stage.hears(member, protocol(MessageType.STATE, b"s"))
    assert [stage.hears(LOW, LARGE) for _ in range(60)] == [[]] * 60
    stage.members(LOW, ME, HIGH)
    assert [stage.hears(HIGH, LARGE) for _ in range(63)] == [[]] * 63
    assert stage.hears(HIGH, LARGE) == [LeaveGroup(permanently=False)]


def test_pending_roll_call_answers_are_bounded():
    roll, caller = Ping(), Member(NodeId(2), Pid(22))
    for number in range(1000):
        roll.receive(caller, LOW, Message(FsyncMessageType.CALL, Point(number, bytes(16))))
    assert len(roll.take_replies()) == 64
