"""The tests of examples/address-agent pass its agent, and find each bug that is planted in it.

ROUNDS=20 repeats each test, and `--pmxcfs-binary` selects the C daemon.
"""

import os
import runpy

import pytest

from tests.e2e.lab.planted_agent import BUGS, copy_example

pytestmark = [
    pytest.mark.lab_has("calls", "shared_folders"),
    pytest.mark.parametrize("round_", range(int(os.environ.get("ROUNDS", "1")))),
]


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    return tmp_path_factory.mktemp("address-agent")


def prepare(clusters, project, test, bug=None):
    """Return the example's test, and a cluster whose agents have just started."""
    copy_example(project, bug)
    lab = clusters.shared(file=project / "lab.yml", strict=True)
    return runpy.run_path(str(project / "test_agent.py"))[test], lab


@pytest.mark.parametrize("test", [bug.test for bug in BUGS.values()])
def test_the_correct_agent_passes(pmxcfs_clusters, project, test, round_):
    run_test, lab = prepare(pmxcfs_clusters, project, test)
    run_test(lab)
    assert lab.unexpected_exits() == []


@pytest.mark.tier("release")
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_fails_an_assertion(pmxcfs_clusters, project, bug, round_):
    run_test, lab = prepare(pmxcfs_clusters, project, BUGS[bug].test, bug)
    with pytest.raises(AssertionError):
        run_test(lab)
    assert lab.unexpected_exits() == []  # the bug has not merely crashed the agent
    assert "Traceback" not in "".join(lab.service(node, "agent").log for node in lab.plan.names)
