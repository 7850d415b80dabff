"""Plans: valid and invalid nodes, assignments and partitions on the command line."""

import pytest
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.plan import make_plan, node_name, parse_assignments, parse_groups

NAMES = ("node1", "node2", "node3")


def test_nodes_are_numbered_from_one_and_have_addresses_of_their_own():
    plan = make_plan("lab", 32)
    assert plan.names == tuple(f"node{number}" for number in range(1, 33))
    assert len({plan.address(name) for name in plan.names}) == 32


@pytest.mark.parametrize("text", ["12", "node12", " 12 "])
def test_a_node_can_be_named_by_its_number(text):
    assert node_name(text) == "node12"


@pytest.mark.parametrize("text", ["", "0", "33", "100", "node", "nodeX", "2,3", "-1"])
def test_invalid_node_name_is_refused(text):
    with pytest.raises(LabError, match="is not a node"):
        node_name(text)


def test_assignments_are_parsed_per_node(tmp_path):
    one, other = tmp_path / "a", tmp_path / "b=c"
    one.touch()
    other.touch()
    found = parse_assignments([f"1={one}", f"node3={other}"], "PATH")
    assert found == {"node1": str(one), "node3": str(other)}


@pytest.mark.parametrize(
    "texts", [["/a"], ["1="], ["0=/bin/sh"], ["1=/bin/sh", "node1=/bin/ls"], ["1=/nowhere"]]
)
def test_an_assignment_needs_one_node_and_a_value(texts):
    with pytest.raises(LabError):
        parse_assignments(texts, "PATH")


@pytest.mark.parametrize(
    ("texts", "groups"),
    [
        (["1,2", "3"], (("node1", "node2"), ("node3",))),
        (["3"], (("node3",), ("node1", "node2"))),
        (["1", "2"], (("node1",), ("node2",), ("node3",))),
        (["1,2,3"], (("node1", "node2", "node3"),)),
    ],
)
def test_nodes_not_named_in_a_partition_stay_together(texts, groups):
    assert parse_groups(texts, NAMES) == groups


@pytest.mark.parametrize("texts", [[], ["4"], ["1,1"], ["1", "1,2"], ["1,,2"]])
def test_invalid_partition_groups_are_refused(texts):
    with pytest.raises(LabError):
        parse_groups(texts, NAMES)
