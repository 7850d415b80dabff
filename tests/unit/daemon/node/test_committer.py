"""What callers and the group notice of a disk that lags, refuses or fails."""

import struct
from dataclasses import replace
from errno import EIO

import pytest
from trio.testing import wait_all_tasks_blocked

from pmxcfs.core.errors import FullDiskError, OperationError
from pmxcfs.core.tree.operations import Create, Delete, Mkdir
from pmxcfs.daemon.node import driver as driver_module
from pmxcfs.daemon.node.save_queue import RoomFirst
from pmxcfs.daemon.replication import wire
from pmxcfs.daemon.replication.events import ConfigurationChange, Delivered
from pmxcfs.daemon.storage import disk_health
from tests.support.fake_storage import Disk
from tests.unit.daemon.node.scene import BROKEN, LOCKED, ME, NOW_S, OTHER, Outbox, clustered


class Scene:
    """A cluster node that is alone in its group."""

    def __init__(self):
        self.disk, self.group, self.fsync_group = Disk(), Outbox(), Outbox()
        self.driver = clustered(self.disk, self.group)
        self.driver.wiring = replace(self.driver.wiring, fsync_group=self.fsync_group)
        self.results = []

    def create(self, name):
        self.driver.begin(Create(name), self.results.append)
        self.deliver()

    def deliver(self):
        while self.group.sent:
            self.driver.feed([Delivered(ME, self.group.sent.pop(0))])

    def refuse(self):
        self.disk.progress.note_failure(LOCKED, has_grace=False)
        self.driver.follow_disk()

    def recover(self):
        self.disk.catch_up()
        self.driver.follow_disk()


@pytest.fixture
def scene():
    return Scene()


def test_change_that_would_not_survive_a_crash_is_acknowledged_once_it_is_stored(scene):
    scene.disk.is_stalled = True
    scene.create(b"a")
    scene.driver.follow_disk()
    assert scene.results == []
    scene.recover()
    assert scene.results == [0]


@pytest.mark.parametrize("path", [b"a", b"nodes/node1/lxc/100.conf"], ids=["file", "claim"])
@pytest.mark.parametrize(("is_full", "result"), [(False, 0), (True, -EIO)])
def test_the_only_copy_of_a_save_is_acknowledged_by_its_commit(scene, path, is_full, result):
    for folder in (b"priv", b"priv/lock", b"nodes", b"nodes/node1", b"nodes/node1/lxc"):
        scene.driver.begin(Mkdir(folder), lambda result: None)
    scene.deliver()
    scene.disk.is_slow = True
    scene.create(path)
    locks = []
    scene.driver.begin(Mkdir(b"priv/lock/a"), locks.append)
    scene.deliver()
    assert (scene.results, locks) == ([], [0])
    if is_full:
        scene.disk.progress.note_failure(FullDiskError("the disk is full"))
    else:
        scene.disk.catch_up()
    scene.driver.follow_disk()
    assert scene.results == [result]


class Group:
    """The node of a scene and others, with slow disks and a clock that the test sets."""

    def __init__(self, monkeypatch, peers=(OTHER,)):
        self.now_s = 100.0
        monkeypatch.setattr(disk_health, "monotonic", lambda: self.now_s)
        self.scene = Scene()
        self.disks = {ME: self.scene.disk} | {peer: Disk() for peer in peers}
        self.outboxes = {ME: self.scene.group} | {peer: Outbox() for peer in peers}
        self.drivers = {ME: self.scene.driver}
        for peer in peers:
            self.drivers[peer] = clustered(self.disks[peer], self.outboxes[peer], me=peer)
        self.scene.disk.is_slow = True
        self.messages = 0

    def join(self, *before):
        """Let the other nodes join, in the same batch of events as these messages."""
        members = tuple(self.drivers)
        for member, driver in self.drivers.items():
            self.disks[member].is_slow = True
            joined = tuple(each for each in members if each != member)
            earlier = [Delivered(ME, data) for data in before if member == ME]
            driver.feed([*earlier, ConfigurationChange(members, joined=joined)])
        self.deliver()

    def deliver(self):
        while senders := [member for member, outbox in self.outboxes.items() if outbox.sent]:
            message = Delivered(senders[0], self.outboxes[senders[0]].sent.pop(0))
            self.messages += 1
            for driver in self.drivers.values():
                driver.feed([message])

    def save(self, name):
        """Return the save's results, which are empty while it waits."""
        results = []
        self.scene.driver.begin(Create(name), results.append)
        self.deliver()
        return results

    def commit(self, member):
        self.disks[member].catch_up()
        self.drivers[member].follow_disk()
        self.deliver()

    def pass_time(self, seconds=1):
        self.now_s += seconds
        self.scene.driver.follow_disk()
        self.deliver()


@pytest.fixture
def pair(monkeypatch):
    return Group(monkeypatch)


@pytest.mark.parametrize("is_one_batch", [False, True])
def test_a_lone_member_does_not_acknowledge_because_a_peer_joins(pair, is_one_batch):
    scene = pair.scene
    scene.driver.begin(Create(b"a"), scene.results.append)
    if not is_one_batch:
        scene.deliver()
    pair.join(*[scene.group.sent.pop()] if is_one_batch else ())
    pair.pass_time()
    assert pair.drivers[OTHER].replica.memdb.tree.find(b"a") is not None
    assert scene.results == []
    pair.commit(OTHER)
    assert scene.results == []
    pair.commit(ME)
    assert scene.results == [0]


def test_each_save_of_a_series_is_one_message_and_waits_for_its_commit(pair):
    pair.join()
    for number in range(5):
        pair.commit(OTHER)
        before = pair.messages
        results = pair.save(b"%d" % number)
        pair.pass_time()
        assert results == []
        pair.commit(ME)
        assert (results, pair.messages - before) == ([0], 1)


def test_a_newcomer_learns_that_an_unchanged_member_knows_replacements(pair):
    replica = pair.scene.driver.replica
    replica.startup_wait.is_complete = False
    pair.join()
    assert replica.may_replace


def test_a_save_that_this_node_cannot_commit_fails_although_another_member_has_it(pair):
    pair.join()
    results = pair.save(b"a")
    pair.commit(OTHER)
    pair.scene.disk.progress.note_failure(FullDiskError("the disk is full"))
    pair.pass_time(0)
    assert results == [-EIO]


def test_a_member_with_the_previous_release_gets_no_confirmation(pair):
    pair.join()
    payload = struct.pack("<IIQ", *OTHER, 1)
    request = wire.encode_extension(wire.MessageType.COMMIT_REQUEST, 1, NOW_S, payload)
    pair.scene.driver.feed([Delivered(OTHER, request)])
    pair.scene.recover()
    assert pair.scene.group.sent == []
    assert pair.scene.driver.is_settled


async def test_a_save_does_not_time_out_while_a_slow_disk_responds(pair, monkeypatch, nursery):
    monkeypatch.setattr(driver_module, "monotonic", lambda: pair.now_s)
    pair.join()
    driver = pair.scene.driver
    driver.committer.queue = RoomFirst(driver.replica, pair.scene.disk, lambda: NOW_S)
    nursery.start_soon(driver.submit, Create(b"a"))
    await wait_all_tasks_blocked()
    pair.deliver()
    pair.pass_time(2 * driver.replica.monitor.own_message_s_max)
    driver.end_overdue()
    await wait_all_tasks_blocked()
    assert nursery.child_tasks
    pair.commit(ME)
    await wait_all_tasks_blocked()
    assert not nursery.child_tasks


def test_changes_fail_until_the_disk_works_again(scene):
    scene.disk.is_stalled = True
    scene.create(b"waiting")
    scene.refuse()
    scene.create(b"refused")
    scene.recover()
    scene.create(b"accepted")
    assert scene.results == [-EIO, -EIO, 0]
    assert scene.driver.replica.memdb.tree.find(b"refused") is None


def test_refusing_node_follows_the_group_but_does_not_count_for_fsync(scene):
    scene.disk.is_slow = True
    scene.driver.begin(Create(b"in flight"), scene.results.append)
    scene.refuse()
    scene.deliver()
    scene.driver.follow_disk()  # it does not leave again for each answer that waits
    assert len(scene.disk.commits) == 1
    assert (scene.group.left_for_good, scene.fsync_group.left_for_good) == ([], [False])


def test_failed_disk_refuses_changes_until_a_restart(scene):
    scene.disk.is_stalled = True
    scene.create(b"waiting")
    scene.driver.on_storage_failed(BROKEN)
    scene.recover()
    scene.create(b"later")
    assert scene.results == [-EIO, -EIO]
    assert scene.group.left_for_good == [True]


def test_a_refusing_node_still_releases_its_locks(scene):
    for path in (b"priv", b"priv/lock", b"priv/lock/a"):
        scene.driver.begin(Mkdir(path), scene.results.append)
        scene.deliver()
    scene.refuse()
    scene.driver.begin(Delete(b"priv/lock/a"), scene.results.append)
    scene.deliver()
    assert scene.results == [0, 0, 0, 0]


async def test_a_lock_whose_call_fails_while_it_awaits_the_disk_is_removed(scene, nursery):
    async def take_lock():
        with pytest.raises(OperationError, match="EIO"):
            await scene.driver.submit(Mkdir(b"priv/lock/a"))

    scene.disk.is_stalled = True
    for path in (b"priv", b"priv/lock"):
        scene.driver.begin(Mkdir(path), scene.results.append)
    nursery.start_soon(take_lock)
    for has_lock in (True, False):
        await wait_all_tasks_blocked()
        scene.deliver()
        assert bool(scene.driver.replica.memdb.tree.find(b"priv/lock/a")) == has_lock
        scene.refuse()
