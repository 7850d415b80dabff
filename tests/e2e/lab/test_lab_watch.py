"""`pmxcfs-lab watch` in a terminal."""

import os
import pty
import re
import select
import subprocess
import sys
import termios
import time
from contextlib import contextmanager, suppress

import pytest
from pmxcfs_lab.errors import WaitTimeoutError
from pmxcfs_lab.runs.run_format import CallEvent, Run, RunWriter

SHOWN_WITHIN_S = 40.0
ENDS_WITHIN_S = 15.0
LINES, COLUMNS = 40, 110
CTRL_C = b"\x03"
CONTROL = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|\r")


class Screen:
    """A terminal in which the program runs."""

    def __init__(self, program, terminal):
        self._program = program
        self._terminal = terminal
        self._text = ""

    def wait_for(self, pattern):
        """Wait for output that matches a pattern, after the previous match."""
        deadline_s = time.monotonic() + SHOWN_WITHIN_S
        while not (found := re.search(pattern, self._text)):
            if time.monotonic() >= deadline_s:
                raise WaitTimeoutError(pattern, self._text[-3000:])
            if select.select([self._terminal], [], [], 1.0)[0]:
                self._text += CONTROL.sub("", os.read(self._terminal, 65536).decode())
        self._text = self._text[found.end() :]

    def end(self):
        """Type Ctrl-C and return the program's exit status."""
        os.write(self._terminal, CTRL_C)
        deadline_s = time.monotonic() + ENDS_WITHIN_S
        while self._program.poll() is None:
            if time.monotonic() >= deadline_s:
                raise WaitTimeoutError("the program did not end")
            with suppress(OSError):  # the terminal's other end may be gone at any moment
                if select.select([self._terminal], [], [], 0.1)[0]:
                    os.read(self._terminal, 65536)
        return self._program.returncode


@contextmanager
def watching(lab, *options):
    terminal, inside = pty.openpty()
    words = [sys.executable, "-m", "pmxcfs_lab", "--lab", lab.name, "watch", "--every", "0.2"]
    termios.tcsetwinsize(inside, (LINES, COLUMNS))
    program = subprocess.Popen(
        ["setsid", "--ctty", *words, *options],
        stdin=inside,
        stdout=inside,
        stderr=inside,
        env=os.environ | {"TERM": "xterm"},
    )
    os.close(inside)
    try:
        yield Screen(program, terminal)
    finally:
        program.kill()
        program.wait()
        os.close(terminal)


@pytest.mark.tier("release")
def test_watch_shows_changes_of_members_quorum_and_network(lab, nodes):
    whole = r"node3\s+up\s+up\s+yes\s+1 2 3\s+synced"
    with watching(lab) as screen:
        screen.wait_for(whole)
        lab.partition("3")
        screen.wait_for(r"node3\s+up\s+up\s+no\s+3\s")
        screen.wait_for(r"partitioned: (node3 \| node1, node2|node1, node2 \| node3)")
        lab.heal()
        screen.wait_for(whole)
        screen.wait_for(r"not partitioned")
        assert screen.end() == 0


def test_the_last_calls_of_a_run_are_shown(lab, nodes, tmp_path):
    run = Run(7, ("node1",), "namespaces", "pmxcfs-lab run --seed 7", time.time())
    with (
        RunWriter(tmp_path / "run", run) as writer,
        watching(lab, "--run", str(tmp_path / "run")) as screen,
    ):
        screen.wait_for("0 waiting")
        writer.call(CallEvent(1.0, 1, "alice", "node2", "write", "/etc/pve/a", "invoke"))
        screen.wait_for("1 waiting")
        writer.call(CallEvent(1.25, 1, "alice", "node2", "write", "/etc/pve/a", "fail", "EACCES"))
        screen.wait_for(r"0\.8 fail/s")
        screen.wait_for(r"alice\s+node2\s+write\s+/etc/pve/a\s+fail EACCES\s+250 ms")
        assert screen.end() == 0
