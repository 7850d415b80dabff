"""Planted output and repairs get the right faults."""

import json

import pytest

from tests.oracle import accidents, facts, judge, verdicts
from tests.oracle.test_known_cases import OTHER, STORAGES, VM, Case, recording_of, vm

FIREWALL = "firewall/cluster.fw"
WRONG_MEMORY = [{VM: vm(memory=51)}]


def recording(steps, backup=None, **accident):
    made = recording_of(0, Case(steps, "restore latest 100", 0, backup=backup or {}))
    made["accident"] |= {"name": "", "has_later_backup": False} | accident
    made["backup"]["identities"] = made["truth"]["identities"] = {"100": 0}
    return made


def repair(made, written, command="restore latest 100", output="100: memory", status=0):
    tree = facts.tree_after([*made["steps"], made["accident"], {"changes": written.items()}])
    attempt = {"command": command.split(), "status": status, "output": output, "tree": tree}
    return {"attempts": [attempt | {"complaints": None}], "has_history": True}


def faults(made, result):
    return [kind for kind, _ in verdicts.judged(made, result)["faults"]]


def answer(status=0, has_written=False, **report):
    return {"status": status, "has_written": has_written, "output": json.dumps(report)}


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        ("100  memory 51 -> 512", []),
        ("write 100.conf", [verdicts.UNSHOWN]),
        ("1000  memory 51 -> 512", [verdicts.UNSHOWN]),
        ("pmxcfs-ctl restore --only memory latest 100", [verdicts.UNSHOWN]),
    ],
)
def test_a_plan_names_each_unit_and_key_that_it_changes(output, expected):
    made = recording(WRONG_MEMORY)
    assert faults(made, repair(made, {VM: vm()}, output=output)) == expected


@pytest.mark.parametrize(
    ("written", "status", "expected"),
    [
        ({VM: vm()}, 0, []),
        ({}, 1, [verdicts.DISAGREEMENT]),
        ({}, 0, [verdicts.DISAGREEMENT, verdicts.OTHER_FAILED]),
    ],
)
def test_undo_has_to_agree_with_restore(written, status, expected):
    made = recording(WRONG_MEMORY)
    undone = repair(made, written, f"undo {VM}", status=status)
    assert faults(made, repair(made, {VM: vm()}) | {"other": undone}) == expected


def test_a_regretted_period_is_compared_with_a_rollback():
    made = recording([*WRONG_MEMORY, {}], name=accidents.REGRETTED_PERIOD)
    undone = repair(made, {}, "undo --since 1h", status=1)
    rolled_back = repair(made, {VM: vm()}, "restore --rollback latest")
    assert faults(made, rolled_back | {"other": undone}) == [verdicts.DISAGREEMENT]


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (answer(), answer(1, damage=[{"unit": "storage.cfg:thin"}]), []),
        (answer(), answer(0, notices=[{"sentence": "storage.cfg"}]), [verdicts.MISSED]),
        (answer(), answer(1, concerns=[{"sentence": "user.cfg"}]), [verdicts.MISSED]),
        (answer(1), answer(1, concerns=["storage.cfg"]), [verdicts.FALSE_ALARM]),
        (answer(), answer(1, True, concerns=["storage.cfg"]), [verdicts.EXPLAIN_FAILED]),
    ],
)
def test_explain_names_the_damage_and_nothing_else(before, after, expected):
    made = recording([{"storage.cfg": ""}])
    result = repair(made, {}, status=1) | {"explain_before": before, "explain_after": after}
    assert faults(made, result) == expected


@pytest.mark.parametrize(
    ("path", "old", "new", "name"),
    [
        (FIREWALL, "[OPTIONS]\n", "[OPTIONS]\nenable: 1\n", FIREWALL),
        (facts.UNKNOWN_FILE, "old\n", None, facts.UNKNOWN_FILE),
        ("storage.cfg", STORAGES, f"{STORAGES.rstrip()}\n\ttoken new\n", "storage.cfg:boxes"),
    ],
)
def test_what_is_not_understood_only_goes_back_by_name(path, old, new, name):
    made = recording([{path: new}, *WRONG_MEMORY], {path: old})
    commands = ("restore --rollback latest", f"restore latest 100 {name}")
    found = [judge.judged(made, repair(made, {VM: vm(), path: old}, each)) for each in commands]
    assert [each["verdict"] for each in found] == [judge.HARM, judge.REPAIRED]


def test_the_first_of_two_accidents_is_no_substitute():
    made = recording([{VM: None}], interim=[[VM, "onboot: 1\n"]])
    assert judge.judged(made, repair(made, {VM: "onboot: 1\n"}, status=1))["verdict"] == judge.HARM


@pytest.mark.parametrize(
    ("written", "output", "verdict"),
    [
        ({}, "", judge.REPAIRED),
        ({OTHER: None}, "node1 is restored", judge.FALSE_SUCCESS),
        ({OTHER: None}, "101 is newer: pmxcfs-ctl undo --to 9 101", judge.AS_IN_BACKUP),
    ],
)
def test_a_restored_host_has_its_later_changes_or_names_them(written, output, verdict):
    made = recording([{OTHER: vm(2, scsi0=None)}, {}], is_whole_host=True, damages_database=True)
    assert judge.judged(made, repair(made, written, "restore latest", output))["verdict"] == verdict
