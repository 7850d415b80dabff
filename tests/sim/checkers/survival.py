"""The invariant that acknowledged changes are not lost, and the protocol's limits on it."""

from dataclasses import dataclass

from pmxcfs.core.ids import Member
from tests.sim.checkers.checker import Checker
from tests.sim.checkers.lineage import State
from tests.sim.world.node import Request


@dataclass(slots=True, eq=False)
class _Promise:
    """An acknowledged change, the members that stayed with its writer, and which still lack it."""

    request: Request
    state: State
    staying: set[Member]
    lacking: set[Member]


class AcknowledgedSurvives(Checker):
    """An acknowledged change is never lost once a majority has committed it.

    The guarantee begins when every member that stays with the writer has committed the change, if
    they are a majority. It does not apply if the writer leaves or dies before that.

    The protocol allows one exception: after a network partition the longest history wins, whatever
    it contains. So a guarantee is dropped if it loses to a diverged history. It is violated if it
    loses to a tree that is merely older, or if two guarantees are incompatible.
    """

    def __init__(self, lineage, node_count):
        self._lineage = lineage
        self._node_count = node_count
        self._made_by = {}
        self._pending = []
        self._given = []
        self.overruled_count = 0

    def on_applied(self, node, operation, before, after):
        if any(request.operation == operation for request in node.requests):
            self._made_by[node.node_id, operation] = after

    def on_answered(self, node, request, result):
        state = self._made_by.pop((node.node_id, request.operation), None)
        if result >= 0 and state is not None:
            members = set(node.running.replica.view)
            self._pending.append(_Promise(request, state, members, set(members)))
            self.on_committed(node)

    def on_committed(self, node):
        me, state = node.running.member, node.state
        for promise in self._pending:
            if me in promise.lacking and self._lineage.includes(state, promise.state):
                promise.lacking.discard(me)
        self._give()

    def on_configuration(self, node):
        members = set(node.running.replica.view)
        for promise in list(self._pending):
            if promise.request.node_id != node.node_id:
                continue
            promise.staying &= members
            promise.lacking &= members
            if not promise.staying:
                self._pending.remove(promise)
        self._give()

    def on_stopped(self, node):
        self._pending = [
            promise for promise in self._pending if promise.request.node_id != node.node_id
        ]
        for key in [key for key in self._made_by if key[0] == node.node_id]:
            del self._made_by[key]

    def on_replaced(self, node, before, after):
        me = node.running.member
        for promise in self._pending:
            if me in promise.staying and not self._lineage.includes(after, promise.state):
                promise.lacking.add(me)
        for promise in list(self._given):
            if self._lineage.includes(before, promise.state):
                self._weigh(promise, before, after)

    def on_wiped(self, node_id):
        """After a wipe, a majority may no longer have the change. ``KeepsWhatItDrops`` holds."""
        self.forget()

    def on_settled(self, rings):
        for ring in rings:
            healthy = [node for node in ring if not node.is_failed]
            if 2 * len(healthy) <= self._node_count:
                continue  # it may be quorate: corosync counts machines, not our processes
            for promise in self._given:
                if not self._lineage.includes(healthy[0].state, promise.state):
                    self._break(promise, f"the majority settled on {healthy[0].state}")

    def forget(self):
        """Reset the checker once all nodes are in the same state."""
        self._pending.clear()
        self._given.clear()

    def _give(self):
        for promise in [promise for promise in self._pending if not promise.lacking]:
            self._pending.remove(promise)
            if 2 * len(promise.staying) > self._node_count:
                self._given.append(promise)

    def _weigh(self, promise, before, after):
        """Check that a tree which replaces one with a guaranteed change also has that change."""
        if self._lineage.includes(after, promise.state):
            return
        if self._lineage.includes(before, after):
            self._break(promise, f"the older {after} wins over {before}")
        for rival in self._given:
            if self._lineage.includes(after, rival.state) and not self._lineage.includes(
                before, rival.state
            ):
                self._break(promise, f"{rival.request.operation} was promised as well")
        self._given.remove(promise)
        self.overruled_count += 1

    def _break(self, promise, reason):
        request = promise.request
        self.refuse(
            f"{request.operation}, acknowledged by node {request.node_id} as {promise.state}, "
            f"is lost: {reason}"
        )
