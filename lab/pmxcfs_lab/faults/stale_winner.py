"""Faults that make a cluster lose acknowledged changes, because an outdated node wins a sync.

When nodes synchronise, all copy the /etc/pve tree with the highest version number. Each fault lets
one node (the "stale node") miss the test clients' changes, but still reach the highest version.

Source: docs/guarantees.md, "How a change can still be lost".
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Literal, Self, get_args

from pmxcfs_lab.cluster.cluster import PARTITION, Cluster
from pmxcfs_lab.faults.disks import PowerOff
from pmxcfs_lab.faults.fault import NodeFault
from pmxcfs_lab.faults.split_brain import force_quorum, restore_quorum
from pmxcfs_lab.node.paths import DATABASE
from pmxcfs_lab.plan import Plan
from pmxcfs_lab.provider import EXEC_WITHIN_S, Service, on_all

SequenceName = Literal[
    "forced_quorum",
    "late_daemons",
    "missing_daemon",
    "empty_disk",
    "hung_peers",
    "power_of_others",
    "power_of_all",
    "quorum_device",
]

DAEMON = (Service.PMXCFS,)

CLIENT_WRITES_S = 2.0
"""How long the test clients may write while one node is cut off or down, and misses the changes."""

MANY_WRITES = 'for number in $(seq 500); do echo "$number" >/etc/pve/lead || exit; done'
"""A script that raises a node's tree version above what the test clients reach on other nodes."""


@dataclass(frozen=True, slots=True)
class StaleWinner(NodeFault):
    """Makes an outdated node win a synchronisation, so that acknowledged changes are lost.

    The node misses changes that the other nodes make. It also makes many writes of its own, which
    give its /etc/pve the highest version. On healing, all nodes therefore copy its /etc/pve.

    `way` selects how this happens. For example, with `forced_quorum` the node is partitioned from
    the others, and is then given quorum by force. Each way has a scenario, which
    docs/reference/invariants.md#scenarios describes.
    """

    name = "stale_winner"
    nodes_min = 2
    needs_corosync = True
    heals_last = True
    way: SequenceName = "late_daemons"

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        node = chance.choice(plan.names)
        ways: list[SequenceName] = [
            way for way in get_args(SequenceName) if _why_unsupported(way, plan) is None
        ]
        return cls(node, chance.choice(ways))

    def touched(self, plan: Plan) -> tuple[str, ...]:
        return plan.names

    def why_impossible(self, plan: Plan) -> str | None:
        return NodeFault.why_impossible(self, plan) or _why_unsupported(self.way, plan)

    def inject(self, lab: Cluster) -> None:
        getattr(_FailureSequences(lab, self.node), self.way)()

    def heal(self, lab: Cluster) -> None:
        lab.links().shape(PARTITION, ())
        on_all(lab.plan.names, lab.start)
        if self.way == "forced_quorum":
            restore_quorum(lab)


def _why_unsupported(way: SequenceName, plan: Plan) -> str | None:
    """Return why the `StaleWinner` variant `way` is impossible in this cluster, or None."""
    if way == "quorum_device":
        is_possible = plan.options.qdevice and len(plan.names) == 2
        return None if is_possible else "This fault needs two nodes and a quorum device."
    if way.startswith("power") and not plan.options.disk:
        return "This fault needs simulated disks: start the lab with `--disk`."
    is_possible = way == "late_daemons" or len(plan.names) > 2
    return None if is_possible else "This fault needs a lab of at least 3 nodes."


class _FailureSequences:
    """The variants of the `StaleWinner` fault, one method each.

    In each variant, the node `stale` misses changes made on the remaining nodes, `others`. It also
    makes many writes of its own, which give its /etc/pve the highest version. It therefore wins the
    next synchronisation, and the changes that it missed are discarded.
    """

    def __init__(self, lab: Cluster, stale: str) -> None:
        self.lab = lab
        self.stale = stale
        self.others = [name for name in lab.plan.names if name != stale]
        # Just enough nodes to give `stale` a quorum with their votes.
        self.helpers = self.others[: len(lab.plan.names) // 2]

    def forced_quorum(self) -> None:
        self.lab.partition(self.stale, wait=False)
        self._let_clients_write(self.others)
        force_quorum(self.lab, [self.stale])
        self._overtake_tree_version([self.stale])

    def late_daemons(self) -> None:
        self.lab.stop(self.stale, DAEMON)
        self._let_clients_write(self.others)
        on_all(self.others, partial(self.lab.stop, services=DAEMON))
        self.lab.start(self.stale)
        self._overtake_tree_version([self.stale])

    def missing_daemon(self) -> None:
        self.lab.partition(self.stale, wait=False)
        self._let_clients_write(self.others)
        on_all(self.helpers, partial(self.lab.stop, services=DAEMON))
        self.lab.partition(",".join([self.stale, *self.helpers]), wait=False)
        self._overtake_tree_version([self.stale])

    def empty_disk(self) -> None:
        self._miss_changes_then_stop_all()
        for name in self.helpers:
            self.lab.run(name, "sh", "-c", f"rm -r {DATABASE}*")
        on_all([self.stale, *self.helpers], self.lab.start)
        self._overtake_tree_version([self.stale, *self.helpers])

    def quorum_device(self) -> None:
        self._miss_changes_then_stop_all()
        self.lab.start(self.stale)
        self._overtake_tree_version([self.stale])

    def hung_peers(self) -> None:
        on_all(self.others, partial(self.lab.signal, services=DAEMON, signal="SIGSTOP"))
        self._raise_tree_version()
        self.lab.stop(self.stale)
        on_all(self.others, partial(self.lab.kill, services=DAEMON))
        self._start_the_others()

    def power_of_others(self) -> None:
        self._write_without_fsync()
        self.lab.stop(self.stale)
        PowerOff(tuple(self.others)).inject(self.lab)
        self._start_the_others()

    def power_of_all(self) -> None:
        """Cut the power of all nodes, so that the cluster later discards acknowledged changes.

        1. The node `self.stale` writes to /etc/pve 500 times without fsync.
        2. The power fails. Only that node's disk keeps those writes.
        3. The other nodes restart without that node, and make a few new changes.

        When `self.stale` returns, it has the highest /etc/pve version. All nodes therefore copy its
        files, which lack the changes from step 3.
        """
        self._write_without_fsync()
        on_all(self.lab.plan.names, self.lab.kill)
        PowerOff((self.stale,), keep=1.0).inject(self.lab)
        PowerOff(tuple(self.others)).inject(self.lab)
        self._start_the_others()

    def _raise_tree_version(self) -> None:
        # Each write waits for its commit, which takes tens of milliseconds on a simulated disk.
        self.lab.run(self.stale, "sh", "-c", MANY_WRITES, timeout_s=5 * EXEC_WITHIN_S)

    def _write_without_fsync(self) -> None:
        """Write 500 times to /etc/pve on the node `self.stale`, without fsync.

        Each write raises the version of /etc/pve. The node needs a high version to win a later
        synchronisation, despite the changes that it is going to miss.
        """
        # Flush earlier changes, or the power failure that the caller simulates next could also
        # erase the corosync.conf of a newly created cluster.
        on_all(self.others, lambda name: self.lab.run(name, "sync", "/etc/pve/corosync.conf"))
        self._raise_tree_version()

    def _miss_changes_then_stop_all(self) -> None:
        self.lab.stop(self.stale)
        self._let_clients_write(self.others)
        on_all(self.others, self.lab.stop)

    def _start_the_others(self) -> None:
        on_all(self.others, self.lab.start)
        self._let_clients_write(self.others)

    def _let_clients_write(self, nodes: Sequence[str]) -> None:
        """Let the test clients make changes on `nodes`, which the node `self.stale` will miss."""
        self.lab.wait(nodes, busy=True)
        time.sleep(CLIENT_WRITES_S)
        # Make one fsynced change ourselves, so that there is one to miss even without clients.
        self.lab.run(nodes[-1], "sh", "-c", "date >/etc/pve/synced && sync /etc/pve/synced")

    def _overtake_tree_version(self, nodes: Sequence[str]) -> None:
        self.lab.wait(nodes, busy=True)
        self._raise_tree_version()
