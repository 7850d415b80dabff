"""The pace keeps the backlog of a C daemon short, and delays nothing without one.

The storage is real. Its thread is simulated, and takes ``commit_s`` for each transaction.
"""

from contextlib import asynccontextmanager
from errno import EACCES

import pytest
import trio

from pmxcfs.core.errors import OperationError
from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.tree.operations import (
    Create,
    Delete,
    Mkdir,
    Rename,
    SetMtime,
    Write,
    encode_operation,
)
from pmxcfs.daemon.node import committer, pacer
from pmxcfs.daemon.node import driver as driver_module
from pmxcfs.daemon.node.driver import Driver, Wiring
from pmxcfs.daemon.node.storage_start import open_storage
from pmxcfs.daemon.replication import wire
from pmxcfs.daemon.replication.events import ConfigurationChange, Connected, Delivered
from pmxcfs.daemon.replication.replica import QuorumChanged, Replica
from pmxcfs.daemon.storage import disk_health, writer
from tests.support.crashed_state import options_for
from tests.support.simulated_threads import simulate_threads
from tests.unit.daemon.node.scene import ME, NOW_S, OTHER

THIRD = Member(NodeId(3), Pid(303))
FOURTH = Member(NodeId(4), Pid(404))
SMALL, LARGE = Write(b"small", 0, b"x"), Write(b"large", 2**18, b"x")
LOCK, STATUS = b"priv/lock/ha", b"ha/manager_status"


class Scene:
    """A node in a group whose messages are delivered at once."""

    def __init__(self, stored, ours, members):
        self.members = members
        self.commit_s = self.done = self.received = 0
        self.database, self.progress = stored.database, stored.storage.progress
        replica = Replica(stored.memdb, node_name="node1", standalone=False)
        self.driver = Driver(replica, stored.storage, lambda: NOW_S, lambda: NOW_S)
        self.pacer = pacer.Pacer(replica.gate.pace, stored.storage, lambda: (*ours, FOURTH))
        self.driver.wiring = Wiring(self, pacer=self.pacer)

    def multicast(self, data):
        is_state = data[0] == wire.MessageType.STATE  # the others have the same tree
        self.driver.feed([Delivered(each, data) for each in (self.members if is_state else [ME])])

    def multicast_all(self, messages):
        assert not list(messages)

    async def in_thread(self, call, thread):
        mark = self.database.mark
        call()
        await trio.lowlevel.checkpoint()
        for _ in range(self.database.mark - mark if self.commit_s else 0):
            await trio.sleep(self.commit_s)
            call.func.__self__._database_lane.note_response()

    async def keep_writing(self, *operations):
        while True:
            await self.timed(*operations)
            self.done += len(operations)
            await trio.sleep(0.001)

    def receive(self, sender, operation):
        subtype, payload = encode_operation(operation)
        self.received += 1
        header = wire.encode_normal(subtype, 1, NOW_S, self.received)
        self.driver.feed([Delivered(sender, header + payload)])

    async def keep_receiving(self, sender, operation, every_s):
        while True:
            self.receive(sender, operation)
            await trio.sleep(every_s)

    async def timed(self, *operations):
        began_s = trio.current_time()
        for operation in operations:
            await self.driver.submit(operation)
        return trio.current_time() - began_s


@pytest.fixture
def running(monkeypatch, tmp_path):
    @asynccontextmanager
    async def run(commit_s, ours=(), members=(ME, OTHER, THIRD, FOURTH), *, awaits_commits=False):
        for module in (pacer, driver_module, writer, disk_health):
            monkeypatch.setattr(module, "monotonic", trio.current_time)
        if not awaits_commits:  # so that only the pace delays a save
            monkeypatch.setattr(committer.Committer, "_note_change", lambda self, commit: None)
        (tmp_path / "state").mkdir()
        with open_storage(options_for(tmp_path / "state")) as stored:
            scene = Scene(stored, ours, members)
            driver = scene.driver
            simulate_threads(monkeypatch.setattr, scene.in_thread)
            async with trio.open_nursery() as nursery:
                await nursery.start(stored.storage.run, driver.follow_disk, pytest.fail)
                nursery.start_soon(stored.storage.progress.watch, driver.end_overdue)
                nursery.start_soon(scene.pacer.run, driver.release_paced)
                joined = ConfigurationChange(members, joined=members)
                driver.feed([Connected(ME), QuorumChanged(True), joined])
                await scene.timed(*map(Mkdir, (b"ha", b"priv", b"priv/lock", LOCK)))
                await scene.timed(*map(Create, (SMALL.path, LARGE.path, STATUS)))
                await trio.sleep(1)
                scene.start, scene.commit_s = nursery.start_soon, commit_s
                yield scene
                nursery.cancel_scope.cancel()

    return run


@pytest.mark.tier("ci")
@pytest.mark.parametrize("writers", [1, 5])
@pytest.mark.parametrize(
    "operations",
    [[SMALL], [LARGE], [SetMtime(LOCK, NOW_S + 1)]],
    ids=["small", "large", "renewals without a pause"],
)
async def test_writers_get_two_thirds_of_what_a_c_daemon_on_this_disk_could_store(
    running, autojump_clock, operations, writers
):
    async with running(0.02) as scene:
        for _ in range(writers):
            scene.start(scene.keep_writing, *operations)
        await trio.sleep(8)
        assert 0.55 < scene.done * 0.02 / 8 < 0.8


async def test_taking_and_releasing_locks_is_paced(running, autojump_clock):
    async with running(0.01) as scene:
        assert await scene.timed(*150 * [Delete(LOCK), Mkdir(LOCK)]) > 3


async def test_an_ordinary_save_does_not_wait(running, autojump_clock):
    async with running(0.1) as scene:
        save = Create(b"new"), Write(b"new", 0, bytes(2000)), Rename(b"new", SMALL.path)
        assert await scene.timed(Mkdir(LOCK + b"2"), *save, Delete(LOCK + b"2")) == 0


async def test_ha_and_a_rename_pass_the_waiting_writers_of_which_none_times_out(
    running, autojump_clock
):
    async with running(0.5) as scene:
        for _ in range(50):
            scene.start(scene.keep_writing, LARGE)
        for second in range(1, 5):
            await trio.sleep(15)
            assert await scene.timed(SetMtime(LOCK, NOW_S + second), Write(STATUS, 0, b"x")) == 0
            assert await scene.timed(Create(b"new"), Rename(b"new", SMALL.path)) == 0
        assert scene.done > 40


async def test_a_program_that_saves_large_files_waits_in_its_writes_only(running, autojump_clock):
    async with running(1) as scene:
        for _ in range(5):
            await scene.timed(LARGE)
            await trio.sleep(0.1)
            assert await scene.timed(Rename(LARGE.path, SMALL.path), Create(LARGE.path)) == 0


@pytest.mark.parametrize("commit_s", [0.1, 0.5, 2])
async def test_a_burst_leaves_a_short_backlog_on_disks_that_have_become_slow(
    running, autojump_clock, commit_s
):
    save = Create(b"new"), Write(b"new", 0, b"x"), Rename(b"new", SMALL.path)
    async with running(0.001) as scene:
        await scene.timed(*50 * save)
        await trio.sleep(2)
        scene.commit_s, began_s = commit_s, trio.current_time()
        for count, operation in enumerate(30 * save, 1):
            assert await scene.timed(operation) < 1 + 8 * commit_s
            backlog_s = count * commit_s - (trio.current_time() - began_s)
            assert backlog_s < 1 + 5 * commit_s


@pytest.mark.parametrize("is_confirmed", [True, False], ids=["confirmed", "only C daemons"])
@pytest.mark.parametrize("size_bytes", [2**11, 2**16, 2**17])
async def test_parallel_saves_lock_their_directory_no_longer_than_with_a_c_daemon(
    running, autojump_clock, size_bytes, is_confirmed
):
    directory, programs, commit_s = trio.Lock(), 16, 0.3

    async def keep_saving(path):
        while True:
            async with directory:
                await scene.timed(Create(path))
                await trio.sleep(0.001)
            await scene.timed(Write(path, size_bytes, b"x"))
            async with directory:
                await scene.timed(Rename(path, SMALL.path))
                await trio.sleep(0.001)

    members = (ME, OTHER, THIRD, FOURTH) if is_confirmed else (ME, OTHER, THIRD)
    async with running(commit_s, members=members) as scene:
        for number in range(programs):
            scene.start(keep_saving, b"new%d" % number)
        waits_s, until_s = [], trio.current_time() + 250 * commit_s
        while trio.current_time() < until_s:
            await trio.sleep(commit_s)
            began_s = trio.current_time()
            async with directory:
                waits_s.append(trio.current_time() - began_s)
        assert max(waits_s) < 2 * programs * commit_s  # a create and a write of each
        if is_confirmed:  # later, at most the three changes of a save
            assert max(waits_s[10:]) < 3 * commit_s


async def test_a_rename_does_not_overtake_a_held_write_to_its_target(running, autojump_clock):
    async with running(0.1) as scene:
        await scene.timed(LARGE)
        scene.driver.begin(LARGE, lambda result: None)
        await scene.timed(Rename(SMALL.path, LARGE.path))
        await trio.sleep(5)
        assert scene.driver.replica.memdb.tree.find(LARGE.path).size == 0


async def test_a_node_with_a_stalled_disk_still_writes(running, autojump_clock):
    async with running(10_000) as scene:
        waits_s = [await scene.timed(LARGE) for _ in range(20)]
        assert max(waits_s) <= 5
        assert max(waits_s[2:]) == pytest.approx(1)


async def test_beside_only_c_daemons_a_save_waits_for_its_commit_but_ha_does_not(
    running, autojump_clock
):
    async with running(2, members=(ME, OTHER, THIRD), awaits_commits=True) as scene:
        assert await scene.timed(SMALL) == pytest.approx(2)
        scene.start(scene.keep_writing, SMALL)
        await trio.sleep(1)
        assert await scene.timed(SetMtime(LOCK, NOW_S + 1), Write(STATUS, 0, b"x")) == 0


@pytest.mark.parametrize("sender", [OTHER, THIRD], ids=["paced", "C"])
async def test_changes_of_other_nodes_get_transactions_too(running, autojump_clock, sender):
    async with running(0.01, ours=[OTHER]) as scene:
        mark = scene.database.mark
        await scene.timed(*10 * [SMALL])
        for _ in range(20):
            scene.receive(sender, SMALL)
        await trio.sleep(1)
        assert scene.database.mark - mark == 30


async def test_a_faster_paced_node_does_not_starve_this_one(running, autojump_clock):
    async with running(0.1, ours=[OTHER]) as scene:
        scene.start(scene.keep_receiving, OTHER, SMALL, 0.05)
        assert max([await scene.timed(LARGE) for _ in range(10)]) < 1.5


@pytest.mark.parametrize(("theirs", "least", "most"), [(LARGE, 20, 34), (SMALL, 2, 6)])
async def test_a_writer_gets_two_thirds_of_the_rate_of_the_average_c_daemon(
    running, autojump_clock, theirs, least, most
):
    async with running(2) as scene:
        scene.start(scene.keep_receiving, THIRD, theirs, 0.1)
        scene.start(scene.keep_writing, LARGE)
        await trio.sleep(10)
        assert least <= scene.done <= most


@pytest.mark.parametrize(("theirs", "passing"), [(0, 1), (12, 4)])
async def test_held_changes_pass_together_if_c_daemons_have_made_many(
    running, autojump_clock, theirs, passing
):
    async with running(1) as scene:
        passed_s = []
        await scene.timed(LARGE)
        for _ in range(8):
            scene.driver.begin(LARGE, lambda result: passed_s.append(trio.current_time()))
        for _ in range(theirs):
            scene.receive(THIRD, LARGE)
        await trio.sleep(10)
        assert passed_s.count(passed_s[0]) == passing


async def test_nothing_is_delayed_if_no_member_is_a_c_daemon(running, autojump_clock):
    async with running(1, ours=[OTHER]) as scene:
        waiting = wire.encode_extension(wire.MessageType.WAITING, 1, NOW_S, b"\0")
        scene.driver.feed([Delivered(THIRD, waiting)])
        assert await scene.timed(*50 * [LARGE]) == 0


async def test_saves_are_only_one_message_without_members_of_an_earlier_release(running):
    async with running(1, [OTHER], (ME, OTHER, THIRD)) as scene:  # THIRD is a C daemon
        replica = scene.driver.replica
        current = wire.encode_extension(wire.MessageType.WAITING, 1, NOW_S, b"\0")
        earlier = current[:2] + bytes(2) + current[4:]
        assert not replica.may_replace
        scene.driver.feed([Delivered(OTHER, current)])
        assert replica.may_replace
        scene.driver.feed([Delivered(THIRD, earlier)])
        assert not replica.may_replace


async def test_a_held_change_is_refused_at_once_when_quorum_is_lost(running, autojump_clock):
    async with running(1) as scene:
        results = []
        await scene.timed(LARGE)
        scene.driver.begin(LARGE, results.append)
        assert not results
        scene.driver.feed([QuorumChanged(False)])
        assert results == [-EACCES]
        with pytest.raises(OperationError):
            await scene.timed(SMALL)


async def test_the_held_change_of_an_interrupted_caller_is_never_sent(running, autojump_clock):
    async with running(1) as scene:
        await scene.timed(LARGE)
        with trio.move_on_after(0.1):
            await scene.timed(SMALL)
        await scene.timed(SetMtime(SMALL.path, 1))
        assert scene.driver.replica.memdb.tree.find(SMALL.path).size == 0


@pytest.mark.parametrize(("ours", "commits"), [((OTHER,), 1), ((OTHER, THIRD), 0)])
async def test_nothing_is_deferred_beside_a_c_daemon(running, autojump_clock, ours, commits):
    async with running(0, ours) as scene:
        mark = scene.database.mark
        scene.receive(THIRD, Write(STATUS, 0, b"{}"))
        await trio.sleep(0.1)
        assert scene.database.mark - mark == commits
