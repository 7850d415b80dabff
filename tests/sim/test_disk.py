"""Storage loses nothing in a crash or power failure, and the check finds planted bugs.

Each test starts a process that records its own writes.
"""

import re

import pytest

from tests.sim import disk_soak
from tests.sim.planted import disk as planted_disk


def test_no_data_is_lost_after_a_kill_or_power_failure_at_any_instant():
    assert disk_soak.main(["--seed", "1", "--starts", "200"]) == 0


@pytest.mark.parametrize(
    ("seed", "world"),
    [
        pytest.param("202558", "66", id="crash after an interrupted stop"),
        pytest.param("794010", "1", id="fsync after a kill during a transaction"),
        pytest.param("1003", "141", id="two power failures with a gap in the journal"),
    ],
)
def test_worlds_with_rare_crashes(seed, world):
    assert disk_soak.main(["--seed", seed, "--world", world, "--starts", "1"]) == 0


def test_a_seed_repeats_a_run(capfd):
    for _ in range(2):
        assert disk_soak.main(["--seed", "7003", "--starts", "50"]) == 0
    first, second = re.findall(r"trace \w+", capfd.readouterr().out)
    assert first == second


def test_planted_bugs_are_found():
    assert planted_disk.main([]) == 0
