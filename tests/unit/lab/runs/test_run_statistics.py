"""The report's statistics over all calls, and the selection of calls to plot."""

import random
from itertools import count
from math import isnan, nan
from typing import get_args

import pytest
from pmxcfs_lab.runs.run_data import Call, Outcome
from pmxcfs_lab.runs.run_statistics import call_table, latencies, rates, sample_calls

numbers = count()

COUNT = 60_000
DURATION_S = 3600.0


def call(began_s, ms, outcome="ok", errno=None, name="read"):
    ended_s = began_s + ms / 1000
    return Call(next(numbers), "c", "node1", name, "/a", began_s, ended_s, outcome, errno)


@pytest.fixture(scope="module")
def many():
    """An hour of calls: most take 1 to 2 ms, every thousandth takes 500 ms, and some fail."""
    draw, calls = random.Random(1), []
    for number in range(COUNT):
        ms = 500.0 if number % 1000 == 500 else draw.uniform(1, 2)
        outcome = "fail" if number % 10 == 3 else "unknown" if number % 2000 == 7 else "ok"
        calls.append(call(number * DURATION_S / COUNT, ms, outcome))
    return calls


def test_slow_unknown_and_violating_calls_are_always_drawn(many):
    chosen = sample_calls(many)
    slowest = [call for call in many if call.took_ms > 400 or call.outcome == "unknown"]
    assert {call.id for call in slowest} <= {call.id for call in chosen}
    left_out = min({call.id for call in many} - {call.id for call in chosen})
    assert left_out in {call.id for call in sample_calls(many, {left_out})}, "a violation names it"


def test_rates_count_every_call(many):
    found = rates(many, DURATION_S)
    slice_s = DURATION_S / len(found["at_ms"])
    for outcome in get_args(Outcome):
        count = sum(call.outcome == outcome for call in many)
        assert sum(found[outcome]) * slice_s == pytest.approx(count)


def test_latencies_count_only_successful_calls():
    calls = [call(1.0, ms) for ms in range(1, 101)]
    calls += [call(1.0, 900, "fail"), call(1.0, 900, "unknown")]
    assert latencies(calls) == pytest.approx((51, 100, 100))
    assert rates(calls, 2.0)["p99_ms"] == pytest.approx([nan, nan, 100, nan], nan_ok=True)


def test_without_calls_there_are_no_figures():
    assert sample_calls([]) == []
    assert call_table([]) == []
    assert all(isnan(ms) for ms in (*latencies([]), *rates([], 5.0)["p99_ms"]))


def test_every_kind_of_call_has_a_row_with_its_errors():
    failed = [call(1.0, 1, "fail", errno, "write") for errno in ("EACCES", "EBUSY", "EACCES")]
    others = [call(2.0, 1, "unknown", "EIO", "write"), call(2.0, 1, "unanswered", name="write")]
    assert [list(row.values()) for row in call_table([call(1.0, 2), *failed, *others])] == [
        ["write", 5, 0, "EACCES 2, EBUSY 1", 1, 1, "-", "-", "-"],
        ["read", 1, 1, "", 0, 0, "2 ms", "2 ms", "2 ms"],
    ]
