"""The FUSE operations with a real driver and a single-member group, but without kernel or disk."""

from errno import ENOENT
from stat import S_IFREG

import pytest

from pmxcfs.core.errors import OperationError
from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.tree.operations import Create, Mkdir, Write, encode_operation
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.fuse.attributes import ROOT_ID, AttributeChanges
from pmxcfs.daemon.fuse.operations import PmxcfsOperations
from pmxcfs.daemon.node.driver import Driver, Wiring
from pmxcfs.daemon.replication.events import Delivered
from pmxcfs.daemon.replication.replica import QuorumChanged, Replica
from pmxcfs.daemon.replication.tree_group import TREE_PROTOCOL_VERSION
from pmxcfs.daemon.replication.wire import encode_normal
from pmxcfs.daemon.virtual_files import debug_switch, node_links, read_only
from tests.support.fake_storage import Disk

NOW_S = 1_700_000_000
GID = 33
CALLER = 0
OTHER = Member(NodeId(0), Pid(43))


class SpyDriver(Driver):
    """A driver that records the messages sent to the group."""

    def __init__(self, replica):
        super().__init__(replica, Disk(), lambda: NOW_S, lambda: NOW_S)
        self.sent = []
        self.before_delivery = lambda: None
        self.before_answer = lambda: None

    async def submit(self, operation):
        self.sent.append(operation)
        self.before_delivery()
        result = await super().submit(operation)
        self.before_answer()
        return result


class Scene:
    """The FUSE operations and their dependencies. Paths are strings, to keep tests short."""

    def __init__(self):
        self.version_text = b"version 1"
        self.is_debug = False
        replica = Replica(Memdb(Tree.new(), NOW_S), node_name="alone", standalone=True)
        self.driver = SpyDriver(replica)
        self.driver.start_standalone(Pid(42))
        virtual = [
            *node_links("alone"),
            read_only(b".version", lambda: self.version_text),
            debug_switch(lambda: self.is_debug, self._turn_debug),
        ]
        self.fs = PmxcfsOperations(self.driver, virtual, gid=GID)
        self.driver.wiring = Wiring(cache=self.fs.cache)

    def _turn_debug(self, is_on):
        self.is_debug = is_on

    def set_quorate(self, is_quorate):
        self.driver.feed([QuorumChanged(is_quorate)])

    async def others(self, *operations):
        """Change the tree as another node would, without a request from the local kernel."""
        for operation in operations:
            await Driver.submit(self.driver, operation)

    async def make(self, path, content=None):
        """Make a file, or a directory without content, and the directories above it."""
        names = path.split("/")
        for depth in range(1, len(names)):
            directory = "/".join(names[:depth]).encode()
            if self.driver.replica.memdb.tree.find(directory) is None:
                await self.others(Mkdir(directory))
        if content is None:
            await self.others(Mkdir(path.encode()))
        else:
            await self.others(Create(path.encode()), Write(path.encode(), 0, content))

    def entry(self, path):
        return self.driver.replica.memdb.tree.find(path.encode())

    def content(self, path):
        entry = self.entry(path)
        assert entry is not None
        return entry.data

    async def lookup(self, number, name):
        """Look up a name in a directory; fail with ENOENT if it does not exist."""
        found = self.fs.lookup(number, name)
        if found is None:
            raise OperationError(ENOENT)
        return found

    async def find(self, path):
        """Look a path up as the kernel does; return its id."""
        number = ROOT_ID
        for name in filter(None, path.split("/")):
            number = (await self.lookup(number, name.encode())).number
        return number

    async def open(self, path):
        """Open a file; return its handle."""
        return self.fs.open(await self.find(path))

    async def write(self, number, offset, data):
        return await self.fs.write(number, offset, data, False, CALLER)

    async def create(self, parent, name):
        return await self.fs.create(parent, name, S_IFREG | 0o640, CALLER)

    def before_next_delivery(self, *operations):
        """Make the group deliver another node's changes before this node's next change."""

        def deliver():
            self.driver.before_delivery = lambda: None
            self.deliver(*operations)

        self.driver.before_delivery = deliver

    def deliver(self, *operations):
        for operation in operations:
            subtype, payload = encode_operation(operation)
            header = encode_normal(subtype, TREE_PROTOCOL_VERSION, NOW_S, 1)
            self.driver.feed([Delivered(OTHER, header + payload)])

    async def take_over(self, *paths):
        """Replace the tree by one in which these files were made, as a synchronisation does."""
        other = Scene()
        for path in paths:
            await other.make(path, b"kept")
        self.driver.replica.memdb.replace(other.driver.replica.memdb.tree, NOW_S)
        self.fs.cache.invalidate_all()

    async def setattr(self, path, **wanted):
        """Set size, mode, uid, gid or mtime_s."""
        number = path if isinstance(path, int) else await self.find(path)
        return await self.fs.setattr(number, AttributeChanges(**wanted), CALLER)


class refused:  # noqa: N801  (reads as a word in a with statement)
    """Expect the block to fail with this errno."""

    def __init__(self, errno):
        self._errno = errno

    def __enter__(self):
        pass

    def __exit__(self, kind, error, trace):
        if error is None:
            pytest.fail(f"was not refused with errno {self._errno}")
        if not isinstance(error, OperationError):
            return False
        assert error.errno == self._errno
        return True
