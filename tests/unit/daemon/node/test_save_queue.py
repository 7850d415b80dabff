"""A cluster node only sends a save for which its disk has room."""

from errno import EIO

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from pmxcfs.core.errors import FullDiskError, OperationError
from pmxcfs.core.tree.operations import Create, Mkdir, Write
from pmxcfs.daemon.loop.coroutines import Future
from pmxcfs.daemon.node import driver as driver_module
from pmxcfs.daemon.node.save_queue import RoomFirst
from pmxcfs.daemon.replication.events import Delivered
from pmxcfs.daemon.storage.disk_health import CHECK_PERIOD_S
from tests.support.fake_storage import Disk
from tests.unit.daemon.node.scene import BROKEN, LOCKED, ME, NOW_S, Outbox, clustered


class TriedDisk(Disk):
    """A disk on which each trial allocation waits for its outcome from the test."""

    def __init__(self):
        super().__init__()
        self.room_bytes = 0
        self.trial = Future()

    def has_room(self, size_bytes):
        return size_bytes <= self.room_bytes

    async def try_to_allocate(self, size_bytes):
        self.trial = Future()
        if error := await self.trial:
            raise error


class Scene:
    def __init__(self):
        self.disk, self.group, self.results = TriedDisk(), Outbox(), []
        self.driver = driver = clustered(self.disk, self.group)
        for path in (b"priv", b"priv/lock"):
            driver.begin(Mkdir(path), lambda result: None)
        self.deliver()
        driver.committer.queue = RoomFirst(driver.replica, self.disk, lambda: NOW_S)
        self.disk.is_slow = True

    async def begin(self, operation):
        ticket = self.driver.begin(operation, self.results.append)
        await wait_all_tasks_blocked()
        return ticket

    async def end_trial(self, error=None):
        self.disk.trial.set(error)
        await wait_all_tasks_blocked()

    def deliver(self):
        while self.group.sent:
            self.driver.feed([Delivered(ME, self.group.sent.pop(0))])

    def has(self, path):
        """Whether the tree has a path, after all that was sent has been delivered."""
        self.deliver()
        return self.driver.replica.memdb.tree.find(path) is not None


@pytest.fixture
async def scene(nursery):
    scene = Scene()
    nursery.start_soon(scene.driver.run_save_queue)
    yield scene
    scene.driver.committer.queue.waiting.clear()
    if not scene.disk.trial.is_done:
        await scene.end_trial(BROKEN)


@pytest.mark.parametrize("error", [FullDiskError("full"), BROKEN])
async def test_a_save_whose_trial_fails_is_refused_and_the_next_has_its_own_trial(scene, error):
    await scene.begin(Create(b"refused"))
    await scene.begin(Create(b"next"))
    await scene.end_trial(error)
    await scene.end_trial()
    assert (scene.has(b"refused"), scene.has(b"next"), scene.results) == (False, True, [-EIO])


async def test_a_trial_is_repeated_while_the_database_is_locked(scene):
    await scene.begin(Create(b"a"))
    await scene.end_trial(LOCKED)
    assert (scene.has(b"a"), scene.results) == (False, [])
    await scene.end_trial()
    assert (scene.has(b"a"), scene.results) == (True, [])
    scene.disk.catch_up()
    scene.driver.follow_disk()
    assert scene.results == [0]


async def test_a_trial_is_not_repeated_once_the_node_refuses_changes(scene):
    await scene.begin(Create(b"a"))
    scene.disk.progress.note_failure(LOCKED, has_grace=False)
    await scene.end_trial(LOCKED)
    assert (scene.has(b"a"), scene.results) == (False, [-EIO])


async def test_a_save_is_not_sent_if_its_call_has_failed_during_the_trial(scene):
    ticket = await scene.begin(Create(b"a"))
    assert scene.driver.give_up(ticket, Create(b"a")) == -EIO
    await scene.end_trial()
    assert not scene.has(b"a")


async def test_a_failure_of_the_database_ends_the_waiting_saves(scene):
    await scene.begin(Create(b"a"))
    for _ in range(2):  # the writer and an fsync can both notice it
        scene.driver.on_storage_failed(BROKEN)
    assert (scene.results, scene.group.left_for_good) == ([-EIO], [True])
    await scene.end_trial()
    assert not scene.has(b"a")


async def test_a_lock_does_not_wait_for_the_trial_of_a_save(scene):
    await scene.begin(Create(b"a"))
    await scene.begin(Mkdir(b"priv/lock/held"))
    assert (scene.has(b"priv/lock/held"), scene.results) == (True, [0])


async def test_a_save_needs_no_trial_if_the_log_has_blocks_for_it(scene):
    scene.disk.room_bytes = 200_000
    await scene.begin(Create(b"small"))
    assert scene.has(b"small")
    await scene.begin(Write(b"small", 0, bytes(300_000)))
    await scene.begin(Create(b"next"))
    assert scene.group.sent == []
    await scene.end_trial(FullDiskError("full"))
    await scene.end_trial()
    assert (scene.has(b"next"), scene.results) == (True, [-EIO])


async def test_saves_fail_at_once_when_a_stall_has_outlasted_a_call(scene):
    await scene.begin(Create(b"waiting"))
    scene.disk.stalled_s = 30
    scene.driver.follow_disk()
    await scene.begin(Create(b"later"))
    await scene.begin(Mkdir(b"priv/lock/held"))
    await scene.end_trial()
    assert (scene.has(b"waiting"), scene.has(b"later")) == (False, False)
    assert scene.results == [-EIO, -EIO, 0]


@pytest.mark.parametrize(("sync_s", "fails_after_s"), [(15, 75), (1000, 30)])
async def test_a_save_only_times_out_when_the_disk_and_then_corosync_make_no_progress(
    scene, nursery, autojump_clock, monkeypatch, sync_s, fails_after_s
):
    """A slow disk lets the trial succeed after 45 s. The message is then never delivered."""
    monkeypatch.setattr(driver_module, "monotonic", trio.current_time)
    call = scene.disk.progress.begin_call()

    async def tick():
        for second in range(1, 100):
            await trio.sleep(1)
            call.checks = 1 + round(second % sync_s / CHECK_PERIOD_S)
            scene.driver.end_overdue()
            if second == 45:
                await scene.end_trial()

    nursery.start_soon(tick)
    began_s = trio.current_time()
    with pytest.raises(OperationError):
        await scene.driver.submit(Create(b"a"))
    assert trio.current_time() - began_s == pytest.approx(fails_after_s, abs=1)
