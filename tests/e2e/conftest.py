"""Provides labs for the end-to-end tests, through the lab's pytest plugin.

Tests that only need the plugin's public API use `pmxcfs_cluster` and `pmxcfs_nodes`. `lab` and
`nodes` are for tests that also run in mixed clusters, or whose module prepares its lab once.
"""

import signal
from dataclasses import asdict
from pathlib import Path

import pytest
from pmxcfs_lab.plan import DEFAULT
from pmxcfs_lab.provider import Capability
from pmxcfs_lab.repairing import repair
from pmxcfs_lab.testinfra_backend import connect_all

from tests.e2e.mixture import MIXTURES, OURS
from tests.e2e.nodes import CAPABILITIES, PROVIDER


def pytest_addoption(parser):
    parser.addoption(
        "--mixed",
        action="store_true",
        help="run the tests in clusters in which some nodes run the C daemon (`make mixed`)",
    )


def pytest_configure(config):
    if config.getoption("--pmxcfs-provider") not in (None, PROVIDER):
        raise pytest.UsageError("These tests take the provider from the environment: PROVIDER=...")
    config.option.pmxcfs_provider = PROVIDER
    config.addinivalue_line(
        "markers", "lab_has(*capabilities): left out on providers without these (`Capability`)"
    )


def pytest_generate_tests(metafunc):
    if "mixture" in metafunc.fixturenames:
        mixtures = MIXTURES if metafunc.config.getoption("--mixed") else (OURS,)
        metafunc.parametrize("mixture", mixtures, ids=str, scope="module")


def pytest_collection_modifyitems(config, items):
    here = Path(__file__).parent
    on_host = ("fuse", "corosync") if Capability.NAMESPACES in CAPABILITIES else ()
    for item in items:
        if item.path.is_relative_to(here):
            item.add_marker(pytest.mark.needs("root", *on_host))
            if config.getoption("--mixed"):
                item.add_marker(pytest.mark.needs("reference"))
    left_out = [item for item in items if not _suits_the_provider(item)]
    items[:] = [item for item in items if item not in left_out]
    config.hook.pytest_deselected(items=left_out)


def _suits_the_provider(item):
    wanted = {word for mark in item.iter_markers("lab_has") for word in mark.args}
    return wanted <= CAPABILITIES


@pytest.fixture(scope="session", autouse=True)
def _ends_by_sigterm_too():
    """Run the teardown of all fixtures when a time limit ends the run."""

    def interrupt(*_):
        raise KeyboardInterrupt("SIGTERM")

    before = signal.signal(signal.SIGTERM, interrupt)
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.fixture(scope="module")
def make_lab(pmxcfs_clusters):
    """A function that starts a lab; all of them are removed after the module's last test."""

    def make(node_count=3, databases=None, binaries=None, *, local=False, options=DEFAULT):
        files = {"databases": databases or {}, "binaries": binaries or {}}
        return pmxcfs_clusters.make(node_count, local=local, **files, **asdict(options))

    return make


@pytest.fixture(scope="module")
def lab(pmxcfs_clusters, mixture):
    """A three-node lab with our daemon, or a mixed one. A module can override this fixture."""
    lab = pmxcfs_clusters.make(3, binaries=mixture.binaries())
    if mixture.theirs:
        mixture.join_in_order(lab)
    yield lab
    pmxcfs_clusters.remove(lab)


@pytest.fixture
def nodes(lab):
    """The nodes of `lab` as testinfra hosts, by name. The lab is repaired first; files stay."""
    repair(lab)
    return connect_all(lab)
