"""Restores a cluster between tests, and detects changes that cannot be undone."""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from pmxcfs_lab.cluster import own_services
from pmxcfs_lab.cluster.configuring import KEY
from pmxcfs_lab.cluster.daemons import ALL, empty_mount_point, unusual_services
from pmxcfs_lab.cluster.overrides import Overrides
from pmxcfs_lab.errors import LabError
from pmxcfs_lab.eventually import PATIENCE, SETTLED_WITHIN_S
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.node.corosync_conf import CONF
from pmxcfs_lab.plan import Plan
from pmxcfs_lab.provider import Capability, on_all

RESTORED_WITHIN_S = 20.0 * PATIENCE
"""The timeout for restoring a cluster. Beyond it, creating a new one is faster."""

SHOW_NODE_STATE = f"""
cat {CONF} {KEY} /etc/hosts
find /etc/systemd/system -name corosync.service -o -name pve-cluster.service | sort
ls /var/lib/pve-cluster | grep -F .lost-
"""
"""A script that prints a node's configuration, enabled services and config.db.lost-* files."""

REMOVE = "cd /etc/pve && test -e .version && xargs -0 rm -rf --"


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A cluster's node list, node configuration and files in /etc/pve at one moment.

    Snapshots from before and after a test are compared. If they differ, the test has left lasting
    changes, and the next test cannot reuse the cluster.
    """

    plan: Plan
    hosts: Mapping[str, bytes]  # the output of SHOW_NODE_STATE, by node
    files: Mapping[str, Mapping[str, object]]  # the digest of each path in /etc/pve, by node


def snapshot_of(lab: Lab) -> Snapshot:
    """Take a snapshot of a cluster whose nodes are in sync."""
    files = {
        node: {path: entry.get("sha256") for path, entry in tree.items()}
        for node, tree in lab.trees().items()
    }
    return Snapshot(lab.plan, node_states(lab), files)


def repair(
    lab: Lab,
    within_s: float = SETTLED_WITHIN_S,
    on_leftover: Callable[[str], None] | None = None,
) -> None:
    """Bring a cluster back to normal operation, and wait until its nodes are in sync.

    This boots powered-off machines, heals all faults, and runs all services with their default
    executable, arguments and environment. The user's programs are ended, and the caller starts
    the services again. With `on_leftover`, so are the processes that commands have left running,
    and it gets a line for each.
    """
    names = lab.plan.names
    if Capability.POWER in lab.provider.capabilities:
        on_all([name for name in lab.plan.hosts if name not in lab.running()], lab.boot)
    own_services.clear(lab.provider)
    on_all(lab.plan.hosts, lambda name: lab.signal(name, ALL, "SIGCONT"))
    if lab.plan.options.strict or any(node.binary for node in lab.plan.nodes):
        on_all(names, lambda name: empty_mount_point(lab.provider, name))
    Active(lab).heal_all(waits=False)
    if on_leftover:
        for line in own_services.kill_leftovers(lab.provider):
            on_leftover(line)
    for name in names:  # of faults that were injected without `Active`
        Overrides(lab.layout, name).clear()
    on_all(names, lambda name: lab.kill(name, unusual_services(lab.provider, name)))
    on_all(lab.plan.hosts, lab.start)
    lab.wait(within_s=within_s, give_up_on_exit=True)
    lab.injected.clear()
    if Capability.WATCHDOG in lab.provider.capabilities:
        lab.fenced(clear=True)
    lab.mark_logs()
    lab.layout.events.unlink(missing_ok=True)
    lab.layout.timetable.unlink(missing_ok=True)


def restore(lab: Lab, initial_state: Snapshot, on_leftover: Callable[[str], None] = print) -> None:
    """Repair a cluster, and delete the files that a test added to /etc/pve.

    Raises LabError if the cluster then still differs from the snapshot `initial_state`.
    """
    if lab.plan != initial_state.plan:
        raise LabError("A test has added nodes to the cluster or removed nodes from it.")
    repair(lab, RESTORED_WITHIN_S, on_leftover)
    if node_states(lab) != initial_state.hosts:
        raise LabError(
            "A node's configuration has changed during the test, or pmxcfs has replaced a node's "
            "database and left a kept tree (config.db.lost-DATE)."
        )
    for node, files in initial_state.files.items():
        if added := lab.trees([node])[node].keys() - files.keys():
            topmost = [path for path in added if path.rpartition("/")[0] not in added]
            lab.run(node, "sh", "-c", REMOVE, stdin=b"\0".join(map(os.fsencode, topmost)))
            lab.wait(within_s=RESTORED_WITHIN_S)
    if snapshot_of(lab) != initial_state:
        raise LabError("The cluster's initial files in /etc/pve were changed.")
    lab.mark_logs()
    own_services.start(lab.provider, lab.plan.names)


def node_states(lab: Lab) -> dict[str, bytes]:
    """Return the output of SHOW_NODE_STATE, by node."""
    return on_all(lab.plan.names, lambda name: lab.exec(name, "sh", "-c", SHOW_NODE_STATE).stdout)
