"""What callers and the group notice of a disk that lags, refuses or fails."""

from dataclasses import replace
from errno import EIO

import pytest
from trio.testing import wait_all_tasks_blocked

from pmxcfs.core.errors import FullDiskError, OperationError
from pmxcfs.core.tree.operations import Create, Delete, Mkdir
from pmxcfs.daemon.node import committer
from pmxcfs.daemon.replication.events import ConfigurationChange, Delivered
from pmxcfs.daemon.storage import disk_health
from pmxcfs.daemon.storage.disk_health import RECENT_S
from tests.support.fake_storage import Disk
from tests.unit.daemon.node.scene import BROKEN, LOCKED, ME, OTHER, Outbox, clustered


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


class Pair:
    """The node of a scene and another one, with slow disks and a clock that the test sets."""

    def __init__(self, scene, monkeypatch):
        self.now_s = 100.0
        for module in (committer, disk_health):
            monkeypatch.setattr(module, "monotonic", lambda: self.now_s)
        self.scene, self.outbox, self.disk = scene, Outbox(), Disk()
        self.other = clustered(self.disk, self.outbox, me=OTHER)
        self.receivers = [scene.driver, self.other]
        scene.disk.is_slow = True

    def join(self, *before):
        """Let the other node join, in the same batch of events as these messages."""
        self.disk.is_slow = True
        change = ConfigurationChange((ME, OTHER), joined=(OTHER,))
        self.scene.driver.feed([*[Delivered(ME, data) for data in before], change])
        self.other.feed([replace(change, joined=(ME,))])
        self.deliver()

    def deliver(self):
        ours, theirs = self.scene.group.sent, self.outbox.sent
        while ours or theirs:
            message = Delivered(ME, ours.pop(0)) if ours else Delivered(OTHER, theirs.pop(0))
            for driver in self.receivers:
                driver.feed([message])

    def save(self, name):
        """Return the save's results, which are empty while it waits."""
        results = []
        self.scene.driver.begin(Create(name), results.append)
        self.deliver()
        return results

    def commit_there(self):
        self.disk.catch_up()
        self.other.follow_disk()
        self.deliver()

    def pass_time(self, seconds):
        self.now_s += seconds
        self.scene.driver.follow_disk()
        self.deliver()


@pytest.fixture
def pair(scene, monkeypatch):
    return Pair(scene, monkeypatch)


@pytest.mark.parametrize("is_one_batch", [False, True])
def test_a_lone_member_does_not_acknowledge_because_a_peer_joins(scene, pair, is_one_batch):
    scene.recover()  # its own commits are recent
    scene.driver.begin(Create(b"a"), scene.results.append)
    if not is_one_batch:
        scene.deliver()
    pair.join(*[scene.group.sent.pop()] if is_one_batch else ())
    pair.pass_time(1)
    assert pair.other.replica.memdb.tree.find(b"a") is not None
    assert scene.results == []
    pair.commit_there()
    assert scene.results == [0]


def test_a_peer_whose_tree_has_won_cannot_confirm_an_earlier_save(scene, pair):
    for number in range(5):
        pair.other.begin(Create(b"other%d" % number), lambda result: None)
        pair.other.feed([Delivered(OTHER, pair.outbox.sent.pop(0))])
    scene.create(b"a")
    pair.join()
    later = pair.save(b"later")
    pair.commit_there()
    assert (scene.results, later) == ([], [0])
    scene.recover()
    assert scene.results == [0]


@pytest.mark.parametrize("where", ["here", "there"])
def test_after_a_pause_a_save_waits_for_either_database(scene, pair, where):
    pair.join()
    results = pair.save(b"a")
    assert results == []
    scene.recover() if where == "here" else pair.commit_there()
    assert results == [0]


def test_a_full_disk_is_no_error_while_another_member_commits(scene, pair):
    pair.join()
    results = pair.save(b"a")
    scene.disk.progress.note_failure(FullDiskError("the disk is full"))
    scene.driver.follow_disk()
    pair.commit_there()
    assert results == [0]


@pytest.mark.parametrize("fault", [None, "own disk", "full disk", "other disk", "frozen", "left"])
def test_a_save_is_acknowledged_on_delivery_only_while_two_databases_keep_up(scene, pair, fault):
    pair.join()
    for number in range(8):
        if number > 1 and fault == "frozen":
            pair.receivers = [scene.driver]
        pair.save(b"%d" % number)
        if number < 2 or fault != "own disk":
            scene.recover()
        if number < 2 or fault != "other disk":
            pair.commit_there()
        pair.pass_time(RECENT_S / 3)
    if fault == "full disk":
        scene.disk.progress.note_failure(FullDiskError("the disk is full"))
    elif fault == "left":
        pair.receivers = [scene.driver]
        scene.driver.feed([ConfigurationChange((ME,), left=(OTHER,))])
    assert pair.save(b"last") == ([0] if fault is None else [])


def test_a_save_in_a_series_is_one_message_and_its_confirmation_follows_the_commit(scene, pair):
    pair.join()
    pair.save(b"first")
    scene.recover()
    pair.commit_there()
    for number in range(5):
        pair.pass_time(RECENT_S * 0.6)
        results = []
        scene.driver.begin(Create(b"%d" % number), results.append)
        save = Delivered(ME, scene.group.sent.pop())
        for driver in pair.receivers:
            driver.feed([save])
        assert (results, scene.group.sent) == ([0], [])
        scene.recover()
        pair.deliver()
        pair.commit_there()


def test_a_late_request_does_not_make_the_commit_of_an_old_save_recent(scene, pair):
    pair.join()
    pair.save(b"first")
    scene.recover()
    pair.commit_there()
    pair.pass_time(RECENT_S * 0.6)
    assert pair.save(b"second") == [0]
    pair.now_s += RECENT_S * 0.9
    scene.recover()
    pair.deliver()
    pair.commit_there()
    pair.pass_time(RECENT_S * 0.2)
    assert pair.save(b"third") == []


def test_a_confirmation_does_not_cover_a_later_save(pair):
    pair.join()
    first = pair.save(b"first")
    batch = pair.disk.progress.take()
    later = [pair.save(b"second"), pair.save(b"third")]
    pair.disk.progress.note_stored(batch)
    pair.other.follow_disk()
    pair.deliver()
    assert (first, later) == ([0], [[], []])
    pair.commit_there()
    assert later == [[0], [0]]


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
