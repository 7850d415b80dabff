"""Determines the durability guarantee of ``fsync`` from the votes of the participating nodes.

A majority means more than half of the expected votes, so it shares at least one node with every
later quorum. A quorum device has votes, but no disk.

If too few nodes are online, or too many run the C daemon, no majority can confirm the changes.
``fsync`` then only waits for this node's disk, since an error would help nobody. This fallback
takes effect after a delay, so that restarting a daemon does not weaken the guarantee.

Source: docs/formats.md, "Fsync group".
"""

from collections.abc import Iterable, Mapping
from dataclasses import field
from enum import Enum

from pmxcfs.core.ids import NodeId, value
from pmxcfs.core.log import get_logger

log = get_logger("dcdb")

FALLBACK_DELAY_S = 5.0
"""The delay before ``fsync`` falls back to the local disk only: enough for a daemon to restart."""


@value(frozen=True, slots=True)
class Votes:
    """The cluster's quorum votes.

    ``of`` maps each node id to that node's votes. ``others`` is the number of votes that belong to
    no node, such as those of a quorum device.
    """

    of: Mapping[NodeId, int] = field(default_factory=dict)
    others: int = 0

    @property
    def expected(self) -> int:
        """The total number of votes in the cluster; 0 while the configuration is unknown."""
        return sum(self.of.values()) + self.others

    def are_majority(self, node_ids: Iterable[NodeId]) -> bool:
        """Whether these nodes together have more than half of all votes."""
        return 2 * sum(self.of.get(node_id, 0) for node_id in set(node_ids)) > self.expected > 0

    def majority_position(self, position_of: Mapping[NodeId, int]) -> int:
        """Return the highest message position that a majority has on disk; -1 if there is none.

        ``position_of`` gives the position up to which each node has synced the messages to disk.
        """
        holders: list[NodeId] = []
        for node_id in sorted(position_of, key=lambda node_id: -position_of[node_id]):
            holders.append(node_id)
            if self.are_majority(holders):
                return position_of[node_id]
        return -1


class Guarantee(Enum):
    """What a successful ``fsync`` guarantees. The values are shown to operators."""

    MAJORITY = "majority"
    """It returns once a majority of the nodes has the changes on disk."""
    THIS_NODE = "this node"
    """It returns once the local disk has them."""
    NOTHING = "nothing"
    """``fsync`` does not return yet, because quorum, other nodes or the node list are missing."""


class GuaranteeTracker:
    """Determines whether ``fsync`` waits for a majority of the nodes or only the local disk.

    Attributes:
        present: the nodes in the process group used for ``fsync``, including this one.
        is_quorate: whether this partition is quorate, as corosync reports it.
    """

    def __init__(self) -> None:
        self.votes = Votes()
        self.present: frozenset[NodeId] = frozenset()
        self.is_quorate = False
        self._minority_s = 0.0
        self._logged = Guarantee.MAJORITY

    @property
    def now(self) -> Guarantee:
        """The guarantee that follows from the votes of the present nodes."""
        if self.votes.are_majority(self.present):
            return Guarantee.MAJORITY
        return Guarantee.THIS_NODE if self._minority_s >= FALLBACK_DELAY_S else Guarantee.NOTHING

    @property
    def is_changing(self) -> bool:
        """Whether the countdown is running after which ``fsync`` only waits for the local disk.

        It starts when the cluster has quorum, but too few nodes can confirm an ``fsync`` to form a
        majority. For example, nodes that run the C daemon never confirm one. The countdown lasts
        ``FALLBACK_DELAY_S``.
        """
        return self._lacks_majority and self._minority_s < FALLBACK_DELAY_S

    def learn_quorum(self, is_quorate: bool) -> None:
        """Record that this node has gained or lost quorum."""
        self.is_quorate = is_quorate
        # Only a quorate node may fall back to its local disk. So losing quorum cancels that
        # fallback, and resets the timer that leads to it.
        self.pass_time(0.0)

    def pass_time(self, passed_s: float) -> None:
        """Advance the timer after which ``fsync`` stops waiting for an unavailable majority.

        Log a message when ``fsync`` falls back to the local disk, or waits for a majority again.
        """
        self._minority_s = self._minority_s + passed_s if self._lacks_majority else 0.0
        if self.now is not Guarantee.NOTHING and self.now is not self._logged:
            self._log_guarantee()

    @property
    def _lacks_majority(self) -> bool:
        is_known = self.is_quorate and bool(self.present) and self.votes.expected > 0
        return is_known and not self.votes.are_majority(self.present)

    def _log_guarantee(self) -> None:
        self._logged = self.now
        nodes = {
            "present": sorted(self.present),
            "missing": sorted(self.votes.of.keys() - self.present),
        }
        if self._logged is Guarantee.MAJORITY:
            log.info(
                "fsync once again waits until a majority of the nodes has the changes on disk",
                **nodes,
            )
        else:
            log.warning(
                "fsync only waits for this node's disk: the online nodes that support cluster-wide "
                "fsync do not hold a majority of the votes",
                **nodes,
            )
