"""The invariant that fsynced changes survive the loss of any minority, and a full power failure."""

from dataclasses import dataclass, field

from pmxcfs.core.ids import NodeId
from pmxcfs.daemon.replication.fsync.guarantee import Guarantee
from tests.sim.checkers.checker import Checker
from tests.sim.world.durable_node import DurableNode, Fsync


@dataclass(slots=True, eq=False)
class _Promise:
    """An acknowledged fsync, and the nodes whose copy of it lost a synchronisation."""

    fsync: Fsync
    overruled: set[NodeId] = field(default_factory=set)


class FsyncedSurvives(Checker):
    """A change that fsync acknowledged is synced on a majority of disks, and in every later tree.

    The protocol allows one exception: the longest history wins a synchronisation, whatever it
    contains. An isolated node has the longer history if it had more own messages in flight than the
    others have made changes since. So a guarantee is dropped if it loses to a diverged history, and
    violated if it loses to a tree that is merely older. ``KeepsWhatItDrops`` checks that the losing
    tree is kept.
    """

    def __init__(self, lineage, nodes, node_count):
        self._lineage = lineage
        self._nodes = nodes
        self._node_count = node_count
        self._given = []
        self._overruled = []
        self._wiped = set()
        self.granted_count = self.overruled_count = 0

    def on_fsync(self, fsync):
        """A caller is told that its fsync succeeded."""
        if fsync.guarantee is not Guarantee.MAJORITY:
            return
        if fsync.state.version == 1:  # a new database, which has no change to make durable
            return
        promise = _Promise(fsync)
        for node_id, state in self._overruled:
            if self._lineage.includes(state, fsync.state):
                promise.overruled.add(node_id)
        holders = {
            node_id
            for node_id, node in self._nodes().items()
            if isinstance(node, DurableNode)
            and self._lineage.includes(node.synced_state, fsync.state)
        }
        if 2 * len(holders | promise.overruled | self._wiped) <= self._node_count:
            self.refuse(
                f"node {fsync.node_id} acknowledges an fsync of {fsync.state}, which is synced "
                f"on nodes {sorted(holders)} only"
            )
        self.granted_count += 1
        if not self._wiped:
            self._given.append(promise)

    def on_replaced(self, node, before, after):
        if not self._lineage.includes(before, after) and not self._lineage.includes(after, before):
            self._overruled.append((node.node_id, before))
        for promise in list(self._given):
            if not self._is_dropped(promise, before, after):
                continue
            if self._lineage.includes(before, after):
                self._break(promise, f"the older {after} wins over {before}")
            self._given.remove(promise)
            self.overruled_count += 1

    def _is_dropped(self, promise, before, after):
        state = promise.fsync.state
        return self._lineage.includes(before, state) and not self._lineage.includes(after, state)

    def on_wiped(self, node_id):
        """Discard the confirmations of the wiped node. ``KeepsWhatItDrops`` still holds."""
        self._wiped.add(node_id)
        self._given.clear()

    def on_settled(self, rings):
        for ring in rings:
            healthy = [node for node in ring if not node.is_failed]
            if 2 * len(healthy) <= self._node_count:
                continue
            for promise in self._given:
                if not self._lineage.includes(healthy[0].state, promise.fsync.state):
                    self._break(promise, f"the majority settled on {healthy[0].state}")
            for node in healthy:
                if isinstance(node, DurableNode) and node.fsyncs:
                    self.refuse(f"on node {node.node_id} an fsync waits for ever")
            if len(healthy) == self._node_count:
                self._given.clear()
                self._overruled.clear()
                self._wiped.clear()

    def _break(self, promise, reason):
        fsync = promise.fsync
        self.refuse(f"{fsync.state}, fsynced by node {fsync.node_id}, is lost: {reason}")


class SameHistory(Checker):
    """After the cluster has settled, all nodes of a ring are at the same point of one history."""

    def on_settled(self, rings):
        for ring in rings:
            points = {
                node.node_id: node.running.replica.chain.point
                for node in ring
                if not node.is_failed
            }
            if len(set(points.values())) > 1:
                self.refuse(f"histories differ: {points}")
