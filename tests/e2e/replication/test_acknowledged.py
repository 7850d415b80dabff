"""Acknowledged writes survive restarts of all daemons, and the isolation of a node."""

import json
import time

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.provider import Capability, Service
from pmxcfs_lab.runs.scenario import BY_NAME

from pmxcfs.daemon.replication.startup_wait import STARTUP_WAIT_S_MAX
from tests.e2e.nodes import (
    end,
    errno_of_create,
    exists,
    read,
    wait_for_quorum,
    wait_for_text,
    write,
)
from tests.e2e.runs import lab_command

DAEMON = [Service.PMXCFS]
WITHIN_S = 60.0


def causes(lab, node):
    """Return a node's explanations of why it is read-only, by code."""
    said = lab.exec(node, "pmxcfs-ctl", "explain", "--json").stdout
    return {cause["code"]: cause["sentence"] for cause in json.loads(said).get("causes", ())}


def test_starting_daemon_waits_for_the_node_with_the_latest_change(lab, nodes, mixture):
    stale, last, other = sorted(nodes, key=lambda name: name in mixture.theirs)
    end(lab, stale, DAEMON)
    lab.wait([last, other])
    write(nodes[last], "last", "acknowledged")
    for name in (other, last):
        end(lab, name, DAEMON)
    lab.start(stale, DAEMON)

    def names_who_is_missing():
        assert last in causes(lab, stale).get("looking-around", "")

    eventually(names_who_is_missing, within_s=WITHIN_S)
    assert errno_of_create(nodes[stale], "too-early") == "EACCES"
    for name in (last, other):
        lab.start(name, DAEMON)
    lab.wait()
    assert read(nodes[stale], "last") == "acknowledged"


@pytest.mark.tier("release")
def test_two_node_cluster_with_one_daemon_down_is_writable_after_ten_seconds(make_lab):
    lab = make_lab(2)
    for name in lab.plan.names:
        lab.stop(name, DAEMON)
    began_s = time.monotonic()
    lab.start("node1", DAEMON)
    wait_for_quorum(lab, "node1", expected=True)
    assert time.monotonic() - began_s > STARTUP_WAIT_S_MAX
    lab.run("node1", "mkdir", "-p", "/etc/pve/priv/lock/usable")


def findings(lab, node):
    """Return the messages of all findings that need attention on a node."""
    said = lab.exec(node, "pmxcfs-ctl", "explain", "--json").stdout
    return [concern["sentence"] for concern in json.loads(said)["concerns"]]


@pytest.mark.lab_has(Capability.NAMESPACES)
def test_all_nodes_report_who_must_merge_after_stale_tree_wins(lab, nodes, mixture):
    """The losing nodes are killed in between, so they must read from disk which node was absent."""
    loser = mixture.ours[0]
    stale = next(name for name in reversed(lab.plan.names) if name != loser)
    others = [name for name in lab.plan.names if name != stale]
    end(lab, stale, DAEMON)
    lab.wait(others)
    write(nodes[loser], "made-without-it", "acknowledged")

    def has_stored_the_common_tree():
        assert nodes[loser].run("ls /var/lib/pve-cluster/config.db.common-*-%s", stale[-1]).rc == 0

    eventually(has_stored_the_common_tree, within_s=WITHIN_S)
    for name in others:
        lab.kill(name, DAEMON)
    lab.start(stale, DAEMON, local=True)
    lab.wait([stale], alone=True)
    lab.run(stale, "sh", "-c", "for n in $(seq 20); do echo $n >/etc/pve/lead; done")
    end(lab, stale, DAEMON)
    for name in lab.plan.names:
        lab.start(name, DAEMON)
    lab.wait()
    assert not exists(nodes[loser], "made-without-it")

    def all_name_the_loser():
        for name in mixture.ours:
            assert any(line.startswith(f"{loser} has changes") for line in findings(lab, name))

    eventually(all_name_the_loser, within_s=WITHIN_S)
    merged = lab.exec(loser, "pmxcfs-ctl", "merge", "--yes")
    assert b"made-without-it" in merged.stdout
    if stale in mixture.ours:  # the C daemon does not report its tree's lineage
        wait_for_text(nodes[stale], "made-without-it", "acknowledged")
        assert [findings(lab, name) for name in mixture.ours] == [[]] * len(mixture.ours)


SCENARIOS = [name for name in BY_NAME if name.startswith(("all-restart", "mute-node", "stale-"))]


@pytest.mark.tier("release")
@pytest.mark.lab_has(Capability.NAMESPACES)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_no_scenario_loses_acknowledged_writes(scenario, tmp_path):
    folder = tmp_path / "run"
    completed = lab_command("run", "--scenario", scenario, "--seed", "1", "--folder", str(folder))
    assert completed.returncode == 0, completed.stdout + completed.stderr
    if scenario.startswith("stale-"):
        assert list(folder.glob("nodes/*/config.db.lost-*")), "no tree has lost"
