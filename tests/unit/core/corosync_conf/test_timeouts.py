"""Timeouts that corosync accepts, although they put the cluster at risk."""

import pytest

from pmxcfs.core.corosync_conf.rules import problems
from pmxcfs.core.corosync_conf.timeouts import risky_timeouts
from tests.support.editing_mistakes import GOOD


def with_totem(lines):
    return GOOD.replace("secauth: off", lines).encode()


@pytest.mark.parametrize(
    ("lines", "words"),
    [
        ("token: 300000", "writes block for 661 s"),
        ("token_coefficient: 65000", "HA fences"),
        ("consensus: 60000", "HA fences"),
        ("token: 30", "token is only 30 ms"),
        ("token: 5000\nconsensus: 3000", "below the token timeout (5650 ms)"),
        ("token_retransmit: 5000", "not shorter than the token"),
        ("hold: 5000", "not shorter than the token"),
        ("merge: 200000", "far from corosync's default of 200"),
        ("interface {\nknet_ping_interval: 500\nknet_ping_timeout: 200\n}", "the link will flap"),
    ],
)
def test_risky_timeout_is_accepted_and_reported_with_its_line(lines, words):
    assert problems(with_totem(lines)) == []
    [problem] = risky_timeouts(with_totem(lines))
    assert words in problem.sentence
    assert problem.line


@pytest.mark.parametrize(
    "lines",
    ["", "token: 1000", "token: 10000\nconsensus: 13000", "token_coefficient: 125", "join: 60"],
)
def test_usual_timeouts_are_not_reported(lines):
    assert risky_timeouts(with_totem(lines)) == []
