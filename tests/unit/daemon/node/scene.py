"""A driver with a disk and a group that tests control."""

from pmxcfs.core.errors import StorageError, TemporaryStorageError
from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.node.driver import Driver, Wiring
from pmxcfs.daemon.replication.events import ConfigurationChange, Connected
from pmxcfs.daemon.replication.replica import QuorumChanged, Replica

NOW_S = 1_700_000_000
BROKEN, LOCKED = StorageError("the disk is broken"), TemporaryStorageError("it is locked")
ALONE = Member(NodeId(0), Pid(42))
ME, OTHER = Member(NodeId(1), Pid(101)), Member(NodeId(2), Pid(202))


class Outbox:
    """A fake group that holds sent messages until the test delivers them."""

    def __init__(self):
        self.sent = []
        self.left_for_good = []

    def multicast(self, data):
        self.sent.append(data)

    def multicast_all(self, messages):
        self.sent += messages

    def leave(self, *, permanently):
        self.left_for_good.append(permanently)


def standalone(disk, clock=lambda: NOW_S, steady_clock=None):
    replica = Replica(Memdb(Tree.new(), NOW_S), node_name="alone", standalone=True)
    driver = Driver(replica, disk, clock, steady_clock or clock)
    driver.start_standalone(ALONE.pid)
    return driver


def clustered(disk, outbox, me=ME, **options):
    """Return a node, alone in its group, in sync and quorate."""
    replica = Replica(Memdb(Tree.new(), NOW_S), node_name="node1", standalone=False)
    driver = Driver(replica, disk, lambda: NOW_S, lambda: NOW_S, **options)
    driver.wiring = Wiring(outbox)
    driver.feed([Connected(me), ConfigurationChange((me,), joined=(me,)), QuorumChanged(True)])
    return driver
