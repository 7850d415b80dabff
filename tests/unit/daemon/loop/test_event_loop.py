"""The event loop: descriptor callbacks, trio in guest mode, and threads."""

import inspect
import os
import signal
import threading
import time
from functools import partial

import pytest
import trio
import trio.testing

from pmxcfs.daemon.loop import event_loop
from pmxcfs.daemon.loop.event_loop import Rank, serve_readable
from pmxcfs.daemon.loop.threads import in_thread

WITHIN_S = 20.0


def in_loop(test):
    """Run an asynchronous test in the daemon's loop, not in trio's."""

    def run(**fixtures):
        async def within_time():
            with trio.fail_after(WITHIN_S):
                await test(**fixtures)

        event_loop.run(within_time)

    run.__signature__ = inspect.signature(test)  # pytest finds the test's fixtures here
    return run


class Pipe:
    """A pipe whose read end is served by the event loop."""

    def __init__(self):
        self.reader, self.writer = os.pipe()
        self.served = []
        self.heard = trio.Event()

    def write(self, text):
        os.write(self.writer, text)

    def take(self):
        self.served.append(os.read(self.reader, 1))
        self.heard.set()
        return self.served[-1] != b"."

    def close(self):
        os.close(self.reader)
        os.close(self.writer)


@pytest.fixture
def pipes():
    made = [Pipe(), Pipe()]
    yield made
    for pipe in made:
        pipe.close()


@pytest.mark.parametrize("run", [event_loop.run, trio.run])
def test_descriptor_is_served_until_its_callback_signals_the_end(pipes, run):
    pipe, _ = pipes
    pipe.write(b"ab.c")
    run(serve_readable, pipe.reader, pipe.take)
    assert pipe.served == [b"a", b"b", b"."]
    pipe.write(b".")
    run(serve_readable, pipe.reader, pipe.take)
    assert pipe.served[3:] == [b"c", b"."]


def test_the_main_task_returns_or_raises():
    async def divide(by):
        await trio.lowlevel.checkpoint()
        return 6 // by

    assert event_loop.run(divide, 2) == 3
    with pytest.raises(ZeroDivisionError):
        event_loop.run(divide, 0)


@in_loop
async def test_exception_in_a_callback_ends_only_its_own_reader(pipes):
    broken, other = pipes
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_readable, other.reader, other.take)
        broken.write(b"a")
        with pytest.raises(ZeroDivisionError):
            await serve_readable(broken.reader, lambda: bool(1 // 0))
        other.write(b".")


@in_loop
async def test_tasks_run_while_descriptors_are_busy(pipes):
    pipe, _ = pipes

    def never_done():
        return True  # leaves the data unread

    async with trio.open_nursery() as nursery:
        pipe.write(b"a")
        nursery.start_soon(serve_readable, pipe.reader, never_done)
        for _ in range(100):
            await trio.lowlevel.checkpoint()
        await trio.sleep(0.001)
        assert await in_thread(time.sleep, 0) is None
        nursery.cancel_scope.cancel()


@in_loop
async def test_callback_can_wake_and_start_tasks(pipes):
    pipe, _ = pipes
    started = trio.Event()

    async def start():
        started.set()

    async with trio.open_nursery() as nursery:

        def serve():
            nursery.start_soon(start)
            return pipe.take()

        nursery.start_soon(serve_readable, pipe.reader, serve)
        threading.Timer(0.01, pipe.write, [b"."]).start()
        await pipe.heard.wait()
        await started.wait()


@in_loop
async def test_signal_wakes_the_idle_loop():
    with trio.open_signal_receiver(signal.SIGUSR1) as signals:
        threading.Timer(0.01, os.kill, [os.getpid(), signal.SIGUSR1]).start()
        async for number in signals:
            assert number == signal.SIGUSR1
            break


@in_loop
async def test_priority_descriptor_is_served_before_earlier_events(pipes):
    request, message = pipes
    order = []

    def take(name, pipe):
        order.append(name)
        return pipe.take()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_readable, request.reader, partial(take, "request", request))
        nursery.start_soon(
            partial(
                serve_readable, message.reader, partial(take, "message", message), rank=Rank.FIRST
            )
        )
        await trio.testing.wait_all_tasks_blocked()
        request.write(b".")
        message.write(b".")
    assert order == ["message", "request"]


async def test_in_thread_propagates_exceptions():
    with pytest.raises(ZeroDivisionError):
        await in_thread(lambda: 1 // 0)


async def test_abandoned_call_holds_its_limiter_token_until_it_ends():
    limiter, may_end = trio.CapacityLimiter(1), threading.Event()
    hang = partial(in_thread, may_end.wait, abandon_on_cancel=True, limiter=limiter)
    with trio.move_on_after(0.01):
        await hang()
    assert limiter.available_tokens == 0
    may_end.set()
    with trio.fail_after(WITHIN_S):
        await hang()


@in_loop
async def test_background_descriptor_gets_one_call_after_each_request(pipes):
    request, status = pipes
    answered = []

    def take_status():
        answered.append(len(request.served))
        return status.take()

    async with trio.open_nursery() as nursery:
        in_background = partial(serve_readable, rank=Rank.BACKGROUND)
        nursery.start_soon(in_background, status.reader, take_status)
        nursery.start_soon(serve_readable, request.reader, request.take)
        await trio.testing.wait_all_tasks_blocked()
        status.write(b"abcd.")
        request.write(b"ab.")
    assert answered == [1, 2, 3, 3, 3]
