"""Fixtures for a standalone daemon with a real mount, one per binding, and a directory per test.

After each test, the daemon must be alive and must have logged no warning or error.
"""

import itertools
from pathlib import Path

import pytest

from bench.slow_disk import SlowDisk
from tests.fuse.mounted_node import Node
from tests.support.daemon import Daemon

SERIAL = itertools.count()


def pytest_collection_modifyitems(items):
    here = Path(__file__).parent
    for item in items:
        if here in item.path.parents:
            item.add_marker(pytest.mark.needs("root", "fuse"))


@pytest.fixture(scope="session")
def shared_daemon(tmp_path_factory, binding):
    daemon = Daemon(tmp_path_factory.mktemp("pmxcfs"), binding=binding)
    daemon.start("-l")
    yield daemon
    assert daemon.stop() == 0
    assert not daemon.is_mounted


@pytest.fixture
def daemon(shared_daemon):
    """Return the daemon that all tests share."""
    complaints = len(shared_daemon.complaints)
    yield shared_daemon
    shared_daemon.assert_alive()
    assert shared_daemon.complaints[complaints:] == []


@pytest.fixture
def mount(daemon):
    """Return the root of the mount."""
    return daemon.mountpoint


@pytest.fixture
def place(mount):
    """Return an empty directory of the mount for this test alone."""
    directory = mount / f"test{next(SERIAL)}"
    directory.mkdir()
    return directory


@pytest.fixture
def new_daemon(tmp_path, request):
    """Return a factory for daemons that the test starts and stops itself.

    They have the default binding, unless the test uses the fixture ``binding``.
    """
    made = []
    binding = request.getfixturevalue("binding") if "binding" in request.fixturenames else None

    def make():
        daemon = Daemon(tmp_path, binding=binding)
        made.append(daemon)
        return daemon

    yield make
    for daemon in made:
        daemon.kill()
        daemon.detach()
        assert not daemon.is_mounted


@pytest.fixture
def node(tmp_path, binding):
    """Return a node that can be mounted in this process."""
    return Node(tmp_path / "mnt", binding)


@pytest.fixture
def slow_disk(tmp_path):
    """Return a disk whose syncs take time: ``daemon.environment |= slow_disk.environment``."""
    return SlowDisk(tmp_path)
