"""What explain reads from corosync's log about a link."""

import pytest

from pmxcfs.corosync.statistics import Link
from pmxcfs.tools.diagnosis.logs import LogLine
from pmxcfs.tools.diagnosis.network import Network

DOWN = "[KNET  ] link: host: 2 link: 0 is down"
UP = "[KNET  ] rx: host: 2 link: 0 is up"
START = "[MAIN  ] Corosync Cluster Engine 3.1.7 starting up"


@pytest.mark.parametrize(
    ("texts", "since_s"),
    [([], None), ([DOWN, UP], None), ([DOWN, START], None), ([DOWN, UP, DOWN], 3)],
)
def test_a_dead_link_is_not_dated_by_an_earlier_outage(texts, since_s):
    log = [LogLine(time_s, "corosync", text) for time_s, text in enumerate(texts, 1)]
    assert Network(now_s=9, log=log).down_since_s(Link(2, 0)) == since_s
