"""The measurement of the host's stalls, and the arithmetic of running time."""

import json
import signal
import subprocess
import sys
import time

import pytest
from pmxcfs_lab.runs.host_stalls import Stalls
from pmxcfs_lab.runs.run_format import Stall

MEASURES = """
import json, sys, time
from pmxcfs_lab.runs.host_stalls import StallMonitor
with StallMonitor() as monitor:
    print(flush=True)
    sys.stdin.readline()
    print(json.dumps([monitor.stalls().longest_freeze_s, monitor.stalls().measured_s]))
"""


def measured(stop_s, times):
    """Stop a process that measures, and return its longest freeze and the sum of its stalls."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", MEASURES], **pipes) as process:
        process.stdout.readline()
        for _ in range(times):
            time.sleep(0.02)
            process.send_signal(signal.SIGSTOP)
            time.sleep(stop_s)
            process.send_signal(signal.SIGCONT)
        return json.loads(process.communicate(b"\n")[0])


def test_a_freeze_is_known_as_soon_as_the_process_continues():
    longest_s, _ = measured(stop_s=2, times=1)
    assert longest_s > 1


@pytest.mark.tier("ci")
def test_short_delays_add_up():
    _, sum_s = measured(stop_s=0.3, times=8)
    assert sum_s > 0.7


def test_only_the_part_of_a_stall_inside_an_interval_counts():
    stalls = Stalls([Stall(10, 20, 5, "starved")])
    assert stalls.stalled_s(0, 10) == 0
    assert stalls.stalled_s(0, 14) == pytest.approx(2)
    assert stalls.stalled_s(0, 99) == pytest.approx(5)


def test_freezes_their_recovery_and_starvation_are_not_counted_twice():
    stalls = Stalls(
        [Stall(0, 2, 2, "frozen"), Stall(2, 3, 0.9, "starved"), Stall(3, 5, 2, "frozen")]
    )
    assert stalls.stalled_s(0, 99) == 10


def test_stalls_extend_a_wait_but_not_for_ever():
    assert Stalls().remaining_s(0, 4, 10) == 6
    assert Stalls([Stall(0, 10, 5, "starved")]).remaining_s(0, 10, 10) == 5
    assert Stalls([Stall(0, 999, 998, "starved")]).remaining_s(0, 31, 10) < 0


def test_a_long_freeze_does_not_use_up_a_wait():
    assert Stalls([Stall(1, 601, 600, "frozen")]).remaining_s(0, 601, 10) == 9
