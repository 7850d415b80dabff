"""Continuous requests do not starve the daemon's other work."""

import os
import subprocess
import time
from collections import Counter
from contextlib import ExitStack
from errno import ENOENT

import trio
from pmxcfs_lab.eventually import eventually

from pmxcfs.core.tree.operations import Create, Write
from pmxcfs.daemon.fuse.descriptors import Descriptors
from pmxcfs.daemon.fuse.operations import PmxcfsOperations
from tests.fuse.calls import refusal
from tests.fuse.mounted_node import WITHIN_S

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


async def test_a_read_does_not_queue_behind_the_closes_of_busy_readers(node, monkeypatch):
    """The kernel sends RELEASE and readahead from one queue, for which no reader waits."""
    readers, backlogs, read = 64, [], Descriptors.read

    def note_read(*arguments):
        backlogs.append(node.count("open") - node.count("release"))
        return read(*arguments)

    def read_beside_readers():
        with ExitStack() as processes:
            for _ in range(readers):
                script = 'cd "$0" && while :; do read -r line <busy; done'
                reader = subprocess.Popen(["sh", "-c", script, node.mountpoint])
                processes.callback(processes.enter_context(reader).kill)
            eventually(lambda: node.count("lookup") > 200 * readers, within_s=WITHIN_S)
            monkeypatch.setattr(Descriptors, "read", note_read)
            return (node.mountpoint / "uncached").read_bytes()

    await node.elsewhere(Create(b"busy"), Create(b"uncached"), Write(b"uncached", 0, bytes(20_000)))
    async with node.running():
        assert await node.call(read_beside_readers) == bytes(20_000)
    assert max(backlogs) <= 2 * readers
