"""The claim that what fsync acknowledged survives the loss of any minority, and of all power."""

from dataclasses import dataclass, field

from pmxcfs.ids import NodeId
from pmxcfs.replication.fsync.guarantee import Guarantee
from tests.sim.checkers.checker import Checker
from tests.sim.world.durable_node import DurableNode, Fsync


@dataclass(slots=True, eq=False)
class _Promise:
    """What was acknowledged, and the nodes that had it and were overruled."""

    fsync: Fsync
    overruled: set[NodeId] = field(default_factory=set)


class FsyncedSurvives(Checker):
    """What fsync acknowledged is on the synced disks of a majority, and in every later tree.

    One loss is the protocol's own: in a synchronisation the longest history wins, whatever is in
    it. A node that was cut off with more messages of its own under way than the others made changes
    since has the longer one. So a promise is dropped when it loses against a history that went
    another way; it is broken when a tree without it wins that is merely older.
    That a tree which loses is kept is the claim ``KeepsWhatItDrops``.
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
                f"node {fsync.node_id} acknowledges an fsync of {fsync.state}, which no power cut "
                f"takes from nodes {sorted(holders)} only"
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
        """The node has forgotten what it confirmed. ``KeepsWhatItDrops`` still holds."""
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
    """When nothing is under way, nodes that hear each other are at one point of one history."""

    def on_settled(self, rings):
        for ring in rings:
            points = {
                node.node_id: node.running.replica.chain.point
                for node in ring
                if not node.is_failed
            }
            if len(set(points.values())) > 1:
                self.refuse(f"histories differ: {points}")
