"""The verbs of ``pmxcfs-ctl cluster``: what they make of a corosync.conf, and what they refuse."""

import pytest

from pmxcfs.cli.ctl.cluster import host
from pmxcfs.cli.ctl.cluster.invitation import Invitation, InvitationError
from pmxcfs.cli.ctl.command_line import main
from pmxcfs.conf import editing as conf
from tests.golden.command_line import CommandLine

FOUNDED = conf.with_node(
    conf.TEMPLATE.format(name="demo", uuid="u"), "node1", ["10.97.0.1"], votes=1
)
COMMENTED = FOUNDED.replace("nodelist {", "# { ours\nnodelist {").replace(
    "quorum_votes: 1", "# quorum_votes: 7"
)
INVITATION = Invitation("node2", 1_700_000_000, FOUNDED, b"\0key", (100, 101))


@pytest.fixture
def run(monkeypatch, capsys):
    return CommandLine(monkeypatch, capsys, main)


def test_a_founded_cluster_is_one_that_corosync_can_work_with():
    assert conf.flaws(FOUNDED) == []


@pytest.mark.parametrize("text", [FOUNDED, COMMENTED], ids=["as written by us", "with comments"])
def test_a_host_comes_votes_and_goes_and_the_rest_of_the_text_stays(text):
    invited = conf.with_node(text, "node2", ["10.97.0.2"], votes=0)
    assert conf.flaws(invited) == []
    assert conf.node_called(invited, "node2") == conf.Node("node2", 2, 0, ("10.97.0.2",))
    joined = conf.with_votes(invited, "node2", 1)
    assert conf.node_called(joined, "node2") == conf.Node("node2", 2, 1, ("10.97.0.2",))
    assert conf.without_node(joined, "node2") == text


def test_a_host_without_a_number_of_votes_gets_one():
    text = conf.with_votes(COMMENTED, "node1", 0)
    assert [node.votes for node in conf.nodes_in(text)] == [0]


def test_the_version_is_raised_above_both_texts():
    assert conf.parsed(conf.raised(FOUNDED)).version == 2
    assert conf.parsed(conf.raised(FOUNDED, above=7)).version == 8
    without = FOUNDED.replace("  config_version: 1\n", "")
    assert conf.parsed(conf.raised(without)).version == 1


def test_an_address_is_given_once_and_for_every_link():
    with pytest.raises(conf.ConfError, match=r"node1 has the address 10\.97\.0\.1"):
        conf.with_node(FOUNDED, "node2", ["10.97.0.1"], votes=0)
    with pytest.raises(conf.ConfError, match="the cluster has 1 links"):
        conf.with_node(FOUNDED, "node2", ["10.97.0.2", "10.98.0.2"], votes=0)


def test_changes_that_a_running_corosync_refuses_are_named_with_the_way_out():
    assert conf.only_at_start(FOUNDED, FOUNDED) == []
    (sentence,) = conf.only_at_start(FOUNDED, FOUNDED.replace("10.97.0.1", "10.50.0.1"))
    assert "add the new address as another link" in sentence
    (sentence,) = conf.only_at_start(FOUNDED, FOUNDED.replace("demo", "other"))
    assert "restarted" in sentence


def test_an_invitation_is_read_whatever_a_shell_prints_around_it():
    text = INVITATION.encode()
    assert Invitation.decode(f"Welcome to node1!\n{text}logout\n") == INVITATION


@pytest.mark.parametrize("cut", [0, 50, 200, -30])
def test_a_part_of_an_invitation_is_refused(cut):
    with pytest.raises(InvitationError):
        Invitation.decode(INVITATION.encode()[:cut])


def test_on_proxmox_ve_its_own_tool_is_named(run, monkeypatch, tmp_path):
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
