"""The changes of interrupted callers are withdrawn if unsent, and otherwise applied."""

from errno import EINTR

import trio
import trio.testing

from pmxcfs.core.errors import OperationError
from pmxcfs.core.tree.operations import Create
from pmxcfs.daemon.node import driver as driver_module
from pmxcfs.daemon.replication.events import ConfigurationChange, Delivered
from pmxcfs.daemon.replication.monitor import OWN_MESSAGE_S_MAX
from tests.support.coroutines import start
from tests.support.fake_storage import Disk
from tests.unit.daemon.node.scene import ME, OTHER, Outbox, clustered


class Caller:
    """A caller that creates a file."""

    def __init__(self, driver):
        self.results = []
        change = driver.submit(Create(b"a"))
        self.runner = start(change, self.results.append, self.results.append)

    @property
    def errno(self):
        (error,) = self.results
        assert isinstance(error, OperationError)
        return error.errno


async def test_unsent_change_of_an_interrupted_caller_is_never_sent():
    driver = clustered(Disk(), outbox := Outbox())
    driver.feed([ConfigurationChange((ME, OTHER), joined=(OTHER,))])
    sent_by_sync = len(outbox.sent)
    caller = Caller(driver)
    caller.runner.interrupt()
    assert caller.errno == EINTR
    driver.feed([ConfigurationChange((ME,), left=(OTHER,))])
    assert driver.is_settled
    assert len(outbox.sent) == sent_by_sync
    assert driver.replica.gate.callers == 0


async def test_sent_change_of_an_interrupted_caller_is_still_applied():
    driver = clustered(Disk(), outbox := Outbox())
    caller = Caller(driver)
    caller.runner.interrupt()
    assert caller.errno == EINTR
    driver.feed([Delivered(ME, outbox.sent[-1])])
    assert driver.replica.memdb.tree.find(b"a") is not None
    assert len(caller.results) == 1


async def test_cancelled_task_withdraws_its_unsent_change():
    driver = clustered(Disk(), outbox := Outbox())
    driver.feed([ConfigurationChange((ME, OTHER), joined=(OTHER,))])
    sent_by_sync = len(outbox.sent)
    with trio.CancelScope() as patience:
        patience.cancel()
        await driver.submit(Create(b"a"))
    assert patience.cancelled_caught
    driver.feed([ConfigurationChange((ME,), left=(OTHER,))])
    assert len(outbox.sent) == sent_by_sync


async def test_timeout_skips_an_interrupted_caller(autojump_clock, monkeypatch):
    monkeypatch.setattr(driver_module, "monotonic", trio.current_time)
    driver = clustered(Disk(), Outbox())
    caller = Caller(driver)
    caller.runner.interrupt()
    await trio.sleep(OWN_MESSAGE_S_MAX + 1)
    driver.end_overdue()
    assert caller.errno == EINTR
