"""Both sides of a partition use one inode number for different files, while one file is open.

The FUSE operations run on simulated nodes: real drivers and replicas, and a group that is
partitioned and healed.
"""

import stat
from dataclasses import replace
from errno import ENOENT

import pytest

from pmxcfs.core.errors import OperationError
from pmxcfs.core.ids import NodeId
from pmxcfs.daemon.fuse.attributes import ROOT_ID
from pmxcfs.daemon.fuse.operations import PmxcfsOperations
from tests.sim.world.cluster import World
from tests.support.coroutines import start

ONE, TWO, THREE = (NodeId(number) for number in (1, 2, 3))


class MountedWorld(World):
    """Three nodes, of which the third has a mount."""

    def __init__(self):
        super().__init__(3)
        self.settle()
        driver = self.nodes[THREE].running.driver
        self.fs = PmxcfsOperations(driver, [], gid=0)
        driver.wiring = replace(driver.wiring, cache=self.fs.cache)

    def call(self, request):
        """Perform a FUSE request on the third node, and deliver the events that it needs."""
        answers = []
        errors = []
        start(request, answers.append, errors.append)
        while not answers and not errors:
            assert self.nodes[THREE].has_unread(), "nothing is left that could answer it"
            self.deliver(THREE)
        if errors:
            raise errors[0]
        return answers[0]

    def make(self, name, parent=ROOT_ID):
        """Create a file through the mount, and keep it open."""
        return self.call(self.fs.create(parent, name.encode(), stat.S_IFREG, 0)).number

    def assert_write_is_refused(self, number):
        with pytest.raises(OperationError) as refusal:
            self.call(self.fs.write(number, 0, b"lost", False, 0))
        assert refusal.value.errno == ENOENT

    def number(self, node_id, path):
        """Return the inode of a path in a node's tree."""
        entry = self.nodes[node_id].running.replica.memdb.tree.find(path)
        return entry.inode

    def come_together(self):
        """Heal the partition. The third node copies the tree of the others."""
        self.write(ONE, "/more", "so that this is the tree that wins")
        self.settle()
        self.heal()
        self.settle()
        assert self.text(THREE, "/more") is not None


@pytest.fixture
def world():
    return MountedWorld()


async def test_open_file_never_affects_another_with_the_same_inode_number(world):
    world.isolate(THREE)
    draft = world.make("draft")  # the node has not yet been notified that quorum is lost
    world.call(world.fs.write(draft, 0, b"before", False, 0))
    world.write(ONE, "/theirs", "kept")
    world.come_together()
    assert world.number(THREE, b"theirs") + 1 == world.fs.getattr(draft).st_ino

    world.assert_write_is_refused(draft)
    assert world.fs.descriptors.read(draft, 0, 100) == b"before"
    world.write(TWO, "/theirs", "changed")
    world.settle()
    assert world.fs.descriptors.read(draft, 0, 100) == b"before"
    world.isolate(TWO)
    world.heal()
    world.settle()
    world.assert_write_is_refused(draft)
    assert world.fs.descriptors.read(draft, 0, 100) == b"before"
    assert world.fs.getattr(draft).st_nlink == 0

    found = world.fs.lookup(ROOT_ID, b"theirs")
    assert (found.st_size, found.st_nlink) == (len("changed"), 1)
    world.settle()
    assert {world.text(node_id, "/theirs") for node_id in (ONE, TWO, THREE)} == {"changed"}
    assert {world.text(node_id, "/draft") for node_id in (ONE, TWO, THREE)} == {None}


async def test_directory_with_reused_inode_number_hides_no_other_file(world):
    world.isolate(THREE)
    mine = world.call(world.fs.mkdir(ROOT_ID, b"mine", 0)).number
    conf = world.make("conf", mine)
    world.mkdir(ONE, "/theirs")
    world.settle()
    world.write(ONE, "/theirs/conf", "kept")
    world.come_together()
    assert world.number(THREE, b"theirs/conf") + 1 == world.fs.getattr(conf).st_ino

    world.assert_write_is_refused(conf)
    with pytest.raises(OperationError):
        world.fs.lookup(mine, b"conf")
    world.settle()
    assert {world.text(node_id, "/theirs/conf") for node_id in (ONE, TWO, THREE)} == {"kept"}
    assert world.fs.descriptors.read(conf, 0, 100) == b""
