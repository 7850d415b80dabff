"""Storage loses nothing in a crash or power failure, and the check finds planted bugs.

Each test starts a process that records its own writes.
"""

import re

import pytest

from tests.sim import runner
from tests.sim.planted import disk as planted_disk


def test_no_data_is_lost_after_a_kill_or_power_failure_at_any_instant():
    assert runner.main(["disk", "--seed", "1", "--starts", "200"]) == 0


@pytest.mark.tier("ci")
def test_a_backup_is_not_damaged_after_an_interrupted_stop_and_a_second_crash():
    assert runner.main(["disk", "--seed", "511693", "--world", "20", "--starts", "1"]) == 0


@pytest.mark.tier("ci")
def test_a_kill_after_a_save_does_not_report_the_locks_that_were_committed_with_it():
    assert runner.main(["disk", "--seed", "771730", "--world", "69", "--starts", "1"]) == 0


@pytest.mark.tier("ci")
def test_a_seed_repeats_a_run(capfd):
    for _ in range(2):
        assert runner.main(["disk", "--seed", "7003", "--starts", "50"]) == 0
    first, second = re.findall(r"trace \w+", capfd.readouterr().out)
    assert first == second


@pytest.mark.tier("ci")
def test_planted_bugs_are_found():
    assert planted_disk.main([]) == 0
