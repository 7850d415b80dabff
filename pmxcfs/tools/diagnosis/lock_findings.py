"""Finds cluster locks whose holders have died, and gives the commands to release them."""

import shlex
from collections.abc import Iterator

from pmxcfs.admin.node_report import LockReport, NodeReport
from pmxcfs.advice import Advice, Unclassified
from pmxcfs.tools.output import format_duration
from pmxcfs.tools.status.cluster_view import quote_argument

OLD_LOCK_AGE_S = 10
"""The age at which a lock is reported. Proxmox's tools time out after waiting this long."""


def holder_of(lock: LockReport) -> str:
    """Return who holds a lock: the node, and the program if it is known."""
    node, process = lock["holder"] or f"node {lock['node_id']}", lock.get("process")
    if process is None:
        return node
    program = f"{process['program'] or 'a program'}, pid {process['pid']}"
    return f"{node} ({program}{'' if process['is_running'] else ', which is dead'})"


def lock_concerns(status: NodeReport) -> Iterator[Advice]:
    """Yield a warning for each unexpired lock whose holder has died."""
    for lock in _removable_locks(status):
        if _is_dead(lock) and lock["age_s"] <= status["locks"]["lifetime_s"]:
            yield _dead_holder_advice(lock, status)


def lock_notices(status: NodeReport) -> Iterator[Advice]:
    """Yield informational findings about cluster locks that appear to be abandoned.

    These are expired locks whose holder has died, and locks that have been held unusually long by a
    process whose state is unknown.
    """
    for lock in _removable_locks(status):
        if _is_dead(lock) and lock["age_s"] > status["locks"]["lifetime_s"]:
            yield _dead_holder_advice(lock, status)
        elif lock.get("process") is None and lock["age_s"] >= OLD_LOCK_AGE_S:
            yield _old_lock_advice(lock, status)


def _removable_locks(status: NodeReport) -> list[LockReport]:
    """Return the locks that an operator may remove: all except those of the HA manager.

    HA locks must expire by themselves, since HA treats the expiry as proof that a node was fenced.
    """
    return [
        each for each in status["locks"]["held"] if not each["path"].startswith("priv/lock/ha_")
    ]


def _is_dead(lock: LockReport) -> bool:
    process = lock.get("process")
    return process is not None and not process["is_running"]


def _dead_holder_advice(lock: LockReport, status: NodeReport) -> Advice:
    return Unclassified(
        "lock-holder-dead",
        f"the lock {lock['path']} is held by {holder_of(lock)}",
        (
            _expiry_sentence(lock, status),
            "before you remove the lock, make sure that no child process of its holder still "
            "relies on it",
        ),
        (_removal_command(lock, status),),
    )


def _old_lock_advice(lock: LockReport, status: NodeReport) -> Advice:
    peers = (each for each in status["members"] if each["in_group"] and not each["is_this_node"])
    peer = next((each for each in peers if each["node_id"] == lock["node_id"]), None)
    remote_check = (
        [] if peer is None else [f"ssh {quote_argument(peer['name'])} pmxcfs-ctl explain"]
    )
    return Unclassified(
        "lock-old",
        f"the lock {lock['path']} is held by {holder_of(lock)}, and was last refreshed "
        f"{format_duration(lock['age_s'])} ago",
        (
            "pmxcfs cannot tell whether the program that holds the lock is still running",
            _expiry_sentence(lock, status),
        ),
        (*remote_check, f"{_removal_command(lock, status)}   # only if the program has exited"),
    )


def _expiry_sentence(lock: LockReport, status: NodeReport) -> str:
    left_s = status["locks"]["lifetime_s"] - lock["age_s"]
    when = f"expires in {format_duration(left_s)}" if left_s >= 0 else "has expired"
    return f"the lock {when}; an expired lock is taken over by the next Proxmox tool that needs it"


def _removal_command(lock: LockReport, status: NodeReport) -> str:
    return shlex.join(["rmdir", f"{status['mountpoint']}/{lock['path']}"])
