"""The table of Proxmox's files, and what lasts of each."""

import json
import random

import pytest

from pmxcfs.core.pve.files import TABLE, kind_of, locks_of
from pmxcfs.core.pve.kept_on_rollback import rolled_back
from pmxcfs.core.pve.sections import joined, sections_of


def test_no_row_is_hidden_by_an_earlier_one():
    for kind in TABLE:
        assert {kind_of(path.replace("*", "100").encode()) for path in kind.paths.split()} == {kind}


@pytest.mark.parametrize(
    ("path", "lock"),
    [
        ("firewall/cluster.fw", "firewall-cluster"),
        ("firewall/100.fw", "firewall-vm-100"),
        ("nodes/pve/host.fw", "firewall-host-pve"),
        ("sdn/pve-ipam-state.json", "file-sdn_pve-ipam-state_json"),
        ("nodes/pve/lxc/100.conf", "/run/lock/lxc/pve-config-100.lock"),
    ],
)
def test_a_lock_has_the_name_that_proxmox_gives_it(path, lock):
    assert locks_of(path.encode()) == [lock]


def test_the_parser_of_sections_keeps_every_byte():
    pieces, draw = (
        [b"dir: a", b"\tpath /x", b"\n", b"\n", b"\n", b"#", b" ", b"\r", b"\xff"],
        random.Random(1),
    )
    for _ in range(2000):
        content = b"".join(draw.choices(pieces, k=draw.randrange(20)))
        assert joined(sections_of(content)) == content


def test_a_user_who_returns_gets_the_second_factor_back_and_the_others_keep_theirs():
    one, two = {"totp": [1]}, {"totp": [2]}
    now, old = (json.dumps({"users": x}).encode() for x in ({"a": two}, {"a": one, "b": one}))
    assert json.loads(rolled_back(b"priv/tfa.cfg", now, old)) == {"users": {"a": two, "b": one}}
