"""Records at which version of the tree each absent node has left.

This decides for which nodes a common tree has to be stored. It is also all that we know about a
winner that does not send its lineage, such as a C daemon.
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import Final

from pmxcfs.ids import NodeId
from pmxcfs.tree.divergence import Fork

OTHERS: Final = NodeId(0)
"""Stands for all nodes that this one has not been in sync with. No real node has this id."""


class Absences:
    """Tracks which other nodes are in sync with this one, and which version the absent ones have.

    A node that leaves may lack the last changes. But it has all changes before another node's last
    one, and all before an ECHO of ours that has come back, because the token has passed it since.

    Attributes:
        together: the nodes that are in sync.
        left: for each other node, the version that it certainly has, and the one at which it left.
            A node that has come back stays here until it has certainly received our tree.
        confirmed: the version that the nodes in sync certainly have.
    """

    def __init__(self, left: Mapping[NodeId, Fork], version: int) -> None:
        self.together: AbstractSet[NodeId] = frozenset()
        self.left = dict(left)
        self.confirmed = version
        self._have_returned = False

    def is_unconfirmed(self, version: int) -> bool:
        """Whether a node in sync may lack something of the tree at this version."""
        return bool(self.together) and (self._have_returned or self.confirmed < version)

    def confirm(self, version: int) -> None:
        """Record that the nodes in sync have received everything up to a version."""
        if version > self.confirmed:
            self.confirmed = version
        if self._have_returned:
            self._have_returned = False
            for node_id in self.together:
                self.left.pop(node_id, None)

    def note_members(self, nodes: AbstractSet[NodeId], version: int) -> None:
        """Record which other nodes are in the group now, while the tree has this version."""
        for node_id in self.together - nodes:
            earlier = self.left.get(node_id)
            self.left[node_id] = Fork(earlier.certain if earlier else self.confirmed, version)
        self.together = self.together & nodes

    def note_agreement(self, nodes: AbstractSet[NodeId]) -> None:
        """Record that a synchronisation has given these other nodes our tree, or is about to."""
        for node_id in nodes - self.together:
            self.left.setdefault(node_id, self.left[OTHERS])
            self._have_returned = True
        self.together = nodes

    def note_copy(self, version: int) -> None:
        """Record that our tree was replaced by a copy, so it has no changes that only we have."""
        self.confirmed = version
        self.left = {node: Fork(version, fork.possible) for node, fork in self.left.items()}

    def seen_with(self, nodes: AbstractSet[NodeId]) -> int:
        """Return the last version that absent nodes surely had, unless we copied a tree since."""
        forks = [self.left.get(node, self.left[OTHERS]) for node in nodes]
        return max((fork.certain for fork in forks if fork.certain <= fork.possible), default=0)

    def fork_with(self, nodes: AbstractSet[NodeId], version: int) -> Fork:
        """Return the likely version at which these nodes, which share one tree, parted from ours.

        They may have got more than they had when they left, from any node that left later.
        """
        if nodes & self.together:
            return Fork(version, version)
        certain = max(self.left.get(node, self.left[OTHERS]).certain for node in nodes)
        return Fork(certain, max(certain, *(fork.possible for fork in self.left.values())))
