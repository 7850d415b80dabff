"""A removal leaves a cluster that has quorum after a restart, also if its QDevice is dead."""

import json

import pytest
from pmxcfs_lab.plan import WITNESS, Options

from pmxcfs.core.advice import Recipe
from tests.e2e.recipes import Cook
from tests.support.recipes import recipe_named

pytestmark = pytest.mark.lab_has("namespaces")

RECIPE = recipe_named(*Recipe.REMOVE_DEVICE.value)
CONF = "cat /etc/pve/corosync.conf"
VOTES = "corosync-quorumtool -s | tr -s ' \\n' ' ' | grep 'Expected votes: {} .*Total votes: {} '"


@pytest.fixture
def lab(make_lab):
    lab = make_lab(2, options=Options(qdevice=True))
    Cook(lab).until("node1", VOTES.format(3, 3))
    yield lab
    lab.down()


def refusal(cook, node, command):
    before = cook.run(node, CONF)
    ended = cook.shell(node, f"pmxcfs-ctl cluster {command} --yes")
    assert (ended.exit_status, cook.run(node, CONF)) == (1, before), ended.stdout
    return ended.stdout.decode()


def assert_writable_after_restart(cook):
    cook.run("node1", "systemctl restart corosync pve-cluster")
    cook.until("node1", "echo saved >/etc/pve/notes")


def test_a_dead_host_is_only_removed_together_with_the_dead_qdevice(lab):
    cook = Cook(lab)
    lab.stop(WITNESS)
    cook.until("node2", VOTES.format(3, 2))
    assert "QDevice, which is not voting" in refusal(cook, "node2", "leave")
    lab.kill("node2")
    cook.until("node1", VOTES.format(3, 1))
    assert str(Recipe.REMOVE_DEVICE) in refusal(cook, "node1", "remove node2")
    cook.run("node1", VOTES.format(3, 1))  # a refusal does not force quorum

    cook.run("node1", "corosync-cmapctl -s quorum.device.votes u32 0 && corosync-quorumtool -e 1")
    cook.until("node1", "touch /etc/pve/notes")
    assert "1 of 2 votes, but need 2" in refusal(cook, "node1", "remove node2")
    assert b"forced" not in cook.run("node1", "pmxcfs-ctl cluster remove --qdevice node2 --yes")
    cook.until("node1", "touch /etc/pve/notes")
    assert_writable_after_restart(cook)


@pytest.mark.tier("release")
def test_the_last_node_names_its_dead_qdevice_and_the_recipe_removes_it(lab):
    cook = Cook(lab)
    lab.kill("node2")
    cook.until("node1", f"{VOTES.format(3, 2)} && touch /etc/pve/notes")
    assert "First start node2" in refusal(cook, "node1", "remove --qdevice")
    assert b"whenever the QDevice fails" in cook.run("node1", "pmxcfs-ctl cluster remove node2")
    lab.stop(WITNESS)
    cook.until("node1", f"{VOTES.format(2, 1)} && pmxcfs-ctl explain | grep 'no quorum'")
    [cause] = json.loads(cook.shell("node1", "pmxcfs-ctl explain --json").stdout)["causes"]
    assert "because the quorum device (QDevice) casts no vote" in cause["sentence"]
    assert [each["title"] for each in cause["choices"]] == [RECIPE.title]
    cook.carry_out(RECIPE)
    assert_writable_after_restart(cook)


@pytest.mark.tier("release")
@pytest.mark.parametrize("is_dead", [False, True])
def test_two_nodes_keep_quorum_without_their_qdevice(lab, is_dead):
    cook = Cook(lab)
    if is_dead:
        lab.stop(WITNESS)
    cook.carry_out(RECIPE)
    for node in ("node1", "node2"):
        cook.until(node, f"{VOTES.format(2, 2)} && touch /etc/pve/notes")
    assert_writable_after_restart(cook)
