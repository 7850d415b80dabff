"""What callers and the group notice of a disk that lags, refuses or fails."""

from dataclasses import replace
from errno import EIO

import pytest
from trio.testing import wait_all_tasks_blocked

from pmxcfs.errors import FullDiskError, OperationError
from pmxcfs.replication.events import ConfigurationChange, Delivered
from pmxcfs.tree.operations import Create, Delete, Mkdir
from tests.support.fake_storage import Disk
from tests.unit.node.scene import BROKEN, LOCKED, ME, OTHER, Outbox, clustered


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
    scene.disk.has_reserve = False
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


@pytest.mark.parametrize(("other_changes", "results"), [(0, [0]), (5, [])], ids=["wins", "loses"])
def test_a_held_answer_is_released_once_a_new_member_has_the_save(scene, other_changes, results):
    outbox = Outbox()
    other = clustered(Disk(), outbox, me=OTHER)
    for number in range(other_changes):
        other.begin(Create(b"other%d" % number), lambda result: None)
        other.feed([Delivered(OTHER, outbox.sent.pop(0))])
    scene.disk.has_reserve = False
    scene.create(b"a")
    drivers = (scene.driver, other)
    for driver, joined in zip(drivers, (OTHER, ME), strict=True):
        driver.feed([ConfigurationChange((ME, OTHER), joined=(joined,))])
    while scene.group.sent or outbox.sent:
        sender, sent = (ME, scene.group.sent) if scene.group.sent else (OTHER, outbox.sent)
        message = Delivered(sender, sent.pop(0))
        for driver in drivers:
            driver.feed([message])
        assert not scene.results or other.replica.memdb.tree.find(b"a")
    assert scene.driver.replica.shares_tree
    assert scene.results == results
    scene.recover()
    assert scene.results == [0]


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
    scene.driver.begin(Create(b"in flight"), scene.results.append)
    scene.refuse()
    scene.deliver()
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
