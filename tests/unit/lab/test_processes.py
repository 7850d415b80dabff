"""Recorded processes are found again, and never confused with unrelated ones."""

import os
import signal
import threading
from pathlib import Path

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.host import processes


@pytest.fixture
def record(tmp_path):
    return tmp_path / "it.process"


def test_a_process_is_found_while_it_lives(record):
    pid = processes.spawn(["sleep", "60"], record, record.with_name("log"))
    assert processes.pid_of(record) == pid
    assert processes.kill_and_wait(record)
    assert processes.pid_of(record) is None
    assert not processes.kill_and_wait(record)


def test_unrelated_process_with_a_reused_pid_is_not_killed(record):
    record.write_text(str(os.getpid()))
    assert not processes.kill_and_wait(record)


def test_process_without_a_record_has_no_pid(record):
    assert processes.pid_of(record) is None


def test_the_child_is_killed_with_its_parent(record):
    log = record.with_name("log")
    processes.spawn(["sh", "-c", "sleep 60 & echo $!; wait"], record, log)

    def has_started():
        assert log.read_text()
        return log.read_text()

    child = eventually(has_started, within_s=5).strip()
    assert processes.kill_and_wait(record)
    assert not Path(f"/proc/{child}/exe").exists()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interrupt_is_not_raised_inside_the_thread_pool(monkeypatch, number):
    """The standard library's locks would then turn it into a RuntimeError."""
    release = threading.Condition._release_save

    def release_and_interrupt(condition):
        monkeypatch.undo()
        release(condition)
        signal.raise_signal(number)

    previous = signal.signal(number, signal.default_int_handler)
    monkeypatch.setattr(threading.Condition, "_release_save", release_and_interrupt)
    try:
        with pytest.raises(KeyboardInterrupt):
            processes.on_all(["node1", "node2"], str)
        assert signal.getsignal(number) is signal.default_int_handler
    finally:
        signal.signal(number, previous)
