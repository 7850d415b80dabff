"""Tests of agent.py, which lab.yml runs on three nodes. Each provokes one typical bug."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.pmxcfs(file="lab.yml")

AGENT = Path(__file__).with_name("agent.py")
LEASES = "/etc/pve/addresses/leases"


@pytest.fixture
def lab(pmxcfs_cluster):
    return pmxcfs_cluster


def lease(lab, node, name):
    return lab.exec(node, AGENT, "lease", name)


def begin_lease(lab, node, name):
    return lab.spawn(node, AGENT, "lease", name, name="client")


def stored_names(lab):
    lab.wait()
    return lab.run(2, "cat", LEASES).decode().split()[1::2]


def test_each_node_can_lease_at_the_same_time(lab):
    results = lab.exec_all("sh", "-c", f"{AGENT} lease guest-of-$(hostname)")
    assert results
    assert len({result.stdout for result in results.values()}) == 3


def test_a_lease_is_not_lost_if_another_node_is_faster(lab):
    with lab.fault("call_held", node=1, op="mkdir", path="priv/lock/*") as held:
        slow = begin_lease(lab, 1, "ann")
        held.wait_for_call()
        assert lease(lab, 2, "bob")
    assert slow.wait()
    assert stored_names(lab) == ["bob", "ann"]


def test_the_lock_of_a_crashed_agent_expires(lab):
    with lab.fault("call_held", node=1, op="rename", path=LEASES) as held:
        client = begin_lease(lab, 1, "ann")
        held.wait_for_call()
        lab.service(1, "agent").kill()
    assert not client.wait()
    with lab.fault("stale_lock", lock="addresses"):
        assert lease(lab, 2, "bob")


def test_a_retry_after_eio_leases_only_once(lab):
    with lab.fault("call_uncertain", node=1, path=LEASES):
        assert lease(lab, 1, "ann")
    assert stored_names(lab) == ["ann"]


def test_a_node_without_quorum_hands_out_nothing(lab):
    with lab.fault("isolate", node=3):
        assert not lease(lab, 3, "ann")
        assert lease(lab, 1, "bob")


def test_a_node_sees_what_it_has_missed(lab):
    with lab.fault("stop", node=3, service="corosync"):
        assert lease(lab, 1, "ann")
        assert b"ann" not in lab.run(3, AGENT, "list")
    assert b"ann" in lab.run(3, AGENT, "list")


def test_nothing_is_written_while_pmxcfs_is_stopped(lab):
    with lab.fault("stop", node=3, service="pmxcfs"):
        lease(lab, 3, "ann")
        assert lab.run(3, "ls", "-A", "/etc/pve") == b""


def test_a_crash_during_a_save_keeps_the_leases(lab):
    assert lease(lab, 1, "ann")
    with lab.fault("call_held", node=1, op="write", path="addresses/*") as held:
        client = begin_lease(lab, 1, "bob")
        held.wait_for_call()
        lab.service(1, "agent").kill()
    assert not client.wait()
    assert stored_names(lab) == ["ann"]


def test_a_failed_save_releases_the_lock(lab):
    with lab.fault("call_fails", node=1, op="write", path="addresses/*", error="ENOSPC"):
        assert not lease(lab, 1, "ann")
    assert lease(lab, 2, "bob")


def test_an_unreadable_file_is_not_taken_for_empty(lab):
    assert lease(lab, 1, "ann")
    with lab.fault("call_fails", node=1, op="read", path=LEASES):
        assert lease(lab, 1, "bob")
    assert stored_names(lab) == ["ann", "bob"]
