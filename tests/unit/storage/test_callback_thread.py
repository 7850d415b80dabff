"""Calls end in a callback, in the daemon's event loop as under plain trio."""

import threading

import pytest
import trio

from pmxcfs.loop import event_loop
from pmxcfs.storage.callback_thread import CallbackThread


@pytest.fixture(params=[event_loop.run, trio.run], ids=["daemon", "trio"])
def run(request):
    def run(body):
        async def main():
            async with trio.open_nursery() as nursery:
                thread = CallbackThread(nursery)
                async with thread:
                    await body(thread, nursery)

        request.param(main)

    return run


def test_a_callback_runs_in_the_loop_and_can_start_the_next_call(run):
    callers, ends = [], []

    async def body(thread, nursery):
        done = trio.Event()

        def on_end(error):
            ends.append((threading.get_ident(), error))
            if len(ends) < 100:
                thread.start(lambda: callers.append(threading.get_ident()), on_end)
            else:
                done.set()

        on_end(None)
        await done.wait()

    run(body)
    assert ends == [(threading.get_ident(), None)] * 100
    assert len(callers) == 99
    assert threading.get_ident() not in callers


def test_a_cancelled_block_waits_for_the_call(run):
    ends = []

    async def body(thread, nursery):
        began, may_end = threading.Event(), threading.Event()
        thread.start(lambda: (began.set(), may_end.wait()), ends.append)
        while not began.wait(0.001):
            await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()
        threading.Timer(0.05, may_end.set).start()
        await trio.sleep_forever()

    run(body)
    assert ends == [None]


def test_an_error_that_the_callback_raises_ends_the_block(run):
    def reraise(error):
        raise error

    async def body(thread, nursery):
        thread.start(lambda: 1 // 0, reraise)
        await trio.sleep_forever()

    with pytest.raises(ExceptionGroup) as raised:
        run(body)
    assert raised.group_contains(ZeroDivisionError)
