"""Pending local callers are limited in number and bytes."""

from errno import EBUSY

import pytest
import trio
import trio.testing

from pmxcfs.core.errors import OperationError
from pmxcfs.core.tree.operations import Delete, Write
from pmxcfs.daemon.replication import gate
from pmxcfs.daemon.replication.events import Delivered, Disconnected
from tests.support.fake_storage import Disk
from tests.unit.daemon.node.scene import ME, Outbox, clustered, standalone


@pytest.fixture(autouse=True)
def small(monkeypatch):
    monkeypatch.setattr(gate, "CALLERS_MAX", 2)
    monkeypatch.setattr(gate, "WAITING_BYTES_MAX", 100)


async def wait_with(driver, nursery, operation):
    """Make a caller wait for an answer, which will be ENOENT."""

    async def call():
        with pytest.raises(OperationError):
            await driver.submit(operation)

    nursery.start_soon(call)
    await trio.testing.wait_all_tasks_blocked()


@pytest.mark.parametrize(
    ("first", "second", "too_much"),
    [
        (Delete(b"a"), Delete(b"b"), Delete(b"c")),
        (Write(b"a", 0, bytes(60)), Delete(b"b"), Write(b"c", 0, b"")),
        (Write(b"a", 0, bytes(60)), None, Write(b"c", 0, bytes(41))),
    ],
)
async def test_excess_caller_is_refused_until_a_pending_one_is_answered(first, second, too_much):
    outbox = Outbox()
    driver = clustered(Disk(), outbox)
    async with trio.open_nursery() as nursery:
        await wait_with(driver, nursery, first)
        if second is not None:
            await wait_with(driver, nursery, second)
        sent = len(outbox.sent)
        with pytest.raises(OperationError) as refusal:
            await driver.submit(too_much)
        assert refusal.value.errno == EBUSY
        assert len(outbox.sent) == sent
        driver.feed([Delivered(ME, data) for data in outbox.sent[-driver.replica.gate.callers :]])
        await trio.testing.wait_all_tasks_blocked()
        assert driver.replica.gate.callers == 0
        await wait_with(driver, nursery, too_much)
        driver.feed([Delivered(ME, outbox.sent[-1])])


async def test_immediately_answered_request_uses_no_slot():
    driver = standalone(Disk())
    for _ in range(5):
        with pytest.raises(OperationError):
            await driver.submit(Delete(b"nothing"))
    assert driver.replica.gate.callers == 0


async def test_a_change_with_an_unknown_outcome_is_logged_with_its_path(caplog):
    driver = clustered(Disk(), Outbox())
    async with trio.open_nursery() as nursery:
        await wait_with(driver, nursery, Delete(b"user.cfg"))
        driver.feed([Disconnected()])
    [record] = [each for each in caplog.records if "may have applied" in each.getMessage()]
    assert "user.cfg" in str(vars(record))
