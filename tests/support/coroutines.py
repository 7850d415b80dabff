"""Runs coroutines without a task, as the mount does with its requests."""

from typing import TypeVar

from pmxcfs.daemon.loop.coroutines import CoroutineRunner

Result = TypeVar("Result")


def start(
    coroutine,
    on_result,
    on_error,
):
    """Run a coroutine until it waits or ends, and pass on its result or error."""

    async def passing_on():
        try:
            result = await coroutine
        except Exception as error:
            on_error(error)
        else:
            on_result(result)

    runner = CoroutineRunner(passing_on())
    runner.run()
    return runner
