"""Invariants about the order of changes, and that each change is applied at most once."""

from collections import Counter
from errno import EACCES

from pmxcfs.core.tree.operations import Write
from tests.sim.checkers.checker import Checker


class AppliedOnce(Checker):
    """No write is applied twice in the history of a tree, and no refused write is applied.

    Writes are identified by their data, so a write that was submitted twice is ignored.
    """

    def __init__(self, lineage):
        self._lineage = lineage
        self._begun = Counter()
        self._refused = set()

    def on_begun(self, request):
        self._begun[request.operation] += 1

    def on_applied(self, node, operation, before, after):
        if not isinstance(operation, Write) or self._begun[operation] != 1:
            return
        if operation in self._refused:
            self.refuse(f"node {node.node_id} applies {operation}, which was refused")
        if self._lineage.has_been_applied(before, operation):
            self.refuse(f"node {node.node_id} applies {operation} again")

    def on_answered(self, node, request, result):
        is_refused = result == -EACCES or request.was_withdrawn
        if is_refused and isinstance(request.operation, Write):
            self._refused.add(request.operation)

    def on_settled(self, rings):
        """Discard the writes that can no longer be in flight."""
        if len(rings) == 1:
            self._begun.clear()
            self._refused.clear()


class InOrder(Checker):
    """Every node applies one node's requests in the order in which they were submitted (FIFO).

    A member that is briefly alone may apply messages in flight while it has resent earlier ones.
    Each caller waits for its answer, so the order still holds per caller. Writes are identified by
    their data.
    """

    def __init__(self):
        self._asked = {}
        self._applied = {}

    def on_begun(self, request):
        if isinstance(request.operation, Write):
            self._asked[request.operation] = (request.node_id, len(self._asked))

    def on_applied(self, node, operation, before, after):
        if operation not in self._asked:
            return
        sender, number = self._asked[operation]
        applied = self._applied.setdefault(node.node_id, {})
        if number < applied.get(sender, 0):
            self.refuse(f"node {node.node_id} applies {operation} after a later one of {sender}")
        if len(node.running.replica.view) > 1:
            applied[sender] = number

    def on_replaced(self, node, before, after):
        self._applied.pop(node.node_id, None)

    def on_stopped(self, node):
        self._applied.pop(node.node_id, None)
