"""Healthy nodes renew their locks while others stay broken, and the check finds planted bugs."""

import os
from itertools import product

import pytest

from tests.sim import live_soak, runner
from tests.sim.live.cluster import run_script
from tests.sim.planted.live import BUGS, SCRIPTS, outage, random_outage

SEED = int(os.environ.get("SEED") or 1)
ROUNDS = int(os.environ.get("ROUNDS") or 10)


@pytest.mark.parametrize("name", SCRIPTS)
def test_healthy_nodes_renew_in_time(name):
    assert all(run_script(*SCRIPTS[name]))


OTHERS = (None, "hang", "never-starts", "full", "stalled", "failed")


@pytest.mark.tier("ci")
@pytest.mark.parametrize("is_series", [False, True], ids=["after a pause", "in a series"])
@pytest.mark.parametrize("own", [None, "full", "stalled", "locked", "failed"])
@pytest.mark.parametrize(("node_count", "others"), [(1, None), *product((2, 3), OTHERS)])
def test_no_acknowledged_save_is_lost_when_all_hosts_are_reset(node_count, others, own, is_series):
    run_script(node_count, outage(node_count, own, others, is_series=is_series))


@pytest.mark.tier("ci")
@pytest.mark.parametrize("node_count", [1, 2, 3])
@pytest.mark.parametrize("seed", range(SEED, SEED + ROUNDS))
def test_no_acknowledged_save_is_lost_in_a_random_outage(seed, node_count):
    run_script(node_count, random_outage(seed, node_count))


def test_healthy_nodes_renew_in_time_under_random_faults():
    assert runner.main(["live", "--seed", "1", "--worlds", "3"]) == 0


@pytest.mark.parametrize(
    "seed", ["441900", "441920"], ids=["stop with a locked database", "start on a slow disk"]
)
def test_a_sick_node_may_stop_and_start_slowly(seed):
    assert runner.main(["live", "--seed", seed, "--worlds", "1"]) == 0


def test_a_seed_repeats_a_run():
    script = live_soak.random_script(6, 3)
    assert run_script(3, script) == run_script(3, script)


@pytest.mark.tier("ci")
@pytest.mark.parametrize(("plant", "name", "finding"), BUGS)
def test_planted_bugs_are_found(monkeypatch, plant, name, finding):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=finding):
        run_script(*SCRIPTS[name])
