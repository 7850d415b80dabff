"""Scenarios: seeded fault schedules, scenario files, and clients."""

import re
import sys
import textwrap
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults.catalogue import KINDS, to_words
from pmxcfs_lab.faults.links import Isolate
from pmxcfs_lab.faults.services import StandaloneEdit
from pmxcfs_lab.plan import Options, make_plan
from pmxcfs_lab.runs.scenario import (
    CHAOS,
    QUIET_AT_THE_END_S,
    SCENARIOS,
    Chaos,
    During,
    find_scenario,
)
from pmxcfs_lab.runs.traffic import EVERYDAY, orders_of
from pmxcfs_lab.runs.validators.catalogue import BY_NAME

PLAN = make_plan("lab", 5, options=Options(switch=True, disk=True))
MANUAL = (Path(__file__).parents[4] / "docs" / "lab-tests.md").read_text()

TEN_LINES = """
from pmxcfs_lab.runs.scenario import During, Scenario
from pmxcfs_lab.runs.traffic import Locks, Reads, Updates

scenario = Scenario(
    name="a-cut",
    about="node 3 is cut off",
    traffic=(Updates(), Reads(), Locks()),
    faults=(During(5, 10, "isolate node=3"),),
)
"""


def words_of(scenario, seed, seconds=300.0):
    return [
        f"{begin_s} {end_s} {to_words(fault)}"
        for begin_s, end_s, fault in scenario.schedule(seed, PLAN, seconds)
    ]


def test_fault_schedule_is_determined_by_the_seed():
    assert words_of(CHAOS, 7) == words_of(CHAOS, 7)
    assert words_of(CHAOS, 7) != words_of(CHAOS, 8)
    assert len(words_of(CHAOS, 7)) > 5


def test_the_last_fault_heals_some_time_before_the_end():
    for seed in range(20):
        spans = CHAOS.schedule(seed, PLAN, 120.0)
        assert max(end_s for _, end_s, _ in spans) <= 120.0 - QUIET_AT_THE_END_S


def test_chaos_uses_only_the_given_kinds():
    chaos = Chaos(kinds=("isolate", "kill"))
    found = {during.resolved()[2].name for during in chaos.schedule(Random(1), PLAN, 1000.0)}
    assert found == {"isolate", "kill"}


def test_without_overlap_no_fault_begins_before_the_one_before_has_healed():
    spans = CHAOS.schedule(7, PLAN, 600.0)
    assert all(end_s < begin_s for (_, end_s, _), (begin_s, _, _) in pairwise(spans))


def test_chaos_eventually_draws_every_available_kind():
    plan = make_plan("lab", 5, {"node2": "/usr/bin/older"}, options=PLAN.options)
    drawn = {fault.name for seed in range(30) for _, _, fault in CHAOS.schedule(seed, plan, 600.0)}
    assert drawn == {kind.name for kind in KINDS} - {StandaloneEdit.name}


def test_fault_can_be_given_as_a_string_or_an_object():
    assert During(1, 2, "isolate node=3").resolved() == (1, 3, Isolate("node3"))
    assert During(1, 2, Isolate("node3")).resolved() == (1, 3, Isolate("node3"))
    with pytest.raises(LabError, match="There is no fault"):
        During(1, 2, "meteorite node=3").resolved()


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.name)
def test_every_named_scenario_names_faults_and_validators_that_exist(scenario):
    assert find_scenario(scenario.name) is scenario
    plan = make_plan("lab", scenario.nodes)
    for begin_s, end_s, _ in scenario.schedule(1, plan, scenario.seconds):
        assert 0 < begin_s < end_s < scenario.seconds
    assert set(scenario.validators) <= set(BY_NAME)


def test_unknown_scenario_is_refused_with_a_list_of_known_ones():
    with pytest.raises(LabError) as refused:
        find_scenario("paradise")
    assert "chaos" in refused.value.hint


def test_a_scenario_of_ten_lines_is_read_from_a_file(tmp_path):
    path = tmp_path / "cut.py"
    path.write_text(TEN_LINES)
    scenario = find_scenario(str(path))
    assert words_of(scenario, 1) == ["5 15 isolate node=node3"]


def test_documented_scenario_is_valid():
    (program,) = re.findall(r"^(?:    .*\n|\n)*?    scenario = (?:.*\n)+?    \)\n", MANUAL, re.M)
    assert len(program.strip().splitlines()) <= 11
    made = {}
    exec(textwrap.dedent(program), made)
    assert words_of(made["scenario"], 1) == [
        "5 15 isolate node=node3",
        "25 30 kill node=node1 service=pmxcfs",
    ]


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("x = 1", "defines no scenario"),
        ("scenario = 1", "defines no scenario"),
        ("1/0", "Cannot load"),
        (TEN_LINES.replace("(5,", '("5s",'), "line 9: During: at_s must be a number"),
        (TEN_LINES.replace('"),),', '")),'), "faults must be a tuple.*needs a comma"),
        (TEN_LINES.replace("Reads()", "Reads"), "in traffic is not a Traffic object"),
        (TEN_LINES.replace("Reads()", 'Reads(on="99")'), '"99" is not a node'),
    ],
)
def test_file_without_a_valid_scenario_is_refused(tmp_path, text, complaint):
    path = tmp_path / "bad.py"
    path.write_text(text)
    with pytest.raises(LabError, match=complaint):
        find_scenario(str(path))
    with pytest.raises(LabError, match="There is no file"):
        find_scenario(str(tmp_path / "none.py"))


def test_clients_have_unique_names_and_know_all_written_paths():
    orders = orders_of(EVERYDAY, PLAN.names, seed=7)
    assert len({order.client for order in orders}) == len(orders)
    written = {f"lab/updates-{node}/{number}" for node in PLAN.names for number in range(4)}
    written |= {f"lab/big-node2/{number}" for number in range(2)}
    assert all(set(order.paths) == written for order in orders)


@pytest.mark.parametrize("seed", range(10))
def test_each_fault_of_a_sick_node_is_paired_with_restarts_that_need_no_sick_disk(seed):
    schedule = find_scenario("sick-node").schedule(seed, PLAN, 300)
    assert len(schedule) >= 12
    for first in range(0, len(schedule), 3):
        (began_s, ended_s, fault), *restarts = schedule[first : first + 3]
        for stopped_s, started_s, restart in restarts:
            assert began_s < stopped_s < started_s < ended_s - 20
            assert restart.name in ("stop", "kill")
            assert restart.service == "corosync" or restart.node not in fault.touched(PLAN)


def test_a_scenario_imports_the_file_beside_it(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.path", [*sys.path])
    (tmp_path / "beside_it.py").write_text("NAME = 'found'")
    text = "import beside_it, pmxcfs_lab\nscenario = pmxcfs_lab.Scenario(beside_it.NAME, '')"
    (tmp_path / "own.py").write_text(text)
    assert find_scenario(str(tmp_path / "own.py")).name == "found"
