"""How the ``pmxcfs-ctl cluster`` subcommands edit a corosync.conf, and what they refuse."""

import textwrap
from dataclasses import replace

import pytest

from pmxcfs.core.corosync_conf import editing as conf
from pmxcfs.core.corosync_conf.parser import Host
from pmxcfs.core.errors import CommandError
from pmxcfs.tools.cluster import create_join_leave
from pmxcfs.tools.cluster.invitation import Invitation
from pmxcfs.tools.ctl import main
from pmxcfs.tools.system import host
from tests.support.command_line import CommandLine
from tests.support.modes import open_to_others, umask

FOUNDED = conf.with_node(conf.template("demo", "u"), "node1", ["10.97.0.1"])
COMMENTED = FOUNDED.replace("nodelist {", "# { ours\nnodelist {").replace(
    "quorum_votes: 1", "# quorum_votes: 7"
)
INVITATION = Invitation("node2", 1_700_000_000, FOUNDED, b"\0key", (100, 101))


@pytest.fixture
def run(monkeypatch, capsys):
    return CommandLine(monkeypatch, capsys, main)


def test_new_cluster_has_a_valid_configuration():
    assert conf.new_problems(FOUNDED) == []


@pytest.mark.parametrize("text", [FOUNDED, COMMENTED], ids=["as written by us", "with comments"])
def test_adding_and_removing_a_host_preserves_the_rest_of_the_file(text):
    invited = conf.with_node(text, "node2", ["10.97.0.2"], is_invited=True)
    assert conf.new_problems(invited) == []
    assert conf.parse(invited).host("node2") == Host("node2", 2, ("10.97.0.2",), 0, is_invited=True)
    joined = conf.with_votes(invited, "node2", 1)
    assert conf.parse(joined).host("node2") == Host("node2", 2, ("10.97.0.2",), 1)
    assert "invited" not in joined
    assert conf.without_node(joined, "node2") == text


def test_votes_can_be_set_for_a_host_without_quorum_votes():
    text = conf.with_votes(COMMENTED, "node1", 0)
    assert [node.votes for node in conf.parse(text).hosts] == [0]


def test_version_is_raised_above_both_configurations():
    assert conf.parse(conf.raise_version(FOUNDED)).version == 2
    assert conf.parse(conf.raise_version(FOUNDED, above=7)).version == 8
    without = FOUNDED.replace("  config_version: 1\n", "")
    assert conf.parse(conf.raise_version(without)).version == 1


def test_addresses_must_be_unique_and_one_per_link():
    with pytest.raises(conf.ConfError, match=r"node1 already has the address 10\.97\.0\.1"):
        conf.with_node(FOUNDED, "node2", ["10.97.0.1"], is_invited=True)
    with pytest.raises(conf.ConfError, match="the cluster has 1 link:"):
        conf.with_node(FOUNDED, "node2", ["10.97.0.2", "10.98.0.2"], is_invited=True)


@pytest.mark.parametrize("name", ["two words", "a\n}", "", "#a"])
def test_name_that_would_break_the_syntax_is_refused(name):
    with pytest.raises(conf.ConfError, match="is not a valid"):
        conf.with_node(FOUNDED, name, ["10.97.0.2"])


@pytest.mark.parametrize(
    "spoil",
    [
        lambda text: text.replace("\n", "\r\n"),
        lambda text: text.replace("\n", "  \n\n"),
        lambda text: textwrap.indent(text, "\t  "),
        lambda text: "\n  ".join(text[at : at + 37] for at in range(0, len(text), 37)),
        lambda text: " ".join(text.split()),
    ],
    ids=["CRLF", "blanks", "indented", "folded", "echo without quotes"],
)
def test_white_space_in_an_invitation_does_not_matter(spoil):
    assert Invitation.decode(spoil(INVITATION.encode())) == INVITATION


def test_invitation_is_accepted_with_surrounding_shell_output():
    text = INVITATION.encode()
    assert Invitation.decode(f"Welcome to node1!\n{text}logout\n") == INVITATION


@pytest.mark.parametrize("cut", [0, 50, 200, -30])
def test_truncated_invitation_is_refused(cut):
    with pytest.raises(CommandError):
        Invitation.decode(INVITATION.encode()[:cut])


def test_what_a_join_saves_is_private_whatever_the_umask(monkeypatch, tmp_path):
    def systemctl(action, *_):
        if action == "start":  # the saved guests are only removed later
            raise CommandError("no start")

    state, key = tmp_path / "state", tmp_path / "authkey"
    state.mkdir()
    (state / "config.db").touch(0o600)
    guest = tmp_path / "pve/nodes/node2/lxc/200.conf"
    guest.parent.mkdir(parents=True)
    guest.write_text("hostname: a\n")
    stand_ins = {
        "host_name": lambda: "node2",
        "_check_host": lambda *_: None,
        "systemctl": systemctl,
        "conf_text": lambda: "",
        "MOUNTPOINT": tmp_path / "pve",
        "STATE_DIR": state,
        "SAVED_GUESTS_DIR": state / "guests",
        "KEY": key,
        "CONF": tmp_path / "corosync.conf",
    }
    for module in (create_join_leave, host):
        for name in stand_ins.keys() & vars(module).keys():
            monkeypatch.setattr(module, name, stand_ins[name])
    text = conf.with_node(FOUNDED, "node2", ["10.97.0.2"])
    with umask(0), pytest.raises(CommandError, match="no start"):
        create_join_leave.join(replace(INVITATION, conf=text), assume_yes=True, is_forced=True)
    assert {"200.conf", "config.db"} <= {each.name for each in state.rglob("*")}
    assert [x for saved in (key, *state.iterdir()) for x in open_to_others(saved)] == []


def test_subcommands_refer_to_pvecm_on_proxmox_ve(run, monkeypatch, tmp_path):
    (tmp_path / "pvecm").write_text("#!/bin/sh\n")
    (tmp_path / "pvecm").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(host, "require_root", lambda: None)
    for words, tool in (
        (["create", "demo"], "pvecm create"),
        (["invite", "node2", "10.97.0.2"], "pvecm add"),
        (["join"], "pvecm add"),
        (["remove", "node2"], "pvecm delnode node2"),
        (["leave"], "pvecm delnode"),
    ):
        ended = run("cluster", *words)
        assert ended.status == 1
        assert tool in ended.err


def test_a_new_cluster_encrypts_and_authenticates_its_traffic():
    assert {"crypto_cipher: aes256", "crypto_hash: sha256"} <= {
        *map(str.strip, FOUNDED.splitlines())
    }
