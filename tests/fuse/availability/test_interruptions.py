"""A caller that is killed or interrupted while it waits for the group is released.

The mount runs in this process, and its group delivers messages only on request. The callers are
separate processes.
"""

import os
import signal
import sys
from contextlib import asynccontextmanager
from pathlib import Path
from subprocess import DEVNULL, PIPE

import pytest
import trio

from pmxcfs.core.tree.operations import Create, Write
from pmxcfs.daemon.fuse import requests
from pmxcfs.daemon.loop.event_loop import CallbackScheduler
from pmxcfs.daemon.process.pending_signals import is_being_killed
from pmxcfs.daemon.replication.monitor import OWN_MESSAGE_S_MAX
from tests.fuse.mounted_node import HeldGroup
from tests.support.polling import until_async

GONE_WITHIN_S = OWN_MESSAGE_S_MAX / 3
"""Well below the timeout of uninterrupted callers, even on a loaded machine."""

CALLS = {
    "mkdir": "os.mkdir('d')",
    "write": "os.write(os.open('f', os.O_WRONLY), b'text')",
    "synchronous write": "os.write(os.open('f', os.O_WRONLY | os.O_DSYNC), b'text')",
    "write after the opening thread has ended": (
        "from concurrent.futures import ThreadPoolExecutor as Pool\n"
        "with Pool() as pool: opening = pool.submit(os.open, 'f', os.O_WRONLY)\n"
        "os.write(opening.result(), b'text')"
    ),
    "truncate": "os.truncate('f', 2)",
    "fsync": "os.fsync(os.open('f', os.O_RDWR))",
    "fsync of a directory": "os.fsync(os.open('.', os.O_RDONLY))",
}

CALLER = """
import errno, os, signal, sys
signal.signal(signal.SIGINT, signal.default_int_handler)
for harmless in (signal.SIGCHLD, signal.SIGALRM):
    signal.signal(harmless, lambda number, frame: print("told", flush=True))
os.chdir(sys.argv[1])
print("asks", flush=True)
try:
    exec(sys.argv[2])
    print("done")
except KeyboardInterrupt:
    print("interrupted")
"""


@asynccontextmanager
async def held(node):
    await node.elsewhere(Create(b"f"))
    group = HeldGroup(node)
    node.driver.fsyncs.wait = group.wait_for_majority
    async with node.running():
        yield group


async def start(node, group, call):
    """Start a process that makes a call; return once its request is pending."""
    command = [sys.executable, "-c", CALLER, str(node.mountpoint), CALLS[call]]
    process = await trio.lowlevel.open_process(command, stdin=DEVNULL, stdout=PIPE, stderr=PIPE)
    with trio.fail_after(GONE_WITHIN_S):
        await group.asked.wait()
    return process


async def words_of(process):
    """Wait for the process to exit; return its output."""
    assert process.stdout is not None
    with trio.fail_after(GONE_WITHIN_S):
        said = b"".join([piece async for piece in process.stdout])
        await process.wait()
    return said.decode().split()


@pytest.mark.parametrize("call", CALLS)
async def test_killed_caller_exits_long_before_the_timeout(node, call):
    async with held(node) as group:
        process = await start(node, group, call)
        process.send_signal(signal.SIGKILL)
        assert await words_of(process) == ["asks"]
        assert process.returncode == -signal.SIGKILL
        assert node.driver.replica.gate.callers == 0


@pytest.mark.parametrize("call", ["mkdir", "fsync"])
async def test_sigint_interrupts_a_blocked_caller(node, call):
    async with held(node) as group:
        process = await start(node, group, call)
        process.send_signal(signal.SIGINT)
        assert await words_of(process) == ["asks", "interrupted"]


@pytest.mark.parametrize("harmless", [signal.SIGCHLD, signal.SIGALRM])
async def test_handled_signal_does_not_interrupt_a_change(node, monkeypatch, harmless):
    """Clients take cluster locks with a SIGALRM handler installed."""
    seen = []

    def looking(thread, **how):
        seen.append(is_being_killed(thread, **how))
        return seen[-1]

    monkeypatch.setattr(requests, "GRACE_S", 0.1)
    monkeypatch.setattr(requests, "is_being_killed", looking)
    async with held(node) as group:
        process = await start(node, group, "mkdir")
        process.send_signal(harmless)
        with trio.fail_after(GONE_WITHIN_S):
            await until_async(lambda: len(seen) >= 2)
        assert not any(seen)
        group.deliver()
        assert await words_of(process) == ["asks", "told", "done"]


async def test_priority_is_renewed_independently_of_signal_checks(node, monkeypatch):
    """The raised priority expires sooner than the grace period after a signal."""
    raised = trio.Semaphore(0)
    monkeypatch.setattr(CallbackScheduler, "raise_priority", lambda self: raised.release())
    monkeypatch.setattr(requests, "GRACE_S", 1000)
    async with held(node) as group:
        process = await start(node, group, "mkdir")
        with trio.move_on_after(GONE_WITHIN_S) as patience:
            await raised.acquire()
            await raised.acquire()
        group.deliver()
        assert await words_of(process) == ["asks", "done"]
    assert not patience.cancelled_caught


@pytest.mark.parametrize("call", ["write", "fsync"])
async def test_waiting_request_does_not_block_reads_in_its_directory(node, call):
    """libfuse 3.17 no longer asks the kernel for parallel requests in one directory."""
    await node.elsewhere(Create(b"other"), Write(b"other", 0, b"text", False))
    async with held(node) as group:
        process = await start(node, group, call)
        with trio.fail_after(GONE_WITHIN_S):
            assert await node.read("other") == b"text"
            assert await node.stat("f")
            assert await node.stat("missing") is None
            assert "f" in await node.call(os.listdir, node.mountpoint)
        assert node.driver.replica.gate.callers == (call == "write")
        process.send_signal(signal.SIGKILL)
        assert await words_of(process) == ["asks"]


async def test_caller_killed_after_a_harmless_signal_exits(node):
    """The kernel sends only one interrupt per request."""
    async with held(node) as group:
        process = await start(node, group, "mkdir")
        process.send_signal(signal.SIGCHLD)
        process.send_signal(signal.SIGKILL)
        assert await words_of(process) == ["asks"]


async def test_already_sent_change_of_a_killed_caller_is_applied(node):
    async with held(node) as group:
        process = await start(node, group, "mkdir")
        process.send_signal(signal.SIGKILL)
        await words_of(process)
        group.deliver()
        assert node.driver.replica.memdb.tree.find(b"d") is not None


@pytest.mark.parametrize("name", [b"\xc3", b"a\rSigPnd:z", b"a\x0bSigBlk:z", b"a\nSigPnd:z"])
def test_kill_detection_accepts_any_process_name(name):
    """The kernel truncates process names to 15 bytes, even within a multibyte character."""
    own_name = Path(f"/proc/{os.getpid()}/comm")
    before = own_name.read_bytes()
    own_name.write_bytes(name)
    try:
        assert not is_being_killed(os.getpid())
    finally:
        own_name.write_bytes(before)


def test_invisible_thread_counts_as_being_killed():
    assert is_being_killed(0)
    assert not is_being_killed(os.getpid())
