"""Coroutines that run without a task, until they have to wait."""

import trio

from pmxcfs.core.errors import OperationError
from pmxcfs.daemon.loop.coroutines import Future
from tests.support.coroutines import start


class Story:
    """Records the outcome of a coroutine."""

    def __init__(self, coroutine):
        self.done = []
        self.errors = []
        self.runner = start(coroutine, self.done.append, self.errors.append)


def test_coroutine_that_need_not_wait_completes_synchronously():
    async def answer():
        future = Future[int]()
        future.set(41)
        return await future + 1

    assert Story(answer()).done == [42]


def test_a_coroutine_continues_when_its_future_has_a_result():
    first, second = Future[int](), Future[int]()

    async def add():
        return await first + await second

    story = Story(add())
    first.set(1)
    assert story.done == []
    second.set(2)
    assert story.done == [3]


def test_error_after_a_wait_reaches_the_error_callback():
    future = Future[None]()

    async def fail():
        await future
        raise ZeroDivisionError

    story = Story(fail())
    assert story.errors == []
    future.set(None)
    assert [type(error) for error in story.errors] == [ZeroDivisionError]


def test_a_coroutine_can_continue_another():
    outer_waits, inner_waits, order = Future[int](), Future[int](), list[int]()

    async def inner():
        order.append(await inner_waits)

    async def outer():
        Story(inner())
        order.append(await outer_waits)

    Story(outer())
    outer_waits.set(1)
    inner_waits.set(2)
    assert order == [1, 2]


def test_interrupted_coroutine_cleans_up_and_its_future_can_still_be_set():
    future, seen = Future[int](), list[str]()

    async def wait():
        try:
            return await future
        finally:
            seen.append("cleaned up")

    story = Story(wait())
    story.runner.interrupt()
    future.set(1)
    assert [type(error) for error in story.errors] == [OperationError]
    assert (story.done, seen) == ([], ["cleaned up"])


def test_interrupted_coroutine_can_await_another_future():
    first, second = Future[int](), Future[int]()

    async def wait():
        try:
            return await first
        except OperationError:
            return await second

    story = Story(wait())
    story.runner.interrupt()
    first.set(1)
    second.set(2)
    assert (story.done, story.errors) == ([2], [])


async def test_a_task_can_wait_for_a_future_too(autojump_clock):
    future = Future[str]()

    async def set_later():
        await trio.sleep(1)
        future.set("done")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(set_later)
        assert await future == "done"
    assert await future == "done"


async def test_a_coroutine_that_waits_for_anything_else_fails_at_once():
    async def sleep():
        await trio.sleep(1)

    assert [type(error) for error in Story(sleep()).errors] == [TypeError]
