"""Calls are reconstructed from the clients' records, even if events are missing or late."""

from math import inf

import pytest
from pmxcfs_lab.runs.run_data import NOT_HEALED, REFUSED, FaultInterval, calls_of, spans_of
from pmxcfs_lab.runs.run_format import CallEvent, FaultEvent


def moment(t, phase, errno=None):
    value = "v" if phase == "invoke" else None
    return CallEvent(t, 1, "c", "node1", "update", "f", phase, errno, value)


@pytest.mark.parametrize(
    ("answers", "outcome", "ended_s", "errno"),
    [
        ([moment(2.0, "ok")], "ok", 2.0, None),
        ([moment(2.0, "fail", "EACCES")], "fail", 2.0, "EACCES"),
        ([moment(2.0, "unknown", "EBUSY")], "unknown", 2.0, "EBUSY"),
        ([], "unanswered", inf, None),
        # The format of earlier releases.
        ([moment(31.0, "unknown"), moment(40.0, "ok")], "ok", 40.0, None),
    ],
)
def test_call_has_its_written_value_and_last_outcome(answers, outcome, ended_s, errno):
    (call,) = calls_of([moment(1.0, "invoke"), *answers])
    assert (call.outcome, call.ended_s, call.errno) == (outcome, ended_s, errno)
    assert (call.began_s, call.value) == (1.0, "v")


def test_a_fault_lasts_until_it_is_healed_or_until_the_end():
    cut = {"name": "isolate", "node": "node1"}
    kill = {"name": "kill", "node": "node2"}
    events = [
        FaultEvent(1.0, "inject", cut),
        FaultEvent(2.0, "refused", {"name": "disk_full"}),
        FaultEvent(3.0, "inject", kill),
        FaultEvent(4.0, "heal", cut),
        FaultEvent(5.0, "inject", cut),
    ]
    assert spans_of(events, 9.0) == [
        FaultInterval(1.0, 4.0, cut),
        FaultInterval(2.0, 2.0, {"name": "disk_full"}, REFUSED),
        FaultInterval(3.0, 9.0, kill, NOT_HEALED),
        FaultInterval(5.0, 9.0, cut, NOT_HEALED),
    ]


def test_heal_without_inject_is_ignored():
    assert spans_of([FaultEvent(3.0, "heal", {"name": "kill"})], 9.0) == []


def test_fault_fields_are_formatted_as_text():
    fault = {"name": "halves", "groups": [["node1"], ["node2"]], "from_": "node1", "ms": 4}
    span = FaultInterval(1.0, 2.0, fault)
    assert span.details == "groups [[node1], [node2]], from node1, ms 4"
    assert [span.affects(f"node{number}") for number in (1, 2, 3)] == [True, True, False]
