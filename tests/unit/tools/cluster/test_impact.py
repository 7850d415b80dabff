"""The impact of a change of corosync.conf on the running nodes."""

import pytest

from pmxcfs.core.corosync_conf import editing
from pmxcfs.core.corosync_conf.editing import parse
from pmxcfs.tools.planner.conf_impact import (
    ClusterView,
    awaits_restart,
    changes_to_confirm,
    cut_off_hosts,
    needs_restart,
    quorum_shortfall,
    unused_addresses,
)
from tests.support.editing_mistakes import GOOD

TWO = editing.without_node(GOOD, "node3")
SECOND_LINK = TWO.replace("0_addr: 10.97.0.1", "0_addr: 10.97.0.1\nring1_addr: 10.98.0.1").replace(
    "0_addr: 10.97.0.2", "0_addr: 10.97.0.2\nring1_addr: 10.98.0.2"
)
ONLY_SECOND = SECOND_LINK.replace("ring0_addr", "# ring0_addr")


def is_stopped(old, new, ring=(1, 2), down=None, unused=()):
    presence = ClusterView(1, {*ring}, down or {}, 0, lambda _, address: address in unused)
    lost = cut_off_hosts(parse(old), parse(new), presence).keys()
    return quorum_shortfall(parse(old), parse(new), presence, lost) is not None


@pytest.mark.parametrize(
    "new",
    [
        TWO.replace("nodeid: 2", "nodeid: 7"),
        editing.with_node(GOOD, "node4", ["10.97.0.4"]),
        editing.without_node(TWO, "node2"),
        ONLY_SECOND,
    ],
    ids=["another nodeid", "two hosts that are not up", "a running host less", "another link"],
)
def test_change_that_stops_a_two_node_cluster_is_detected(new):
    assert is_stopped(TWO, new)


def test_change_that_keeps_a_majority_does_not_stop_the_cluster():
    assert not is_stopped(TWO, GOOD)
    assert not is_stopped(GOOD, TWO)
    assert not is_stopped(GOOD, GOOD.replace("nodeid: 2", "nodeid: 7"), ring=(1, 2, 3))
    assert not is_stopped(TWO, TWO.replace("name: node2", "name: renamed"))


def test_link_can_be_removed_once_another_is_connected():
    assert is_stopped(SECOND_LINK, ONLY_SECOND, down={2: {1}})
    assert not is_stopped(SECOND_LINK, ONLY_SECOND, down={2: {0}})


def test_a_new_address_counts_only_if_some_host_has_it():
    moved = TWO.replace("10.97.0.2", "10.97.0.22")
    assert is_stopped(TWO, moved, unused={"10.97.0.22"})
    assert not is_stopped(TWO, moved)


def test_settings_that_a_reload_ignores_are_reported():
    new = TWO.replace("hG", "other").replace("linknumber: 0", "mcastport: 5415")
    assert needs_restart(parse(TWO), parse(new)) == ["cluster_name", "mcastport of link 0"]
    assert needs_restart(parse(TWO), parse(TWO.replace("transport: knet", "token: 5000"))) == []


def test_swapped_addresses_are_reported():
    new = GOOD.replace("0.2", "0.x").replace("0.3", "0.2").replace("0.x", "0.3")
    assert len([*changes_to_confirm(parse(GOOD), parse(new))]) == 2


def test_node_rename_and_disabled_encryption_are_reported():
    secure = GOOD.replace("cipher: none", "cipher: aes256").replace("hash: none", "hash: sha256")
    found = [*changes_to_confirm(parse(secure), parse(GOOD.replace("node3", "node33")))]
    assert ["without encryption" in found[0], "listed as node33" in found[1]] == [True, True]
    assert [*changes_to_confirm(parse(secure), parse(secure))] == []


def test_restart_is_needed_while_the_running_value_differs():
    running = {"totem.cluster_name": "hG", "totem.ip_version": "ipv4"}
    running["system.move_to_root_cgroup"] = "no"
    assert awaits_restart(parse(GOOD), running) == []
    assert awaits_restart(parse(GOOD.replace("hG", "other")), running) == ["cluster_name"]


@pytest.mark.parametrize(
    "line",
    ["link_mode: active", "clear_node_high_bit: yes", "heartbeat_failures_allowed: 3"],
)
def test_settings_that_corosync_only_applies_at_its_start_need_a_restart(line):
    old = TWO.replace("link_mode: passive", "# here")
    assert needs_restart(parse(old), parse(old.replace("# here", line))) == [line.split(":")[0]]
    assert needs_restart(parse(old), parse(TWO)) == []


def test_mistyped_address_of_a_new_link_is_reported():
    presence = ClusterView(1, {1, 2}, {}, 0, lambda _, address: address == "10.98.0.2")
    found = unused_addresses(parse(TWO), parse(SECOND_LINK), presence)
    assert [*found] == ["node2 does not have the address 10.98.0.2"]
