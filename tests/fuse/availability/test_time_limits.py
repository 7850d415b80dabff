"""The time limit also ends a test that is blocked in a system call on a frozen mount."""

from pathlib import Path

from tests.support.nested_pytest import run_with_limit

BLOCKED = """
import os, signal
import pytest
from tests.support.daemon import Daemon

@pytest.fixture
def daemon(tmp_path):
    daemon = Daemon(tmp_path)
    daemon.start("-l")
    yield daemon
    daemon.kill()
    daemon.detach()
    print("torn down")

@pytest.mark.needs("fuse")
def test_blocked(daemon):
    os.kill(daemon.pid, signal.SIGSTOP)
    os.waitpid(daemon.pid, os.WUNTRACED)
    os.mkdir(daemon.mountpoint / "directory")
"""


def test_a_test_that_blocks_on_a_frozen_mount_fails_and_is_torn_down(tmp_path):
    output = run_with_limit(tmp_path, BLOCKED, 15, "-o", "markers=needs")
    assert "1 failed in" in output, output
    assert "os.mkdir(" in output.partition("Stack of the blocked test")[2], output
    assert "aborting the FUSE connection" in output
    assert "torn down" in output.partition("Captured stdout teardown")[2]
    assert str(tmp_path) not in Path("/proc/self/mounts").read_text()
