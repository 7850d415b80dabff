"""The status driver: execution of effects, and archiving of metrics."""

import pytest
import trio

from pmxcfs.core.errors import OperationError
from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.daemon.node.driver import Wiring
from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.replication.events import ConfigurationChange, Connected, Delivered
from pmxcfs.daemon.replication.status_group import StatusNode
from pmxcfs.daemon.status.state import ClusterInfo, ClusterNode, ClusterStatus
from tests.support.message_headers import NormalHeader

NOW_S = 1_700_000_000
ONE, TWO = (Member(NodeId(number), Pid(100 + number)) for number in (1, 2))
CLUSTER = ClusterInfo("clu", 1, (ClusterNode(NodeId(1), "node1"), ClusterNode(NodeId(2), "node2")))


def test_status_works_locally_without_a_group():
    driver = StatusDriver(StatusNode(ClusterStatus("node1")), clock=lambda: NOW_S)
    driver.publish(b"kv/x", b"1")
    driver.publish(b"rrd/k", b"1\0")
    for number in range(1000):
        driver.log(priority=6, ident=b"root", tag=b"t", text=b"%d" % number, pid=1)
    status = driver.node.status
    assert status.own_values.values[b"kv/x"].data == b"1"
    assert status.metrics.dump(NOW_S).text == b"k:1\n"
    assert next(status.log.entries()).message == b"999"


class Archive:
    """A fake archive that records what it receives."""

    def __init__(self):
        self.kept = []

    def put(self, key, text):
        self.kept.append((key, text))


def test_only_accepted_local_metrics_are_archived():
    archive = Archive()
    driver = StatusDriver(StatusNode(ClusterStatus("node1")), lambda: NOW_S, archive)
    with pytest.raises(OperationError):
        driver.publish(b"rrd/pve2-vm/1", b"1:2\0cut")
    assert archive.kept == []
    driver.publish(b"rrd/pve2-vm/1", b"1:2\0cut\0")
    driver.publish(b"kv/x", b"1")
    driver.send_pending()
    assert archive.kept == [(b"pve2-vm/1", b"1:2")]


async def test_client_changes_are_flushed_soon_and_at_shutdown(autojump_clock):
    archive = Archive()
    driver = StatusDriver(StatusNode(ClusterStatus("node1")), lambda: NOW_S, archive)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(driver.send_in_batches)
        for number in range(3):
            driver.publish(b"rrd/pve2-vm/1", b"%d\0" % number)
            assert len(archive.kept) == number
            await trio.sleep(1)
        driver.publish(b"rrd/pve2-vm/2", b"last\0")
        nursery.cancel_scope.cancel()
    assert archive.kept[2:] == [(b"pve2-vm/1", b"2"), (b"pve2-vm/2", b"last")]


class Recorder:
    """A fake group that records its calls."""

    def __init__(self):
        self.sent = []
        self.left = []

    def multicast(self, data):
        self.sent.append(data)

    def leave(self, *, permanently):
        self.left.append(permanently)


def test_driver_executes_send_and_leave_effects():
    group = Recorder()
    driver = StatusDriver(StatusNode(ClusterStatus("node1", ip="10.0.0.1")), clock=lambda: NOW_S)
    driver.wiring = Wiring(group)
    driver.feed([Connected(ONE), ConfigurationChange((ONE,), joined=(ONE,))])
    assert len(group.sent) == 1
    driver.publish(b"kv/x", b"1")
    driver.log(priority=6, ident=b"root", tag=b"t", text=b"hi", pid=1)
    driver.send_pending()
    assert len(group.sent) == 3
    driver.feed([Delivered(TWO, NormalHeader(1, 1, NOW_S, 1).encode())])
    assert group.left == [True], "somebody uses a newer protocol version"
    heard = []
    driver.wiring = Wiring(on_change=lambda: heard.append(driver.node.status.membership.info))
    driver.learn_nodes(CLUSTER)
    assert heard == [CLUSTER]


def test_deliveries_do_not_split_a_batch_and_order_is_preserved():
    group = Recorder()
    driver = StatusDriver(StatusNode(ClusterStatus("node1", ip="10.0.0.1")), clock=lambda: NOW_S)
    driver.wiring = Wiring(group)
    driver.feed([Connected(ONE), ConfigurationChange((ONE,), joined=(ONE,))])
    own_address = group.sent.pop()
    driver.publish(b"kv/x", b"published")
    driver.feed([Delivered(ONE, own_address)])
    assert group.sent == []
    driver.feed([ConfigurationChange((ONE, TWO), joined=(TWO,))])
    assert len(group.sent) > 1
    assert group.sent[0].endswith(b"published")


async def test_samples_are_batched_for_longer_but_do_not_hold_up_a_value(autojump_clock, nursery):
    group = Recorder()
    driver = StatusDriver(StatusNode(ClusterStatus("node1")), clock=lambda: NOW_S)
    driver.wiring = Wiring(group)
    driver.feed([Connected(ONE), ConfigurationChange((ONE,), joined=(ONE,))])
    nursery.start_soon(driver.send_in_batches)
    await trio.sleep(1)
    for key, sent in ((b"rrd/1", 0), (b"rrd/2", 0), (b"kv/x", 3)):
        driver.publish(key, b"1\0")
        await trio.sleep(0.05)
        assert len(group.sent) == sent


@pytest.mark.parametrize(("count", "sent_by_s"), [(1, 0.3), (10, 2.1), (40, 5.1)])
async def test_a_trickle_of_samples_is_sent_when_it_pauses_or_after_five_seconds(
    count, sent_by_s, autojump_clock, nursery
):
    group = Recorder()
    driver = StatusDriver(StatusNode(ClusterStatus("node1")), clock=lambda: NOW_S)
    driver.wiring = Wiring(group)
    driver.feed([Connected(ONE), ConfigurationChange((ONE,), joined=(ONE,))])
    nursery.start_soon(driver.send_in_batches)
    await trio.sleep(1)

    async def trickle():
        for number in range(count):
            driver.publish(b"rrd/%d" % number, b"1\0")
            await trio.sleep(0.17)

    nursery.start_soon(trickle)
    await trio.sleep(sent_by_s - 0.2)
    assert group.sent == []
    await trio.sleep(0.2)
    assert len(group.sent) == min(count, 30)


def test_group_effect_without_a_group_is_an_assertion_error():
    driver = StatusDriver(StatusNode(ClusterStatus("node1", ip="10.0.0.1")), clock=lambda: NOW_S)
    with pytest.raises(AssertionError):
        driver.feed([Connected(ONE), ConfigurationChange((ONE,))])
