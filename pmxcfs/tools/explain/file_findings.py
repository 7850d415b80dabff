"""Diagnoses the files of /etc/pve: limits, locks, unmerged changes, and copies beside them."""

import shlex
from collections.abc import Iterator
from pathlib import Path

from pmxcfs.core.advice import Advice, Condition, Recipe
from pmxcfs.core.control.node_report import LockReport, NodeReport
from pmxcfs.core.terminal.output import (
    format_bytes,
    format_duration,
    format_period,
    percent,
    plural,
)
from pmxcfs.core.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.tools.explain.facts import Facts

NEAR_LIMIT_PERCENT = 80
OLD_LOCK_AGE_S = 10
"""The age at which a lock is reported. Proxmox's tools time out after waiting this long."""


def fullness(status: NodeReport) -> str:
    """Return which saves fail because /etc/pve is at a limit; empty if none does."""
    tree = status["tree"]
    if not tree["entries_max"]:  # the mount has not answered
        return ""
    room_bytes = max(0, tree["bytes_max"] - tree["bytes"])
    if tree["entries"] >= tree["entries_max"] or not room_bytes:
        return "writes fail until you remove some files"
    is_tight = room_bytes < FILE_SIZE_BYTES_MAX
    return f"writes of more than {format_bytes(room_bytes)} fail" if is_tight else ""


def near_limit(facts: Facts) -> Iterator[Advice]:
    """Report if /etc/pve is near a capacity limit."""
    tree = facts.status["tree"]
    for of, used, limit in (
        ("files and directories", tree["entries"], tree["entries_max"]),
        ("total file size", tree["bytes"], tree["bytes_max"]),
    ):
        if percent(used, limit) >= NEAR_LIMIT_PERCENT:
            sentence = f"/etc/pve has reached {percent(used, limit)} % of its limit on {of}"
            sentence += f": {effect}" if (effect := fullness(facts.status)) else ""
            yield Advice("near-limit", sentence, (), ("du -a /etc/pve | sort -n | tail -n 20",))


def large_files(facts: Facts) -> Iterator[Advice]:
    """Report files that are near the size limit."""
    if large := facts.status.get("large_files"):
        name = max(large, key=large.__getitem__)
        others = f", and {len(large) - 1} more are close to it" if len(large) > 1 else ""
        yield Advice(
            "large-file",
            f"{name} has reached {large[name]} % of the maximum file size{others}",
            ('a write beyond 1 MiB fails with "File too large"',),
            ("find /etc/pve -size +900k -ls",),
        )


def new_database(facts: Facts) -> Iterator[Advice]:
    """Report that a standalone node has started with an empty database, beside a kept tree."""
    kept = facts.status["kept_trees"]
    if kept and facts.status["database"]["was_new_beside_kept_trees"] and not facts.is_clustered:
        yield Advice(
            "new-database",
            "pmxcfs started with a new database, but the earlier /etc/pve exists as a kept tree "
            "in the database's directory",
            (f"the tree to restore is {kept[-1]}",),
        ).leading_to(Recipe.RESTORE_DATABASE, seen=facts.seen)


def unmerged(facts: Facts) -> Iterator[Advice]:
    """Report each node whose files were replaced in a synchronisation, until they are merged."""
    status = facts.status
    trees = [tree for tree in status.get("lost_trees", ()) if not tree["is_merged"]]
    if trees and facts.is_clustered:
        began_s = [tree["began_s"] for tree in trees if tree["began_s"] is not None]
        first_s = min(began_s) if len(began_s) == len(trees) else None
        when = format_period(first_s, max(tree["ended_s"] for tree in trees))
        yield Advice(
            "unmerged",
            f"{status['node']} has changes that the cluster does not have (made {when}): run "
            "pmxcfs-ctl merge",
            (
                "another node's /etc/pve replaced this node's. This happens after a split brain, "
                "or after a restore or direct edit of that node's database",
                "merge shows the differences, and asks for confirmation before it changes anything",
            ),
            fix="pmxcfs-ctl merge",
        )
    for name in status.get("unmerged_elsewhere", ()):
        yield Advice(
            "unmerged-elsewhere",
            f"{name} has changes that the cluster does not have: run pmxcfs-ctl merge there",
            (
                "a synchronisation replaced that node's files, and the node has kept a copy of "
                "the previous ones",
            ),
            facts.on([name], "pmxcfs-ctl explain"),
        )


def left_out_journals(facts: Facts) -> Iterator[Advice]:
    """Report logs whose changes were not replayed into the database."""
    journals = facts.status.get("left_out_journals")
    if not journals:
        return
    damaged = facts.damaged_logs
    if damaged is not None and not damaged:
        cause = "the database was replaced or changed by another program"
    elif damaged is not None and len(damaged) == len(journals):
        cause = "their log is damaged or truncated"
    else:
        cause = "their log is damaged, or the database was replaced or changed by another program"
    sentence = f"changes from before a crash may be missing from /etc/pve, because {cause}"
    unreadable = [path for path, count in (damaged or {}).items() if not count]
    hints = (
        *(f"no change is readable in {path}: check your last changes" for path in unreadable),
        "in a cluster, the other nodes usually have these changes: copy back only what is missing",
        "this is reported until you remove the files with pmxcfs-db files --remove NAME",
    )
    fix = " && ".join(
        shlex.join(["pmxcfs-db", "extract", path, f"/root/{Path(path).name}"])
        for path in reversed(journals)
        if path not in unreadable
    )
    yield Advice("left-out-journal", sentence, (*journals, *hints), ("pmxcfs-db files",), fix)


def set_aside(facts: Facts) -> Iterator[Advice]:
    """Report the files that the daemon has kept beside its database, for the operator to review."""
    status = facts.status
    checks = ("pmxcfs-db files",)
    if directories := status.get("found_below_mount"):
        sentence = (
            "files were written while nothing was mounted on /etc/pve, and were moved aside: copy "
            "back those that you need"
        )
        yield Advice("found-below-mount", sentence, tuple(directories), checks)
    needed = {tree["path"] for tree in status.get("lost_trees", ())}
    rescued = status["database"].get("rescued")
    if kept := [path for path in status["kept_trees"] if path not in (*needed, rescued)]:
        sentence = (
            f"the database's directory has {plural(len(kept), 'older version')} of /etc/pve; "
            "remove those that you no longer need"
        )
        diff = shlex.join(["pmxcfs-db", "diff", kept[-1], status["database"]["path"]])
        yield Advice("kept-trees", sentence, tuple(kept), (diff, *checks))
    if status["unshared_since"] is not None and (facts.is_clustered or status["forced_local"]):
        sentence = (
            "no other node has confirmed the changes to /etc/pve since version "
            f"{status['unshared_since']}"
        )
        hint = "this is normal for changes made in the last seconds before a node loses contact"
        yield Advice("unshared", sentence, (hint,))


def stray_guests(facts: Facts) -> Iterator[Advice]:
    """Report guests that are still assigned to a host that was renamed or removed."""
    status, conf = facts.status, facts.conf
    nodes = [status["node"], *(member["name"] for member in status["members"])]
    is_member = status["host_has_corosync_conf"] and not conf.get("is_sample")
    if facts.is_clustered and (len(nodes) == 1 or conf.get("other_cluster") is not None):
        return  # the cluster's node list is unknown
    if not facts.is_clustered and (is_member or conf.get("peers")):
        return  # a member in local mode, or without its corosync.conf, does not see the others
    for name, count in status.get("guests", {}).items():
        if name not in nodes:
            yield Advice(
                "stray-guests",
                f"/etc/pve has {plural(count, 'guest')} assigned to {name}, which is not a node "
                "of this cluster",
                (
                    "if that host is still running, do not move its guests. If that was this "
                    f"host's previous name, see {Recipe.RENAME_HOST}. If that host is permanently "
                    f"powered off, see {Recipe.MOVE_GUESTS}",
                ),
                (f"ls {shlex.quote(f'/etc/pve/nodes/{name}')}/*/*.conf",),
            )


def holder_of(lock: LockReport) -> str:
    """Return who holds a lock: the node, and the program if it is known."""
    if lock["holder"] is None and lock["node_id"] is None:
        return "an unknown node"
    node = lock["holder"] or f"node {lock['node_id']}"
    process = lock.get("process")
    if process is None:
        return node
    program = f"{process['program'] or 'a program'}, pid {process['pid']}"
    return f"{node} ({program}{'' if process['is_running'] else ', which is dead'})"


def dead_lock_holders(facts: Facts) -> Iterator[Advice]:
    """Report unexpired locks whose holder has died."""
    for lock, left_s in _locks(facts):
        if (process := lock.get("process")) and not process["is_running"] and left_s >= 0:
            yield _lock_advice("lock-holder-dead", lock, left_s)


def old_locks(facts: Facts) -> Iterator[Advice]:
    """Report expired locks whose holder has died, and old ones whose holder is unknown."""
    for lock, left_s in _locks(facts):
        process = lock.get("process")
        if process and not process["is_running"] and left_s < 0:
            yield _lock_advice("lock-holder-dead", lock, left_s)
        elif process is None and lock["age_s"] >= OLD_LOCK_AGE_S:
            yield _lock_advice("lock-old", lock, left_s)


def _locks(facts: Facts) -> Iterator[tuple[LockReport, int]]:
    """Yield the locks with their remaining seconds, except HA's, which must expire."""
    locks = facts.status["locks"]
    for lock in locks["held"]:
        if not lock["path"].startswith("priv/lock/ha_"):
            yield lock, locks["lifetime_s"] - lock["age_s"]


def _lock_advice(code: str, lock: LockReport, left_s: int) -> Advice:
    # No rmdir is printed: by the time it is pasted, another program may hold the lock.
    process = lock.get("process")
    is_dead = process is not None and not process["is_running"]
    when = f"expires in {format_duration(left_s)}" if left_s >= 0 else "has expired"
    return Advice(
        code,
        f"the lock {lock['path']} is held by {holder_of(lock)}, and was last refreshed "
        f"{format_duration(lock['age_s'])} ago",
        (f"it {when}; an expired lock is taken over by the next Proxmox tool that needs it",),
    ).leading_to(Recipe.FREE_LOCK, seen={Condition.HOLDER_IS_DEAD: is_dead})
