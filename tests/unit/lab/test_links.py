"""Kernel rules for link faults without the lab's switch, and a container's environment."""

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.network.kernel import BridgeLinks, bridge_commands, node_commands
from pmxcfs_lab.network.links import CUT, Quality, Rule, cuts_between, table
from pmxcfs_lab.node import agent
from pmxcfs_lab.plan import make_plan
from pmxcfs_lab.provider import Completed

PLAN = make_plan("lab", 3, network="10.97.9")


def test_node_drops_packets_from_other_sides():
    ways = table({"cut": cuts_between((("node3",), ("node1", "node2")))})
    text = node_commands(PLAN, ways, "node1")
    assert "ip saddr 10.97.9.3 drop;" in text
    assert "10.97.9.2" not in text


def test_delay_applies_to_one_destination_only():
    rules = [Rule("node1", "node2", Quality(delay_ms=40.0)), Rule("node1", "node3", CUT)]
    text = node_commands(PLAN, table({"late": rules}), "node1")
    assert "netem delay 40.0ms" in text
    assert "match ip dst 10.97.9.2 " in text
    assert "10.97.9.3" not in text


def test_a_bridge_delays_one_sender_at_the_port_of_the_receiver():
    rules = [Rule("node1", "node2", Quality(delay_ms=40.0)), Rule("node3", "node2", CUT)]
    _, delays = bridge_commands(PLAN, table({"late": rules})).split("grep -o ")
    assert delays.startswith("'n2l0p")
    assert "match ip src 10.97.9.1 " in delays
    assert "10.97.9.3" not in delays


def test_more_delays_than_the_kernel_has_queues_are_refused_and_not_recorded(tmp_path):
    plan = make_plan("lab", 17)
    links = BridgeLinks(plan, tmp_path, lambda _: Completed(0, b"", b""))
    first, *others = (Rule(name, "node1", Quality(delay_ms=1.0)) for name in plan.names[1:])
    links.shape("fifteen", others)
    with pytest.raises(LabError, match="at most 15"):
        links.shape("one more", [first])
    assert list(links.shapes()) == ["fifteen"]


def test_rules_that_the_kernel_refuses_leave_the_earlier_ones_in_force(tmp_path):
    scripts = []

    def shell(script):
        scripts.append(script)
        return Completed(int("duplicate" in script), b"", b"cannot mix")

    links = BridgeLinks(PLAN, tmp_path, shell)
    links.shape("late", [Rule("node1", "node2", Quality(delay_ms=1.0))])
    with pytest.raises(LabError, match="cannot mix"):
        links.shape("twice", [Rule("node3", "node2", Quality(duplicate=0.1))])
    assert (list(links.shapes()), scripts[-1]) == (["late"], scripts[0])


@pytest.mark.parametrize(
    ("environment", "names"),
    [
        ({}, 3),
        ({"COMPOSE_PROFILES": "n4"}, 4),
        ({"COMPOSE_PROFILES": "n4,n5"}, 5),
        ({"COMPOSE_PROFILES": "n5", "NODES": "2"}, 2),
    ],
)
def test_plan_is_derived_from_the_container_environment(environment, names):
    plan = agent.plan_from({**environment, "SUBNET": "10.97.9", "CLUSTER": "seven"})
    assert (len(plan.nodes), plan.address("node1"), plan.lab) == (names, "10.97.9.1", "seven")
