"""Liveness invariants: callers get an answer."""

from pmxcfs.daemon.replication.core import Mode
from tests.sim.checkers.checker import Checker


class EverybodyIsServed(Checker):
    """After the cluster has settled, every node is in sync and no caller is waiting."""

    def on_settled(self, rings):
        for ring in rings:
            for node in ring:
                self._look_at(node)

    def _look_at(self, node):
        mode = node.running.replica.mode
        if mode is not Mode.SYNCED and not node.is_failed:
            self.refuse(f"node {node.node_id} is still in mode {mode.name}")
        if node.requests:
            self.refuse(f"on node {node.node_id} a caller waits for {node.requests[0].operation}")


ANSWER_S_MAX = 30
"""If corosync has not delivered a change by then, its caller learns that the outcome is unknown."""


class AnsweredInTime(Checker):
    """Whatever the group, the disk or the others do, no caller waits for more than 30 s."""

    def on_time_passed(self, node):
        for request in node.requests:
            if request.waited_s >= ANSWER_S_MAX:
                self.refuse(
                    f"on node {node.node_id} a caller waits for {request.operation} "
                    f"since {request.waited_s} s"
                )
