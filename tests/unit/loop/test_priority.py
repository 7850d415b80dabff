"""Which priority the loop has while a program waits."""

import os
import subprocess
import threading

import pytest

from pmxcfs.loop import event_loop
from pmxcfs.loop.threads import in_thread
from pmxcfs.process import boost


def policy():
    return os.sched_getscheduler(0) & ~os.SCHED_RESET_ON_FORK


@pytest.fixture
def corosync(monkeypatch, tmp_path):
    """Return a function that starts a fake corosync with a PID file and a scheduling policy."""
    started = []

    def start(policy=os.SCHED_RR):
        started.append(subprocess.Popen(["sleep", "60"]))
        priority = 0 if policy == os.SCHED_OTHER else 42
        os.sched_setscheduler(started[-1].pid, policy, os.sched_param(priority))
        (tmp_path / "corosync.pid").write_text(f"{started[-1].pid}\n")

    monkeypatch.setattr(boost, "COROSYNC_PID_FILE", tmp_path / "corosync.pid")
    yield start
    for process in started:
        process.kill()
        process.wait()


def policies(monkeypatch, prepare=lambda: None):
    """Return the policies of the raised loop, of a thread that it starts, and of the loop later."""
    now_s = 1.0
    for module in (boost, event_loop):
        monkeypatch.setattr(module, "monotonic", lambda: now_s)
    seen = []

    async def main():
        nonlocal now_s
        event_loop.callback_scheduler().raise_priority()
        seen.append(policy())
        await in_thread(lambda: seen.append(policy()))
        now_s += boost.PRIORITY_S + 1
        for _ in range(2):  # lets the loop read its clock
            await in_thread(lambda: None)
        seen.append(policy())

    def run():
        prepare()
        event_loop.run(main)

    thread = threading.Thread(target=run)  # scheduling policies are per thread
    thread.start()
    thread.join()
    return seen


ORDINARY = [os.SCHED_OTHER] * 3


@pytest.mark.needs("root")
def test_loop_gets_real_time_priority_temporarily(corosync, monkeypatch):
    corosync()
    expected = [os.SCHED_RR, os.SCHED_OTHER, os.SCHED_OTHER]
    assert policies(monkeypatch) == expected


@pytest.mark.needs("root")
@pytest.mark.parametrize("processors", [1, 2])
def test_loop_yields_to_corosync_on_a_single_processor(corosync, monkeypatch, processors):
    corosync()
    turns = []
    monkeypatch.setattr(boost.os, "sched_yield", lambda: turns.append(policy()))
    monkeypatch.setattr(boost.os, "sched_getaffinity", lambda pid: set(range(processors)))
    assert policies(monkeypatch) == [os.SCHED_RR, *ORDINARY[1:]]
    assert set(turns) == ({os.SCHED_RR} if processors == 1 else set())


@pytest.mark.needs("root")
def test_loop_has_no_real_time_priority_unless_corosync_does(corosync, monkeypatch):
    assert policies(monkeypatch) == ORDINARY  # corosync is not running
    corosync(os.SCHED_OTHER)
    assert policies(monkeypatch) == ORDINARY


@pytest.mark.needs("root")
def test_scheduling_settings_of_the_operator_are_kept(corosync, monkeypatch):
    corosync()
    batch = os.SCHED_BATCH

    def choose_policy():
        os.sched_setscheduler(0, batch, os.sched_param(0))

    def choose_niceness():
        os.setpriority(os.PRIO_PROCESS, 0, -5)

    assert policies(monkeypatch, prepare=choose_policy) == [batch] * 3
    assert policies(monkeypatch, prepare=choose_niceness) == ORDINARY


@pytest.mark.needs("root")
def test_nothing_changes_where_the_system_forbids_priority(corosync, monkeypatch):
    def refuse(*arguments):
        raise PermissionError

    corosync()
    monkeypatch.setattr(boost.os, "sched_setscheduler", refuse)
    assert policies(monkeypatch) == ORDINARY


@pytest.mark.needs("root")
def test_a_backlog_of_status_messages_ends_the_priority_until_the_next_change(
    corosync, monkeypatch
):
    corosync()
    monkeypatch.setattr(boost, "monotonic", lambda: 1.0)
    always_readable, seen = os.eventfd(1), []

    def serve():
        seen.append(policy())
        return len(seen) < 100

    async def main():
        event_loop.callback_scheduler().raise_priority()
        await event_loop.serve_readable(always_readable, serve, rank=event_loop.Rank.BACKGROUND)
        event_loop.callback_scheduler().raise_priority()
        seen.append(policy())

    thread = threading.Thread(target=event_loop.run, args=[main])
    thread.start()
    thread.join()
    os.close(always_readable)
    assert seen[20:] == [os.SCHED_OTHER] * 80 + [os.SCHED_RR]
