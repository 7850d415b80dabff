"""Which texts of corosync.conf a cluster can work with, and what is said about the others."""

from pathlib import Path

import pytest

from pmxcfs.conf.rules import exchange, problems

GOOD = (Path(__file__).parents[2] / "golden" / "vectors" / "corosync.conf").read_text()
DEVICE = "provider: corosync_votequorum\n  device {\n    model: net\n    net {\n    }\n  }"
FOURTH = "nodelist {\n  node {\n    name: node4\n  }\n}\n"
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
    ],
)
def test_what_corosync_can_work_with_has_no_problem(text):
    assert list(map(str, problems(text.encode()))) == []


@pytest.mark.parametrize(
    ("replacement", "place", "words"),
    [
        (("nodeid: 3", "nodeid: 2"), "nodeid: 2", "also that of node node2; write `nodeid: 3`"),
        (("    nodeid: 3\n", ""), "name: node3", "write `nodeid: 3`"),
        (("nodeid: 3", "nodeld: 3"), "nodeld: 3", "node node3 has no nodeid"),
        (("ring0_addr: 10.97.0.3", "Ring0_Addr: x"), "Ring0_Addr: x", "node node3 has no address"),
        (("10.97.0.3", "10.97.0.2"), "ring0_addr: 10.97.0.2", "also that of node node2"),
        (("10.97.0.3", "10.97.0.300"), "ring0_addr: 10.97.0.300", "no address"),
        (("10.97.0.3", "127.0.0.1"), "ring0_addr: 127.0.0.1", "other nodes cannot reach"),
        (("10.97.0.3", "node1"), "ring0_addr: node1", "node1 is another node"),
        (("10.97.0.3", "fd00::3"), "ring0_addr: fd00::3", "no ipv4 address"),
        (("name: node3", "name: node2"), "name: node2", "two nodes have the name node2"),
        (("name: node3", "ring1_addr: 10.98.0.3"), "name: node1", "no ring1_addr"),
        (("provider", "provder"), "provder: corosync_votequorum", "write `provider: "),
        (("corosync_vote", "vote"), "provider: votequorum", "write `provider: corosync_vote"),
        (("version: 2", "version: 1"), "version: 1", "write `version: 2`"),
        (("secauth: off", "token: 4000   # ms"), "token: 4000   # ms", "write `token: 4000`"),
        (("secauth: off", "join: 10"), "join: 10", "write `join: 30` or more"),
        (("cipher: none", "cipher: aes256"), "crypto_cipher: aes256", "`crypto_hash: sha256`"),
        (("transport: knet", "transport: kent"), "transport: kent", "write `transport: knet`"),
        (("provider", "expected_votes: 7\n  provider"), "expected_votes: 7", "too few"),
        (("provider: corosync_votequorum", f"two_node: 1\n  {DEVICE}"), "two_node: 1", "exclude"),
        (("secauth: off", "netmtu: 15"), "netmtu: 15", "crashes"),
        (("secauth: off", "window_size: 50000"), "window_size: 50000", "crashes"),
        (("system {", "}\nsystem {"), "}", "has not begun"),
        (("debug: off", "what"), "what", "corosync cannot read `what`"),
        (("debug: off\n}", "debug: off"), "logging {", "section `logging` has no end"),
        (("system {", f"{FOURTH}system {{"), "name: node4", "second nodelist"),
    ],
)
def test_a_slip_is_named_with_its_line_and_what_to_write(replacement, place, words):
    text = changed(replacement)
    found = problems(text.encode())
    assert words in str(found[0])
    assert text.splitlines()[(found[0].line or 0) - 1].strip() == place


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (b"", "no section totem"),
        (b"\xef\xbb\xbf" + GOOD.encode(), "byte-order mark"),
        (GOOD.encode("utf-16"), "UTF-16"),
        (GOOD.replace("\n", "\r").encode(), "end in CR"),
        (GOOD.encode() + b"#" + b"x" * 510, "longer than 510 bytes"),
        (GOOD.encode() + b"a: \0", "NUL"),
        (GOOD.replace("  version", "\u00a0 version").encode(), "cannot be a key"),
    ],
)
def test_what_is_no_text_for_corosync_is_named(text, words):
    assert words in str(problems(text)[0])


@pytest.mark.parametrize(
    ("ours", "theirs"), [("name: node2", "name: node3"), ("0_addr: 10.97.0.2", "0_addr: 10.97.0.3")]
)
def test_names_and_addresses_that_two_nodes_have_exchanged_are_named(ours, theirs):
    swapped = changed((ours, "@"), (theirs, ours), ("@", theirs)).encode()
    assert problems(swapped) == []
    found = exchange(GOOD.encode(), swapped)
    assert "nodeid" in found.sentence
    assert exchange(GOOD.encode(), GOOD.replace("node3", "node4").encode()) is None
    without_last = GOOD.replace("name: node3", "name: node9").encode()
    assert exchange(GOOD.encode(), without_last) is None
