"""A run in which clients achieve nothing is not ok."""

import pytest
from pmxcfs_lab.runs.run_data import Call, Recording
from pmxcfs_lab.runs.run_format import FinalState, InvariantResult, Run
from pmxcfs_lab.runs.validators.traffic import idle_clients, idle_invariants

RUN = Run(1, ("node1",), "paper", "", 0.0, clients={"a": "node1", "b": "node1"})


def call(client, name="update", errno=None):
    return Call(1, client, "node1", name, "f", 1.0, 2.0, "fail" if errno else "ok", errno)


@pytest.mark.parametrize(
    ("calls", "texts"),
    [
        ([], ["No client made a single call, so the run has tested nothing."]),
        ([call("a")], ["The client b made no call, so it has tested nothing."]),
        (
            [call("a"), *[call("b", errno="ENOENT")] * 118],
            ["All 118 calls of the client b failed, mostly with ENOENT."],
        ),
        ([call("a"), call("b", errno="EACCES"), call("b")], []),
        ([call("a"), call("b", "lock", "EEXIST")], []),
    ],
)
def test_each_client_needs_a_call_that_worked(calls, texts):
    recording = Recording(RUN, calls, [], [], FinalState(9.0, {}), {})
    assert [violation.text for violation in idle_clients(recording)] == texts


def test_one_invariant_must_have_examined_something():
    idle, busy = InvariantResult("holders", "", 0), InvariantResult("bounds", "", 5)
    [violation] = idle_invariants([idle], 9.0)
    assert "has not exercised holders" in violation.text
    assert list(idle_invariants([idle, busy], 9.0)) == []
