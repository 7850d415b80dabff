"""Programs on two nodes race on the same files. ``make races ROUNDS=5000`` runs for longer."""

import pytest
from pmxcfs_lab.plan import Options
from pmxcfs_lab.provider import Capability

from tests.e2e.nodes import PYTHON
from tests.support.races.rounds import PROGRAM, ROUNDS, race

pytestmark = [pytest.mark.tier("quick"), pytest.mark.lab_has(Capability.SHARED_FOLDERS)]

FOLDER = "/etc/pve/races"


@pytest.fixture(scope="module")
def lab(make_lab, binding):
    lab = make_lab(2, options=Options(token_ms=10_000, daemon=(f"--fuse-binding={binding}",)))
    yield lab
    lab.down()


def test_some_order_explains_the_racing_calls_of_two_nodes(lab):
    for node in lab.plan.names:
        lab.run(node, "mkdir", "-p", FOLDER)
    commands = [lab.attach_argv(node, [PYTHON, PROGRAM, FOLDER]) for node in lab.plan.names]
    race(*commands, rounds=ROUNDS // 3)
    lab.trees_are_equal()
