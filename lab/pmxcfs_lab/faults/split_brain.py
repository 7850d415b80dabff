"""Split brain: network partitions in which several sides continue to accept changes."""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from pmxcfs_lab.cluster.cluster import Cluster
from pmxcfs_lab.eventually import PATIENCE, wait_while
from pmxcfs_lab.faults.fault import Fault
from pmxcfs_lab.faults.links import Partition
from pmxcfs_lab.plan import Plan

VOTES_WITHIN_S = 30.0 * PATIENCE


@dataclass(frozen=True, slots=True)
class ForcedQuorum(Fault):
    """A network partition with quorum forced on each side, which causes a split brain.

    On healing, one side's /etc/pve replaces that of the other sides. `pmxcfs-ctl merge` then runs
    on all nodes. It recovers the discarded changes, except those that conflict.

    Random fault schedules never include this fault, because conflicting changes remain lost.
    """

    name = "forced_quorum"
    nodes_min = 2
    needs_corosync = True
    heals_last = True
    groups: tuple[tuple[str, ...], ...]  # the remaining nodes form one more side

    def why_impossible(self, plan: Plan) -> str | None:
        return Fault.why_impossible(self, plan) or Partition(self.groups).why_impossible(plan)

    def available(self, lab: Cluster) -> str | None:
        return Fault.available(self, lab) or Partition(self.groups).available(lab)

    def inject(self, lab: Cluster) -> None:
        self.split(lab)

    def lapse(self, lab: Cluster) -> str | None:
        return Partition(self.groups).lapse(lab)

    def heal(self, lab: Cluster) -> None:
        self.reconnect(lab)
        for name in lab.plan.names:
            lab.exec(name, "pmxcfs-ctl", "merge", "--yes")  # the status is 1 if conflicts are left

    def split(self, lab: Cluster) -> None:
        """Partition the network, and force quorum on each side."""
        Partition(self.groups).inject(lab)
        named = [name for group in self.groups for name in group]
        others = tuple(name for name in lab.plan.names if name not in named)
        for side in filter(None, (*self.groups, others)):
            force_quorum(lab, side)
            lab.wait(side, busy=True)

    def reconnect(self, lab: Cluster) -> None:
        """Reconnect the network, start all stopped daemons, and restore corosync's expected votes.

        The nodes then synchronise, and all adopt the /etc/pve of one side.
        """
        lab.reconnect()  # other link faults too, since all nodes must see each other
        lab.start(lab.plan.names)
        restore_quorum(lab)


def force_quorum(lab: Cluster, side: Sequence[str]) -> None:
    """Make the nodes in `side` quorate on their own, although the network is partitioned.

    This waits until corosync counts only their votes, then lowers its expected votes to match.
    """
    votes = sum(lab.plan.node(name).votes for name in side)
    _wait_for_votes(lab, side[0], votes)
    lab.run(side[0], "corosync-quorumtool", "-e", str(votes))


def restore_quorum(lab: Cluster) -> None:
    """Reset corosync's expected votes to the full cluster, and wait until the nodes are in sync."""
    force_quorum(lab, lab.plan.names)
    lab.wait(busy=True)


def _wait_for_votes(lab: Cluster, node: str, count: int) -> None:
    """Wait until corosync reports `count` votes. After a partition, this takes a few seconds."""

    def reason() -> str | None:
        shown = lab.exec(node, "corosync-quorumtool", "-s", "-i").stdout.decode()
        votes = re.search(r"^Total votes:\s+(\d+)", shown, re.MULTILINE)
        return None if votes and int(votes[1]) == count else f"{node} does not see {count} votes"

    wait_while(
        reason,
        VOTES_WITHIN_S,
        "corosync did not detect that the network was partitioned or reconnected",
    )
