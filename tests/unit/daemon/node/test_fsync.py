"""fsync on a cluster: waiting for a majority, timeouts, and slow or failing disks."""

from errno import EIO
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from pmxcfs.core.errors import OperationError
from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.daemon.node.fsync import FsyncDriver, Fsyncs, FsyncWait, SharedSync
from pmxcfs.daemon.node.ping import PING_WAIT_S_MAX
from pmxcfs.daemon.replication.core import MessageChain
from pmxcfs.daemon.replication.events import ConfigurationChange, Connected, Delivered
from pmxcfs.daemon.replication.fsync.guarantee import Votes
from pmxcfs.daemon.replication.fsync.messages import FsyncMessageType, Message, decode
from pmxcfs.daemon.replication.fsync.protocol import ASK_PERIOD_S, FsyncProtocol
from pmxcfs.daemon.replication.monitor import TimePassed
from tests.support import fake_storage
from tests.support.log_capture import capture_logs
from tests.unit.daemon.node import scene as drivers

ME, TWO, THREE = (Member(NodeId(number), Pid(number * 11)) for number in (1, 2, 3))
NAMES = {NodeId(number): f"node{number}" for number in (1, 2, 3)}


class Disk:
    """A fake disk whose sync completes when the test allows it, with the result ``error``."""

    def __init__(self):
        self.may_end = trio.Semaphore(0)
        self.begun = 0
        self.error = None

    async def sync(self):
        self.begun += 1
        await self.may_end.acquire()
        if self.error is not None:
            raise self.error


class Scene:
    """A driver in a group of three. The test acts as the other two members."""

    def __init__(self, members=(ME, TWO, THREE), is_strict=False):
        self.sent = []
        self.disk, self.chain = Disk(), MessageChain()
        self.chain.begin(b"era", is_replaced=False)
        protocol = FsyncProtocol(self.chain, lambda: True)
        self.driver = FsyncDriver(protocol, self.disk.sync, is_strict=is_strict)
        self.driver.multicast = self.multicast
        self.driver.learn_nodes(Votes(dict.fromkeys(NAMES, 1)), NAMES)
        self.driver.protocol.learn_quorum(is_quorate=True)
        self.driver.feed([Connected(ME), ConfigurationChange(tuple(members))])

    def multicast(self, data):
        self.sent.append(decode(data))

    def hear(self, sender, kind):
        self.hear_point(sender, kind, self.chain.point)

    def hear_point(self, sender, kind, point):
        self.driver.feed([Delivered(sender, Message(kind, point).encode())])


@pytest.fixture
def scene():
    return Scene()


async def outcome_of(scene, outcomes):
    try:
        await scene.driver.wait()
        outcomes.append("done")
    except OperationError as error:
        outcomes.append(str(error))


async def test_fsync_without_a_majority_times_out_with_eio(autojump_clock, scene):
    for _ in range(3):
        scene.disk.may_end.release()
    outcomes = []
    with capture_logs() as lines:
        async with trio.open_nursery() as callers:
            for _ in range(3):
                callers.start_soon(outcome_of, scene, outcomes)
    assert outcomes == ["EIO"] * 3
    assert trio.current_time() == pytest.approx(10, abs=0.1)
    text = str(lines)
    assert text.count("fsync timed out waiting for a majority") == 1
    assert "node2 (id 2)" in text


async def test_fsync_timeout_is_configurable(autojump_clock):
    driver = drivers.clustered(fake_storage.Disk(), drivers.Outbox(), fsync_wait_s=3)
    with pytest.raises(OperationError):
        await driver.fsyncs.wait()
    assert trio.current_time() == pytest.approx(3, abs=0.1)


async def test_local_disk_failure_is_eio_even_with_a_remote_majority(scene):
    scene.disk.error = OperationError(EIO)
    scene.disk.may_end.release()
    scene.hear(TWO, FsyncMessageType.DURABLE)
    scene.hear(THREE, FsyncMessageType.DURABLE)
    with pytest.raises(OperationError):
        await scene.driver.wait()


async def test_a_caller_that_is_cancelled_is_forgotten(scene, nursery):
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as callers:
            callers.start_soon(scene.driver.wait)
            await trio.testing.wait_all_tasks_blocked()
            scope.cancel()
    scene.hear(TWO, FsyncMessageType.DURABLE)
    scene.hear(THREE, FsyncMessageType.DURABLE)
    sent = len(scene.sent)
    scene.driver.feed([TimePassed(ASK_PERIOD_S)])
    assert len(scene.sent) == sent, "nobody waits any more"


async def test_peer_request_is_confirmed_after_the_disk_is_synced(scene, nursery):
    nursery.start_soon(scene.driver.run)
    scene.hear(TWO, FsyncMessageType.ASK)
    scene.hear(THREE, FsyncMessageType.ASK)
    await trio.testing.wait_all_tasks_blocked()
    assert (scene.disk.begun, scene.sent) == (1, [])
    scene.disk.may_end.release()
    await trio.testing.wait_all_tasks_blocked()
    assert scene.sent == [Message(FsyncMessageType.DURABLE, scene.chain.point)]
    assert scene.disk.begun == 1, "one sync was enough"


async def test_failed_sync_for_a_peer_sends_no_confirmation_and_is_retried(scene, nursery):
    nursery.start_soon(scene.driver.run)
    scene.disk.error = OperationError(EIO)
    scene.disk.may_end.release()
    scene.hear(TWO, FsyncMessageType.ASK)
    await trio.testing.wait_all_tasks_blocked()
    assert scene.sent == []
    scene.disk.error = None
    scene.disk.may_end.release()
    scene.driver.on_progress()
    await trio.testing.wait_all_tasks_blocked()
    assert [message.type for message in scene.sent] == [FsyncMessageType.DURABLE]


def answer_roll(scene, *members):
    """Deliver this node's roll call, and the answers of these members."""
    call = next(each for each in reversed(scene.sent) if each.type is FsyncMessageType.CALL)
    answer = Message(FsyncMessageType.HERE, call.point).encode()
    scene.driver.feed([Delivered(ME, call.encode())])
    scene.driver.feed([Delivered(member, answer) for member in members])


async def fsync_beside_late_disks(scene, *answering):
    """Return the outcome and the duration of a call, while these members only answer pings."""
    outcomes, began_s = [], trio.current_time()
    scene.sent.clear()
    scene.disk.may_end.release()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(outcome_of, scene, outcomes)
        while not outcomes:
            await trio.sleep(0.1)
            if any(each.type is FsyncMessageType.CALL for each in scene.sent):
                answer_roll(scene, *answering)
    return outcomes[0], round(trio.current_time() - began_s)


async def test_late_disks_of_a_majority_that_answers_delay_one_fsync(autojump_clock, scene):
    with capture_logs() as lines:
        assert await fsync_beside_late_disks(scene, TWO) == ("done", 8)
        assert await fsync_beside_late_disks(scene, TWO) == ("done", 0)
    assert str(lines).count("their disks are late") == 1
    assert (scene.driver.protocol.guarantee.value, scene.driver.protocol.late_results) == (
        "this node",
        2,
    )
    scene.hear(TWO, FsyncMessageType.DURABLE)
    assert scene.driver.protocol.guarantee.value == "majority"


async def test_an_earlier_answer_does_not_count_for_a_later_fsync(autojump_clock, scene):
    await fsync_beside_late_disks(scene, TWO)
    assert await fsync_beside_late_disks(scene) == ("EIO", 10)


@pytest.mark.parametrize(("is_strict", "is_quorate"), [(True, True), (False, False)])
async def test_late_disks_fail_a_strict_fsync_and_one_without_quorum(
    autojump_clock, is_strict, is_quorate
):
    scene = Scene(is_strict=is_strict)
    scene.driver.protocol.learn_quorum(is_quorate)
    assert await fsync_beside_late_disks(scene, TWO, THREE) == ("EIO", 10)


async def test_roll_call_reports_a_silent_member_after_one_second(autojump_clock, scene, nursery):
    nursery.start_soon(_answer_later, scene, TWO)
    began_s = trio.current_time()
    assert await scene.driver.pinger.ping_members() == {1: True, 2: True, 3: False}
    assert trio.current_time() - began_s == pytest.approx(PING_WAIT_S_MAX)


async def _answer_later(scene, *members):
    await trio.sleep(PING_WAIT_S_MAX / 2)
    answer_roll(scene, *members)


async def test_roll_calls_are_limited_to_one_per_second(autojump_clock, scene, nursery):
    answers = []

    async def ask():
        answers.append(await scene.driver.pinger.ping_members())

    for _ in range(50):
        nursery.start_soon(ask)
    await trio.testing.wait_all_tasks_blocked()
    answer_roll(scene, TWO, THREE)
    await trio.testing.wait_all_tasks_blocked()
    await ask()
    assert scene.driver.pinger.count_silent() == 0
    assert answers == [{1: True, 2: True, 3: True}] * 51
    calls = [message for message in scene.sent if message.type is FsyncMessageType.CALL]
    assert len(calls) == 1
    await trio.sleep(PING_WAIT_S_MAX)
    assert scene.driver.pinger.count_silent() == 0
    assert sum(message.type is FsyncMessageType.CALL for message in scene.sent) == 2


async def test_undelivered_roll_call_reports_no_members(autojump_clock, scene):
    assert await scene.driver.pinger.ping_members() == {}


async def test_silent_members_are_counted_from_the_previous_roll_call(autojump_clock, scene):
    assert scene.driver.pinger.count_silent() == 0
    answer_roll(scene, TWO)
    assert scene.driver.pinger.count_silent() == 0, "node 3 still has time"
    await trio.sleep(PING_WAIT_S_MAX)
    assert scene.driver.pinger.count_silent() == 1
    answer_roll(scene, TWO, THREE)
    assert scene.driver.pinger.count_silent() == 0


async def test_pending_fsync_reports_the_awaited_nodes(autojump_clock, scene, nursery):
    assert scene.driver.waiting is None
    outcomes = []
    for _ in range(2):
        nursery.start_soon(outcome_of, scene, outcomes)
    await trio.testing.wait_all_tasks_blocked()
    assert scene.driver.waiting == FsyncWait(2, ("our disk",), 0.0)
    for _ in range(2):
        scene.disk.may_end.release()
    await trio.sleep(3)
    wait = scene.driver.waiting
    assert (wait.callers, wait.waited_s) == (2, 3.0)
    assert wait.waits_for == ("node2 (id 2)", "node3 (id 3)")
    await trio.sleep(10)
    assert outcomes == ["EIO", "EIO"]
    assert scene.driver.waiting is None


async def test_fsync_results_are_counted(autojump_clock, scene):
    scene.disk.may_end.release()
    with pytest.raises(OperationError):
        await scene.driver.wait()
    scene.hear(TWO, FsyncMessageType.DURABLE)
    scene.disk.may_end.release()
    await scene.driver.wait()
    scene.disk.error = OperationError(EIO)
    scene.disk.may_end.release()
    with pytest.raises(OperationError):
        await scene.driver.wait()
    assert scene.driver.results == {"done": 1, "gave_up": 1, "failed": 1}
    assert sum(scene.driver.waits.counts) == 3
    assert scene.driver.waits.total_ns == pytest.approx(10e9, rel=0.01)


def standalone_fsyncs(nursery, disk):
    """Return the fsync of a standalone node, whose syncs take ``disk.sync_s``."""

    async def flush():
        began_s = trio.current_time()
        while trio.current_time() < began_s + disk.sync_s:  # noqa: ASYNC110
            await trio.sleep(0.125)

    syncs = SharedSync(lambda: None, flush)
    nursery.start_soon(syncs.run)
    replica = SimpleNamespace(chain=MessageChain(), is_standalone=True, disk=None)
    unused = dict.fromkeys(("is_settled", "on_storage_failed"))
    return Fsyncs(replica, syncs.wait, 10, is_strict=False, **unused)


async def timed(wait):
    began_s = trio.current_time()
    try:
        await wait()
    except OperationError as error:
        return str(error), trio.current_time() - began_s
    return "done", trio.current_time() - began_s


@pytest.fixture
def instant_threads(monkeypatch):
    """Keep the simulated clock from jumping while a thread runs."""

    async def call(function, **_options):
        function()

    monkeypatch.setattr("pmxcfs.daemon.node.fsync.in_thread", call)


@pytest.mark.usefixtures("instant_threads")
@pytest.mark.parametrize("sync_s", [2, 7, 15, 60])
async def test_repeated_slow_fsyncs_leave_time_for_other_programs(autojump_clock, nursery, sync_s):
    fsyncs = standalone_fsyncs(nursery, SimpleNamespace(sync_s=sync_s))
    calls = []
    while trio.current_time() < 300:
        calls.append(await timed(fsyncs.wait))
        if not calls[-1][1]:
            await trio.sleep(0.125)
    assert calls[0] == (("done", sync_s) if sync_s < 11 else ("EIO", 11))
    assert all(waited_s >= sync_s for result, waited_s in calls if result == "done")
    for first in range(len(calls)):  # the kernel queues the calls of many programs like this
        assert sum(waited_s for _, waited_s in calls[first : first + 5]) <= 10 + 5
    assert sum(waited_s for _, waited_s in calls) < 300 * 0.9


@pytest.mark.usefixtures("instant_threads")
async def test_fsyncs_of_less_than_a_second_never_fail(autojump_clock, nursery):
    fsyncs = standalone_fsyncs(nursery, SimpleNamespace(sync_s=0.875))
    assert {await timed(fsyncs.wait) for _ in range(100)} == {("done", 0.875)}


@pytest.mark.usefixtures("instant_threads")
async def test_fsync_works_as_soon_as_the_disk_does_and_later_waits_in_full_again(
    autojump_clock, nursery
):
    disk = SimpleNamespace(sync_s=600)
    fsyncs = standalone_fsyncs(nursery, disk)
    with capture_logs() as lines:
        assert [await timed(fsyncs.wait) for _ in range(3)] == [("EIO", 11), ("EIO", 0), ("EIO", 0)]
    assert str(lines).count("failing fsync with EIO") == 2
    disk.sync_s = 0.25
    await trio.sleep(0.5)
    assert await timed(fsyncs.wait) == ("done", 0.25)
    disk.sync_s = 40
    assert await timed(fsyncs.wait_in_full) == ("done", 40)
    disk.sync_s = 9
    assert await timed(fsyncs.wait) == ("done", 9)


async def test_queued_fsyncs_without_a_majority_share_one_timeout(autojump_clock):
    driver = drivers.clustered(fake_storage.Disk(), drivers.Outbox(), fsync_wait_s=10)
    calls = [await timed(driver.fsyncs.wait) for _ in range(4)]
    assert calls == [("EIO", 10), ("EIO", 2), ("EIO", 1), ("EIO", 1)]
    assert driver.fsyncs.majority.results["gave_up"] == 4
