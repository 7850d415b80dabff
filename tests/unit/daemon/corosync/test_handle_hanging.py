"""Calls to an unresponsive corosync time out."""

import socket
import threading

import pytest
import trio
import trio.testing

from pmxcfs.daemon.corosync.handle import (
    Code,
    CorosyncError,
    Handle,
    call_with_late_warning,
    close_with_timeout,
    in_worker,
    request_with_timeout,
)


class HangingHandle(Handle[None]):
    """A connection whose requests block until it is closed, or the test releases them."""

    def __init__(self):
        self.ours, self.theirs = socket.socketpair()
        self.may_open = threading.Event()
        self.may_open.set()
        self.is_asked = threading.Event()
        super().__init__("cpg")

    def request(self, word):
        with self._requests:
            self.is_asked.set()
            if self.ours.recv(1) == b"":
                raise CorosyncError(Code.LIBRARY, "test_request")
            return word

    def free(self):
        self.may_open.set()
        self.theirs.close()
        self.ours.close()

    def _initialize(self):
        self.may_open.wait()
        return 1

    def _set_up(self, handle_id):
        pass

    def _get_fd(self, handle_id):
        return self.ours.fileno()


@pytest.fixture
def handle():
    handle = HangingHandle()
    yield handle
    handle.free()


async def test_a_request_that_is_answered_returns(handle):
    handle.open()
    handle.theirs.send(b"!")
    assert await request_with_timeout(handle, handle.request, "word", within_s=60) == "word"
    handle.close()


async def test_hung_request_times_out_and_its_thread_exits(handle):
    handle.open()
    with pytest.raises(CorosyncError) as caught:
        await request_with_timeout(handle, handle.request, "word", within_s=0.01)
    assert caught.value.code == Code.TIMEOUT
    assert await close_with_timeout(handle, 60)
    assert handle.theirs.recv(1) == b""


async def test_close_during_a_hung_request_aborts_the_connection(handle):
    handle.open()
    async with trio.open_nursery() as nursery:

        async def wait_for_answer():
            with pytest.raises(CorosyncError):
                await request_with_timeout(handle, handle.request, "word", within_s=60)

        nursery.start_soon(wait_for_answer)
        await trio.testing.wait_all_tasks_blocked()
        assert await trio.to_thread.run_sync(handle.is_asked.wait, 60)
        assert not await close_with_timeout(handle, 0.01)


def test_aborting_an_unopened_handle_is_harmless(handle):
    handle.abort()
    handle.open()
    handle.close()
    handle.abort()


async def test_slow_connect_triggers_a_notice(handle):
    told = threading.Event()
    handle.may_open.clear()

    def on_late():
        told.set()
        handle.may_open.set()

    await in_worker(call_with_late_warning, handle.open, 0.01, on_late)
    assert told.is_set()
    handle.close()


async def test_fast_connect_triggers_no_notice(handle):
    await in_worker(call_with_late_warning, handle.open, 60, pytest.fail)
    assert handle.fd == handle.ours.fileno()
    handle.close()
