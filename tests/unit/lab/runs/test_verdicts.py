"""A stall of the host can make a missed deadline inconclusive, and never excuses wrong data."""

import json
from dataclasses import replace

import pytest
from pmxcfs_lab.cli.command_line import app
from pmxcfs_lab.runs.host_stalls import Stalls
from pmxcfs_lab.runs.run_format import (
    CallEvent,
    Exit,
    FaultEvent,
    FinalNodeState,
    FinalState,
    Observation,
    Run,
    RunWriter,
    Stall,
    Violation,
    differences,
)
from pmxcfs_lab.runs.validators import catalogue
from pmxcfs_lab.runs.validators.traffic import idle_clients
from pmxcfs_lab.runs.verdicts import long_freezes, undetected_plant, verdict_of
from typer.testing import CliRunner

from tests.unit.lab.runs.handmade_run import END_S, Story


def frozen(began_s, ended_s):
    return Stall(began_s, ended_s, ended_s - began_s, "frozen")


def starved(share):
    return Stall(0, END_S, share * END_S, "starved")


ALWAYS = frozen(0, END_S)


def verdict(story, *stalls, late=None, validators=()):
    """`late` names the nodes that were out of sync when a stalled wait at the end gave up."""
    recording = replace(story.facts(), stalls=Stalls(stalls))
    if late is not None:
        final = replace(recording.final, not_settled="timeout", late=late, stalled_s=250)
        recording = replace(recording, final=final)
    return verdict_of(catalogue.examine(recording, validators)[1])


def renewal_gap():
    story = Story()
    for t in range(100):
        story.looks.append(Observation(t, "node1", (1, 2, 3), True, "synced", ring="1.a"))
        if not 20 < t < 47:
            story.call("renew", "lock", t, t + 0.1, value="1.0")
    return story


def slow_call():
    story = Story()
    story.call("view", ".members", 20, 47)
    return story


@pytest.mark.parametrize("story", [renewal_gap, slow_call])
@pytest.mark.parametrize(
    ("stalls", "expected"),
    [
        ([], "violated"),
        ([frozen(21, 46)], "inconclusive"),
        ([starved(0.8)], "inconclusive"),
        ([starved(0.15)], "violated"),
        ([frozen(21, 22)], "violated"),
        ([frozen(60, 85)], "violated"),
    ],
)
def test_a_missed_deadline_needs_enough_stall_at_the_same_time(story, stalls, expected):
    assert verdict(story(), *stalls) == expected


def test_a_lock_that_expires_late_is_inconclusive_only_after_a_stall():
    story = Story()
    story.call("lock", "l", 1, 2)
    story.call("lock", "l", 180, 181, client="c2")
    story.call("unlock", "l", 182, 183, client="c2")
    assert verdict(story) == "violated"
    assert verdict(story, frozen(150, 175)) == "inconclusive"


def test_two_holders_of_a_lock_are_a_violation_beside_a_missed_deadline():
    story = slow_call()
    for client, t in (("c1", 10), ("c2", 11)):
        story.call("lock", "l", t, t + 0.1, client=client)
        story.call("unlock", "l", 50, 51, client=client)
    assert verdict(story, ALWAYS, late=story.names) == "violated"


def test_a_lock_is_no_longer_held_when_it_has_expired():
    story = Story()
    story.call("lock", "l", 1, 2)
    story.call("lock", "l", 130, 131, client="c2")
    story.call("unlock", "l", 132, 133)
    assert not story.violations("holders")


@pytest.mark.parametrize(
    ("lacking", "late", "expected"),
    [
        (["node1", "node2", "node3"], None, "violated"),
        (["node1", "node2", "node3"], ("node1", "node2", "node3"), "violated"),
        (["node3"], ("node2",), "violated"),
        (["node3"], ("node3",), "inconclusive"),
    ],
)
@pytest.mark.parametrize("validator", ["survival", "merging"])
def test_a_change_is_lost_unless_only_late_nodes_lack_it(validator, lacking, late, expected):
    story = Story()
    if validator == "merging":
        story.fault(15.0, 25.0, "forced_quorum", groups=[["node1"]])
    old, new = story.update(1, 10), story.update(2, 20)
    story.ends_with(new)
    story.ends_with(old, *lacking)
    assert verdict(story, ALWAYS, late=late) == expected
    assert verdict(story, ALWAYS, late=late, validators=[validator]) == expected


@pytest.mark.parametrize("late", [None, (), ("node3",)])
def test_nodes_that_are_in_sync_must_have_the_same_tree(late):
    story = Story()
    story.trees["node2"]["extra"] = {"sha256": "0"}
    assert verdict(story, ALWAYS, late=late) == "violated"


def test_a_crash_is_a_violation_unless_systemd_ended_a_frozen_daemon():
    story = Story()
    story.exits.append(Exit(46, "node1", "pmxcfs", 134))
    assert verdict(story, ALWAYS) == "violated"
    story.logs["node1"]["pmxcfs.log"] = "systemd[1]: pve-cluster.service: Watchdog timeout"
    assert verdict(story) == "violated"
    assert verdict(story, frozen(20, 45)) == "inconclusive"


@pytest.mark.parametrize(
    ("message", "expected"),
    [("unmounting takes too long", "inconclusive"), ("the database failed", "violated")],
)
def test_a_stall_only_explains_logged_errors_that_are_timeouts(message, expected):
    story = Story()
    story.logs["node1"]["pmxcfs.log"] = f"[main] error: {message}"
    assert verdict(story, frozen(END_S + 1, END_S + 20)) == expected


@pytest.mark.parametrize(("errno", "expected"), [("EBUSY", "inconclusive"), ("ENOENT", "violated")])
def test_a_stall_only_explains_failed_calls_with_the_errors_of_a_broken_ring(errno, expected):
    story = Story()
    story.call("update", "f", 1, 2, outcome="fail", errno=errno)
    assert verdict_of([*idle_clients(replace(story.facts(), stalls=Stalls([ALWAYS])))]) == expected


def test_a_freeze_beyond_the_shortest_deadline_is_never_a_pass():
    assert verdict_of([*long_freezes(Stalls([frozen(5, 30)]), 60)]) == "inconclusive"
    assert verdict_of([*long_freezes(Stalls([frozen(5, 8)]), 60)]) == "ok"


@pytest.mark.parametrize(
    ("found", "stalls", "expected"),
    [
        ([Violation("bounds", 1, "")], [ALWAYS], "ok"),
        ([Violation("bounds", 1, "", stalled_s=9)], [], "inconclusive"),
        ([], [ALWAYS], "inconclusive"),
        ([], [], "violated"),
    ],
)
def test_only_a_violation_detects_a_planted_bug(found, stalls, expected):
    assert verdict_of([*undetected_plant("bounds", found, Stalls(stalls), END_S)]) == expected


def test_an_inconclusive_run_is_only_compared_by_the_faults_that_it_reached(tmp_path):
    for name, result, times in (("a", "ok", [1, 2]), ("b", "inconclusive", [1])):
        with RunWriter(tmp_path / name, Run(1, ("node1",), "namespaces", "", 0.0)) as writer:
            for t in times:
                writer.fault(FaultEvent(t, "inject", {"name": "kill"}, t))
            writer.finish(result, 9)
    assert not list(differences(tmp_path / "a", tmp_path / "b"))


@pytest.mark.tier("ci")
def test_judge_and_report_show_an_inconclusive_run(tmp_path):
    folder = tmp_path / "run"
    with RunWriter(folder, Run(1, ("node1",), "namespaces", "", 0.0)) as writer:
        for t, phase in ((1, "invoke"), (28, "ok")):
            writer.call(CallEvent(t, 0, "c1", "node1", "view", ".members", phase))
        writer.final(FinalState(40, {"node1": FinalNodeState()}))
        stalls = [frozen(2, 27)]
        writer.stalls(stalls)
        writer.finish("inconclusive", 40, long_freezes(Stalls(stalls), 40))
    judged = CliRunner().invoke(app, ["judge", str(folder), "--json"])
    result = json.loads(judged.stdout)
    assert (judged.exit_code, result["verdict"], result["violations"]) == (5, "inconclusive", [])
    assert (len(result["inconclusive"]), result["stalled_s"]) == (2, 25)
    assert CliRunner().invoke(app, ["report", str(folder)]).exit_code == 0
    page = (folder / "report.html").read_text()
    assert "did not run for 25.0 s" in page
    assert "No violation" not in page
