"""Random operations on one of three nodes give correct results, and replicate to the others."""

from itertools import cycle, islice

import pytest
from pmxcfs_lab.provider import Capability

from tests.e2e.nodes import PYTHON, REPOSITORY

WRITERS = 4
OPERATIONS = 250
SOAKS_WITHIN_S = 60.0


@pytest.mark.lab_has(Capability.SHARED_FOLDERS)
def test_random_operations_on_one_node_replicate_to_all(lab, nodes, mixture):
    """The soak test compares our daemon's results with a model. The C daemon's results differ."""
    assert nodes["node1"].run("mkdir /etc/pve/soak").rc == 0
    for seed, writer in enumerate(islice(cycle(mixture.ours), WRITERS)):
        soak = (PYTHON, "-m", "tests.support.soak", "/etc/pve/soak", "--keep")
        numbers = ("--seed", str(seed), "--ops", str(OPERATIONS))
        done = lab.exec(
            writer, "env", "-C", str(REPOSITORY), *soak, *numbers, timeout_s=SOAKS_WITHIN_S
        )
        assert done.exit_status == 0, done.stdout.decode() + done.stderr.decode()
        lab.trees_are_equal()
    contents = lab.trees()["node1"]
    assert sum(path.startswith("soak/soak-") for path in contents) > 2 * WRITERS
