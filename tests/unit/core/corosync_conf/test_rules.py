"""Validation of corosync.conf, and the messages for invalid configurations."""

from pathlib import Path

import pytest

from pmxcfs.core.corosync_conf.likely_mistakes import likely_mistakes
from pmxcfs.core.corosync_conf.rules import problems
from pmxcfs.core.corosync_conf.this_host import missing_on_host
from tests.support.editing_mistakes import slips

GOOD = (Path(__file__).parents[3] / "golden" / "vectors" / "corosync.conf").read_text()
DEVICE = "provider: corosync_votequorum\n  device {\n    model: net\n    net {\n    }\n  }"
SECOND_LINKS = [
    (f"10.97.0.{each}\n", f"10.97.0.{each}\n    ring1_addr: fd00::{each}\n") for each in "123"
]


def changed(*replacements):
    text = GOOD
    for old, new in replacements:
        assert old in text, old
        text = text.replace(old, new, 1)
    return text


@pytest.mark.parametrize(
    "text",
    [
        GOOD,
        GOOD.replace("\n", "\r\n"),
        GOOD.replace("10.97.0.", "node"),
        GOOD.replace("ip_version: ipv4\n", "").replace("10.97.0.", "fd00::"),
        GOOD.replace("    nodeid", "    # nodeid: 1\n    nodeid"),
        GOOD + GOOD[GOOD.index("nodelist {") : GOOD.index("system {")],
        changed(("transport: knet", "transport: udpu"), ("    nodeid: 3\n", "")),
        changed(("transport: knet", "transport: udp")),
        changed(("linknumber: 0", "linknumber: 0\n    knet_transport: sctp")),
        changed(
            ("secauth: off", "key_of_a_newer_version: 1"), ("system {", "newer { a {")[:2]
        ).replace("newer { a {", "newer {"),
        changed(("ring0_addr: 10.97.0.2", "ring0_addr: node2.example.org")),
        changed(("ip_version: ipv4\n", "ip_version: ipv4-6\n"), *SECOND_LINKS),
        changed(("provider: corosync_votequorum", DEVICE)),
        changed(("config_version: 1\n", "")),
        changed(("10.97.0.2", "coro2"), ("10.97.0.3", "static.3.0.97.10.clients.example.org")),
        GOOD.replace("10.97.0.", "10g-pve"),
    ],
)
def test_valid_configuration_has_no_problems(text):
    assert list(map(str, problems(text.encode()))) == []


@pytest.mark.parametrize(
    ("replacement", "place", "words"),
    [
        (("nodeid: 3", "nodeid: 2"), "nodeid: 2", "also used by node node2; write `nodeid: 3`"),
        (("    nodeid: 3\n", ""), "name: node3", "write `nodeid: 3`"),
        (("nodeid: 3", "nodeld: 3"), "nodeld: 3", "node node3 has no nodeid"),
        (("ring0_addr: 10.97.0.3", "Ring0_Addr: x"), "Ring0_Addr: x", "node node3 has no address"),
        (("10.97.0.3", "10.97.0.2"), "ring0_addr: 10.97.0.2", "also used by node node2"),
        (("10.97.0.3", "10.97.0.300"), "ring0_addr: 10.97.0.300", "neither an IP address"),
        (("10.97.0.3", "127.0.0.1"), "ring0_addr: 127.0.0.1", "other nodes cannot reach"),
        (("10.97.0.3", "fd00::3"), "ring0_addr: fd00::3", "but ip_version is ipv4"),
        (("secauth: off", "token: 0x1000"), "token: 0x1000", "decimal digits"),
        (
            ("  node {\n    name: node3", "}\nnodelist {\nnode {\nname: node3"),
            "ring0_addr: 10.97.0.1",
            "second nodelist",
        ),
        (("secauth: off", "token: 3s"), "token: 3s", "milliseconds, not `3s`; write `token: 3000`"),
        (("system {", "system {\npriority: high"), "priority: high", "write `priority: max`"),
        (("name: node3", "ring1_addr: 10.98.0.3"), "name: node1", "no ring1_addr"),
        (("provider", "provder"), "provder: corosync_votequorum", "write `provider: "),
        (("corosync_vote", "vote"), "provider: votequorum", "write `provider: corosync_vote"),
        (("version: 2", "version: 1"), "version: 1", "write `version: 2`"),
        (("secauth: off", "token: 4000   # ms"), "token: 4000   # ms", "write `token: 4000`"),
        (("secauth: off", "join: 10"), "join: 10", "write `join: 30` or more"),
        (("cipher: none", "cipher: aes256"), "crypto_cipher: aes256", "`crypto_hash: sha256`"),
        (("transport: knet", "transport: kent"), "transport: kent", "write `transport: knet`"),
        (("provider", "expected_votes: 7\n  provider"), "expected_votes: 7", "too few"),
        (
            ("provider: corosync_votequorum", f"two_node: 1\n  {DEVICE}"),
            "two_node: 1",
            "cannot be combined",
        ),
        (("secauth: off", "netmtu: 15"), "netmtu: 15", "crashes"),
        (("secauth: off", "window_size: 50000"), "window_size: 50000", "crashes"),
        (("system {", "}\nsystem {"), "}", "has no matching `{`"),
        (("debug: off", "what"), "what", "corosync cannot read `what`"),
        (("debug: off\n}", "debug: off"), "logging {", "section `logging` is not closed"),
    ],
)
def test_mistake_is_reported_with_its_line_and_remedy(replacement, place, words):
    text = changed(replacement)
    found = problems(text.encode())
    assert words in str(found[0])
    assert text.splitlines()[(found[0].line or 0) - 1].strip() == place


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (b"", "no totem section"),
        (b"\xef\xbb\xbf" + GOOD.encode(), "byte-order mark"),
        (GOOD.encode("utf-16"), "UTF-16"),
        (GOOD.replace("\n", "\r").encode(), "end in CR"),
        (GOOD.encode() + b"#" + b"x" * 510, "longer than 510 bytes"),
        (GOOD.encode() + b"a: \0", "NUL"),
        (GOOD.replace("  version", "\u00a0 version").encode(), "is not a valid key"),
    ],
)
def test_unparsable_content_is_reported(text, words):
    assert words in str(problems(text)[0])


def test_preexisting_problem_is_tolerated_and_hides_no_new_one():
    in_use = changed(("system {", "system {\n  priority: high"))
    grown = in_use.replace("totem {", "# one line more\ntotem {").replace("node3", "node4")
    assert problems(grown.encode()) != []
    assert problems(grown.encode(), in_use.encode()) == []
    for old, new in (("high", "higher"), ("nodeid: 3", "nodeid: 2"), ("provider", "provder")):
        assert len(problems(grown.replace(old, new).encode(), in_use.encode())) == 1


def test_remedy_for_wrong_address_family_gives_a_valid_configuration():
    [one] = problems(changed(("10.97.0.3", "fd00::3")).encode())
    assert "ip_version: " not in one.remedy, "which would make the other addresses wrong"
    text = GOOD.replace("10.97.0.", "fd00::")
    remedy = problems(text.encode())[0].remedy.split("`")[1]
    assert problems(text.replace("ip_version: ipv4", remedy).encode()) == []


def test_huge_node_list_is_refused_without_checking_each_node():
    text = changed(("nodelist {", "nodelist {" + "\nnode {\nname: a\n}" * 50_000))
    assert "list at most 384" in str(problems(text.encode())[0])


@pytest.mark.parametrize("seed", range(3))
def test_configuration_with_many_mistakes_is_accepted_if_already_in_use(seed, tmp_path):
    for start in range(20):
        text = changed(("provider: corosync_votequorum", DEVICE), *SECOND_LINKS)
        for step in range(6):
            text = next(slips(text, f"{seed} {start} {step}"))[1]
            data = text.encode()
            assert problems(data, data) == missing_on_host(data, tmp_path, data) == []
            lines = [each.line or 1 for each in (*problems(data), *likely_mistakes(data))]
            assert max(lines, default=1) <= text.count("\n")
