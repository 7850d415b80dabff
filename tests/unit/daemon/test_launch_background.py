"""Daemonising: the exit status that the starting process sees."""

import subprocess
import sys

PROGRAM = """
import os, sys
from pathlib import Path
from pmxcfs.daemon.launch import detach

ready = detach()
{body}
"""


def run(body):
    return subprocess.run(
        [sys.executable, "-c", PROGRAM.format(body=body)],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )


def test_child_that_exits_with_0_before_being_ready_is_a_failure():
    assert run("sys.exit(0)").returncode == 255


def test_child_killed_by_a_signal_is_a_failure():
    assert run("os.kill(os.getpid(), 9)").returncode == 255
