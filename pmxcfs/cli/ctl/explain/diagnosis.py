"""Diagnoses why a node is read-only, what else needs attention, and which commands fix it.

The input is the daemon's status report (``status --json``) and corosync's state. Each finding is
an ``Advice``: a description for the operator, with the commands to run next.
"""

import shlex
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from pmxcfs.admin.node_report import DatabaseReport, NodeReport, NodeView, WaitReport
from pmxcfs.advice import Advice
from pmxcfs.cli.ctl.client import LOGS, CorosyncState
from pmxcfs.cli.ctl.cluster_view import (
    format_since,
    is_in_tree_group,
    node_label,
    problem_of,
    quote_argument,
    ssh_command,
    vote_counts,
)
from pmxcfs.cli.ctl.explain.corosync_findings import (
    corosync_causes,
    corosync_concerns,
    corosync_conf_notices,
)
from pmxcfs.cli.ctl.explain.disk_findings import DISK_COMMANDS, disk_concerns, is_silent
from pmxcfs.cli.ctl.explain.host_findings import (
    address_concerns,
    ha_concerns,
    ha_notices,
    override_concerns,
)
from pmxcfs.cli.ctl.explain.lock_findings import lock_concerns, lock_notices
from pmxcfs.cli.ctl.explain.network import Network
from pmxcfs.cli.ctl.explain.network_findings import (
    network_concerns,
    network_faults,
    network_notices,
)
from pmxcfs.cli.ctl.explain.proxmox_advice import with_ha, with_pvecm
from pmxcfs.cli.ctl.explain.proxmox_findings import proxmox_concerns, proxmox_notices
from pmxcfs.cli.output import (
    format_bytes,
    format_duration,
    format_period,
    join_words,
    percent,
    plural,
)

NEAR_LIMIT_PERCENT = 80
FREE_BYTES_MIN = 64 * 1024 * 1024
SHARED_MEMORY_BYTES_MIN = 4 * 1024 * 1024
"""The free space that /dev/shm needs. Each IPC client takes about three buffers of 1 MiB."""

WAIT_S_NORMAL = 2.0
"""A synchronisation step or a write is reported as slow if it takes this long."""

METRICS_AGE_S_NORMAL = 45
"""Metrics older than this are reported as stale. pvestatd sends new ones every 10 s."""

CLOCK_SKEW_S_MAX = 60
"""The tolerated clock skew. Messages can be late by seconds, and locks expire after 120 s."""

_NETWORK_SYMPTOMS = (
    *("no-quorum", "corosync-starts", "corosync-stalled", "newcomer"),
    *("looking-around", "not-synced", "joining", "leaving"),
)
"""The causes of a read-only node that a fault of the network explains."""

_STRAY_FILES = (
    "files written to the unmounted directory are not replicated: pmxcfs moves them aside at its "
    "next start. To list them afterwards, run pmxcfs-db files"
)


@dataclass(frozen=True, slots=True)
class Findings:
    """All findings about a node.

    Attributes:
        causes: why writes are refused or blocked; empty if the node is writable.
        concerns: problems that need attention, but do not make the node read-only.
        notices: information that does not indicate a fault.
    """

    causes: tuple[Advice, ...]
    concerns: tuple[Advice, ...]
    notices: tuple[Advice, ...]

    @property
    def is_healthy(self) -> bool:
        """Whether nothing needs attention."""
        return not self.causes and not self.concerns


def findings(status: NodeView, corosync: CorosyncState, network: Network | None = None) -> Findings:
    """Diagnose a node. ``causes`` in the result is empty if and only if the node is writable."""
    of_quorum = [*_check_startup_wait(status, corosync)] or corosync_causes(status, corosync)
    causes = [*_check_mount(status), *of_quorum]
    causes += [*_check_sync(status, is_cut_off=bool(causes)), *_check_database(status)]
    causes += _check_queue(status)
    network = network or Network()
    # Root causes come before their consequences.
    roots = [*override_concerns(status, corosync), *network_faults(status, network)]
    warnings = [*network_concerns(status, network)]
    if is_writable(status, corosync):
        causes, concerns = [], [*roots, *warnings, *causes]
    elif causes and causes[0].code in _NETWORK_SYMPTOMS:
        if causes[0].code in ("no-quorum", "corosync-stalled"):
            roots += [each for each in warnings if each.code != "link-down"]
        causes, concerns = [*roots, *causes], [each for each in warnings if each not in roots]
    else:
        sentence = "writes were refused a moment ago, but the cause has cleared"
        causes = causes or [Advice("unknown", sentence, (), ("pmxcfs-ctl status", LOGS))]
        concerns = [*roots, *warnings]
    concerns += [*_concerns(status, corosync), *address_concerns(status), *ha_concerns(status)]
    reported = {each.code for each in (*causes, *concerns)} & {
        "local",
        "unstable",
        "retransmissions",
    }
    notices = [*ha_notices(status), *network_notices(status, network), *_notices(status)]

    def for_this_host(advice: Iterable[Advice]) -> tuple[Advice, ...]:
        safe = (with_ha(each, status) for each in advice)
        return tuple(map(with_pvecm, safe) if status.get("is_proxmox") else safe)

    notices = [each for each in notices if each.code not in reported]
    return Findings(*map(for_this_host, (causes, concerns, notices)))


def is_writable(status: NodeView, corosync: CorosyncState) -> bool:
    """Whether the daemon reports itself as writable, and its mount and corosync work too."""
    lacks_corosync = status["mode"] == "cluster" and corosync.state in ("dead", "hangs")
    return status["writable"] and status["mounted"] and not lacks_corosync


def _wait_sentence(wait: WaitReport) -> str:
    """Return a sentence that says which nodes this node is waiting for, for how long, and why."""
    whom = join_words([str(each) for each in wait["waits_for"]])
    return f"waiting for {whom} for {format_duration(wait['waited_s'])}: {wait['what']}"


def _commands_for(wait: WaitReport | None, status: NodeReport) -> tuple[str, ...]:
    """Return commands to inspect and restart the nodes that an operation is waiting for.

    ``wait`` is the blocked operation's entry in the status report. The command that shows this
    node's log is always included, even if ``wait`` is None.
    """
    awaited = [] if wait is None else [str(each) for each in wait["waits_for"]]
    slow = [
        member
        for member in status["members"]
        if any(each.startswith(f"{member['name']} ") for each in awaited)
    ]
    restarts = [ssh_command(each, "systemctl restart pve-cluster   # if it hangs") for each in slow]
    return (*(ssh_command(each, "pmxcfs-ctl status") for each in slow), *restarts, LOGS)


# Causes: why writes are refused or blocked.


def _check_mount(status: NodeView) -> Iterator[Advice]:
    if status["mounted"]:
        return
    place = status["mountpoint"]
    if status.get("mount_is_hidden"):
        yield Advice(
            "mount-hidden",
            f"the mount on {place} is only visible to pmxcfs, which runs in a private mount "
            "namespace",
            (
                "settings like PrivateTmp=, ProtectHome= and ProtectSystem= in the systemd unit "
                "create a private mount namespace",
                _STRAY_FILES,
            ),
            (
                "systemctl cat pve-cluster",
                "systemctl edit pve-cluster",
                "systemctl restart pve-cluster",
            ),
        )
        return
    yield Advice(
        "not-mounted",
        f"nothing is mounted on {place}: it was unmounted while pmxcfs was running",
        (_STRAY_FILES,),
        ("systemctl restart pve-cluster",),
    )


def _check_startup_wait(status: NodeReport, corosync: CorosyncState) -> Iterator[Advice]:
    """Report that this node is read-only while it waits to synchronise with the other nodes.

    The daemon waits like this for up to 10 s after it has started or regained quorum.
    """
    wait = next((each for each in status["waits"] if each["who"] == "arrival"), None)
    if wait is None or status.get("newcomer") or corosync.state in ("dead", "hangs"):
        return
    whom = join_words([str(each) for each in wait["waits_for"]])
    yield Advice(
        "looking-around",
        "this node has just started pmxcfs or regained quorum, and is waiting for pmxcfs on "
        f"{whom}",
        (
            _wait_sentence(wait),
            "this node becomes writable as soon as it is in sync with the other nodes; it stops "
            "waiting for them after 10 s",
        ),
        _commands_for(wait, status),
    )


def _check_sync(status: NodeReport, *, is_cut_off: bool) -> Iterator[Advice]:
    if status["mode"] != "cluster":
        return
    mode, database = status["sync"]["mode"], status["database"]["state"]
    wait = next((each for each in status["waits"] if each["who"] == "tree"), None)
    waited = () if wait is None else (_wait_sentence(wait),)
    if mode == "synced":
        if not is_cut_off:
            yield from _check_delivery(status, wait)
    elif mode in ("start-sync", "update"):
        sentence = (
            "the nodes are synchronising their files: writes block, and fail with EBUSY after 10 s"
        )
        yield Advice("not-synced", sentence, waited, _commands_for(wait, status))
    elif mode == "start" and not is_cut_off:
        sentence = "pmxcfs has not joined corosync's process group yet: writes block until it has"
        yield Advice("joining", sentence, waited, ("corosync-cpgtool", LOGS))
    elif mode == "leave" and database == "writable":
        sentence = (
            "pmxcfs is leaving corosync's process group, and will rejoin automatically to "
            "resynchronise its files"
        )
        yield Advice("leaving", sentence, waited, (LOGS,))
    elif mode == "version-error":
        yield Advice(
            "version",
            "another node uses a newer protocol version: upgrade pmxcfs on this node to rejoin",
            (),
            (LOGS, "apt update && apt full-upgrade", "systemctl restart pve-cluster"),
        )
    elif mode == "error" and database != "failed":
        sentence = (
            "this node could not copy /etc/pve from the other nodes, and cannot rejoin until "
            "pmxcfs is restarted"
        )
        yield Advice("out", sentence, (), (LOGS, "systemctl restart pve-cluster"))


def _check_delivery(status: NodeReport, write: WaitReport | None) -> Iterator[Advice]:
    """Report that corosync delivers messages late, or not at all.

    ``write`` gives the cause and duration of a blocked write to /etc/pve; None if there is none.
    """
    commands = ("corosync-cfgtool -s", "journalctl -u corosync -n 50")
    if query := next((each for each in status["waits"] if each["who"] == "query"), None):
        yield Advice(
            "corosync-stalled",
            f"corosync has delivered nothing for {format_duration(query['waited_s'])}: writes "
            "block",
            (
                "either a node has just failed and corosync is forming a new membership, or the "
                "network is losing packets",
            ),
            commands,
        )
    elif write is not None and write["waited_s"] >= WAIT_S_NORMAL:
        yield Advice("slow", "writes are slow", (_wait_sentence(write),), commands)


def _check_database(status: NodeReport) -> Iterator[Advice]:
    database = status["database"]
    if database["state"] == "writable":
        return
    # Strip the generic commands from the end of the error; the advice below has specific ones.
    path, reason = database["path"], (database["reason"] or "").partition(". List all problems")[0]
    began = format_since(database["since_s"], status)
    space = (f"df -h {path}", f"fuser -v {path}")
    details = tuple(filter(None, [reason, _free_sentence(database)]))
    least = format_bytes(database["free_bytes_needed"])
    if database["state"] == "failed":
        yield _failed_database_advice(status, began, details)
    elif is_silent(database):
        yield Advice(
            "disk-silent",
            f"the disk has not responded for {format_duration(database['silent_s'])}: writes fail "
            "with EIO until it does",
            ("it is stalled, or its file system is frozen; no restart needed",),
            DISK_COMMANDS,
        )
    elif database["state"] == "waiting":
        sentence = f"writes have been blocked on the disk {began}; after 30 s they fail with EIO"
        yield Advice("database-waits", sentence, (*details, _remedy_sentence(database)), space)
    else:
        retries = (
            f"pmxcfs retries every second; if the disk was full, it needs {least} of free space "
            "to resume"
        )
        yield Advice(
            "database-refuses",
            f"the database has not been writable {began}: writes fail with EIO until it recovers",
            (*details, f"{retries}; no restart needed"),
            space,
        )


def _failed_database_advice(status: NodeReport, began: str, details: tuple[str, ...]) -> Advice:
    """Return advice for an unusable config.db: how to restart the daemon without losing data.

    A plain restart is not safe, as the latest changes may exist only in the daemon's memory.
    ``began`` is a phrase that says for how long the database has been unusable.
    """
    database = status["database"]
    path, rescued = database["path"], database.get("rescued")
    saving, replacing = [], []
    others = [each for each in status["members"] if each["in_ring"] and not each["is_this_node"]]
    if others:
        absent = [str(each["name"]) for each in status["members"] if not each["in_ring"]]
        kept = "when started without a database, this node copies all files from the other nodes"
        if absent:
            kept += (
                f"; start {join_words(absent)} first, because an offline node may have changes "
                "that the running nodes lack"
            )
        writable = ssh_command(others[0], "pmxcfs-ctl status | grep 'state  *writable'")
        aside = f"mkdir -p /root/damaged && mv --backup=numbered {path}* /root/damaged/"
        replacing = [f"{writable} && {aside}"]
    elif rescued is None:
        kept = (
            "the contents of /etc/pve are in memory only: copy them before you restart pmxcfs, or "
            "they may be lost"
        )
        saving = ["cp -r /etc/pve /root/pve-before-restart"]
        replacing = [
            f"pmxcfs-db check {path}",
            "pmxcfs-db import /root/pve-before-restart /root/pve-before-restart.db",
            f"pmxcfs-db restore /root/pve-before-restart.db {path}   # if the check finds damage",
        ]
    else:
        kept = f"the contents of /etc/pve were saved from memory to {rescued}"
        replacing = [
            f"pmxcfs-db check {path}",
            f"pmxcfs-db restore {rescued} {path}   # if the check finds damage",
        ]
    return Advice(
        "database-failed",
        f"the database has been unusable {began}: this node is read-only until pmxcfs is restarted",
        (*details, kept),
        (
            *("dmesg | tail -n 30", *saving, "systemctl stop pve-cluster"),
            *(*replacing, "systemctl start pve-cluster"),
        ),
    )


def _free_sentence(database: DatabaseReport) -> str:
    free = database["free_bytes"]
    if not database["answers"]:
        return "the database's disk does not respond"
    return "" if free is None else f"{format_bytes(free)} free on that disk"


def _remedy_sentence(database: DatabaseReport) -> str:
    least = format_bytes(database["free_bytes_needed"])
    return f"free {least} if the disk is full, or stop the program that is locking the database"


def _check_queue(status: NodeReport) -> Iterator[Advice]:
    queue = status["queue"]
    if queue["callers"] >= queue["callers_max"]:
        sentence = f"{queue['callers']} writes are queued: further writes fail with EBUSY"
        yield Advice("busy", sentence, (), (LOGS,))


# Concerns: problems of a node that is still writable.


def _concerns(status: NodeView, corosync: CorosyncState) -> Iterator[Advice]:
    yield from corosync_concerns(status, corosync)
    yield from _check_members(status, corosync)
    yield from _check_clocks(status)
    yield from disk_concerns(status["database"])
    yield from _check_capacity(status)
    yield from _check_status_group(status)
    yield from _check_fsync(status)
    yield from _check_name(status)
    yield from _check_new_database(status)
    yield from _check_unmerged_trees(status)
    yield from _check_ipc(status)
    yield from proxmox_concerns(status)
    yield from lock_concerns(status)


def _check_members(status: NodeReport, corosync: CorosyncState) -> Iterator[Advice]:
    if not status["quorum"]["quorate"] or not is_in_tree_group(status):
        return  # already reported as a cause
    missing = [member for member in status["members"] if problem_of(member, status)]
    if not missing:
        return
    details = [f"{node_label(each)}: {problem_of(each, status)}" for each in missing]
    present, needed, _ = vote_counts(status, corosync)
    if present - 1 < needed:
        details.append("if one more vote is lost, the cluster becomes read-only")
    yield Advice(
        "members-missing",
        "some nodes do not take part in replication: "
        f"{join_words([str(member['name']) for member in missing])}",
        tuple(details),
        tuple(ssh_command(member, "pmxcfs-ctl status") for member in missing),
    )


def _check_clocks(status: NodeReport) -> Iterator[Advice]:
    """Report clock skew between nodes, naming the node whose clock is the outlier."""
    ahead_s = {
        member["name"]: member.get("clock_ahead_s") or 0
        for member in status["members"]
        if member["is_this_node"] or member.get("clock_ahead_s") is not None
    }

    def disagreements(name: str) -> int:
        return sum(abs(other - ahead_s[name]) > CLOCK_SKEW_S_MAX for other in ahead_s.values())

    worst = max(map(disagreements, ahead_s), default=0)
    if not worst:
        return
    wrong = [name for name in ahead_s if disagreements(name) == worst]
    right = [name for name in ahead_s if disagreements(name) < worst]
    if not right:  # two nodes, or no two that agree
        apart_s = max(ahead_s.values()) - min(ahead_s.values())
        sentence = f"the clocks of {join_words(wrong)} differ by {format_duration(apart_s)}"
    else:
        by_s = {name: ahead_s[name] - ahead_s[right[0]] for name in wrong}
        sentence = "; ".join(
            f"the clock of {name} is {format_duration(abs(s))} {'ahead' if s > 0 else 'behind'}"
            for name, s in by_s.items()
        )
    yield Advice(
        "clock",
        sentence,
        ("locks, login tickets, certificates and the cluster log need synchronised clocks",),
        tuple(f"ssh {quote_argument(name)} timedatectl" for name in wrong),
    )


def _check_capacity(status: NodeReport) -> Iterator[Advice]:
    """Report if /etc/pve is near a capacity limit, or the database's disk is full or slow."""
    tree, database = status["tree"], status["database"]
    for of, used, limit in (
        ("files and directories", tree["entries"], tree["entries_max"]),
        ("total file size", tree["bytes"], tree["bytes_max"]),
    ):
        if percent(used, limit) >= NEAR_LIMIT_PERCENT:
            sentence = f"/etc/pve has reached {percent(used, limit)} % of its limit on {of}"
            yield Advice("near-limit", sentence, (), ("du -a /etc/pve | sort -n | tail -n 20",))
    if database["state"] != "writable":
        return
    if behind := database.get("behind_because"):
        yield Advice(
            "database-behind",
            "the database cannot be written: small writes to /etc/pve still succeed until the "
            "journal is full",
            (
                *filter(None, (behind, _free_sentence(database))),
                "nothing is lost. pmxcfs retries every second, and needs no restart",
                _remedy_sentence(database),
            ),
            (f"df -h {database['path']}", f"fuser -v {database['path']}"),
        )
    elif not database["answers"]:
        sentence = "the disk is slow: it did not report the size of the database within 1 s"
        yield Advice("disk-slow", sentence, (), ("dmesg | tail -n 30",))
    elif database["free_bytes"] is not None and database["free_bytes"] < FREE_BYTES_MIN:
        sentence = (
            f"the database's disk is nearly full: {format_bytes(database['free_bytes'])} left"
        )
        yield Advice("disk-nearly-full", sentence, (), (f"df -h {database['path']}",))


def _check_status_group(status: NodeReport) -> Iterator[Advice]:
    waits = [each for each in status["waits"] if each["who"] == "status"]
    if status["sync"]["mode"] == "synced" and waits and waits[0]["waited_s"] >= WAIT_S_NORMAL:
        sentence = "metrics, addresses and log entries of other nodes are missing"
        yield Advice("status-group", sentence, (_wait_sentence(waits[0]),), (LOGS,))


def _check_fsync(status: NodeReport) -> Iterator[Advice]:
    wait = next((each for each in status["waits"] if each["who"] == "fsync"), None)
    if wait is not None and wait["waited_s"] >= WAIT_S_NORMAL:
        sentence = (
            f"{plural(wait['callers'], 'caller')} blocked in fsync, waiting for the nodes to "
            "write to disk"
        )
        yield Advice("fsync-waits", sentence, (_wait_sentence(wait),), _commands_for(wait, status))


def _lists_other_cluster(status: NodeReport) -> bool:
    """Whether the running corosync belongs to a different cluster than /etc/pve/corosync.conf."""
    return status.get("corosync_conf", {}).get("other_cluster") is not None


def _check_name(status: NodeReport) -> Iterator[Advice]:
    this = next((member for member in status["members"] if member["is_this_node"]), None)
    if this is not None and this["name"] != status["node"] and not _lists_other_cluster(status):
        yield Advice(
            "other-name",
            f"this host is called {status['node']}, but corosync.conf calls it {this['name']}: "
            "the two names must match",
            ("tools look for a node's files and address under its host name",),
            ("hostname", "grep -A 5 'node {' /etc/pve/corosync.conf"),
        )


def _check_new_database(status: NodeReport) -> Iterator[Advice]:
    """Report that a standalone node has lost its database, and started with an empty config.db.

    This is only reported if there is a backup to restore: a ``config.db.lost-DATE`` file next to
    config.db.
    """
    kept, path = status["kept_trees"], status["database"]["path"]
    is_new = status["database"]["was_new_beside_kept_trees"]
    if kept and is_new and status["mode"] == "standalone":
        yield Advice(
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
        yield Advice(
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
        yield Advice(
            "unmerged",
            f"{status['node']} has changes that the cluster does not have (made {when}): run "
            "pmxcfs-ctl merge",
            (
                "other nodes made more changes in the same period, so their version of /etc/pve "
                "replaced this node's",
            ),
            ("pmxcfs-ctl merge",),
        )


def _check_ipc(status: NodeView) -> Iterator[Advice]:
    """Report problems of the IPC service, which the web interface, pvestatd and others need."""
    trouble, free_bytes = status["ipc_trouble"], status["shared_memory_free_bytes"]
    if trouble is None and free_bytes is not None and free_bytes < SHARED_MEMORY_BYTES_MIN:
        trouble = f"/dev/shm has {format_bytes(free_bytes)} left"
    if trouble is not None:
        yield Advice(
            "ipc",
            f"management tools cannot connect: {trouble}",
            (),
            ("df -h /dev/shm", "ls -lS /dev/shm | head", "grep pve2 /proc/net/unix", LOGS),
        )


# Notices: information that does not indicate a fault.


def _notices(status: NodeReport) -> Iterator[Advice]:
    yield from corosync_conf_notices(status)
    yield from lock_notices(status)
    yield from _check_stale_metrics(status)
    yield from proxmox_notices(status)
    yield from _check_never_synced(status)
    yield from _check_stray_guests(status)
    yield from _check_set_aside(status)
    if large := status.get("large_files"):
        name = max(large, key=large.__getitem__)
        others = f", and {len(large) - 1} more are close to it" if len(large) > 1 else ""
        yield Advice(
            "large-file",
            f"{name} has reached {large[name]} % of the size limit of a file{others}",
            ('beyond 1 MiB, a save fails with "File too large"',),
            ("find /etc/pve -size +900k -ls",),
        )
    needed = {status["database"].get("rescued")}
    needed |= {tree["path"] for tree in status.get("lost_trees", ())}
    kept = [str(path) for path in status["kept_trees"] if path not in needed]
    if kept:
        yield Advice(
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
        yield Advice("unshared", sentence)
    conf = status.get("corosync_conf")
    if status["forced_local"] and (conf is None or conf["tree_config_version"] is not None):
        yield Advice(
            "local", "pmxcfs was started with --local: other nodes do not get this node's changes"
        )
    if status["restart_flag"]:
        yield Advice(
            "restart-flag",
            "the restart flag file exists, so Proxmox tools keep retrying their connection to "
            "pmxcfs instead of failing at once",
        )
    if status["debug"]:
        yield Advice("debug", "debug logging is on", (), ("pmxcfs-ctl debug off",))


def _check_never_synced(status: NodeReport) -> Iterator[Advice]:
    """Report the nodes with which this node's database has never been synchronised.

    Such nodes exist if config.db is new, was restored from a backup, or was last used by another
    daemon, such as the C pmxcfs. They may have changes that are missing on this node.
    """
    # The missing changes may even include writes that this node once acknowledged.
    names = [str(each["name"]) for each in status["members"] if not each.get("was_in_sync", True)]
    if names and status["mode"] == "cluster" and status["writable"]:
        yield Advice(
            "not-met",
            f"{join_words(names)} may have changes that this node lacks, because this node has "
            "not yet synchronised with every node",
            (
                "this node's database is new or restored, or was last used by a different daemon, "
                "such as the C pmxcfs",
            ),
        )


def _check_set_aside(status: NodeReport) -> Iterator[Advice]:
    """Report the files that the daemon moved aside at startup, for the operator to review.

    There are two kinds: redo logs of config.db that could not be replayed after a crash, and files
    that were written into the /etc/pve directory while it was not mounted.
    """
    if journals := status.get("left_out_journals"):
        yield Advice(
            "left-out-journal",
            "the changes in a journal were not replayed, because it does not match the database: "
            "that was changed after a crash, or a backup has copied the two at different times",
            tuple(journals),
            ("pmxcfs-db files   # lists the changed paths",),
        )
    if directories := status.get("found_below_mount"):
        yield Advice(
            "found-below-mount",
            "files were written while nothing was mounted on /etc/pve, and were moved aside: copy "
            "back those that you need",
            tuple(directories),
            ("pmxcfs-db files   # lists which of these files are missing from /etc/pve",),
        )


def _check_stray_guests(status: NodeReport) -> Iterator[Advice]:
    """Report guests that are still assigned to a host that was renamed or removed."""
    nodes = [status["node"], *(member["name"] for member in status["members"])]
    if status["mode"] == "cluster" and (len(nodes) == 1 or _lists_other_cluster(status)):
        return  # the cluster's node list is unknown
    conf = status.get("corosync_conf", {})
    is_member = status["host_has_corosync_conf"] and not conf.get("is_sample")
    if status["mode"] != "cluster" and (is_member or conf.get("peers")):
        return  # a member in local mode, or without its corosync.conf, does not see the others
    for name, count in status.get("guests", {}).items():
        if name not in nodes:
            place, ours = (shlex.quote(f"/etc/pve/nodes/{node}") for node in (name, status["node"]))
            yield Advice(
                "stray-guests",
                f"/etc/pve has {plural(count, 'guest')} assigned to {name}, which is not a node "
                "of this cluster",
                (
                    "when a host is renamed or removed, its guest configurations stay under its "
                    "old name",
                ),
                (
                    f"ls {place}/*/*.conf",
                    f"mkdir -p {ours}/qemu-server && mv {place}/qemu-server/*.conf "
                    f"{ours}/qemu-server   # if that was this host's name; do the same for lxc",
                ),
            )


def _check_stale_metrics(status: NodeReport) -> Iterator[Advice]:
    """Report nodes that have stopped sending RRD metrics, which may mean that their pmxcfs hangs.

    This check is a fallback for nodes that do not support status queries, such as those that run
    Proxmox's original C pmxcfs.
    """
    for member in status["members"]:
        age_s, is_asked = member["metrics_age_s"], member["answers"] is not None
        if not member["in_group"] or is_asked or age_s is None or age_s < METRICS_AGE_S_NORMAL:
            continue
        yield Advice(
            "silent",
            f"{member['name']} has sent no metrics for {format_duration(age_s)}: its pvestatd is "
            "not running, or its pmxcfs is hanging",
            ("that node runs the C daemon or another pmxcfs version, which cannot be queried",),
            (ssh_command(member, "systemctl status pvestatd pve-cluster"),),
        )
