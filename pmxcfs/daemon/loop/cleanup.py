"""``await`` in a ``finally`` clause, for compiled modules. This module must stay interpreted.

mypyc's code for such a clause leaves the pending exception in ``sys.exc_info()``, and ends by
raising whatever it finds there. So the task's next such clause raises an exception again that has
been handled in between.
"""

from collections.abc import Awaitable, Callable
from typing import TypeVar

Result = TypeVar("Result")


async def with_cleanup(
    work: Callable[[], Awaitable[Result]], cleanup: Callable[[], Awaitable[object]]
) -> Result:
    """Return the result of ``work``. Run ``cleanup`` afterwards, however ``work`` ends."""
    try:
        return await work()
    finally:
        await cleanup()
