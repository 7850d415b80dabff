"""What was acknowledged stays: through restarts of all daemons, and while a node is cut off."""

import json
import time

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.provider import Capability, Service

from pmxcfs.replication.arrival import LOOK_AROUND_S_MAX

from .nodes import end, errno_of_create, read, wait_for_quorum, write
from .runs import lab_command

DAEMON = [Service.PMXCFS]
WITHIN_S = 60.0


def causes(lab, node):
    """Return the sentences with which a node explains that it is read-only, by their codes."""
    said = lab.exec(node, "pmxcfs-ctl", "explain", "--json").stdout
    return {cause["code"]: cause["sentence"] for cause in json.loads(said).get("causes", ())}


def test_a_daemon_that_starts_waits_for_the_one_that_has_the_last_change(lab, nodes, mixture):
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


@pytest.mark.thorough
def test_a_cluster_of_two_with_one_broken_daemon_is_usable_after_ten_seconds(make_lab):
    lab = make_lab(2)
    for name in lab.plan.names:
        lab.stop(name, DAEMON)
    began_s = time.monotonic()
    lab.start("node1", DAEMON)
    wait_for_quorum(lab, "node1", expected=True)
    assert time.monotonic() - began_s > LOOK_AROUND_S_MAX
    lab.run("node1", "mkdir", "-p", "/etc/pve/priv/lock/usable")


@pytest.mark.thorough
@pytest.mark.lab_has(Capability.NAMESPACES)
@pytest.mark.parametrize(
    "scenario",
    ["all-restart", "all-restart-with-locks", "mute-node-with-locks", "mute-node-with-guests"],
)
def test_no_scenario_loses_what_was_acknowledged(scenario, tmp_path):
    folder = str(tmp_path / "run")
    completed = lab_command("run", "--scenario", scenario, "--seed", "1", "--folder", folder)
    assert completed.returncode == 0, completed.stdout + completed.stderr
