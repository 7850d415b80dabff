"""Only fsync waits for the disk, even if each sync takes seconds.

The tests measure a single change after a pause, which is the common case.
"""

import os
import threading
import time
from pathlib import Path

import pytest

from bench.content import Content, make_database
from bench.slow_disk import SlowDisk
from pmxcfs.daemon.storage.schedule import QUIET_S
from tests.support.daemon import Daemon
from tests.support.daemon_tools import connect

SYNC_MS = 5000
PROMPT_S = 4.0
"""The time limit of a request: enough for a loaded machine, but shorter than one slow sync."""

PAUSE_S = 1.0
"""The pause before a change, so that it is not batched with the previous one."""

METRICS = 10
"""An IPC request that the daemon always answers itself, never the proxy's cache."""

LARGE = Content("60 MiB", 60, 2**20)


def sync(file):
    with file.open() as opened:
        os.fsync(opened.fileno())


def seconds_of(work):
    began_s = time.monotonic()
    work()
    return time.monotonic() - began_s


@pytest.fixture(scope="module")
def longest_s(tmp_path_factory):
    """Return the duration of a single change, and of the slowest concurrent request."""
    folder = tmp_path_factory.mktemp("slow-disk")
    disk, daemon = SlowDisk(folder), Daemon(folder)
    daemon.environment |= disk.environment
    longest, is_over = {"read": 0.0, "IPC request": 0.0}, threading.Event()

    def repeat(what, work):
        while not is_over.wait(0.01):
            longest[what] = max(longest[what], seconds_of(work))

    try:
        daemon.start("-l")
        file, client = daemon.mountpoint / "file", connect(daemon)
        file.write_text("old")
        requests = {
            "read": (daemon.mountpoint / ".rrd").read_bytes,
            "IPC request": lambda: client.ask(METRICS),
        }
        others = [threading.Thread(target=repeat, args=request) for request in requests.items()]
        time.sleep(PAUSE_S)
        disk.take(SYNC_MS)
        for other in others:
            other.start()
        (daemon.mountpoint / "large").write_bytes(bytes(900_000))
        time.sleep(QUIET_S + PAUSE_S)  # a checkpoint has begun
        longest["change"] = seconds_of(lambda: file.write_text("new"))
        time.sleep(PAUSE_S)
        longest["fsync"] = seconds_of(lambda: sync(daemon.mountpoint / ".debug"))
        disk.take(0)
        is_over.set()
        for other in others:
            other.join()
        client.close()
        yield longest
        assert daemon.stop() == 0
    finally:
        daemon.kill()
        daemon.detach()


def test_fsync_waits_for_the_slow_disk(longest_s):
    """This confirms that the disk really is slow."""
    assert longest_s["fsync"] >= SYNC_MS / 1000


@pytest.mark.parametrize("what", ["change", "read", "IPC request"])
def test_requests_are_answered_while_the_disk_syncs(longest_s, what):
    assert longest_s[what] < PROMPT_S


def test_a_change_of_four_bytes_in_a_large_tree_reads_nothing(tmp_path, new_daemon):
    daemon = new_daemon()
    daemon.state_dir.mkdir(mode=0o750)
    make_database(LARGE, tmp_path).rename(daemon.state_dir / "config.db")
    daemon.start("-l")

    def read_bytes():
        counters = Path(f"/proc/{daemon.pid}/io").read_text()
        return int(dict(line.split(": ") for line in counters.splitlines())["rchar"])

    before = read_bytes()
    for text in ("old\n", "new\n"):
        (daemon.mountpoint / "last").write_text(text)
        time.sleep(PAUSE_S)
    assert read_bytes() - before < 2**20
    assert daemon.stop() == 0
