"""The event loop on a host that has reached its limit of processes."""

import subprocess
import sys

import pytest

from tests.support.cgroups import no_more_processes

pytestmark = pytest.mark.needs("pids")

WITHIN_S = 60

HELD_UP = """
import sys, time, trio
from pmxcfs.daemon.loop import event_loop

async def main():
    await trio.sleep(0.01)  # now trio has its thread
    async with trio.open_nursery() as nursery:
        nursery.start_soon(event_loop.serve_readable, sys.stdin.fileno(), stand_still)
        print("ready", flush=True)
        while not has_stood_still:
            await trio.sleep(0.1)
        await trio.sleep(0.1)

has_stood_still = []

def stand_still():
    time.sleep(11)  # a thread of trio ends after ten seconds without work
    has_stood_still.append(True)

event_loop.run(main)
print("ended")
"""

CALLING = """
import sys, threading
from pmxcfs.daemon.loop.event_loop import run
from pmxcfs.daemon.loop.threads import in_thread
import trio

may_end = threading.Event()

async def main():
    await trio.sleep(0.01)  # now trio has its thread
    print("ready", flush=True)
    sys.stdin.readline()
    async with trio.open_nursery() as calls:
        calls.start_soon(in_thread, may_end.wait)
        await trio.sleep(0.01)
        calls.start_soon(in_thread, print, "the second call ran")
        await trio.sleep(0.01)
        print("tasks run while it waits for a thread")
        may_end.set()

run(main)
"""


def output_without_processes(program):
    """Return the output of a program that cannot create threads after reading its first line."""
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as running:
        assert running.stdout is not None
        assert running.stdout.readline() == "ready\n"
        with no_more_processes(running.pid):
            output, _ = running.communicate("\n", timeout=WITHIN_S)
    assert running.returncode == 0
    return output


@pytest.mark.tier("ci")
def test_stalled_loop_needs_no_new_thread():
    """A hung disk can stall the loop in this way."""
    assert output_without_processes(HELD_UP) == "ended\n"


def test_blocking_calls_run_one_after_the_other():
    assert output_without_processes(CALLING).splitlines() == [
        "tasks run while it waits for a thread",
        "the second call ran",
    ]
