"""A mount in this process, so that a test can change the tree as another node would."""

import os
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import trio

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.options import FuseBinding
from pmxcfs.core.tree.operations import encode_operation
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.fuse.mount import open_mount
from pmxcfs.daemon.fuse.operations import PmxcfsOperations
from pmxcfs.daemon.node.driver import Driver, Wiring
from pmxcfs.daemon.replication.events import ConfigurationChange, Connected, Delivered
from pmxcfs.daemon.replication.replica import QuorumChanged, Replica
from pmxcfs.daemon.replication.tree_group import TREE_PROTOCOL_VERSION
from pmxcfs.daemon.replication.wire import encode_normal
from pmxcfs.daemon.virtual_files import debug_switch, node_links
from tests.support.fake_storage import Disk

WITHIN_S = 60
ME = Member(NodeId(1), Pid(1))
OTHER = Member(NodeId(2), Pid(2))


class LoopbackGroup:
    """A group of one, which delivers every message at once."""

    def __init__(self, me, sink):
        self._me = me
        self._sink = sink

    def start(self):
        members = (self._me,)
        self._sink((Connected(self._me), ConfigurationChange(members, joined=members)))

    def multicast(self, data):
        self._sink((Delivered(self._me, data),))

    def leave(self, *, permanently):
        if not permanently:
            self.start()


class HeldGroup:
    """Replaces a node's group, and holds sent messages until the test delivers them."""

    def __init__(self, node):
        self._node = node
        self._held = []
        self.asked = trio.Event()
        node.driver.wiring = replace(node.driver.wiring, group=self)

    def multicast(self, data):
        self._held.append(data)
        self.asked.set()

    def leave(self, *, permanently):
        raise AssertionError("this node leaves nothing")

    def deliver(self):
        held, self._held = self._held, []
        self._node.driver.feed([Delivered(ME, data) for data in held])

    async def wait_for_majority(self):
        self.asked.set()
        await trio.sleep_forever()


class Node:
    """A single-node cluster. Calls into the mount run in threads, because this thread serves it."""

    def __init__(self, mountpoint, binding):
        self.mountpoint = mountpoint
        self.binding = FuseBinding(binding)
        self.is_debug_on = False
        replica = Replica(Memdb(Tree.new(), 0), node_name="n", standalone=False)
        self.driver = Driver(replica, Disk(), lambda: 1_700_000_000, lambda: 0)
        group = LoopbackGroup(ME, self.driver.feed)
        self.driver.wiring = Wiring(group)
        self.driver.feed([QuorumChanged(True)])
        group.start()
        switch = debug_switch(lambda: self.is_debug_on, self._turn_debug)
        self.operations = PmxcfsOperations(self.driver, [switch, *node_links("n")], gid=33)
        self.driver.wiring = Wiring(group, cache=self.operations.cache)

    def _turn_debug(self, is_on):
        self.is_debug_on = is_on

    def mounted(self):
        return open_mount(self.operations, self.mountpoint, self.binding)

    @asynccontextmanager
    async def running(self):
        async with self.mounted() as mount, trio.open_nursery() as nursery:
            nursery.start_soon(mount.serve)
            try:
                yield
            finally:
                mount.stop()

    async def elsewhere(self, *operations):
        """Change the tree as another node would, without a request from the local kernel."""
        for operation in operations:
            await self.driver.submit(operation)

    def deliver(self, *operations):
        """Deliver these operations as messages that this node has not asked for."""
        for operation in operations:
            subtype, payload = encode_operation(operation)
            header = encode_normal(subtype, TREE_PROTOCOL_VERSION, 1_700_000_000, 1)
            self.driver.feed([Delivered(OTHER, header + payload)])

    def take_over(self, *operations):
        """Replace the tree by one that these operations have made, as a synchronisation does."""
        other = Memdb(Tree.new(), 0)
        for operation in operations:
            assert other.apply(operation, 1, 5, 5).result >= 0
        self.driver.replica.memdb.replace(other.tree, 5)
        self.operations.cache.invalidate_all()

    async def call(self, function, *arguments):
        return await trio.to_thread.run_sync(function, *arguments, abandon_on_cancel=True)

    @asynccontextmanager
    async def opened(self, name, flags=0):
        descriptor = await self.call(os.open, self.mountpoint / name, flags)
        try:
            yield descriptor
        finally:
            await self.call(os.close, descriptor)

    async def read(self, name):
        """Read a file through the mount; return None if it does not exist."""
        with suppress(FileNotFoundError):
            return await self.call((self.mountpoint / name).read_bytes)

    async def stat(self, name):
        """Return the result of lstat through the mount, or None if the path does not exist."""
        with suppress(FileNotFoundError):
            return await self.call(os.lstat, self.mountpoint / name)

    def content(self, name):
        """Return a file's content directly from the tree."""
        return self.driver.replica.memdb.tree.find(name.encode()).data

    def count(self, *kinds):
        """Count the requests of some kinds so far."""
        durations = self.operations.requests.durations
        return sum(sum(durations[kind].counts) for kind in kinds if kind in durations)
