"""Replies to FUSE requests, and their counters."""

from errno import EINTR, EIO, ENOENT
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from pmxcfs._libfuse import ffi, lib
from pmxcfs.errors import OperationError
from pmxcfs.fuse import lowlevel, requests
from pmxcfs.fuse.requests import CHECK_PERIOD_S, GRACE_S, RequestRunner
from pmxcfs.loop.coroutines import Future
from tests.unit.fuse.scene import Scene

NOBODY = 0
"""The id of a thread that does not exist."""


class Kernel:
    """A fake kernel that numbers its requests, and records the replies."""

    def __init__(self, monkeypatch):
        self.answers = {}
        self.operations = Scene().fs
        self.told_to_wait = []
        self.tasks = []
        self.requests = RequestRunner(self.operations, self.tasks.append)
        refuse = self.answers.__setitem__
        self.refused = []
        library = SimpleNamespace(
            fuse_reply_err=refuse,
            pmxcfs_let_wait=self._let_wait,
            pmxcfs_refuse_given=self.refused.append,
        )
        monkeypatch.setattr(requests, "lib", library)
        monkeypatch.setattr(lowlevel, "lib", library)

    def _let_wait(self, request):
        self.told_to_wait.append(request)

    def ask(self, handler, name="read"):
        self.requests.run(1, name, self.answers.__setitem__, handler)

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
    request = 1
    for work, answer in ((lambda: give(None), None), (trio.sleep_forever, EINTR)):
        handler = work()
        kernel.requests.run_in_task(request, "fsync", kernel.answers.__setitem__, handler)
        assert kernel.told_to_wait.pop() == request
        kernel.requests.on_interrupt(request, NOBODY)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kernel.tasks.pop())
            await trio.sleep(GRACE_S + CHECK_PERIOD_S)
        assert not kernel.requests.waiting
        assert kernel.answers == {1: answer}
    assert kernel.counted("fsync") == 2
    assert kernel.operations.requests.errors == {("fsync", EINTR): 1}


async def test_pending_request_gets_eintr_at_unmount(kernel):
    handler = trio.sleep_forever()  # noqa: ASYNC105
    kernel.requests.run_in_task(1, "fsync", kernel.answers.__setitem__, handler)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(kernel.tasks.pop())
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert kernel.answers == {1: EINTR}
    assert not kernel.requests.waiting


async def test_timeout_checks_run_only_while_requests_are_pending(
    kernel, autojump_clock, monkeypatch
):
    looked_s = []
    monkeypatch.setattr(
        kernel.operations, "end_overdue", lambda: looked_s.append(trio.current_time())
    )
    for times in (1, 2):
        looked_s.clear()
        future = Future[object]()
        kernel.ask(wait(future))
        await trio.sleep((times + 0.5) * CHECK_PERIOD_S)
        future.set(b"text")
        await trio.sleep(10 * CHECK_PERIOD_S)
        assert len(looked_s) == times


async def test_interrupted_request_gets_eintr_after_grace_period_if_caller_is_killed(
    kernel, autojump_clock, monkeypatch
):
    is_being_killed = False
    monkeypatch.setattr(requests, "is_being_killed", lambda thread: is_being_killed)
    kernel.ask(wait(Future[object]()))
    kernel.requests.on_interrupt(1, NOBODY)
    await trio.sleep(GRACE_S)
    assert kernel.answers == {}, "a signal that ends nobody is no reason"
    is_being_killed = True
    kernel.requests.on_interrupt(1, NOBODY)
    await trio.sleep(GRACE_S / 2)
    assert kernel.answers == {}, "it may be about to be answered"
    await trio.sleep(GRACE_S / 2 + CHECK_PERIOD_S)
    assert kernel.answers == {1: EINTR}
