"""Flow control keeps the backlog of a C daemon short, and delays nothing without one."""

from contextlib import asynccontextmanager
from errno import EACCES

import pytest
import trio

from pmxcfs.errors import OperationError
from pmxcfs.ids import Member, NodeId, Pid
from pmxcfs.node import driver as driver_module
from pmxcfs.node import flow_control
from pmxcfs.node.driver import Wiring
from pmxcfs.node.flow_control import FlowControl
from pmxcfs.replication import wire
from pmxcfs.replication.events import ConfigurationChange, Delivered
from pmxcfs.replication.replica import QuorumChanged
from pmxcfs.tree.operations import Create, Delete, Mkdir, Rename, SetMtime, Write, encode_operation
from tests.support.fake_storage import Disk
from tests.unit.node.scene import ME, NOW_S, OTHER, Outbox, clustered

THIRD = Member(NodeId(3), Pid(303))
SMALL, LARGE = Write(b"small", 0, b"x"), Write(b"large", 2**20 - 1, b"x")
LOCK = b"priv/lock/ha"


class Scene:
    """A node in a group of three, whose messages are delivered at once."""

    def __init__(self, fsync_members):
        self.driver = driver = clustered(Disk(), Outbox())
        self.flow = FlowControl(driver.replica, lambda: fsync_members, None)
        driver.wiring = Wiring(self, flow_control=self.flow)
        members = (ME, OTHER, THIRD)
        driver.feed([ConfigurationChange(members, joined=members[1:])])
        self.done = 0

    def multicast(self, data):
        is_state = data[0] == wire.MessageType.STATE  # the others have the same tree
        self.driver.feed([Delivered(each, data) for each in [ME, OTHER, THIRD][: 1 + 2 * is_state]])

    def multicast_all(self, messages):
        assert not list(messages)

    async def keep_writing(self, operation):
        while True:
            await self.driver.submit(operation)
            self.done += 1
            await trio.sleep(0.0001 if operation is SMALL else 0.01)

    async def timed(self, *operations):
        began_s = trio.current_time()
        for operation in operations:
            await self.driver.submit(operation)
        return trio.current_time() - began_s


@pytest.fixture
def running(monkeypatch):
    @asynccontextmanager
    async def run(*, page_s=1e-5, fsync_members=()):
        async def measure(*arguments, **options):
            await trio.sleep(10 * page_s)
            return page_s

        monkeypatch.setattr(flow_control, "in_thread", measure)
        for module in (flow_control, driver_module):
            monkeypatch.setattr(module, "monotonic", trio.current_time)
        scene = Scene(fsync_members)
        folders = Mkdir(b"priv"), Mkdir(b"priv/lock"), Mkdir(LOCK)
        await scene.timed(Create(SMALL.path), Create(LARGE.path), *folders)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(scene.flow.run)
            scene.start = nursery.start_soon
            yield scene
            nursery.cancel_scope.cancel()

    return run


async def test_a_migration_of_500_guests_only_waits_for_the_disk_to_be_measured(
    running, autojump_clock
):
    async with running() as scene:
        assert await scene.timed(*4500 * [SMALL]) < 0.01


@pytest.mark.parametrize("changes_per_s", [15, 50, 200])
async def test_a_c_daemon_with_an_equally_slow_disk_is_never_far_behind(
    running, autojump_clock, changes_per_s
):
    async with running(page_s=1 / changes_per_s / flow_control.CHANGE_PAGES) as scene:
        for _ in range(3):
            scene.start(scene.keep_writing, SMALL)
        for passed_s in range(1, 20):
            await trio.sleep(1)
            assert 0 < scene.done / changes_per_s - passed_s < 9


async def test_sustained_writing_is_slowed_even_on_a_fast_disk_and_never_refused(
    running, autojump_clock
):
    async with running() as scene:
        for _ in range(100):
            scene.start(scene.keep_writing, LARGE)
        await trio.sleep(1)
        after_burst = scene.done
        for _ in range(100):
            await trio.sleep(1)
            scene.driver.end_overdue()
        assert 90 <= scene.done - after_burst <= 100


async def test_a_node_with_a_stalled_disk_still_writes(running, autojump_clock):
    async with running(page_s=1000) as scene:
        assert await scene.timed(*500 * [SMALL]) < 15


async def test_a_disk_that_turns_out_slow_does_not_stop_small_changes(running, autojump_clock):
    async with running(page_s=0.05) as scene:
        assert max([await scene.timed(SMALL) for _ in range(300)]) < 4


async def test_a_renewal_and_a_small_save_pass_the_waiting_writers(running, autojump_clock):
    async with running() as scene:
        for _ in range(100):
            scene.start(scene.keep_writing, LARGE)
        for second in range(1, 10):
            await trio.sleep(1.01)
            assert await scene.timed(SetMtime(LOCK, NOW_S + second)) == 0
            assert await scene.timed(SMALL, SMALL, SMALL) < 0.2


@pytest.mark.parametrize("size_bytes", [2**15, 2**17, 2**18, 2**20])
async def test_saves_hold_the_kernels_lock_of_their_directory_only_briefly(
    running, autojump_clock, size_bytes
):
    """Before each renewal, HA calls mkdir in priv, and so waits for that lock."""
    directory = trio.Lock()

    async def keep_saving(path):
        while True:
            async with directory:
                await scene.timed(Create(path + b".new"))
            await scene.timed(Write(path + b".new", size_bytes - 1, b"x"))
            async with directory:
                await scene.timed(Rename(path + b".new", path))

    async with running() as scene:
        for number in range(40):
            scene.start(keep_saving, b"priv/%d" % number)
        for _ in range(20):
            await trio.sleep(1)
            with trio.fail_after(4):
                async with directory:
                    pass


async def test_small_changes_do_not_starve_a_large_one(running, autojump_clock):
    async with running(page_s=0.002) as scene:
        for _ in range(3):
            scene.start(scene.keep_writing, SMALL)
        await trio.sleep(5)
        assert await scene.timed(LARGE) < 20


async def test_removing_large_files_is_slowed_too(running, autojump_clock):
    paths = [b"%d" % number for number in range(100)]
    async with running() as scene:
        for path in paths:
            await scene.timed(Create(path), Write(path, 2**20 - 1, b"x"))
        await trio.sleep(60)
        assert await scene.timed(*map(Delete, paths)) > 20


async def test_a_program_that_renews_a_lock_without_a_pause_is_slowed(running, autojump_clock):
    async with running(page_s=0.005) as scene:
        assert await scene.timed(*600 * [SetMtime(LOCK, NOW_S + 1)]) > 2


async def test_changes_of_other_nodes_count_but_leave_this_one_its_share(running, autojump_clock):
    async with running(fsync_members=[OTHER]) as scene:
        subtype, payload = encode_operation(LARGE)

        async def flood():
            for count in range(1, 1000):
                header = wire.encode_normal(subtype, 1, NOW_S, count)
                scene.driver.feed([Delivered(OTHER, header + payload)])
                await trio.sleep(0.05)

        scene.start(flood)
        await trio.sleep(3)
        assert 4 < await scene.timed(*700 * [SMALL]) < 7


async def test_nothing_is_delayed_if_no_member_is_a_c_daemon(running, autojump_clock):
    async with running(fsync_members=[OTHER]) as scene:
        assert scene.flow.c_members == {THIRD}
        waiting = wire.encode_extension(wire.MessageType.WAITING, 1, NOW_S, b"\0")
        scene.driver.feed([Delivered(THIRD, waiting)])
        assert await scene.timed(*100 * [LARGE]) == 0


async def test_a_waiting_change_fails_at_once_without_quorum(running, autojump_clock):
    async with running(page_s=1000) as scene:
        await scene.timed(LARGE)

        async def lose_quorum():
            scene.driver.feed([QuorumChanged(False)])

        scene.start(lose_quorum)
        with trio.fail_after(0.1), pytest.raises(OperationError) as refusal:
            await scene.timed(LARGE)
        assert refusal.value.errno == EACCES


async def test_the_change_of_an_interrupted_caller_is_never_sent(running, autojump_clock):
    async with running(page_s=1000) as scene:
        await scene.timed(LARGE)
        with trio.move_on_after(0.1):
            await scene.timed(Write(LARGE.path, 0, b"late"))
        await trio.sleep(10)
        assert scene.driver.replica.memdb.tree.find(LARGE.path).data[:4] == bytes(4)
