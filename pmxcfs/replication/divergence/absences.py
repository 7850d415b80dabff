"""Records the tree version at which each absent node left the group.

This decides for which nodes a common tree (a candidate merge base) has to be stored. It is also our
only record of a winning node that does not send its lineage, such as a C daemon.
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import Final

from pmxcfs.ids import NodeId
from pmxcfs.merge.divergence import Fork

OTHERS: Final = NodeId(0)
"""A placeholder for all nodes that were never in sync with this one. No real node has this id."""


class Absences:
    """Tracks which other nodes are in sync with this one, and which version the absent ones have.

    A node that leaves may have missed the latest changes. But it has received everything before the
    last change sent by another node, and everything before our last delivered ECHO, because
    corosync's token has passed it since.

    Attributes:
        in_sync: the other nodes that are in sync.
        left: for each absent node, the version that it certainly has, and the one at which it left.
            A node that has rejoined stays listed until it has certainly received our tree.
        confirmed: the version that the nodes in sync certainly have.
    """

    def __init__(self, left: Mapping[NodeId, Fork], version: int) -> None:
        self.in_sync: AbstractSet[NodeId] = frozenset()
        self.left = dict(left)
        self.confirmed = version
        self._have_returned = False

    def is_unconfirmed(self, version: int) -> bool:
        """Whether a node in sync may not have received everything up to this version yet."""
        return bool(self.in_sync) and (self._have_returned or self.confirmed < version)

    def confirm(self, version: int) -> None:
        """Record that the nodes in sync have received everything up to a version."""
        if version > self.confirmed:
            self.confirmed = version
        if self._have_returned:
            self._have_returned = False
            for node_id in self.in_sync:
                self.left.pop(node_id, None)

    def note_members(self, nodes: AbstractSet[NodeId], version: int) -> None:
        """Process a membership change at a tree version; ``nodes`` are the other members now."""
        for node_id in self.in_sync - nodes:
            # A node that leaves again before its rejoin was confirmed keeps its old lower bound.
            earlier = self.left.get(node_id)
            self.left[node_id] = Fork(earlier.certain if earlier else self.confirmed, version)
        self.in_sync = self.in_sync & nodes

    def note_agreement(self, nodes: AbstractSet[NodeId]) -> None:
        """Record that a synchronisation has given these other nodes our tree, or is about to."""
        for node_id in nodes - self.in_sync:
            self.left.setdefault(node_id, self.left[OTHERS])
            self._have_returned = True
        self.in_sync = nodes

    def note_copy(self, version: int) -> None:
        """Record that our tree was replaced by the leader's, so it has no unreplicated changes."""
        self.confirmed = version
        # This can make ``certain`` exceed ``possible``; ``seen_with`` skips such records.
        self.left = {node: Fork(version, fork.possible) for node, fork in self.left.items()}

    def seen_with(self, nodes: AbstractSet[NodeId]) -> int:
        """Return the highest version that one of these absent nodes is known to have received.

        Nodes that left before we copied a newer tree do not count. The result is 0 if none counts.
        """
        forks = [self.left.get(node, self.left[OTHERS]) for node in nodes]
        return max((fork.certain for fork in forks if fork.certain <= fork.possible), default=0)

    def fork_with(self, nodes: AbstractSet[NodeId], version: int) -> Fork:
        """Estimate the version at which the tree that these nodes share diverged from ours.

        After leaving, they may have received further changes from any node that left later.
        """
        if nodes & self.in_sync:
            return Fork(version, version)
        certain = max(self.left.get(node, self.left[OTHERS]).certain for node in nodes)
        return Fork(certain, max(certain, *(fork.possible for fork in self.left.values())))
