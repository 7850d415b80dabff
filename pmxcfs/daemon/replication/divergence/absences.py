"""Records the tree version at which each absent node left the group.

The records have two uses. They show for which nodes a snapshot of the tree must be stored, as the
base for a later three-way merge. They also give an estimate of where two trees diverged, if the
other node sends no version history (the C daemon never does).
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import Final

from pmxcfs.core.ids import NodeId
from pmxcfs.core.tree.comparison import Fork

OTHERS: Final = NodeId(0)
"""A placeholder for all nodes that were never in sync with this one. No real node has this id."""


class Absences:
    """Tracks which other nodes are in sync, and which tree version each absent node has.

    A node that leaves may have missed the last few changes, so its version is only known as a
    range.

    Attributes:
        in_sync: the other nodes that are in sync.
        left: for each node that has left, the bounds of its version, as a ``Fork(lower, upper)``.
            For example, it had certainly received version 40, and left when this node was at 42.
        confirmed: the version that the nodes in sync have certainly received.
    """

    def __init__(self, left: Mapping[NodeId, Fork], version: int) -> None:
        self.in_sync: AbstractSet[NodeId] = frozenset()
        # A node that rejoins stays in here until ``confirm`` records that it has the tree.
        self.left = dict(left)
        self.confirmed = version
        self._has_unconfirmed_rejoin = False

    def is_unconfirmed(self, version: int) -> bool:
        """Whether proof is missing that the current peers have all changes up to ``version``."""
        return bool(self.in_sync) and (self._has_unconfirmed_rejoin or self.confirmed < version)

    def confirm(self, version: int) -> None:
        """Record that all in-sync nodes have received every change up to tree ``version``."""
        # A change has reached all nodes once corosync's token has made a full round after it. Two
        # events prove that: a later change sent by another node, or the delivery of a later ECHO
        # message sent by this node.
        if version > self.confirmed:
            self.confirmed = version
        if self._has_unconfirmed_rejoin:
            self._has_unconfirmed_rejoin = False
            for node_id in self.in_sync:
                self.left.pop(node_id, None)

    def note_members(self, nodes: AbstractSet[NodeId], version: int) -> None:
        """Handle a membership change: record that in-sync nodes missing from ``nodes`` have left.

        ``nodes`` are the other members after the change, and ``version`` is the local tree's
        version.
        """
        for node_id in self.in_sync - nodes:
            # A node that leaves again before its rejoin was confirmed keeps its old lower bound.
            earlier = self.left.get(node_id)
            self.left[node_id] = Fork(earlier.certain if earlier else self.confirmed, version)
        self.in_sync = self.in_sync & nodes

    def note_agreement(self, nodes: AbstractSet[NodeId]) -> None:
        """Set ``in_sync`` to ``nodes``, the other members of a synchronisation that just ended.

        The last updates may still be on their way to a node that has rejoined. So its record in
        ``left`` is kept until the next call of ``confirm``.
        """
        for node_id in nodes - self.in_sync:
            self.left.setdefault(node_id, self.left[OTHERS])
            self._has_unconfirmed_rejoin = True
        self.in_sync = nodes

    def note_copy(self, version: int) -> None:
        """Record that this node has copied the leader's tree, so it has no unreplicated changes."""
        self.confirmed = version
        # This can make ``certain`` exceed ``possible``; ``seen_with`` skips such records.
        self.left = {node: Fork(version, fork.possible) for node, fork in self.left.items()}

    def seen_with(self, nodes: AbstractSet[NodeId]) -> int:
        """Return the highest tree version that any of ``nodes`` certainly received before leaving.

        The result is 0 if no such version is known.
        """
        forks = [self.left.get(node, self.left[OTHERS]) for node in nodes]
        # Skip a node if we copied a tree with a higher version during its absence. ``note_copy``
        # then raised ``certain`` to a version that the absent node may never have had.
        return max((fork.certain for fork in forks if fork.certain <= fork.possible), default=0)

    def fork_with(self, nodes: AbstractSet[NodeId], version: int) -> Fork:
        """Estimate the version range in which the local tree diverged from the one on ``nodes``.

        All of ``nodes`` have the same tree. ``version`` is the local tree's version. The estimate
        is based on the versions that the local tree had when other nodes left the group.
        """
        if nodes & self.in_sync:
            return Fork(version, version)
        # Lower bound: the highest version that one of ``nodes`` had certainly received.
        certain = max(self.left.get(node, self.left[OTHERS]).certain for node in nodes)
        # Upper bound: consider every absent node, since ``nodes`` may have copied its tree.
        return Fork(certain, max(certain, *(fork.possible for fork in self.left.values())))
