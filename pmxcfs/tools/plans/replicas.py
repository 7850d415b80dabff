"""Decides whether a replicated guest may move back to a node, whose replica can be outdated."""

from pmxcfs.core.corosync_conf.parser import settings_of
from pmxcfs.core.pve import references
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.plans.plan import node_of


def is_replica_outdated(path: bytes, earlier: bytes, replication: bytes, conf: bytes) -> bool:
    """Whether a guest must not move back to its earlier path. A renamed host has only one copy."""
    guest = parse_guest_path(path)
    jobs = references.replication_jobs(replication).get(guest.vmid) if guest else None
    if not jobs:
        return False
    members = {host.name for host in settings_of(conf).hosts}
    is_turned_around = node_of(earlier) in references.nodes_in(jobs, "target")
    return is_turned_around or {node_of(path), node_of(earlier)} <= members


def replica_objection(path: bytes, earlier: bytes, replication: bytes, conf: bytes) -> str | None:
    """Say why a guest must not move back to its earlier path."""
    guest = parse_guest_path(path)
    if guest is None or not is_replica_outdated(path, earlier, replication, conf):
        return None
    return (
        f"guest {guest.vmid} is replicated, and may have newer data on {guest.node}, which the "
        f"next replication from {node_of(earlier)} would overwrite: migrate it instead"
    )
