"""Invariants about which nodes may apply changes: only group members with quorum."""

from tests.sim.checkers.checker import Checker


class QuorateChanges(Checker):
    """A node without quorum changes its tree only through a synchronisation."""

    def on_applied(self, node, operation, before, after):
        if not node.running.replica.is_told_quorate:
            self.refuse(f"node {node.node_id} applies {operation} without quorum")


class NothingAfterLeaving(Checker):
    """A node that has asked to leave the group applies nothing until it is back."""

    def on_applied(self, node, operation, before, after):
        if not node.running.replica.is_listening:
            self.refuse(f"node {node.node_id} applies {operation} outside of the group")
