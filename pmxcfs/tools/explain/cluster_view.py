"""Describes the quorum and the state of each node, for ``status`` and ``explain``."""

from pmxcfs.core.control.node_report import MemberReport, NodeReport
from pmxcfs.core.terminal.output import format_duration, plural
from pmxcfs.tools.explain.facts import CorosyncState

UNREACHABLE = (
    "corosync cannot reach it: the node or its corosync is down, or the network is partitioned"
)


def format_since(moment_s: int | None, status: NodeReport) -> str:
    """Format the time elapsed since the UNIX time ``moment_s`` as "for DURATION".

    If ``moment_s`` is None, nothing has changed since the start, unless the daemon was only
    observed from outside. The current time comes from ``status``.
    """
    if moment_s is None and "unchecked" in status:
        return "for an unknown time"
    if moment_s is None:
        return f"since pmxcfs started {format_duration(status['now_s'] - status['started_s'])} ago"
    return f"for {format_duration(status['now_s'] - moment_s)}"


def vote_counts(status: NodeReport, corosync: CorosyncState) -> tuple[int, int, int]:
    """Return three vote counts: present now, needed for quorum, and expected in total."""
    if corosync.votes is not None:
        reported = corosync.votes
        return reported["present"], reported["needed"], reported["expected"]
    cluster = status["cluster"]
    present = sum(member["votes"] for member in status["members"] if member["in_ring"])
    return (
        (present, 0, 0) if cluster is None else (present, cluster["votes_needed"], cluster["votes"])
    )


def is_in_tree_group(status: NodeReport) -> bool:
    """Whether this node has joined the corosync process group that replicates /etc/pve.

    Only then does the node know which other nodes are in that group.
    """
    return any(member["is_this_node"] and member["in_group"] for member in status["members"])


def is_only_invited(member: MemberReport) -> bool:
    """Whether a host was invited to the cluster, but has not joined yet.

    Such a host is not reported as a missing node.
    """
    return member.get("is_invited", False) and not member["in_ring"]


def addresses_of(member: MemberReport) -> list[str]:
    """Return the addresses of a node's corosync links.

    If the report has none, fall back to the address that the node's name resolves to. The list is
    empty if that is unknown too.
    """
    return [*member.get("addresses", ())] or [each for each in (member["ip"],) if each]


def problem_of(member: MemberReport, status: NodeReport) -> str:
    """Return why a configured node is not fully taking part in replication; empty if it is."""
    if member["is_this_node"]:
        return "" if member["in_group"] else "not replicating /etc/pve: see pmxcfs-ctl explain"
    if is_only_invited(member):
        return ""
    if not any(other["in_ring"] for other in status["members"]):
        return "unknown: this node gets no information from its own corosync"
    if member["in_ring"] and not is_in_tree_group(status):
        return (
            ""
            if member["in_status_group"]
            else "unknown: the local pmxcfs has not joined corosync's process group"
        )
    if not member["in_ring"]:
        return UNREACHABLE
    if not member["in_group"]:
        return (
            "corosync reaches it, but its pmxcfs is not running, is starting, or has left the "
            "process group"
        )
    if member["awaited"]:
        return (
            "its pmxcfs has not sent its state for the synchronisation: the daemon is hanging, "
            "or its host is overloaded"
        )
    if member["answers"] is False:
        return (
            "its pmxcfs does not answer: the daemon is hanging, or its host or the network is "
            "overloaded"
        )
    if not member["in_status_group"]:
        return "its metrics, IP address and cluster log entries are missing on this node"
    return ""


def node_label(member: MemberReport) -> str:
    """Return the name, id and votes of a node, for use in a sentence."""
    return f"{member['name']} (id {member['node_id']}, {plural(member['votes'], 'vote')})"
