"""Waits for a condition that no event announces.

To wait until assertions pass, use the lab's ``eventually``, on which ``until`` is built.
"""

import trio
from pmxcfs_lab.eventually import PATIENCE, eventually

WITHIN_S = 15 * PATIENCE
EVERY_S = 0.02


def until(is_true, what="the condition", *, within_s=WITHIN_S, every_s=EVERY_S):
    """Call ``is_true`` until its result is true, and return that. A timeout names ``what``."""

    def check():
        result = is_true()
        assert result, what
        return result

    return eventually(check, within_s=within_s, every_s=every_s)


async def until_async(is_true, *, every_s=EVERY_S):
    """Let other tasks run until ``is_true()``. A cancel scope or the test's time limit ends it."""
    while not is_true():  # noqa: ASYNC110
        await trio.sleep(every_s)
