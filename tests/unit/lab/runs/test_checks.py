"""The user's invariants and programs in a run: their definitions, and what excuses a failure."""

from dataclasses import replace
from random import Random

import pytest
from pmxcfs_lab import Chaos, Check, LabError, make_plan
from pmxcfs_lab.labfile.loading import LabFile
from pmxcfs_lab.runs.changes import summarise
from pmxcfs_lab.runs.run_format import Change
from pmxcfs_lab.runs.story import FAULT, Moment, tell
from pmxcfs_lab.runs.validators.traffic import failures_without_fault

from .handmade_run import Story


def unexcused(story):
    facts = story.facts()
    facts = replace(facts, run=replace(facts.run, own_clients=("c1",)))
    return [each.t for each in failures_without_fault(facts)]


def commands(story, worked, failed, **who):
    for t in worked:
        story.call("command", "true", t, t + 0.5, **who)
    for t in failed:
        story.call("command", "true", t, t + 0.5, outcome="fail", errno="ECANCELED", **who)


@pytest.mark.parametrize(
    ("worked", "failed", "reported"),
    [
        ([1, 30], [5], [5.5]),  # before the fault
        ([1, 30], [9.8, 15, 21], []),  # during it
        ([1, 150], [25, 100], []),  # it has left a lock behind
        ([1, 15, 150], [25], []),  # a success during the fault proves nothing
        ([1, 30], [15, 40, 50], [40.5]),  # the client had recovered
    ],
)
def test_a_fault_excuses_a_client_until_it_has_recovered(worked, failed, reported):
    story = Story()
    story.fault(10, 20, "isolate", node="node3")
    commands(story, worked, failed)
    commands(story, [1], [2], client="of-the-lab")
    assert unexcused(story) == reported


def test_a_late_loss_of_quorum_belongs_to_the_fault():
    story = Story()
    story.fault(10, 11, "isolate", node="node1")
    for t, quorate in ((15, True), (15.5, False), (16, True)):
        story.look(t, "node1", quorate=quorate)
    commands(story, [13.5, 30], [15.2])
    assert unexcused(story) == []


def test_random_faults_hit_programs_and_a_seed_is_unchanged_without_any():
    plan = make_plan("lab", 3)
    chaos = Chaos(("kill", "stop", "hang"))
    assert chaos.schedule(Random(1), plan, 600, {"node1": []}) == chaos.schedule(
        Random(1), plan, 600
    )
    faults = [each.fault for each in chaos.schedule(Random(1), plan, 600, {"node2": ["agent"]})]
    own = {(each.name, each.node) for each in faults if each.service == "agent"}
    assert own == {("kill", "node2"), ("stop", "node2"), ("hang", "node2")}
    assert any(each.service == "pmxcfs" for each in faults)


@pytest.mark.parametrize(
    ("run", "message"),
    [
        ("checks: {a: {on: 1}}", 'needs either "command" or "function"'),
        ("checks: {a: ' '}", "needs a shell command"),
        ("checks: {a: {command: 'true', on: 7}}", "no node7"),
        ("checks: {a: {command: 'true', when: ende}}", '"end"'),
        ("checks: {survival: 'true'}", "lab's own invariants"),
        ("checks: {a: {function: own.py}}", "is not FILE.py:NAME"),
        ("checks: {a: {function: 'own.py:none'}}", 'no function "none"'),
        ("checks: {a: {function: 'own.py:short'}}", r"parameters \(lab, node\)"),
        ("faults: [{at_s: 1, for_s: 1, fault: kill node=1 service=agnet}]", 'mean "agent"'),
        ("faults: [{at_s: 1, for_s: 1, fault: hang node=2 service=agent}]", "node2 has no service"),
    ],
)
def test_a_mistake_in_a_lab_file_is_named_with_its_line(tmp_path, run, message):
    (tmp_path / "own.py").write_text("def short(lab): pass")
    (tmp_path / "lab.yml").write_text(f"services: {{agent: {{command: x, on: 1}}}}\nrun:\n  {run}")
    with pytest.raises(LabError, match=message) as caught:
        LabFile.read(tmp_path / "lab.yml")
    assert caught.value.line == 3


@pytest.mark.parametrize("fields", [{"when": "never"}, {"every_s": 0}, {"within_s": "1"}])
def test_a_check_refuses_invalid_fields(fields):
    with pytest.raises(LabError, match=next(iter(fields))):
        Check("a", "true", **fields)


@pytest.mark.parametrize(
    ("path", "old", "new", "summary"),
    [
        (b"counter", b"4\n", b"5\n", "4 -> 5"),
        (b"list", b"a\nb\n", b"b\nc\n", "-a, +c"),
        (b"list", b"", b"\x1b[2J\xff\n", r"+\x1b[2J\xff"),
        (b"priv/token", b"a", b"a", "(private)"),
        (b"copy", b"", b"-----BEGIN PRIVATE KEY-----\nabc\n", "(private)"),
        (b"big", b"", bytes(100_000), "0 -> 100000 bytes"),
    ],
)
def test_a_change_is_one_printable_line(path, old, new, summary):
    assert summarise(path, old, new) == summary


def test_a_change_hides_a_password_in_a_public_file():
    summary = summarise(b"nodes/a/qemu-server/100.conf", b"", b"cipassword: hunter2\ncores: 2\n")
    assert "hunter2" not in summary
    assert "+cores: 2" in summary


def test_of_many_changes_a_story_keeps_the_files_that_the_failure_names():
    changes = [Change(t, "node1", "sh", "write", f"noise/{t}") for t in range(2, 100)]
    changes.insert(0, Change(0, "node2", "tool", "write", "ipam/counter", "4 -> 5"))
    story = tell(changes, [Moment(1, FAULT, "kill")], "assert read('counter') == 6")
    assert story.lines(str) == [
        "(98 earlier or unrelated changes are left out.)",
        "0  node2 tool  write ipam/counter: 4 -> 5",
        "1  *** kill",
    ]
