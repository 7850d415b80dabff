"""Arbitrary group messages cause no crash, no permanent leave and no unbounded memory growth.

The C daemon may leave a group permanently. After its restart, all nodes are equal.
"""

import re

import pytest
from pmxcfs_lab.provider import Service

from pmxcfs.daemon.process.logging import LINES_MAX
from pmxcfs.daemon.status.values import TABLE_BYTES_MAX, VALUE_BYTES_MAX
from tests.e2e.nodes import PYTHON, REPOSITORY, read, wait_for_text, write

ATTACKED_FROM = "node3"
ATTACK_S_MAX = 200.0
BACK_WITHIN_S = 90.0

LOGGED_MAX = 40 * LINES_MAX
GROWTH_BYTES_MAX = 3 * TABLE_BYTES_MAX
FLOOD = 3 * TABLE_BYTES_MAX * 2 // VALUE_BYTES_MAX
"""The size of the flood: six times the byte limit of a node's status table."""


def pids(lab, mixture):
    """Return the process ids of our daemons."""
    return {name: lab.services(name)["pmxcfs"]["pid"] or 0 for name in mixture.ours}


def attack(lab, mixture, *arguments):
    """Send malformed messages, wait until the cluster recovers, and check our daemons' logs."""
    logs = {name: lab.logs(name)["pmxcfs"] for name in mixture.ours}
    sizes = {name: path.stat().st_size for name, path in logs.items()}
    before = pids(lab, mixture)
    program = (PYTHON, "-m", "tests.e2e.replication.hostile", *arguments)
    done = lab.exec(ATTACKED_FROM, "env", "-C", str(REPOSITORY), *program, timeout_s=ATTACK_S_MAX)
    assert done.stdout == b"done\n", done.stderr.decode()
    for name in mixture.theirs:
        lab.kill(name, [Service.PMXCFS])
        lab.start(name, [Service.PMXCFS])
    lab.wait(within_s=BACK_WITHIN_S)
    assert pids(lab, mixture) == before
    said = {name: path.read_bytes()[sizes[name] :].decode() for name, path in logs.items()}
    assert not any("Traceback" in text for text in said.values())
    assert all(text.count("\n") < LOGGED_MAX for text in said.values())


def resident_bytes(lab, pid, node):
    lines = lab.run(node, "cat", f"/proc/{pid}/status").decode().splitlines()
    (line,) = (line for line in lines if line.startswith("VmRSS"))
    return int(line.split()[1]) * 1024


@pytest.mark.parametrize("seed", ["1", "2"])
def test_garbage_in_tree_group_makes_members_leave_log_the_reason_and_rejoin(
    lab, nodes, mixture, seed
):
    write(nodes["node1"], "before", "the attack")
    attack(lab, mixture, "pve_dcdb_v1", seed, "1", "2000")
    write(nodes["node2"], "after", f"the attack {seed}")
    for node in nodes.values():
        wait_for_text(node, "before", "the attack")
        wait_for_text(node, "after", f"the attack {seed}")
    lab.trees_are_equal()
    if not mixture.theirs:
        lab.wait_for_log(mixture.ours, re.compile("leaving the group.*reason="))


def test_garbage_in_status_group_is_ignored_with_bounded_logging(lab, nodes, mixture):
    attack(lab, mixture, "pve_kvstore_v1", "3", "1", "5000")
    lab.trees_are_equal()
    assert all('"online": 1' in read(node, ".members") for node in nodes.values())


def test_flood_of_published_values_uses_bounded_memory_on_peers(lab, nodes, mixture):
    before = {name: resident_bytes(lab, pid, name) for name, pid in pids(lab, mixture).items()}
    attack(lab, mixture, "pve_kvstore_v1", "4", "1", str(FLOOD), "FLOOD")
    for name, pid in pids(lab, mixture).items():
        assert resident_bytes(lab, pid, name) - before[name] < GROWTH_BYTES_MAX
        lab.wait_for_log(name, "exceeds the limit for status values")
