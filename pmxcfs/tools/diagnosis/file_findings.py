"""Diagnoses the files of /etc/pve: limits, unmerged changes, and copies that were set aside."""

import shlex
from collections.abc import Iterator

from pmxcfs.admin.node_report import NodeReport
from pmxcfs.advice import Advice, Unclassified
from pmxcfs.tools.output import format_period, percent, plural
from pmxcfs.tools.status.cluster_view import lists_other_cluster, quote_argument

NEAR_LIMIT_PERCENT = 80


def file_concerns(status: NodeReport) -> Iterator[Advice]:
    """Report a tree that is nearly full, or lacks changes."""
    yield from _check_capacity(status)
    yield from _check_new_database(status)
    yield from _check_unmerged_trees(status)


def file_notices(status: NodeReport) -> Iterator[Advice]:
    """Report files that the operator should review."""
    yield from _check_stray_guests(status)
    yield from _check_set_aside(status)
    yield from _check_large_files(status)
    yield from _check_copies(status)


def _check_capacity(status: NodeReport) -> Iterator[Advice]:
    """Report if /etc/pve is near a capacity limit."""
    tree = status["tree"]
    for of, used, limit in (
        ("files and directories", tree["entries"], tree["entries_max"]),
        ("total file size", tree["bytes"], tree["bytes_max"]),
    ):
        if percent(used, limit) >= NEAR_LIMIT_PERCENT:
            sentence = f"/etc/pve has reached {percent(used, limit)} % of its limit on {of}"
            yield Unclassified(
                "near-limit", sentence, (), ("du -a /etc/pve | sort -n | tail -n 20",)
            )


def _check_new_database(status: NodeReport) -> Iterator[Advice]:
    """Report that a standalone node has lost its database, and started with an empty config.db.

    This is only reported if there is a backup to restore: a ``config.db.lost-DATE`` file next to
    config.db.
    """
    kept, path = status["kept_trees"], status["database"]["path"]
    is_new = status["database"]["was_new_beside_kept_trees"]
    if kept and is_new and status["mode"] == "standalone":
        yield Unclassified(
            "new-database",
            "pmxcfs started with a new database, but a saved copy of the earlier /etc/pve exists "
            "in the database's directory",
            (
                "restoring the saved copy brings back the earlier files; the new database and its "
                "changes are kept as a backup",
            ),
            (
                "systemctl stop pve-cluster",
                f"pmxcfs-db restore {kept[-1]} {path}",
                "systemctl start pve-cluster",
            ),
        )


def _check_unmerged_trees(status: NodeReport) -> Iterator[Advice]:
    """Report each node whose changes were overwritten when it rejoined the cluster.

    This happens after a split brain. The node has saved its own version of the files, and is
    reported until ``pmxcfs-ctl merge`` has recovered the changes.
    """
    for name in status.get("unmerged_elsewhere", ()):
        yield Unclassified(
            "unmerged-elsewhere",
            f"{name} has changes that the cluster does not have: run pmxcfs-ctl merge there",
            (
                "a synchronisation replaced that node's files with the cluster's; the node has "
                "saved a copy of its previous files",
            ),
            (f"ssh -t {quote_argument(name)} pmxcfs-ctl merge",),
        )
    trees = [tree for tree in status.get("lost_trees", ()) if not tree["is_merged"]]
    if trees and status["mode"] == "cluster":
        began_s = [tree["began_s"] for tree in trees if tree["began_s"] is not None]
        first_s = min(began_s) if len(began_s) == len(trees) else None
        when = format_period(first_s, max(tree["ended_s"] for tree in trees))
        yield Unclassified(
            "unmerged",
            f"{status['node']} has changes that the cluster does not have (made {when}): run "
            "pmxcfs-ctl merge",
            (
                "other nodes made more changes in the same period, so their version of /etc/pve "
                "replaced this node's",
            ),
            ("pmxcfs-ctl merge",),
        )


def _check_set_aside(status: NodeReport) -> Iterator[Advice]:
    """Report the files that the daemon moved aside at startup, for the operator to review.

    There are two kinds: redo logs of config.db that could not be replayed after a crash, and files
    that were written into the /etc/pve directory while it was not mounted.
    """
    if journals := status.get("left_out_journals"):
        yield Unclassified(
            "left-out-journal",
            "the changes in a journal were not replayed, because it does not match the database: "
            "that was changed after a crash, or a backup has copied the two at different times",
            tuple(journals),
            ("pmxcfs-db files   # lists the changed paths",),
        )
    if directories := status.get("found_below_mount"):
        yield Unclassified(
            "found-below-mount",
            "files were written while nothing was mounted on /etc/pve, and were moved aside: copy "
            "back those that you need",
            tuple(directories),
            ("pmxcfs-db files   # lists which of these files are missing from /etc/pve",),
        )


def _check_stray_guests(status: NodeReport) -> Iterator[Advice]:
    """Report guests that are still assigned to a host that was renamed or removed."""
    nodes = [status["node"], *(member["name"] for member in status["members"])]
    if status["mode"] == "cluster" and (len(nodes) == 1 or lists_other_cluster(status)):
        return  # the cluster's node list is unknown
    conf = status.get("corosync_conf", {})
    is_member = status["host_has_corosync_conf"] and not conf.get("is_sample")
    if status["mode"] != "cluster" and (is_member or conf.get("peers")):
        return  # a member in local mode, or without its corosync.conf, does not see the others
    for name, count in status.get("guests", {}).items():
        if name not in nodes:
            place, ours = (shlex.quote(f"/etc/pve/nodes/{node}") for node in (name, status["node"]))
            yield Unclassified(
                "stray-guests",
                f"/etc/pve has {plural(count, 'guest')} assigned to {name}, which is not a node "
                "of this cluster",
                (
                    "when a host is renamed or removed, its guest configurations stay under its "
                    "old name",
                    "if that host was removed by mistake: pmxcfs-ctl undo /etc/pve/corosync.conf",
                ),
                (
                    f"ls {place}/*/*.conf",
                    f"mkdir -p {ours}/qemu-server && mv {place}/qemu-server/*.conf "
                    f"{ours}/qemu-server   # only if that was this host's name, or that host is "
                    "switched off for good; do the same for lxc",
                ),
            )


def _check_large_files(status: NodeReport) -> Iterator[Advice]:
    if large := status.get("large_files"):
        name = max(large, key=large.__getitem__)
        others = f", and {len(large) - 1} more are close to it" if len(large) > 1 else ""
        yield Unclassified(
            "large-file",
            f"{name} has reached {large[name]} % of the size limit of a file{others}",
            ('beyond 1 MiB, a save fails with "File too large"',),
            ("find /etc/pve -size +900k -ls",),
        )


def _check_copies(status: NodeReport) -> Iterator[Advice]:
    needed = {status["database"].get("rescued")}
    needed |= {tree["path"] for tree in status.get("lost_trees", ())}
    kept = [str(path) for path in status["kept_trees"] if path not in needed]
    if kept:
        yield Unclassified(
            "kept-trees",
            f"the database's directory has {plural(len(kept), 'older version')} of /etc/pve; "
            "remove those that you no longer need",
            tuple(kept),
            (f"pmxcfs-db diff {kept[-1]} {status['database']['path']}", "pmxcfs-db files"),
        )
    if status["unshared_since"] is not None and (
        status["mode"] == "cluster" or status["forced_local"]
    ):
        sentence = (
            f"changes to /etc/pve since version {status['unshared_since']} may not have been "
            "replicated to any other node"
        )
        yield Unclassified("unshared", sentence)
