"""Cluster locks are exclusive while they are refreshed, and expire 120 s after that."""

import time

import pytest
from pmxcfs_lab.eventually import eventually

from pmxcfs.core.tree.locks import LOCK_LIFETIME_S
from tests.e2e.nodes import exists, run, wait_until_gone

FOLDER = "priv/lock"
SLACK_S = 20.0

BREAK = "touch -c -d @0 %s"
"""The command with which a waiting client asks to break an expired lock."""


@pytest.fixture
def lock(nodes):
    """A lock that node 1 has just taken."""
    path = f"{FOLDER}/held"
    run(nodes["node1"], "mkdir -p %s", f"/etc/pve/{FOLDER}")
    nodes["node1"].run("rmdir %s", f"/etc/pve/{path}")
    for node in nodes.values():
        wait_until_gone(node, path)
    run(nodes["node1"], "mkdir %s", f"/etc/pve/{path}")
    return path


def refusal(nodes, name, command, path):
    result = nodes[name].run(command, f"/etc/pve/{path}")
    assert result.rc != 0, f"{name} was not refused"
    return result.stderr


def test_a_held_lock_cannot_be_taken_broken_or_refreshed_by_others(lab, nodes, lock):
    for name in ("node2", "node3"):
        assert "File exists" in refusal(nodes, name, "mkdir %s", lock)
        assert "Permission denied" in refusal(nodes, name, BREAK, lock)
        assert "Permission denied" in refusal(nodes, name, "touch -d @4000000000 %s", lock)
    assert "Permission denied" in refusal(nodes, "node1", BREAK, lock)
    run(nodes["node1"], "touch %s", f"/etc/pve/{lock}")
    lab.trees_are_equal()


def test_removed_lock_is_free_on_all_nodes(lab, nodes, lock):
    run(nodes["node3"], "rmdir %s", f"/etc/pve/{lock}")
    wait_until_gone(nodes["node2"], lock)
    run(nodes["node2"], "mkdir %s", f"/etc/pve/{lock}")
    lab.trees_are_equal()


@pytest.mark.tier("release")
def test_lock_expires_after_120_s_without_refresh_and_not_before(lab, nodes, lock):
    """Each node tries to break a separate lock, and also a lock that its holder refreshes."""
    free_after_s = {}
    taken_s = time.monotonic()
    for asker in nodes:
        run(nodes["node1"], "mkdir -p %s", f"/etc/pve/{FOLDER}/for-{asker}")

    def are_free():
        run(nodes["node1"], "touch %s", f"/etc/pve/{lock}")
        for asker, node in nodes.items():
            node.run(BREAK, f"/etc/pve/{FOLDER}/for-{asker}")
            assert "Permission denied" in refusal(nodes, asker, BREAK, lock)
            if not exists(node, f"{FOLDER}/for-{asker}"):
                free_after_s.setdefault(asker, time.monotonic() - taken_s)
        assert free_after_s.keys() == nodes.keys()

    eventually(are_free, within_s=LOCK_LIFETIME_S + SLACK_S, every_s=1.0)
    assert min(free_after_s.values()) > LOCK_LIFETIME_S
    assert all(exists(node, lock) for node in nodes.values())
    for asker in nodes:
        for node in nodes.values():
            wait_until_gone(node, f"{FOLDER}/for-{asker}")
    lab.trees_are_equal()
