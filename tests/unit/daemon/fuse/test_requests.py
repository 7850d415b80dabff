"""Replies to FUSE requests, and their counters."""

import os
from contextlib import asynccontextmanager
from errno import EINTR, EIO, ENOENT
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from pmxcfs.core.errors import OperationError
from pmxcfs.daemon._libfuse import ffi, lib
from pmxcfs.daemon.fuse import lowlevel, requests
from pmxcfs.daemon.fuse.requests import CHECK_PERIOD_S, GRACE_S, RequestRunner
from pmxcfs.daemon.loop.coroutines import Future
from tests.unit.daemon.fuse.scene import Scene

NOBODY = 0
"""The id of a thread that does not exist."""


class Kernel:
    """A fake kernel that numbers its requests, and records the replies."""

    def __init__(self, monkeypatch):
        self.answers = {}
        self.operations = Scene().fs
        self.told_to_wait = []
        self.requests = RequestRunner(
            self.operations, self.answers.__setitem__, self.told_to_wait.append
        )
        self.refused = []
        library = SimpleNamespace(pmxcfs_refuse_given=self.refused.append)
        monkeypatch.setattr(lowlevel, "lib", library)

    def ask(self, handler, name="read"):
        self.requests.run(1, name, self.answers.__setitem__, handler, NOBODY)

    def ask_in_task(self, handler):
        self.requests.run_in_task(1, "fsync", self.answers.__setitem__, handler, NOBODY)

    @asynccontextmanager
    async def served(self):
        """Serve a descriptor without requests, and cancel that at the end of the block."""
        descriptor = os.eventfd(0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.requests.serve, descriptor, bool)
            await trio.testing.wait_all_tasks_blocked()
            yield
            nursery.cancel_scope.cancel()
        os.close(descriptor)

    def counted(self, name):
        durations = self.operations.requests.durations.get(name)
        return 0 if durations is None else sum(durations.counts)


@pytest.fixture
async def kernel(monkeypatch):
    return Kernel(monkeypatch)


async def give(result):
    if isinstance(result, Exception):
        raise result
    return result


async def test_a_result_is_answered_and_counted(kernel):
    kernel.ask(give(b"text"))
    assert kernel.answers == {1: b"text"}
    assert kernel.counted("read") == 1
    assert kernel.operations.requests.durations["read"].total_ns > 0


async def test_a_refusal_is_answered_with_its_errno(kernel):
    kernel.ask(give(OperationError(ENOENT)), "lookup")
    assert kernel.answers == {1: ENOENT}
    assert kernel.operations.requests.errors == {("lookup", ENOENT): 1}


async def test_internal_error_returns_eio_to_one_caller_only(kernel):
    kernel.ask(give(ZeroDivisionError()), "rename")
    assert kernel.answers == {1: EIO}
    assert kernel.operations.requests.errors == {("rename", EIO): 1}


async def test_failing_reply_returns_eio(kernel):
    def fail(request, result):
        raise OverflowError

    kernel.requests.answer(1, "statfs", fail, lambda: None)
    assert kernel.answers == {1: EIO}
    assert kernel.operations.requests.errors == {("statfs", EIO): 1}


async def test_failing_callback_still_replies_with_eio(kernel, monkeypatch):
    monkeypatch.setattr(kernel.operations, "fsync", None)  # calling it raises an error
    lowlevel.answer_with(kernel.requests)
    lib.pmxcfs_on_fsync(ffi.NULL, 2)
    assert kernel.refused == [EIO]


async def wait(future):
    result = await future
    return await give(result)


@pytest.mark.parametrize(
    ("result", "answer", "errors"),
    [(b"text", b"text", {}), (OperationError(ENOENT), ENOENT, {("read", ENOENT): 1})],
)
async def test_deferred_request_is_counted_when_answered(kernel, result, answer, errors):
    future = Future[object]()
    kernel.ask(wait(future))
    assert kernel.told_to_wait == [1]
    assert (kernel.answers, kernel.counted("read")) == ({}, 0)
    future.set(result)
    assert not kernel.requests.waiting
    assert (kernel.answers, kernel.counted("read")) == ({1: answer}, 1)
    assert kernel.operations.requests.errors == errors


async def test_fsync_request_runs_in_a_task_and_can_be_interrupted(kernel, autojump_clock):
    async with kernel.served():
        for work, answer in ((lambda: give(None), None), (trio.sleep_forever, EINTR)):
            kernel.ask_in_task(work())
            assert kernel.told_to_wait.pop() == 1
            kernel.requests.on_interrupt(1)
            await trio.sleep(GRACE_S + 2 * CHECK_PERIOD_S)
            assert not kernel.requests.waiting
            assert kernel.answers == {1: answer}
    assert kernel.counted("fsync") == 2
    assert kernel.operations.requests.errors == {("fsync", EINTR): 1}


async def test_pending_request_gets_eintr_at_unmount(kernel):
    async with kernel.served():
        kernel.ask_in_task(trio.sleep_forever())  # noqa: ASYNC105
        await trio.testing.wait_all_tasks_blocked()
    assert kernel.answers == {1: EINTR}
    assert not kernel.requests.waiting


async def test_timeout_checks_run_only_while_requests_are_pending(
    kernel, autojump_clock, monkeypatch
):
    looked_s = []
    monkeypatch.setattr(
        kernel.operations.driver, "end_overdue", lambda: looked_s.append(trio.current_time())
    )
    for times in (1, 2):
        looked_s.clear()
        future = Future[object]()
        kernel.ask(wait(future))
        await trio.sleep((times + 0.5) * CHECK_PERIOD_S)
        future.set(b"text")
        await trio.sleep(10 * CHECK_PERIOD_S)
        assert len(looked_s) == times


async def test_request_of_a_killed_caller_gets_eintr_after_the_grace_period(
    kernel, autojump_clock, monkeypatch
):
    monkeypatch.setattr(requests, "is_being_killed", lambda thread, unseen: True)
    kernel.ask(wait(Future[object]()))
    await trio.sleep(GRACE_S * 0.9)
    assert kernel.answers == {}, "it may be about to be answered"
    await trio.sleep(2 * CHECK_PERIOD_S)
    assert kernel.answers == {1: EINTR}


async def test_invisible_caller_is_only_released_once_the_kernel_reports_a_signal(
    kernel, autojump_clock
):
    kernel.ask(wait(Future[object]()))
    await trio.sleep(10 * GRACE_S)
    assert kernel.answers == {}
    kernel.requests.on_interrupt(1)
    await trio.sleep(2 * CHECK_PERIOD_S)
    assert kernel.answers == {1: EINTR}
