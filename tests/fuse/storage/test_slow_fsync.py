"""A slow fsync delays other programs only for a limited time.

Linux holds an inode's lock during its FSYNC request, so the daemon has to end that request.
"""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from errno import EIO

import pytest

from bench.slow_disk import SlowDisk
from tests.support.daemon import Daemon
from tests.support.polling import until

STALL_MS = 600_000
CALLERS = 4
DELAY_S_MAX = 25
"""The documented limit is 11 s, plus 1 s for each further caller. The rest is for a busy host."""


@pytest.fixture
def stalled(tmp_path):
    """A daemon with a file, and its disk, whose syncs do not end."""
    disk, daemon = SlowDisk(tmp_path), Daemon(tmp_path)
    daemon.environment |= disk.environment
    try:
        daemon.start("-l")
        (daemon.mountpoint / "folder").mkdir()
        (daemon.mountpoint / "folder/file").write_text("old")
        fsync_errno(daemon.mountpoint)
        disk.take(STALL_MS)
        (daemon.mountpoint / "folder/file").write_text("not durable")
        yield daemon, disk
    finally:
        disk.take(0)
        daemon.kill()
        daemon.detach()


def fsync_errno(path):
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        return error.errno
    finally:
        os.close(descriptor)
    return 0


def list_and_save(folder):
    for file in folder.iterdir():
        file.read_bytes()
    (folder / "draft").write_text("new")
    (folder / "draft").rename(folder / "file")


@pytest.mark.parametrize(
    "synced", ["folder", pytest.param("folder/file", marks=pytest.mark.tier("release"))]
)
def test_programs_go_on_while_several_others_call_fsync_on_a_stalled_disk(stalled, synced):
    daemon, disk = stalled
    with ThreadPoolExecutor(CALLERS + 2) as pool:
        try:
            patient = pool.submit(fsync_errno, daemon.mountpoint / ".debug")
            calls = [pool.submit(fsync_errno, daemon.mountpoint / synced) for _ in range(CALLERS)]
            time.sleep(1)  # the kernel does not show that it has queued a call
            pool.submit(list_and_save, daemon.mountpoint / "folder").result(DELAY_S_MAX)
            assert [call.result(DELAY_S_MAX) for call in calls] == [EIO] * CALLERS
            assert not patient.done(), "an fsync that blocks nobody keeps waiting"
        finally:
            disk.take(0)
        assert patient.result() == 0
    until(lambda: fsync_errno(daemon.mountpoint / synced) == 0)
