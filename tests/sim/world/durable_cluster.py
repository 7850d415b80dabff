"""A simulated cluster with fsync, whose disks lose unsynced data in a power failure.

To ``tests.sim.world.actions`` it adds:

    fsync 1             a caller on node 1
    disk-works 2        node 2 begins a sync of its disk that is wanted, or ends it
    answers 2 [3]       node 2 reads one event of the fsync group, or three
    power-cut 1 [0]     node 1 loses power and all it did not sync, or all but so many commits
    gives-up 1          a caller on node 1 waits no more
"""

from tests.sim.checkers.agreement import EqualAfterSettling
from tests.sim.checkers.durability import DatabaseEqualsTree
from tests.sim.checkers.fsynced import FsyncedSurvives, SameHistory
from tests.sim.checkers.losses import KeepsWhatItDrops
from tests.sim.checkers.service import EverybodyIsServed
from tests.sim.world.actions import VERBS, Verb, node
from tests.sim.world.cluster import World
from tests.sim.world.cpg import KEEP_ALL, SimulatedCpg
from tests.sim.world.durable_node import DurableNode

SURE_CLAIMS = (DatabaseEqualsTree, EqualAfterSettling, EverybodyIsServed, KeepsWhatItDrops)
"""The ordinary checkers whose invariants also hold if disks lose unsynced data."""


class DurableWorld(World):
    """A world with a durability group beside the tree's, over the same rings.

    Attributes:
        fsynced: the checker of fsync's guarantee.
    """

    verbs = VERBS | {
        "fsync": Verb("fsync", (node,)),
        "disk-works": Verb("work_disk", (node,)),
        "answers": Verb("read_durable", (node, int), optional=1),
        "power-cut": Verb("cut_power", (node, int), optional=1),
        "gives-up": Verb("give_up_fsync", (node,)),
    }

    def __init__(self, node_count=3):
        self.durable_cpg = SimulatedCpg()
        super().__init__(node_count, SURE_CLAIMS)
        self.fsynced = FsyncedSurvives(self.checkers.lineage, lambda: self.nodes, node_count)
        self.checkers.add(self.fsynced, SameHistory())

    def fsync(self, node_id):
        """Let a caller fsync."""
        self._let(node_id, lambda node: self.durable(node_id).fsync())

    def give_up_fsync(self, node_id):
        """Make a caller's fsync time out."""
        self._let(node_id, lambda node: self.durable(node_id).give_up_fsync())

    def work_disk(self, node_id):
        """Begin or complete a sync of a node's disk."""
        if self.durable(node_id).has_disk_work:
            self._let(node_id, lambda node: self.durable(node_id).work_disk())

    def read_durable(self, node_id, count=1):
        """Deliver events of the fsync group to a node."""
        self._let(node_id, lambda node: self.durable(node_id).read_durable(count))

    def cut_power(self, node_id, keep=0):
        """Cut a machine's power. Only ``keep`` of its unsynced commits survive."""
        self.crash(node_id)
        self.durable(node_id).lose_unsynced(keep)

    def durable(self, node_id):
        """Return a node as a ``DurableNode``."""
        node = self.nodes[node_id]
        assert isinstance(node, DurableNode)
        return node

    def _form_rings(self, keep):
        super()._form_rings(keep)
        cpg, running = self.durable_cpg, frozenset(self.cpg.nodes)
        for node_id in frozenset(cpg.nodes) - running:
            cpg.stop_node(node_id)
        for node_id in running - frozenset(cpg.nodes):
            cpg.start_node(node_id)
        wanted = [side & running for side in self.sides if side & running]
        cpg.reform(
            [ring for ring in wanted if any(cpg.ring_of(node_id) != ring for node_id in ring)], keep
        )

    def _settle_node(self, node_id):
        is_busy = super()._settle_node(node_id)
        node = self.durable(node_id)
        while node.process and (node.has_unread_durable() or node.has_disk_work):
            self.read_durable(node_id, KEEP_ALL)
            self.work_disk(node_id)
            is_busy = True
        if node.process and node.fsyncs and not is_busy and self._has_healthy_majority(node_id):
            self._let(node_id, lambda node: self.durable(node_id).ask_again())
            is_busy = True
        return is_busy

    def _has_healthy_majority(self, node_id):
        """Whether a node is healthy, and its ring has a majority of healthy nodes."""
        ring = [self.nodes[other] for other in self.cpg.ring_of(node_id)]
        healthy = [node for node in ring if node.process and not node.is_failed]
        return self.nodes[node_id] in healthy and 2 * len(healthy) > len(self.nodes)

    def _new_node(self, node_id):
        return DurableNode(
            node_id,
            self.cpg,
            self.durable_cpg,
            lambda: self.now_s + self._skew_s[node_id],
            self.checkers,
            self,
        )

    def on_fsync(self, fsync):
        """Report a successful fsync to the checker."""
        self.fsynced.on_fsync(fsync)
