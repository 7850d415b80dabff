"""What explain reads from corosync's log, its statistics and the firewall."""

import pytest

from pmxcfs.core.corosync import statistics
from pmxcfs.core.corosync.statistics import Link, Statistics
from pmxcfs.tools.explain.facts import Network
from pmxcfs.tools.explain.firewall import Flow, dropping_rules
from pmxcfs.tools.system.logs import LogLine
from tests.unit.tools.reports import WORKS, findings, status

DOWN = "[KNET  ] link: host: 2 link: 0 is down"
UP = "[KNET  ] rx: host: 2 link: 0 is up"
START = "[MAIN  ] Corosync Cluster Engine 3.1.7 starting up"


@pytest.mark.parametrize(
    ("texts", "is_dated"),
    [([], False), ([DOWN, UP], False), ([DOWN, START], False), ([DOWN, UP, DOWN], True)],
)
def test_a_dead_link_is_not_dated_by_an_earlier_outage(texts, is_dated):
    log = [LogLine(time_s, "corosync", text) for time_s, text in enumerate(texts, 1)]
    links = Statistics((Link(2, 0), Link(2, 1, is_up=True)), 1, 0, 0, 0)
    network = Network(now_s=9, ports=[5405, 5406], statistics=links, log=log)
    [concern] = findings(status(), WORKS, network=network).concerns
    assert ("down since" in concern.sentence) == is_dated


@pytest.mark.parametrize(
    ("rules", "is_blamed"),
    [
        (['iifname "eth0" drop'], True),
        (['iifname "eth0" counter packets 7 bytes 900 drop'], True),
        (['iifname "eth0" counter packets 0 bytes 0 drop'], False),
        (["ip saddr @peers accept", 'iifname "eth0" counter packets 7 bytes 900 drop'], False),
        (["ct state established accept", "udp dport 5405 drop"], False),
        (["udp dport 5405 accept", "drop"], False),
        (["tcp dport 22 accept", "drop"], True),
    ],
)
def test_a_rule_is_only_blamed_if_it_is_certain_to_drop_the_packets(rules, is_blamed):
    lines = "".join(
        f"\t\t{each}\n" for each in ("type filter hook input priority 0; policy accept;", *rules)
    )
    listing = f"table inet fw {{\n\tchain in {{\n{lines}\t}}\n}}\n"
    dropping = dropping_rules({"nft": listing}, Flow("10.0.0.1", "10.0.0.2", 5405, "eth0"))
    assert dropping == [("nft", rules[-1])] * is_blamed


def test_the_age_of_the_token_is_right_after_50_days_of_uptime(monkeypatch):
    values = {"stats.srp.time_since_token_last_received": str(2**32 + 120)}
    monkeypatch.setattr(statistics, "settings", lambda *_: values)
    assert statistics.read_statistics(1).token_age_s == 0.12
