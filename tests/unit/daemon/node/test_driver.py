"""The driver: execution and order of effects."""

import time
from contextlib import suppress
from dataclasses import replace
from errno import EBUSY, EIO

import pytest
import trio
import trio.testing

from pmxcfs.core.errors import OperationError
from pmxcfs.core.tree.operations import Create, Mkdir, SetMtime
from pmxcfs.daemon.node import driver as driver_module
from pmxcfs.daemon.node.fsync import DROPPED_S_MAX
from pmxcfs.daemon.node.timer import steady_s
from pmxcfs.daemon.replication import gate
from pmxcfs.daemon.replication.events import (
    ChangesDropped,
    ConfigurationChange,
    Delivered,
)
from pmxcfs.daemon.replication.monitor import OWN_MESSAGE_S_MAX
from pmxcfs.daemon.replication.replica import QuorumChanged
from tests.support.fake_storage import Disk
from tests.support.log_capture import capture_logs
from tests.unit.daemon.node.scene import (
    ME,
    NOW_S,
    OTHER,
    Outbox,
    clustered,
    standalone,
)


class Cache:
    """A fake kernel cache that records invalidations."""

    def __init__(self):
        self.invalidated = []

    def invalidate(self, changes, ticket, is_replacement):
        self.invalidated += changes

    def invalidate_all(self):
        self.invalidated.append(None)


async def test_deliveries_of_one_wake_up_are_one_commit():
    disk, outbox = Disk(), Outbox()
    driver = clustered(disk, outbox)
    results = []
    for name in (b"a", b"b", b"c"):
        driver.begin(Create(name), results.append)
    assert (results, disk.commits) == ([], [])
    driver.feed([Delivered(ME, data) for data in outbox.sent])
    assert results == [0, 0, 0]
    assert len(disk.commits) == 1


@pytest.mark.parametrize(("is_synced", "errno"), [(True, EIO), (False, EBUSY)])
async def test_caller_never_waits_longer_than_the_timeout(
    is_synced, errno, autojump_clock, monkeypatch
):
    monkeypatch.setattr(driver_module, "monotonic", trio.current_time)
    driver = clustered(Disk(), Outbox())
    if not is_synced:
        driver.feed([ConfigurationChange((ME, OTHER), joined=(OTHER,))])
    start = trio.current_time()

    async def keep_time():
        while True:
            await trio.sleep(1)
            driver.read_clocks()

    with trio.fail_after(2 * OWN_MESSAGE_S_MAX):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_time)
            with pytest.raises(OperationError) as refusal:
                await driver.submit(Create(b"a"))
            nursery.cancel_scope.cancel()
    assert refusal.value.errno == errno
    assert trio.current_time() - start == OWN_MESSAGE_S_MAX


async def test_cache_is_invalidated_per_change_and_entirely_on_quorum_change():
    driver, cache = standalone(Disk()), Cache()
    driver.wiring = replace(driver.wiring, cache=cache)
    await driver.submit(Create(b"a"))
    tree = driver.replica.memdb.tree
    assert [change and change.after for change in cache.invalidated] == [tree.find(b"a"), tree.root]
    clustered_driver = clustered(Disk(), Outbox())
    clustered_driver.wiring = replace(clustered_driver.wiring, cache=(other := Cache()))
    clustered_driver.feed([QuorumChanged(False)])
    assert other.invalidated == [None]


@pytest.mark.parametrize("fraction_s", [0.0, 0.2, 0.4, 0.6, 0.8])
async def test_lock_never_expires_early_at_any_clock_phase(monkeypatch, fraction_s):
    """A client repeatedly requests the lock's release, and the daemon's own clocks are used."""
    passed_s = 0.0
    monkeypatch.setattr(time, "clock_gettime", lambda _: 50 + fraction_s + passed_s)
    driver = standalone(Disk(), lambda: NOW_S + 0.1 + passed_s, steady_s)
    for path in (b"priv", b"priv/lock", b"priv/lock/a"):
        await driver.submit(Mkdir(path))
    while driver.replica.memdb.tree.find(b"priv/lock/a") is not None and passed_s < 130:
        passed_s += 0.7
        with suppress(OperationError):
            await driver.submit(SetMtime(b"priv/lock/a", 0))
    assert 120 < passed_s < 122


def lose_tree(driver):
    """Make a synchronisation replace the tree."""
    driver.replica.step = lambda event, now_s: [ChangesDropped()]
    driver.feed([QuorumChanged(True)])


async def test_next_fsync_fails_after_acknowledged_changes_were_dropped():
    driver = standalone(Disk())
    await driver.submit(Create(b"a"))
    await driver.fsyncs.wait()
    lose_tree(driver)
    with pytest.raises(OperationError) as refusal:
        await driver.fsyncs.wait()
    assert refusal.value.errno == EIO
    await driver.fsyncs.wait()


async def test_fsync_succeeds_a_minute_after_changes_were_dropped(autojump_clock):
    driver = standalone(Disk())
    await driver.submit(Create(b"a"))
    await driver.fsyncs.wait()
    lose_tree(driver)
    await trio.sleep(DROPPED_S_MAX)
    await driver.fsyncs.wait()


async def test_fsync_ignores_dropped_changes_of_an_earlier_process():
    driver = standalone(Disk())
    lose_tree(driver)
    await driver.fsyncs.wait()


async def test_a_node_is_settled_while_it_is_in_sync():
    driver = clustered(Disk(), outbox := Outbox(), fsync_wait_s=1)
    seen = []
    driver.fsyncs.majority.on_progress = lambda: seen.append(driver.is_settled)
    driver.begin(Create(b"a"), lambda result: None)
    driver.feed([Delivered(ME, outbox.sent[-1])])
    driver.feed([ConfigurationChange((ME, OTHER), joined=(OTHER,))])
    assert seen == [True, False], "it is told of all but the request, which changes nothing"


async def test_overload_is_logged_once_a_minute(monkeypatch):
    monkeypatch.setattr(gate, "CALLERS_MAX", 0)
    passed_s = 0
    driver = standalone(Disk(), lambda: NOW_S + passed_s)
    with capture_logs() as lines:
        while passed_s < 100:
            passed_s += 1
            with pytest.raises(OperationError, match="EBUSY"):
                await driver.submit(Create(b"a"))
    assert len(lines) == 2
