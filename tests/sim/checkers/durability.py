"""Invariants about the content of the database, and when it is committed."""

from collections import Counter

from pmxcfs.core.errors import StorageError
from tests.sim.checkers.checker import Checker


class CommitBeforeAnswer(Checker):
    """A change is committed to the database before its caller is told that it succeeded."""

    def __init__(self):
        self._applied = Counter()

    def on_applied(self, node, operation, before, after):
        self._applied[node.node_id, operation] += 1

    def on_answered(self, node, request, result):
        if result < 0:
            return
        if not self._applied[node.node_id, request.operation]:
            self.refuse(f"node {node.node_id} answers {request.operation}, not applied yet")
        self._applied[node.node_id, request.operation] -= 1
        if node.saved_state() != node.state:
            self.refuse(
                f"node {node.node_id} answers {request.operation} with its tree at {node.state} "
                f"and its database at {node.saved_state()}"
            )

    def on_settled(self, rings):
        self._applied.clear()


class DatabaseEqualsTree(Checker):
    """The database has the same content as the tree in memory."""

    def on_committed(self, node):
        self._compare(node)

    def on_settled(self, rings):
        for ring in rings:
            for node in ring:
                self._compare(node)

    def _compare(self, node):
        try:
            tree, rows = node.running.replica.memdb.tree, node.saved()
        except StorageError as error:
            self.refuse(f"node {node.node_id} cannot load what it has saved: {error}")
        if list(tree.entries()) != list(rows.entries()):
            self.refuse(f"node {node.node_id} has {node.saved_state()} saved and {node.state} live")
