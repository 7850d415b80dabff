"""Replaces worker threads with trio tasks, so that the storage can run on a simulated clock.

Direct jobs still run in a ``CoroutineRunner``, as they do in the daemon. So they fail here too if
they await anything of trio.
"""

from contextvars import ContextVar, copy_context
from functools import partial

import trio

from pmxcfs.core.errors import TemporaryStorageError
from pmxcfs.daemon.loop.coroutines import Future, is_in_runner
from pmxcfs.daemon.loop.event_loop import run_directly
from pmxcfs.daemon.node import save_queue
from pmxcfs.daemon.storage import lane, writer

_threads = ContextVar("the nursery for a direct job's calls", default=None)


def simulate_threads(replace, in_thread):
    """Make the writer await ``in_thread`` for each blocking call. ``replace`` is like setattr."""
    homes = {}  # a save begins in its caller's context, but its call belongs to the daemon

    async def call(*arguments, thread):
        work = partial(in_thread, *arguments, thread=thread)
        if not is_in_runner():
            return await work()
        if _threads.get() is not None:
            homes[thread] = copy_context()
        done, home = Future(), homes[thread].copy()
        home.run(home[_threads].start_soon, _complete, done, work)
        return await done

    replace(lane, "in_thread", call)
    replace(writer, "run_directly", _run_beside_threads)
    replace(save_queue, "run_directly", _run_beside_threads)


async def _run_beside_threads(job, ask_to_end):
    async with trio.open_nursery() as nursery:
        _threads.set(nursery)
        await run_directly(job, ask_to_end)


async def _complete(done, work):
    try:
        result = await work()
    except trio.Cancelled:  # a test must be able to end while its disk is stalled
        done.fail(TemporaryStorageError("the simulated call was cancelled"))
        raise
    except Exception as error:
        done.fail(error)
    else:
        done.set(result)
