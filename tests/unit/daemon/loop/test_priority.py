"""Which priority the loop has while a program waits."""

import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from pmxcfs.daemon.loop import event_loop
from pmxcfs.daemon.loop.threads import in_thread
from pmxcfs.daemon.process import boost

NORMAL = os.SCHED_OTHER, os.getpriority(os.PRIO_PROCESS, 0)


def policy():
    return os.sched_getscheduler(0) & ~os.SCHED_RESET_ON_FORK, os.getpriority(os.PRIO_PROCESS, 0)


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


ORDINARY = [NORMAL] * 3


@pytest.mark.needs("root", "realtime")
def test_loop_gets_a_higher_priority_temporarily_but_no_real_time(corosync, monkeypatch):
    corosync()
    expected = [(os.SCHED_OTHER, -10), NORMAL, NORMAL]
    assert policies(monkeypatch) == expected


@pytest.mark.needs("root", "realtime")
@pytest.mark.parametrize(("corosyncs", "processors"), [(os.SCHED_OTHER, 2), (os.SCHED_RR, 1)])
def test_the_start_neither_delays_corosync_nor_starves_below_it(
    corosync, monkeypatch, corosyncs, processors
):
    corosync(corosyncs)
    monkeypatch.setattr(boost.os, "sched_getaffinity", lambda pid: set(range(processors)))
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(lambda: boost.begin_start() or policy()).result() == NORMAL


@pytest.mark.needs("root", "realtime")
def test_loop_has_no_higher_priority_unless_corosync_has_real_time(corosync, monkeypatch):
    assert policies(monkeypatch) == ORDINARY  # corosync is not running
    corosync(os.SCHED_OTHER)
    assert policies(monkeypatch) == ORDINARY


@pytest.mark.needs("root", "realtime")
def test_scheduling_settings_of_the_operator_are_kept(corosync, monkeypatch):
    corosync()
    batch = os.SCHED_BATCH

    def choose_policy():
        os.sched_setscheduler(0, batch, os.sched_param(0))

    def choose_niceness():
        os.setpriority(os.PRIO_PROCESS, 0, -5)

    assert policies(monkeypatch, prepare=choose_policy) == [(batch, NORMAL[1])] * 3
    assert policies(monkeypatch, prepare=choose_niceness) == [(os.SCHED_OTHER, -5)] * 3


@pytest.mark.needs("root", "realtime")
def test_nothing_changes_where_the_system_forbids_priority(corosync, monkeypatch):
    def refuse(*arguments):
        raise PermissionError

    corosync()
    monkeypatch.setattr(boost.os, "setpriority", refuse)
    assert policies(monkeypatch) == ORDINARY
