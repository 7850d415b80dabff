"""Quorum is lost when corosync reports that or disconnects, but not at our own shutdown."""

import socket

import pytest
import trio

from pmxcfs.core.ids import NodeId
from pmxcfs.daemon.corosync import quorum
from pmxcfs.daemon.corosync.handle import Code, CorosyncError
from pmxcfs.daemon.corosync.quorum import QuorumHandle, QuorumNotification, QuorumWatch
from tests.support.log_capture import capture_logs

RING = frozenset({NodeId(1), NodeId(2)})


class TellingHandle(QuorumHandle):
    """A fake connection to a quorate corosync, which lasts until its peer closes."""

    def __init__(self):
        super().__init__()
        self.ours, self.theirs = socket.socketpair()
        self.theirs.send(b"!")

    def dispatch(self):
        if self.ours.recv(1) == b"":
            raise CorosyncError(Code.LIBRARY, "quorum_dispatch")
        return [QuorumNotification(is_quorate=True, ring=RING)]

    def _initialize(self):
        return 1

    def _set_up(self, handle_id):
        pass

    def _get_fd(self, handle_id):
        return self.ours.fileno()


@pytest.fixture
def handle(monkeypatch):
    made = TellingHandle()
    monkeypatch.setattr(quorum, "QuorumHandle", lambda: made)
    yield made
    made.ours.close()
    made.theirs.close()


class Told:
    """Collects the reports of a quorum watch, so that a test can wait for them."""

    def __init__(self):
        self.send, self._receive = trio.open_memory_channel[bool](10)
        self.rings = []

    def start(self, nursery):
        watch = QuorumWatch(self.send.send_nowait, on_ring=self.rings.append)
        nursery.start_soon(watch.run)

    async def next(self):
        with trio.fail_after(20):
            return await self._receive.receive()

    def left(self):
        return self._receive.statistics().current_buffer_used


@pytest.fixture
def told():
    return Told()


async def test_shutdown_is_not_reported_as_quorum_loss(handle, told):
    with capture_logs() as logs:
        async with trio.open_nursery() as nursery:
            told.start(nursery)
            assert await told.next()
            nursery.cancel_scope.cancel()
    assert told.left() == 0
    assert logs == [{"event": "node has quorum", "log_level": "notice"}]
    with pytest.raises(CorosyncError, match="closed"):
        QuorumHandle.dispatch(handle)


async def test_the_loss_of_corosync_is_a_loss_of_quorum(handle, told):
    with capture_logs() as logs:
        async with trio.open_nursery() as nursery:
            told.start(nursery)
            assert await told.next()
            handle.theirs.close()
            assert not await told.next()
            nursery.cancel_scope.cancel()
    assert told.rings[:2] == [RING, frozenset()]
    assert "node lost quorum" in [entry["event"] for entry in logs]


async def test_quorum_can_be_polled_synchronously(handle):
    """Group messages use another connection, and may arrive before the quorum notification."""
    listens, rings = trio.Event(), list[frozenset[NodeId]]()
    watch = QuorumWatch(lambda quorate: listens.set(), on_ring=rings.append)
    watch.process_pending()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch.run)
        await listens.wait()
        watch.process_pending()
        assert rings == [RING], "there is nothing new to be heard"
        handle.theirs.send(b"!")
        watch.process_pending()
        assert rings == [RING, RING]
        nursery.cancel_scope.cancel()
