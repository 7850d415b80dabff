"""An orphaned lock, whose caller was interrupted or failed to remove it, is cleaned up."""

from errno import EBUSY, EINTR

import pytest

from pmxcfs.core.errors import OperationError
from pmxcfs.core.tree.operations import Delete, Mkdir
from pmxcfs.daemon.replication.events import ConfigurationChange, Connected, Delivered, Disconnected
from pmxcfs.daemon.replication.monitor import TimePassed
from pmxcfs.daemon.replication.wire import is_normal
from tests.support.coroutines import start
from tests.support.fake_storage import Disk
from tests.unit.daemon.node.scene import ME, OTHER, Outbox, clustered

LOCK = b"priv/lock/storage-a"


class Cluster:
    """A node that is alone in its group, and whose messages the test delivers."""

    def __init__(self):
        self.outbox = Outbox()
        self.driver = clustered(Disk(), self.outbox)
        self.delivered = len(self.outbox.sent)
        for path in (b"priv", b"priv/lock"):
            self.ask(Mkdir(path))
            self.deliver()

    def ask(self, operation):
        results = []
        return start(self.driver.submit(operation), results.append, results.append), results

    def deliver(self):
        """Deliver the sent messages, and any further ones that they cause."""
        while self.delivered < len(self.outbox.sent):
            message = self.outbox.sent[self.delivered]
            self.delivered += 1
            self.driver.feed([Delivered(ME, message)])

    def has(self, path):
        return self.driver.replica.memdb.tree.find(path) is not None


@pytest.fixture
def cluster():
    return Cluster()


def changes_in(messages):
    return [data for data in messages if is_normal(data)]


def errno_of(results):
    (error,) = results
    assert isinstance(error, OperationError)
    return error.errno


@pytest.mark.parametrize(("path", "stays"), [(LOCK, False), (b"priv/other", True)])
async def test_lock_created_for_an_interrupted_caller_is_removed(cluster, path, stays):
    runner, results = cluster.ask(Mkdir(path))
    runner.interrupt()
    assert errno_of(results) == EINTR
    cluster.deliver()
    assert cluster.has(path) is stays


async def test_lock_of_another_caller_is_not_removed(cluster):
    cluster.ask(Mkdir(LOCK))
    late, _ = cluster.ask(Mkdir(LOCK))
    late.interrupt()
    cluster.deliver()
    assert cluster.has(LOCK)


@pytest.mark.parametrize("is_taken_again", [False, True])
async def test_a_lock_that_could_not_be_removed_is_removed_later(cluster, is_taken_again):
    cluster.ask(Mkdir(LOCK))
    cluster.deliver()
    cluster.driver.feed([ConfigurationChange((ME, OTHER), joined=(OTHER,))])
    cluster.delivered = len(cluster.outbox.sent)
    runner, results = cluster.ask(Delete(LOCK))
    runner.interrupt()
    assert errno_of(results) in (EBUSY, EINTR)
    if is_taken_again:  # by another node, while this one was absent
        memdb = cluster.driver.replica.memdb
        for operation in (Delete(LOCK), Mkdir(LOCK)):
            memdb.apply(operation, 2, 0, 0)
    cluster.driver.feed([ConfigurationChange((ME,), left=(OTHER,))])
    cluster.deliver()
    assert cluster.driver.is_settled
    assert cluster.has(LOCK) is is_taken_again


async def test_refused_rmdir_leaves_a_lock_that_another_node_took_while_it_waited(cluster):
    cluster.ask(Mkdir(LOCK))
    cluster.deliver()
    cluster.driver.feed([ConfigurationChange((ME, OTHER), joined=(OTHER,))])
    cluster.delivered = len(cluster.outbox.sent)
    runner, _ = cluster.ask(Delete(LOCK))
    for operation in (Delete(LOCK), Mkdir(LOCK)):
        cluster.driver.replica.memdb.apply(operation, OTHER.node_id, 0, 0)
    runner.interrupt()
    cluster.driver.feed([ConfigurationChange((ME,), left=(OTHER,))])
    cluster.deliver()
    assert cluster.driver.is_settled
    assert cluster.has(LOCK)


async def test_lock_retaken_before_the_cleanup_arrives_is_kept(cluster):
    """The removal is in flight, and other nodes' messages are ordered before it."""
    others = Cluster()
    for operation in (Mkdir(LOCK), Delete(LOCK), Mkdir(LOCK)):
        others.ask(operation)
        others.deliver()
    free, take = changes_in(others.outbox.sent)[-2:]
    runner, _ = cluster.ask(Mkdir(LOCK))
    runner.interrupt()
    made, cluster.delivered = cluster.outbox.sent[-1], len(cluster.outbox.sent)
    cluster.driver.feed([Delivered(ME, made)])
    cluster.driver.feed([Delivered(ME, cluster.outbox.sent[-1])])  # the ECHO
    assert changes_in(cluster.outbox.sent[cluster.delivered :]), "the removal is sent"
    cluster.driver.feed([Delivered(ME, free), Delivered(ME, take)])
    cluster.deliver()
    assert cluster.has(LOCK)


async def test_no_cleanup_is_sent_if_another_node_already_holds_the_lock(cluster):
    """This node lags: one batch creates its lock, expires it, and grants it to another node."""
    others = Cluster()
    for operation in (Mkdir(LOCK), Delete(LOCK), Mkdir(LOCK)):
        others.ask(operation)
        others.deliver()
    free, take = changes_in(others.outbox.sent)[-2:]
    cluster.driver.feed([ConfigurationChange((ME, OTHER), joined=(OTHER,))])
    start, _lineage = cluster.outbox.sent[-2:]
    cluster.driver.feed([Delivered(ME, start)])
    state = cluster.outbox.sent[-1]
    cluster.driver.feed([Delivered(ME, state), Delivered(OTHER, state)])
    assert cluster.driver.is_settled
    runner, _ = cluster.ask(Mkdir(LOCK))
    runner.interrupt()
    made, count = cluster.outbox.sent[-1], len(cluster.outbox.sent)
    cluster.driver.feed([Delivered(ME, made), Delivered(OTHER, free), Delivered(OTHER, take)])
    cluster.driver.feed([Delivered(ME, cluster.outbox.sent[-1])])  # the ECHO
    assert cluster.has(LOCK)
    assert not changes_in(cluster.outbox.sent[count:]), "nothing is sent that could take it away"


LEAVES = {
    "corosync is gone": [],
    "timeout": [TimePassed(31)],
    "invalid message": [Delivered(OTHER, b"x")],
}


def rejoin(cluster):
    cluster.delivered = len(cluster.outbox.sent)
    cluster.driver.feed([Connected(ME), ConfigurationChange((ME,), joined=(ME,))])
    cluster.deliver()
    assert cluster.driver.is_settled


@pytest.mark.parametrize("leave", LEAVES)
@pytest.mark.parametrize("taker", [ME, OTHER])
async def test_a_lock_whose_mkdir_was_in_flight_at_a_leave_is_released(cluster, leave, taker):
    _, results = cluster.ask(Mkdir(LOCK))
    cluster.driver.feed([*LEAVES[leave], Disconnected()])
    assert errno_of(results)
    cluster.driver.replica.memdb.apply(Mkdir(LOCK), taker.node_id, 0, 0)  # as the others have
    rejoin(cluster)
    assert cluster.has(LOCK) is (taker == OTHER)


@pytest.mark.parametrize("is_taken_before", [True, False])
async def test_a_mkdir_that_a_leave_has_failed_costs_no_caller_its_lock(cluster, is_taken_before):
    if is_taken_before:
        _, results = cluster.ask(Mkdir(LOCK))
        cluster.deliver()
    cluster.ask(Mkdir(LOCK))
    cluster.driver.feed([Disconnected()])
    if not is_taken_before:
        _, results = cluster.ask(Mkdir(LOCK))
    rejoin(cluster)
    cluster.driver.feed([TimePassed(1)])
    cluster.deliver()
    assert results == [0]
    assert cluster.has(LOCK)
