"""Killing a caller never freezes the daemon, and costs it no memory.

The kernel withdraws the request of a killed caller if the daemon has not read it yet. A daemon that
then blocks in its read wakes up at the next request, so the probe must not use the mount.

``KILLS=10000`` is the full run.
"""

import itertools
import os
import random
import subprocess
import time
from pathlib import Path

import pytest

from pmxcfs.daemon.fuse import pyfuse3_binding
from tests.fuse.mounted_node import Node

KILLS = int(os.environ.get("KILLS", "300"))

# Each line on standard input starts a caller, which a second line kills. The shell forks cheaply.
CALLERS = """
while read -r call; do
    (echo started; while :; do eval "$call"; done) 2>/dev/null &
    read -r _
    kill -KILL $!
    wait $! 2>/dev/null
    echo killed
done
"""
CALLS = ("read -r line <file", "test -e missing", ": *", "read -r line <../.version", "echo x >out")


@pytest.mark.tier("quick")
def test_the_daemon_answers_after_each_killed_caller(daemon, place):
    (place / "file").write_text("line\n")
    choices = random.Random(1)
    with subprocess.Popen(
        ["sh", "-c", CALLERS], cwd=place, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
    ) as shell:
        assert shell.stdin is not None
        assert shell.stdout is not None
        for _ in range(KILLS):
            shell.stdin.write(f"{choices.choice(CALLS)}\n".encode())
            assert shell.stdout.readline() == b"started\n"
            time.sleep(choices.random() / 500)  # varies the moment of the kill
            shell.stdin.write(b"\n")
            assert shell.stdout.readline() == b"killed\n"
            assert daemon.status()
    assert (place / "file").read_text() == "line\n"


async def test_withdrawn_requests_do_not_leak_the_buffers_of_pyfuse3(tmp_path, monkeypatch):
    """Each request seems to be followed by another one, which is gone when pyfuse3 reads."""
    is_announced = itertools.cycle([True, False])
    monkeypatch.setattr(pyfuse3_binding, "_request_follows", lambda _: next(is_announced))
    node, sizes_mib = Node(tmp_path / "mnt", "pyfuse3"), []

    def ask():
        for _ in range(200):
            assert not (node.mountpoint / "missing").exists()
            sizes_mib.append(int(Path("/proc/self/statm").read_text().split()[0]) // 256)

    async with node.running():
        await node.call(ask)
    assert sizes_mib[-1] - sizes_mib[20] < 20
