"""The hash chain, by which two members compare their positions in the message order."""

from hashlib import blake2b, sha256
from struct import pack

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.daemon.replication.core import MessageChain, Mode, Point
from pmxcfs.daemon.replication.wire import MessageType
from tests.support.scenes.stage import EPOCH, HIGH, LOW, ME, normal, protocol, stage_in

ONE, TWO = Member(NodeId(1), Pid(11)), Member(NodeId(2), Pid(22))


def chain(*messages, agreement=b"epoch"):
    made = MessageChain()
    made.begin(agreement, is_replaced=False)
    for sender, count in messages:
        made.note(sender, count)
    return made


def test_point_is_the_digest_of_the_sync_states_and_all_later_messages():
    """See "Fsync group" in docs/formats.md."""
    stage = stage_in(Mode.START_SYNC)
    for member, text in ((LOW, b"wins"), (ME, b"wins"), (HIGH, b"another")):
        stage.hears(member, protocol(MessageType.STATE, text))
    digest = blake2b(EPOCH.encode() + sha256(b"wins").digest(), digest_size=16).digest()
    assert stage.machine.core.chain.point == Point(0, digest)
    stage.hears(HIGH, normal(2**40))
    digest = blake2b(digest + pack("<IIQ", 3, 33, 2**40), digest_size=16).digest()
    assert stage.machine.core.chain.point == Point(1, digest)


def test_different_messages_of_equal_count_give_a_different_point():
    ours = chain((ONE, 1), (TWO, 1))
    assert ours.holds(chain((ONE, 1), (TWO, 1)).point) is True
    for other in (
        chain((TWO, 1), (ONE, 1)),
        chain((ONE, 1), (TWO, 2)),
        chain((ONE, 1), (Member(NodeId(2), Pid(23)), 1)),
        chain((ONE, 1), (TWO, 1), agreement=b"another"),
    ):
        assert ours.holds(other.point) is False


def test_past_points_are_known_and_future_points_are_not():
    ours, ahead = chain((ONE, 1)), chain((ONE, 1), (TWO, 1))
    assert ours.holds(ahead.point) is None
    ours.note(TWO, 1)
    ours.note(TWO, 2)
    assert ours.holds(ahead.point) is True
    assert ours.point_at(0) == chain().point
    assert (ours.point_at(4), ours.point_at(-1)) == (None, None)


def test_no_point_is_known_between_eras_and_a_new_era_starts_at_zero():
    ours = chain((ONE, 1))
    before = ours.point
    ours.end()
    assert (ours.holds(before), ours.point_at(1)) == (None, None)
    ours = chain((ONE, 1), (TWO, 1))
    ours.begin(b"next", is_replaced=True)
    assert (ours.era, ours.position, ours.replacements) == (2, 0, 1)
    assert ours.holds(before) is None
    assert ours.point == chain(agreement=b"next").point


def test_new_era_counts_as_replacement_only_after_copying_a_tree():
    replacements = []
    for mode in (Mode.SYNCED, Mode.UPDATE):
        stage = stage_in(mode)
        stage.hears(LOW, protocol(MessageType.UPDATE_COMPLETE))
        replacements.append(stage.machine.core.chain.replacements)
    assert replacements == [0, 1]


def test_only_the_last_points_are_remembered():
    ours = chain()
    for count in range(32_768 + 10):
        ours.note(ONE, count)
    assert ours.holds(ours.point) is True
    assert ours.point_at(10) is None
    assert ours.point_at(11) is not None


def test_unused_chain_records_nothing():
    ours = MessageChain()
    ours.is_wanted = False
    ours.begin(b"agreement", is_replaced=False)
    ours.note(ONE, 1)
    assert ours.position == 0
