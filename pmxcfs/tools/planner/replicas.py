"""Decides whether a replicated guest may move back to a node, whose replica can be outdated."""

from pmxcfs.core.pve import references
from pmxcfs.core.pve.files import REPLICATION
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.planner.plan import Files, members_of, node_of


def replica_objection(path: bytes, earlier: bytes, files: Files) -> str | None:
    """Say why a guest must not move back to its earlier path. A renamed host has only one copy."""
    guest = parse_guest_path(path)
    jobs_by_guest = references.replication_jobs(files.get(REPLICATION, b""))
    if guest is None or not (jobs := jobs_by_guest.get(guest.vmid)):
        return None
    is_turned_around = node_of(earlier) in references.nodes_in(jobs, "target")
    if not (is_turned_around or {guest.node, node_of(earlier)} <= members_of(files)):
        return None
    return (
        f"guest {guest.vmid} is replicated, and may have newer data on {guest.node}, which the "
        f"next replication from {node_of(earlier)} would overwrite: migrate it instead"
    )
