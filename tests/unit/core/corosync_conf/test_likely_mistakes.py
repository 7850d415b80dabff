"""Lines of corosync.conf that corosync accepts, but that are probably mistakes."""

import pytest

from pmxcfs.core.corosync_conf.likely_mistakes import ignored_lines, likely_mistakes
from pmxcfs.core.corosync_conf.rules import problems
from tests.support.editing_mistakes import GOOD


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("secauth", "secuath", "write `secauth`"),
        ("quorum_votes", "quorum_vote", "write `quorum_votes`"),
        (
            "provider",
            "two_node: 1\n  provider",
            "both sides of a network partition can be writable",
        ),
        ("provider", "expected_votes: 1\n  provider", "expected_votes is 1, but there are 3 votes"),
        ("provider", "expected_votes: 2\n  provider", None),
        ("provider", "last_man_standing: 1\n  provider", None),
        ("secauth: off", "tokne: 5000", "write `token`"),
        ("secauth: off", "two_node: 1", "`two_node` in totem { }; move it into quorum { }"),
        ("secauth: off", "secauth: yes", "treats `secauth: yes` as off"),
        ("secauth: off", "ip_dscp: AF41", "3.1.10 does not start"),
        ("secauth: off", "ip_dscp: 184", "3.1.10 does not start"),
        ("secauth: off", "ip_dscp: af41", None),
        ("linknumber: 0", "knet_pong_count: 256", "use a number from 1 to 255"),
        ("linknumber: 0", "ringnumber: 1", "write `linknumber: 1`"),
        ("linknumber: 0", "ringnumber: 0", None),
        ("interface {", "interface {\nknet_link_priority: 5\n}\ninterface {", "second `interface`"),
        ("provider", "device {\nmodel: net\n}\nprovider", "has no `host`"),
        ("provider", "device {\nmodel: net\nnet {\nhost: 10.97.0.9\n}\n}\nprovider", None),
        ("logging {", "loging {", "write `logging {`"),
        ("name: node3", "name: node2", "two nodes have the name node2"),
        ("10.97.0.3", "node1", "the name of another node"),
        ("10.97.0.3", "coro3", None),
        ("secauth", "a_key_of_a_newer_version", None),
        ("secauth", "secauth", None),
    ],
)
def test_valid_but_suspicious_line_is_accepted_and_reported(old, new, words):
    text = GOOD.replace(old, new, 1).encode()
    assert problems(text) == []
    assert [words in str(mistake) for mistake in likely_mistakes(text) if words] == (
        [True] if words else []
    )
    assert bool(likely_mistakes(text)) is (words is not None)


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("secauth: off", "rrp_mode: passive", "`rrp_mode` since version 3"),
        ("linknumber: 0", "bindnetaddr: 10.97.0.0", "when the nodelist specifies node addresses"),
        ("linknumber: 0", "mcastaddr: 239.1.1.1", "with the knet transport"),
        ("transport: knet", "transport: udpu", "`link_mode` with the udpu transport"),
        ("secauth", "a_key_of_a_newer_version", "unless a newer corosync"),
    ],
)
def test_line_without_effect_is_reported_but_not_as_a_mistake(old, new, words):
    text = GOOD.replace(old, new, 1).encode()
    assert (problems(text), likely_mistakes(text)) == ([], [])
    [ignored] = ignored_lines(text)
    assert words in str(ignored)


@pytest.mark.parametrize(
    ("votes", "settings", "is_risky"),
    [
        ("11", "expected_votes: 1", True),
        ("1111", "expected_votes: 3", True),
        ("1111", "expected_votes: 4", False),
        ("31", "expected_votes: 2", False),
        ("1", "expected_votes: 1", False),
        ("11111", "last_man_standing: 1", True),
        ("11111", "last_man_standing: 1\nwait_for_all: 1", False),
    ],
)
def test_settings_that_give_two_groups_quorum_are_reported(votes, settings, is_risky):
    nodes = "".join(
        f"node {{\nname: n{at}\nnodeid: {at}\nring0_addr: 10.0.0.{at}\nquorum_votes: {each}\n}}\n"
        for at, each in enumerate(votes, 1)
    )
    found = likely_mistakes(f"quorum {{\n{settings}\n}}\nnodelist {{\n{nodes}}}\n".encode())
    assert [(each.line, "split brain" in each.sentence) for each in found] == is_risky * [(2, True)]
