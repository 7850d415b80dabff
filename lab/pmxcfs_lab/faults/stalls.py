"""Faults in which a node's disk reports no error, but makes its callers wait."""

from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Annotated, Self

from msgspec import Meta

from pmxcfs_lab.cluster.cluster import Cluster
from pmxcfs_lab.faults.disks import disk_lapse, set_failures
from pmxcfs_lab.faults.fault import NodeFault
from pmxcfs_lab.node.disk_layer import Failures
from pmxcfs_lab.plan import Plan

BOOT_ID = "/proc/sys/kernel/random/boot_id"

WAIT_IF_KILLED = """
for pid; do
    while grep -qs '^ShdPnd:.*[13579bdf]..$' "/proc/$pid/status"; do sleep 0.05; done
done
"""
"""Waits for the exit of those of the given processes that have a pending SIGKILL."""


class _Stall(NodeFault):
    """The base class of faults during which a killed daemon may be unable to exit."""

    __slots__ = ()

    def apply(self, lab: Cluster, *, is_on: bool) -> None:
        """Begin or end the waiting."""
        raise NotImplementedError

    def inject(self, lab: Cluster) -> None:
        self._marker(lab).write_bytes(lab.run(self.node, "cat", BOOT_ID))
        self.apply(lab, is_on=True)

    def lapse(self, lab: Cluster) -> str | None:
        marker = self._marker(lab)
        if marker.exists() and marker.read_bytes() != lab.run(self.node, "cat", BOOT_ID):
            return f"{self.node} has rebooted"
        return None

    def heal(self, lab: Cluster) -> None:
        """Let the disk continue, and start the daemons that were killed or stopped meanwhile."""
        self._marker(lab).unlink(missing_ok=True)
        if self.node in lab.running():  # switching a machine off has ended the fault
            self.apply(lab, is_on=False)
            pids = [str(state["pid"]) for state in lab.services(self.node).values() if state["pid"]]
            if not lab.layout.is_stalled(lab.plan.node(self.node).name):
                lab.run(self.node, "sh", "-c", WAIT_IF_KILLED, "sh", *pids)
                lab.start(self.node)

    def _marker(self, lab: Cluster) -> Path:
        return lab.layout.stall_marker(lab.plan.node(self.node).name, self.name)


@dataclass(frozen=True, slots=True)
class DiskStall(_Stall):
    """Every change, fsync and uncached read in a node's state directory waits until healing."""

    name = "disk_stall"
    needs_disk = True

    def apply(self, lab: Cluster, *, is_on: bool) -> None:
        set_failures(lab, self.node, stalled=is_on)

    def lapse(self, lab: Cluster) -> str | None:
        return disk_lapse(lab, self.node, Failures(stalled=True))


@dataclass(frozen=True, slots=True)
class SlowSyncs(_Stall):
    """Every fsync in a node's state directory takes `delay_s`."""

    name = "slow_syncs"
    needs_disk = True
    delay_s: Annotated[float, Meta(gt=0, le=3600)] = 15.0

    @classmethod
    def draw(cls, chance: Random, plan: Plan) -> Self | None:
        return cls(chance.choice(plan.names), chance.choice((2.0, 5.0, 15.0)))

    def apply(self, lab: Cluster, *, is_on: bool) -> None:
        set_failures(lab, self.node, sync_delay_s=self.delay_s if is_on else 0.0)

    def lapse(self, lab: Cluster) -> str | None:
        return disk_lapse(lab, self.node, Failures(sync_delay_s=self.delay_s))


@dataclass(frozen=True, slots=True)
class RootFreeze(_Stall):
    """A machine's whole root file system is frozen with fsfreeze: every change of it waits."""

    name = "root_freeze"
    needs_root_disk = True

    def apply(self, lab: Cluster, *, is_on: bool) -> None:
        if is_on:
            lab.root_disk(self.node).freeze()
        else:
            lab.root_disk(self.node).thaw()

    def lapse(self, lab: Cluster) -> str | None:
        if lab.root_disk(self.node).is_writable():
            return f"the root disk of {self.node} was thawed, or the node has rebooted"
        return None


@dataclass(frozen=True, slots=True)
class ColdCache(_Stall):
    """A machine's page cache is evicted, and its disk serves only `reads_per_s` reads a second."""

    name = "cold_cache"
    needs_root_disk = True
    reads_per_s: Annotated[int, Meta(ge=2, le=1_000_000)] = 10

    def apply(self, lab: Cluster, *, is_on: bool) -> None:
        lab.root_disk(self.node).limit_reads(self.reads_per_s if is_on else None)
        if is_on:
            lab.root_disk(self.node).evict()
