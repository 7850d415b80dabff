"""The PID file says whether a daemon that does not answer still exists."""

import os
import threading

from pmxcfs.core.host import procfs
from pmxcfs.tools.system import client


def state_with(command_line_of, tmp_path, monkeypatch):
    (tmp_path / "run.pid").write_text(str(os.getpid()))
    monkeypatch.setattr(procfs, "command_line_of", command_line_of)
    return client.daemon_process(tmp_path / "run")[1]


def test_another_program_with_that_number_is_not_the_daemon(tmp_path, monkeypatch):
    assert not state_with(lambda _: b"sleep\x00", tmp_path, monkeypatch)
    assert state_with(lambda _: b"/usr/bin/pmxcfs\x00", tmp_path, monkeypatch)


def test_a_command_line_that_blocks_does_not_block_the_tools(tmp_path, monkeypatch):
    resumed = threading.Event()
    monkeypatch.setattr(client, "COMMAND_LINE_WAIT_S_MAX", 0.01)
    try:
        assert state_with(lambda _: resumed.wait(30) and b"", tmp_path, monkeypatch)
    finally:
        resumed.set()
