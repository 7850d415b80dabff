"""Builds this node's status report, for ``pmxcfs-ctl status``, ``explain`` and the metrics.

Everything comes from memory: nothing here waits for the mount, other nodes, corosync or the disk.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import field

from pmxcfs import __version__
from pmxcfs.core.control.conf_state import HostConf, conf_state
from pmxcfs.core.control.node_report import (
    BackupReport,
    ClusterReport,
    CompatibilityReport,
    ConfReport,
    DatabaseReport,
    FlowControlReport,
    KeptTreeReport,
    LockReport,
    LocksReport,
    MemberReport,
    NodeReport,
    ProcessReport,
    RefusedConf,
    SyncReport,
    TreeReport,
    WaitReport,
)
from pmxcfs.core.ids import LOCAL_NODE_ID, NodeId, value
from pmxcfs.core.options import DATABASE_NAME
from pmxcfs.core.tree.limits import CONTENT_BYTES_MAX, ENTRIES_MAX, FILE_SIZE_BYTES_MAX
from pmxcfs.core.tree.locks import LOCK_LIFETIME_S
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.daemon.admin.announcements import announcements
from pmxcfs.daemon.admin.components import Components
from pmxcfs.daemon.admin.disk_troubles import DISK_KEY
from pmxcfs.daemon.admin.kept_trees import nodes_with_unmerged_trees
from pmxcfs.daemon.node.cluster_identity import awaited_names, tree_hosts
from pmxcfs.daemon.node.fsync import fsync_wait_of
from pmxcfs.daemon.node.status_driver import StatusDriver
from pmxcfs.daemon.process.logging import is_debug_on
from pmxcfs.daemon.replication.cluster_id import cluster_id_of
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.gate import CALLERS_MAX
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.replication.state_machine import WaitKind
from pmxcfs.daemon.replication.tree_group import DiskState
from pmxcfs.daemon.status.state import ClusterMembers, ClusterNode
from pmxcfs.daemon.virtual_files import sync_mode_name, tree_sync_name

FREE_BYTES_ADVISED = 9 * 1024 * 1024
"""The free space with which even the largest file can be saved."""

DATABASE_WAIT_S_NORMAL = 3
"""How long a healthy disk may take to store the changes whose callers have to wait for it."""

LARGE_FILE_BYTES = FILE_SIZE_BYTES_MAX * 9 // 10

_WAIT_DESCRIPTIONS = {
    WaitKind.OWN_MESSAGE: "corosync has not yet delivered a write from this node",
    WaitKind.UPDATES: "the leader of the synchronisation has not finished sending its updates",
}
"""Descriptions of waits for the status report, used instead of the waits' log messages."""


@value(frozen=True, slots=True)
class DiskSnapshot:
    """The facts for a status report that need disk access, and so are collected in a thread.

    ``node_report.DatabaseReport`` describes the fields about the database itself.

    Attributes:
        kept_trees: the paths of all kept trees in the database's directory. The daemon
            saves one, for example, when its database fails.
        lost_trees: details of those that hold local changes which were lost when this node
            synchronised with the cluster.
        left_out_journals: the paths of logs that a crashed daemon left behind, and that
            were not replayed because they are damaged or did not match the database.
        found_below_mount: the directories to which the daemon has moved files that had been written
            into the mount point while nothing was mounted.
        foreign_address: the address that this node announces, if none of its interfaces has it.
    """

    answers: bool = False
    path: str | None = None
    size_bytes: int | None = None
    free_bytes: int | None = None
    kept_trees: tuple[str, ...] = ()
    lost_trees: tuple[KeptTreeReport, ...] = ()
    left_out_journals: tuple[str, ...] = ()
    found_below_mount: tuple[str, ...] = ()
    restart_flag: bool = False
    is_unmounted: bool = False
    foreign_address: str | None = None
    backup: BackupReport | None = None
    conf: HostConf = field(default_factory=HostConf)


def status_report(
    components: Components,
    files: DiskSnapshot,
    answers: Mapping[NodeId, bool],
    now_s: int,
    *,
    include_private: bool,
) -> NodeReport:
    """Return this node's status report.

    Args:
        files: the results of checks on the local disk, such as its free space.
        answers: for each node, whether its daemon answered the caller's ping.
        include_private: whether to include the paths of held locks.
    """
    driver = components.driver
    status = components.status
    process = components.process
    driver.read_clocks()
    replica = driver.replica
    membership = status.node.status.membership
    troubles = {} if components.cluster is None else components.cluster.troubles()
    conf = _corosync_conf(components, files)
    return {
        "node": replica.node_name,
        "node_id": replica.node_id,
        "software": __version__,
        "pid": process.pid,
        "started_s": process.started_at_s,
        "now_s": now_s,
        "mode": "standalone" if replica.is_standalone else "cluster",
        "writable": _is_writable(components, files),
        "quorum": {
            "quorate": replica.is_quorate_and_ready,
            "since_s": replica.quorum_change.since_s,
        },
        "newcomer": {"waits_for": awaited_names(replica)} if replica.gate.is_newcomer else None,
        "sync": _sync(replica, status),
        "cluster": _cluster(membership, conf),
        "host_has_corosync_conf": files.conf.text is not None,
        "corosync_conf": conf,
        "members": [_member(node, replica, status, answers, now_s) for node in membership.nodes],
        "compatibility": _compatibility(components, membership, now_s),
        "tree": _tree(replica),
        "large_files": _large_files(replica, include_private=include_private),
        "foreign_address": files.foreign_address,
        "backup": files.backup,
        "guests": Counter(guest.node for guest in replica.memdb.guests),
        "database": _database(components, files, now_s),
        "locks": _locks(components, now_s, include_private=include_private),
        "waits": [*_waits(components)],
        "queue": {
            "callers": driver.replica.gate.callers,
            "callers_max": CALLERS_MAX,
            "held_back": len(replica.gate.held),
            "behind_database": driver.queued,
            "for_quorum": replica.monitor.delayed,
        },
        "flow_control": _flow_control(components),
        "kept_trees": files.kept_trees,
        "invalid_leader": _invalid_leader(replica, membership),
        "left_out_journals": files.left_out_journals,
        "found_below_mount": files.found_below_mount,
        "lost_trees": files.lost_trees,
        "unshared_since": replica.unshared_since,
        "unmerged_elsewhere": nodes_with_unmerged_trees(replica, status),
        "disk_troubles_elsewhere": announcements(replica, status, DISK_KEY),
        "restart_flag": files.restart_flag,
        "mountpoint": str(components.options.mountpoint),
        "forced_local": components.options.is_local,
        "fsync": driver.fsyncs.guarantee.value,
        "ipc_trouble": components.ipc.trouble,
        "corosync": [
            {
                "service": name,
                "trouble": None if trouble is None else trouble.sentence,
                "since_s": None if trouble is None else trouble.since_s,
            }
            for name, trouble in troubles.items()
        ],
        "debug": is_debug_on(),
        "watchers": len(components.feed),
    }


def _is_writable(components: Components, files: DiskSnapshot) -> bool:
    """Whether a small write to /etc/pve would succeed now, rather than fail or block.

    ``files`` holds the results of checks on the local disk, such as whether /etc/pve is mounted.
    """
    # Writability is decided only here: ``pmxcfs-ctl status``, ``pmxcfs-ctl explain``, the metrics
    # and the alerts all use this result.
    replica = components.driver.replica
    return (
        replica.refusal is None
        and replica.mode is Mode.SYNCED
        and not _waits_for_database(components)
        and _stalled_s(components) is None
        and components.driver.replica.gate.callers < CALLERS_MAX
        and not files.is_unmounted
    )


def _waits_for_database(components: Components) -> bool:
    """Whether this node's commits, which each save waits for, are late or failing."""
    progress = components.storage.progress
    return progress.trouble is not None or progress.behind_s >= DATABASE_WAIT_S_NORMAL


def _delay_reason(components: Components) -> str:
    return str(components.storage.progress.trouble or "the disk is slow")


def _stalled_s(components: Components) -> float | None:
    majority = components.driver.fsyncs.majority
    return None if majority is None else majority.pinger.stalled_s


def _sync(replica: Replica, status: StatusDriver) -> SyncReport:
    return {
        "mode": tree_sync_name(replica),
        "since_s": replica.sync_change.since_s,
        "stuck": replica.monitor.is_stuck,
        "leader": replica.leader,
        "status_group": None if replica.is_standalone else sync_mode_name(status.node.mode),
    }


def _compatibility(
    components: Components, membership: ClusterMembers, now_s: int
) -> CompatibilityReport:
    replica = components.driver.replica
    unapplied = replica.application.unapplied
    return {
        "pve_cluster": components.rrd.pve_cluster_version,
        "unknown_requests": sorted(components.handlers.unknown_requests),
        "unapplied_changes": {
            node_name(node, replica, membership) or f"node {node}": reason
            for node, reason in unapplied.reasons.items()
        },
        "has_larger_files": unapplied.has_larger_files,
        "has_sent_chunks": components.handlers.has_sent_chunks,
        "metrics_bytes": components.status.node.status.metrics.size_bytes(now_s),
    }


def _cluster(membership: ClusterMembers, conf: ConfReport) -> ClusterReport | None:
    info = membership.info
    if info is None:
        return None
    return {
        "name": info.name,
        "config_version": info.config_version,
        "host_config_version": conf["host_config_version"],
        "tree_config_version": conf["tree_config_version"],
        "votes": info.votes,
        "votes_needed": info.votes // 2 + 1,
    }


def _corosync_conf(components: Components, files: DiskSnapshot) -> ConfReport:
    driver = components.driver
    tree = driver.replica.memdb.tree
    refusal = driver.conf_validator.refusal
    entry = tree.find(COROSYNC_CONF)
    text, in_use = (None, 0) if entry is None else (entry.data, entry.version)
    refused: RefusedConf | None = None
    if refusal is not None and refusal.in_use == in_use:  # no newer file was accepted since
        refused = {
            "draft": refusal.path,
            "has_draft": tree.find(refusal.path.encode()) is not None,
            "time_s": refusal.time_s,
            "problems": [
                {"line": each.line, "sentence": each.sentence, "remedy": each.remedy}
                for each in refusal.problems
            ],
            "is_anothers": refusal.is_anothers,
        }
    other_cluster = None if components.cluster is None else components.cluster.other_cluster
    return conf_state(text, files.conf, refused, other_cluster)


def _member(
    node: ClusterNode,
    replica: Replica,
    status: StatusDriver,
    answers: Mapping[NodeId, bool],
    now_s: int,
) -> MemberReport:
    membership = status.node.status.membership
    ip = membership.ip_of(node.name)
    measured_s = status.node.status.measured_s.get(node.name)
    pids = [member.pid for member in replica.members if member.node_id == node.node_id]
    host = next((each for each in tree_hosts(replica) if each.node_id == node.node_id), None)
    is_online = membership.is_online(node.node_id)
    return {
        "node_id": node.node_id,
        "name": node.name,
        "is_this_node": _is_local_node(node, replica),
        "ip": None if ip is None else ip.decode(errors="replace"),
        "addresses": () if host is None else host.addresses,
        "is_invited": host is not None and host.is_invited,
        "votes": node.votes,
        "in_ring": node.node_id in replica.monitor.ring,
        "in_group": bool(pids),
        "pid": pids[0] if pids else None,
        "in_status_group": is_online,
        "awaited": any(member.node_id == node.node_id for member in replica.awaiting),
        "was_in_sync": replica.has_met(node.node_id),
        "answers": answers.get(node.node_id),
        "metrics_age_s": None if measured_s is None else max(0, now_s - measured_s),
        "clock_ahead_s": status.node.status.clock_ahead_s.get(node.node_id) if is_online else None,
    }


def _is_local_node(node: ClusterNode, replica: Replica) -> bool:
    """Whether an entry of the cluster's node list describes this node.

    Node ids are compared if this node's id is known, because the listed name may differ from the
    host name. Otherwise names are compared.
    """
    if replica.node_id is None:
        return node.name == replica.node_name
    return node.node_id == replica.node_id


def _large_files(replica: Replica, *, include_private: bool) -> dict[str, int]:
    """Return the files that are close to the size limit, each with the percentage that it uses.

    Only root gets them. So scrapes of the metrics do not pay for the search.
    """
    tree = replica.memdb.tree
    return {
        tree.path_of(entry.inode).decode(errors="replace"): 100 * entry.size // FILE_SIZE_BYTES_MAX
        for entry in (tree.entries() if include_private else ())
        if entry.size >= LARGE_FILE_BYTES
    }


def _tree(replica: Replica) -> TreeReport:
    tree = replica.memdb.tree
    return {
        "version": tree.root.version,
        "mtime_s": tree.root.mtime,
        "cluster_id": cluster_id_of(tree),
        "entries": len(tree),
        "entries_max": ENTRIES_MAX,
        "bytes": tree.content_size_bytes,
        "bytes_max": CONTENT_BYTES_MAX,
    }


def _database(components: Components, files: DiskSnapshot, now_s: int) -> DatabaseReport:
    driver = components.driver
    storage = components.storage
    disk = components.driver.replica.disk
    progress = storage.progress
    refusal = driver.committer.refusal
    state = disk.name.lower()
    since_s = driver.replica.disk_change.since_s
    reason = None if refusal is None else str(refusal)
    if disk is DiskState.WRITABLE and _waits_for_database(components):
        state = "waiting"
        since_s = now_s - int(progress.behind_s)
        reason = _delay_reason(components)
    return {
        "path": str(files.path or components.options.state_dir / DATABASE_NAME),
        "state": state,
        "since_s": since_s,
        "reason": reason,
        "is_final": disk is DiskState.FAILED,
        "answers": files.answers,
        "size_bytes": files.size_bytes,
        "wal_bytes": storage.database.log_bytes,
        "free_bytes": files.free_bytes,
        "free_bytes_needed": FREE_BYTES_ADVISED + 2 * storage.pending_bytes,
        "rescued": None
        if components.kept_trees.rescued is None
        else str(components.kept_trees.rescued),
        "was_new_beside_kept_trees": components.kept_trees.was_new_beside_kept,
        "behind_because": progress.persistent_error,
        "behind_s": round(progress.behind_s, 1),
        "silent_s": round(progress.silent_s, 1),
        "timeout_s": progress.timeout_s,
        "unsaved_trees": storage.merge_jobs.unsaved_trees,
        "spool_error": storage.spool_error,
    }


def _locks(components: Components, now_s: int, *, include_private: bool) -> LocksReport:
    ages = list(components.driver.replica.memdb.locks.ages(now_s))
    held = [_lock(path, age_s, components) for path, age_s in ages if include_private]
    return {"count": len(ages), "lifetime_s": LOCK_LIFETIME_S, "held": held}


def _lock(path: bytes, age_s: int, components: Components) -> LockReport:
    replica = components.driver.replica
    membership = components.status.node.status.membership
    entry = replica.memdb.tree.find(path)
    writer = None if entry is None else entry.writer
    holder = node_name(writer, replica, membership)
    text = path.decode(errors="replace")
    process: ProcessReport | None = None
    taker = components.feed.authors.lock_holders.get(path)
    if taker is not None and writer == (replica.node_id or LOCAL_NODE_ID):
        process = {"program": taker.program, "pid": taker.pid, "is_running": taker.is_running}
    return {"path": text, "holder": holder, "node_id": writer, "age_s": age_s, "process": process}


def _invalid_leader(replica: Replica, membership: ClusterMembers) -> str | None:
    node_id = replica.application.invalid_leader
    return None if node_id is None else membership.name_of(node_id) or f"node {node_id}"


def node_name(node_id: int | None, replica: Replica, membership: ClusterMembers) -> str | None:
    """Return the name of the node that made a change, given the node id stored with the change.

    A standalone node stores id 0, so 0 means this node. The result is None if the name is unknown.
    """
    if node_id == 0 or (replica.is_standalone and node_id is not None):
        return replica.node_name if node_id == 0 else f"node {node_id}"
    return None if node_id is None else membership.name_of(NodeId(node_id))


def _flow_control(components: Components) -> FlowControlReport:
    replica = components.driver.replica
    pace = replica.gate.pace
    membership = components.status.node.status.membership
    node_ids = sorted(member.node_id for member in pace.c_members)
    return {
        "c_nodes": [node_name(each, replica, membership) or f"node {each}" for each in node_ids],
        "waiting": len(pace.held),
        "delayed": pace.delayed,
    }


def _waits(components: Components) -> Iterable[WaitReport]:
    driver = components.driver
    status = components.status
    groups = (("tree", driver.replica.monitor.waiting), ("status", status.node.waiting))
    if not driver.replica.is_standalone:
        for who, waiting in groups:
            if waiting is not None:
                yield {
                    "who": who,
                    "kind": waiting.kind.name.lower(),
                    "what": _WAIT_DESCRIPTIONS.get(waiting.kind, waiting.kind.value),
                    "waits_for": list(waiting.waits_for),
                    "waited_s": round(waiting.waited_s, 1),
                }
    if (stalled_s := _stalled_s(components)) is not None:
        yield {
            "who": "query",
            "kind": "delivery",
            "what": "corosync has delivered no message since this node pinged the other nodes",
            "waits_for": ["corosync"],
            "waited_s": round(stalled_s, 1),
        }
    arrival = driver.replica.startup_wait
    if arrival.awaited:
        membership = status.node.status.membership
        others = sorted(arrival.awaited - {driver.replica.node_id})
        names = [f"{node_name(each, driver.replica, membership)} (id {each})" for each in others]
        yield {
            "who": "arrival",
            "kind": "daemons",
            "what": "waiting for pmxcfs on other reachable nodes, which may have newer changes",
            "waits_for": names or ["corosync"],
            "waited_s": round(arrival.waited_s, 1),
        }
    if driver.queued:
        yield {
            "who": "database",
            "kind": "disk",
            "what": _delay_reason(components),
            "waits_for": ["our database"],
            "waited_s": round(components.storage.progress.behind_s, 1),
        }
    if (fsync := fsync_wait_of(driver.fsyncs.majority, components.syncs)) is not None:
        yield {
            "who": "fsync",
            "kind": "durability",
            "what": "fsync returns only once data is on enough disks to survive a power failure",
            "callers": fsync.callers,
            "waits_for": list(fsync.waits_for),
            "waited_s": round(fsync.waited_s, 1),
        }
