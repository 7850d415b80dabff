"""A direct job behaves alike in the daemon's event loop and under plain trio, as in simulators."""

import ast
import threading
from contextlib import closing
from pathlib import Path
from time import monotonic

import pytest
import trio

from pmxcfs.daemon.loop import event_loop
from pmxcfs.daemon.loop.coroutines import FairLock
from pmxcfs.daemon.loop.event_loop import Alarm, run_directly
from pmxcfs.daemon.loop.threads import ReserveThread, in_thread
from tests.support.polling import until_async


@pytest.fixture(params=[event_loop.run, trio.run], ids=["daemon", "trio"])
def run(request):
    return request.param


@pytest.fixture
def thread():
    with closing(ReserveThread()) as thread:
        yield thread


def test_results_and_errors_of_a_thread_reach_the_job_and_its_caller(run, thread):
    async def job():
        assert await in_thread(int, "7", thread=thread) == 7
        await in_thread(int, "seven", thread=thread)

    with pytest.raises(ValueError, match="seven"):
        run(run_directly, job, lambda: None)


def test_a_cancellation_waits_for_the_call_that_has_begun(run, thread):
    steps, may_end = [], threading.Event()

    async def job():
        steps.append("begun")
        await in_thread(may_end.wait, thread=thread)
        steps.append("ended")

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_directly, job, lambda: None)
            await until_async(lambda: steps)
            nursery.cancel_scope.cancel()
            threading.Timer(0.05, may_end.set).start()
        assert steps == ["begun", "ended"]

    run(main)


@pytest.mark.parametrize("delay_s", [0, 0.01])
def test_an_earlier_deadline_wakes_the_job_after_its_caller_has_finished(run, delay_s):
    steps, deadlines_s = [], [monotonic() + 3600]
    alarm = Alarm(lambda: deadlines_s[-1], monotonic)

    async def job():
        steps.append("sleeps")
        await alarm.wait()
        assert monotonic() >= deadlines_s[-1]
        steps.append("woken")

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_directly, job, lambda: None)
            await until_async(lambda: steps)
            deadlines_s.append(monotonic() + delay_s)
            alarm.update()
            steps.append("updated")

    run(main)
    assert steps == ["sleeps", "updated", "woken"]


def test_a_cancelled_task_passes_the_lock_on(run):
    steps, lock = [], FairLock()

    async def job():
        steps.append("waits")
        async with lock:
            steps.append("has it")

    async def main():
        async with trio.open_nursery() as nursery, lock:
            with trio.move_on_after(0):
                await job()
            nursery.start_soon(run_directly, job, lambda: None)
            await until_async(lambda: len(steps) == 2)
            steps.append("releases")

    run(main)
    assert steps == ["waits", "waits", "releases", "has it"]


def test_a_job_cannot_await_trio_under_either_loop(run):
    with pytest.raises(TypeError, match="can only await a Future"):
        run(run_directly, trio.lowlevel.checkpoint, lambda: None)


DAEMON = Path(__file__).parents[4] / "pmxcfs/daemon"
JOBS = ("storage/writer.py", "storage/lane.py", "storage/merge_jobs.py", "node/save_queue.py")
DIRECT_WAITS = {
    *("in_thread", "alarm.wait", "step", "waiter", "has_work"),
    *("self._database_lane.lock", "storage.database_lock", "self._lock"),
}
"""What the jobs may wait for, apart from their modules' own coroutines. ``step`` is one."""


def source_of_the_jobs():
    return "".join(DAEMON.joinpath(name).read_text() for name in JOBS)


def waits_of_the_jobs(source):
    """Return all that any branch of the direct jobs awaits or enters, outside of their modules."""
    functions = [each for each in ast.walk(ast.parse(source)) if type(each) is ast.AsyncFunctionDef]
    reached, waits = ["_repeat", "_update", "_work"], set()
    for name in reached:
        for function in (each for each in functions if each.name == name):
            for awaited in _awaited_in(function):
                target = ast.unparse(awaited.func if isinstance(awaited, ast.Call) else awaited)
                method = target.rpartition(".")[2]
                if all(each.name != method for each in functions):
                    waits.add(target)
                elif method not in reached:
                    reached.append(method)
    return waits


def _awaited_in(function):
    for node in ast.walk(function):
        if isinstance(node, ast.Await):
            yield node.value
        elif isinstance(node, ast.AsyncFor):
            yield node.iter
        elif isinstance(node, ast.AsyncWith | ast.With):  # such as a cancel scope
            yield from (item.context_expr for item in node.items)


def test_no_branch_of_a_direct_job_awaits_trio():
    assert waits_of_the_jobs(source_of_the_jobs()) == DIRECT_WAITS


@pytest.mark.parametrize("line", ["self._note_trouble(error)", "self.finish_first()"])
def test_an_await_in_a_rare_branch_of_a_direct_job_is_found(line):
    planted = source_of_the_jobs().replace(line, f"{line}; await trio.lowlevel.checkpoint()")
    assert waits_of_the_jobs(planted) - DIRECT_WAITS == {"trio.lowlevel.checkpoint"}
