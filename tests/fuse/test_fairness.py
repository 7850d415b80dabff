"""Continuous requests do not starve the daemon's other work."""

import os
import time
from collections import Counter
from errno import ENOENT

import trio

from pmxcfs.fuse.operations import PmxcfsOperations
from tests.fuse.calls import refusal

CALLERS = 8
CALLS = 4
IN_ONE_TURN_MAX = 2
"""One request per loop iteration: the last before another task runs, and the first after it."""


def hold_the_loop():
    time.sleep(0.001)


async def test_slow_requests_do_not_starve_the_event_loop(node, monkeypatch):
    """Each request uses up a whole time slice, while further requests are queued in the kernel."""
    asked_in_turn = []
    turn = 0

    async def count_turns():
        nonlocal turn
        while True:
            turn += 1
            await trio.lowlevel.checkpoint()

    answer = PmxcfsOperations.lookup

    def answer_slowly(*arguments):
        asked_in_turn.append(turn)
        hold_the_loop()
        return answer(*arguments)

    def ask(caller):
        for call in range(CALLS):
            assert refusal(os.stat, node.mountpoint / f"nothing-{caller}-{call}") == ENOENT

    monkeypatch.setattr(PmxcfsOperations, "lookup", answer_slowly)
    async with node.running(), trio.open_nursery() as nursery:
        nursery.start_soon(count_turns)
        async with trio.open_nursery() as callers:
            for caller in range(CALLERS):
                callers.start_soon(node.call, ask, caller)
        nursery.cancel_scope.cancel()
    assert len(asked_in_turn) >= CALLERS * CALLS
    assert max(Counter(asked_in_turn).values()) <= IN_ONE_TURN_MAX
