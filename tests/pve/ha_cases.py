"""The faults that a cluster goes through under HA. Each sleep is the duration of a fault."""

import time
from collections.abc import Callable
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import wait_while
from pmxcfs_lab.faults.disks import DiskFull
from pmxcfs_lab.faults.flapping import Flap
from pmxcfs_lab.faults.stalls import ColdCache, DiskStall, RootFreeze, SlowSyncs

SICK = "node3"

OUTLAST_WATCHDOG_S = 90
"""A node that renews nothing is reset after 70 s."""

WRITER = f"""\
import os, pathlib, time
count, end_s = 0, time.monotonic() + {OUTLAST_WATCHDOG_S}
while time.monotonic() < end_s:
    pathlib.Path("/etc/pve", "busy" + str(count % 8)).write_bytes(os.urandom(2**20))
    count += 1
print(count, "files written")
"""

SAVER = (
    "cd /etc/pve/nodes/{node}/qemu-server; "
    "while sleep 1; do head -c 4000 /dev/urandom >saved.tmp && mv saved.tmp saved; done"
)
"""Saves a small file each second, in the directory to which HA moves a recovered guest."""


@dataclass(frozen=True)
class Case:
    """A fault, and what may happen to the sick node with our daemon. All others must stay up."""

    play: Callable
    may_fence: bool = False
    must_fence: bool = False
    sick: str = SICK
    node_count: int = 3
    starts_with_c: bool = False
    options: dict = field(default_factory=dict)


@contextmanager
def during(cluster, fault):
    cluster.note(f"inject {fault}")
    fault.inject(cluster.lab)
    yield
    cluster.note(f"heal {fault}")
    # A reset ends a disk's fault.
    if isinstance(fault, Flap) or fault.node not in cluster.fenced():
        with suppress(LabError):  # it is being reset right now
            fault.heal(cluster.lab)


@contextmanager
def saving(cluster, node):
    cluster.run(node, f"systemd-run -u saver sh -c '{SAVER.format(node=node)}'")
    cluster.run(node, "until [ -e /etc/pve/qemu-server/saved ]; do sleep 1; done")
    yield
    if node not in cluster.fenced():
        cluster.run(node, "systemctl stop saver")


def restart_corosync_twice(cluster):
    """Make the sick node miss a change, and start a second synchronisation while it stores that."""
    cluster.run(SICK, "systemctl stop corosync")
    cluster.run("node1", "until head -c 100000 /dev/urandom >/etc/pve/missed; do sleep 1; done")
    cluster.run(SICK, "systemctl start corosync")
    time.sleep(3)
    cluster.restart("node2", "corosync")


def stalled_disk(cluster):
    with during(cluster, DiskStall(SICK)):
        time.sleep(10)
        cluster.restart("node2", "pve-cluster")
        time.sleep(OUTLAST_WATCHDOG_S)


def frozen_root(cluster):
    with during(cluster, RootFreeze(SICK)):
        time.sleep(10)
        cluster.restart("node2", "corosync")
        time.sleep(OUTLAST_WATCHDOG_S)


def killed_in_stall(cluster):
    with during(cluster, DiskStall(SICK)):
        time.sleep(15)
        cluster.run(SICK, "systemctl kill --kill-whom=main --signal=KILL pve-cluster")
        cluster.restart("node2", "pve-cluster")
        time.sleep(OUTLAST_WATCHDOG_S)


def restarted_in_stall(cluster):
    """node2 needs a synchronisation while the stopping daemon waits for its last commit."""
    with saving(cluster, "node1"), during(cluster, DiskStall(SICK)):
        time.sleep(5)
        cluster.restart(SICK, "pve-cluster")
        time.sleep(35)
        cluster.restart("node2", "pve-cluster")
        time.sleep(OUTLAST_WATCHDOG_S)


def restarted_on_slow_disk(cluster):
    with saving(cluster, "node1"), during(cluster, SlowSyncs(SICK, delay_s=15)):
        time.sleep(20)
        cluster.restart(SICK, "pve-cluster")
        time.sleep(60 + OUTLAST_WATCHDOG_S)  # a stop can take a minute


def lose_node2(cluster):
    """corosync stops first, since with two_node both sides of a partition would keep quorum."""
    cluster.run("node2", "systemctl stop corosync")
    cluster.lab.partition("node2", wait=False)


def alone_on_slow_disk(cluster):
    """The last node has the only copy of each save, and must recover the other's guest."""
    with saving(cluster, "node1"), during(cluster, SlowSyncs("node1", delay_s=15)):
        lose_node2(cluster)
        cluster.wait_for_guests(["node1"])
    cluster.lab.reconnect()


def alone_in_stall(cluster):
    """The stall outlasts the wait of a save, and is short enough for the C daemon."""
    with saving(cluster, "node1"):
        lose_node2(cluster)
        time.sleep(20)
        with during(cluster, DiskStall("node1")):
            time.sleep(40)
        cluster.wait_for_guests(["node1"])
    cluster.lab.reconnect()


def single_host_in_stall(cluster):
    """A save waits for the disk all the time, and must not hold up the renewals."""
    with saving(cluster, "node1"), during(cluster, DiskStall("node1")):
        time.sleep(OUTLAST_WATCHDOG_S)


def single_host_on_full_disk(cluster):
    with saving(cluster, "node1"), during(cluster, DiskFull("node1")):
        time.sleep(OUTLAST_WATCHDOG_S)


def dead_disk(cluster):
    with during(cluster, DiskStall(SICK)):
        wait_while(lambda: None if cluster.fenced() else "all are up", 480, "No node was fenced")


def full_disk(cluster):
    with during(cluster, DiskFull(SICK)):
        restart_corosync_twice(cluster)
        time.sleep(60 + OUTLAST_WATCHDOG_S)  # our daemon accepts changes for another minute


def slow_syncs(cluster):
    with during(cluster, SlowSyncs(SICK, delay_s=15)):
        cluster.lab.partition(SICK, wait=False)
        time.sleep(12)
        cluster.lab.reconnect()
        time.sleep(30)
        restart_corosync_twice(cluster)
        time.sleep(OUTLAST_WATCHDOG_S)


def flapping_link(cluster):
    with during(cluster, Flap(("node4", "node5"), down_s=13, up_s=20)):
        time.sleep(6 * (13 + 20) - 10)


def cold_cache(cluster):
    with during(cluster, ColdCache(SICK, reads_per_s=10)):
        cluster.restart("node2", "pve-cluster")
        time.sleep(OUTLAST_WATCHDOG_S)


def isolated_node(cluster):
    cluster.lab.partition(SICK, wait=False)
    cluster.wait_for_guests(["node1", "node2"])
    cluster.lab.reconnect()


def hung_daemon(cluster):
    # The lab's own signals would disable systemd's watchdog.
    cluster.run(SICK, "systemctl kill --kill-whom=main --signal=STOP pve-cluster")
    cluster.restart("node2", "pve-cluster")
    time.sleep(OUTLAST_WATCHDOG_S)


def stopped_service(cluster):
    cluster.run(SICK, "systemctl stop pve-cluster")
    time.sleep(OUTLAST_WATCHDOG_S)


def busy_writer(cluster):
    """Rewrite files of the largest size without a pause. The writer may be slowed, not refused."""
    program, output = cluster.folder / "writer.py", cluster.folder / "writer.log"
    program.write_text(WRITER)
    cluster.run(SICK, f"systemd-run -u writer -p StandardOutput=file:{output} python3 {program}")
    time.sleep(OUTLAST_WATCHDOG_S)
    if not cluster.fenced():  # otherwise the writer may have lost its node, or quorum
        cluster.run(SICK, "while systemctl is-active writer; do sleep 1; done")
        assert output.read_text().endswith(" files written\n"), output.read_text()


def rolling_upgrade(cluster):
    """Install our package, install it again, and remove it. The C daemon is only restarted."""
    for step in ("install", "upgrade", "remove"):
        for node in cluster.nodes:
            if cluster.package is None:
                cluster.run(node, "systemctl restart pve-cluster")
            elif step == "remove":
                cluster.run(node, "dpkg --remove pmxcfs")
            else:
                cluster.install(node)
            cluster.lab.wait(busy=True)
            time.sleep(5)


LOSES_ONE_OF_TWO = {"node_count": 2, "sick": "node2", "may_fence": True, "must_fence": True}
TWO_NODE = (("quorum.two_node", "1"),)

CASES = {
    case.play.__name__: case
    for case in (
        Case(stalled_disk, options={"disk": True}),
        # corosync writes a file whenever the membership changes.
        Case(frozen_root, may_fence=True, options={"root_disk": True}),
        Case(killed_in_stall, may_fence=True, options={"disk": True}),
        Case(restarted_in_stall, may_fence=True, options={"disk": True}),
        Case(restarted_on_slow_disk, may_fence=True, options={"disk": True}),
        Case(alone_on_slow_disk, **LOSES_ONE_OF_TWO, options={"disk": True, "corosync": TWO_NODE}),
        Case(alone_in_stall, **LOSES_ONE_OF_TWO, options={"disk": True, "qdevice": True}),
        Case(single_host_in_stall, sick="node1", node_count=1, options={"disk": True}),
        Case(
            single_host_on_full_disk,
            may_fence=True,
            sick="node1",
            node_count=1,
            options={"disk": True},
        ),
        Case(dead_disk, may_fence=True, must_fence=True, options={"disk": True}),
        Case(full_disk, may_fence=True, options={"disk": True}),
        Case(slow_syncs, options={"disk": True}),
        Case(flapping_link, node_count=5),
        Case(cold_cache, options={"root_disk": True}),
        Case(isolated_node, may_fence=True, must_fence=True),
        Case(hung_daemon),
        Case(stopped_service, may_fence=True, must_fence=True),
        Case(busy_writer),
        Case(rolling_upgrade, starts_with_c=True),
    )
}
