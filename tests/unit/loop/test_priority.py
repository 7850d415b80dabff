"""Which priority the loop has while a program waits."""

import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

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
def test_corosync_preempts_the_loop(corosync):
    corosync()

    def raised_priority():
        boost.LoopPriority(lambda *timer: None).raise_temporarily()
        return os.sched_getparam(0).sched_priority

    with ThreadPoolExecutor(1) as thread:
        assert 0 < thread.submit(raised_priority).result() < 42


@pytest.mark.needs("root")
def test_the_start_has_no_priority_over_an_ordinary_corosync(corosync):
    corosync(os.SCHED_OTHER)
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(lambda: boost.begin_start() or policy()).result() == os.SCHED_OTHER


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
@pytest.mark.parametrize(("cpu_share", "raised_periods"), [(0.3, 10), (1.0, 5)])
def test_a_busy_loop_has_the_priority_only_half_of_the_time(
    corosync, monkeypatch, cpu_share, raised_periods
):
    corosync()
    priority = boost.LoopPriority(lambda *timer: None)

    def policy_at(now_s):
        monkeypatch.setattr(boost, "monotonic", lambda: now_s)
        monkeypatch.setattr(boost, "thread_time", lambda: cpu_share * now_s)
        priority.raise_temporarily()
        return policy()

    with ThreadPoolExecutor(1) as thread:
        seen = list(thread.map(policy_at, [0.4 * period for period in range(10)]))
    assert seen.count(os.SCHED_RR) == raised_periods
