"""Invariants of the replicated tree: replicas converge, and versions only increase."""

from tests.sim.checkers.checker import Checker


class EqualAfterSettling(Checker):
    """After the cluster has settled, all nodes of a ring have the same tree."""

    def on_settled(self, rings):
        for ring in rings:
            states = {node.node_id: str(node.state) for node in ring if not node.is_failed}
            if len(set(states.values())) > 1:
                self.refuse(f"trees differ: {states}")


class VersionsRise(Checker):
    """Each operation raises the tree's version by one; only a synchronisation may lower it."""

    def __init__(self):
        self._saved = {}

    def on_applied(self, node, operation, before, after):
        if after.version != before.version + 1:
            self.refuse(f"node {node.node_id}: {operation} leads from {before} to {after}")

    def on_replaced(self, node, before, after):
        self._saved.pop(node.node_id, None)

    def on_committed(self, node):
        version = node.state.version
        if version < self._saved.get(node.node_id, 0):
            self.refuse(f"node {node.node_id} falls back to version {version}")
        self._saved[node.node_id] = version

    def on_wiped(self, node_id):
        self._saved.pop(node_id, None)


class ReadsNeverGoBack(Checker):
    """Reads on one node are monotonic, unless a diverged history has won a synchronisation.

    A client reads between two steps of its node, also across a restart of the daemon. The longest
    history wins, so not even a synchronisation lowers the version that the client sees.
    """

    def __init__(self, lineage):
        self._lineage = lineage
        self._seen = {}
        self._has_changed_history = set()

    def on_replaced(self, node, before, after):
        self._has_changed_history.add(node.node_id)

    def on_rest(self, node):
        node_id, state = node.node_id, node.state
        seen = self._seen.get(node_id)
        self._seen[node_id] = state
        if seen is None or seen == state:
            return
        if state.version < seen.version:
            self.refuse(f"node {node_id} shows {state} after {seen}")
        if node_id in self._has_changed_history:
            self._has_changed_history.remove(node_id)
        elif not self._lineage.includes(state, seen):
            self.refuse(f"node {node_id} shows {state}, which did not come from {seen}")

    def on_wiped(self, node_id):
        self._seen.pop(node_id, None)
