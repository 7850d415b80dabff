"""The daemon's metrics in Prometheus' format, collected from its components on request.

``make reference`` writes their help texts to docs/reference/metrics.md.
"""

import math
import time
from collections.abc import Iterator, Mapping
from errno import errorcode
from itertools import accumulate
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily as Counter
from prometheus_client.core import GaugeMetricFamily as Gauge
from prometheus_client.core import HistogramMetricFamily, InfoMetricFamily, Metric
from prometheus_client.gc_collector import GCCollector
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from pmxcfs import __version__
from pmxcfs.core.control.node_report import NodeReport
from pmxcfs.core.corosync.statistics import Statistics
from pmxcfs.core.tree.limits import CONTENT_BYTES_MAX, ENTRIES_MAX
from pmxcfs.daemon.admin.components import Components
from pmxcfs.daemon.node.cluster_identity import tree_hosts
from pmxcfs.daemon.process.counters import BOUNDS_S, Durations, RequestCounts
from pmxcfs.daemon.replication.fsync.guarantee import Guarantee

if TYPE_CHECKING:  # the module needs corosync's libraries, which a standalone node may lack
    from pmxcfs.daemon.corosync.group_member import CpgGroup

IO_COUNTS = Path("/proc/self/io")

QUEUES = {
    "callers": "programs waiting for the result of a change",
    "held": "changes held back until the group is in sync",
    "flow_control": "changes held back so that C daemons keep up",
    "database": "changes whose callers wait for the disk",
    "fsync": "programs waiting in fsync for a majority of the disks",
    "outbox_GROUP": "messages that corosync has not accepted yet",
    "under_way_GROUP": "messages that corosync has accepted, but not delivered yet",
    "invalidations": "nothing: it is always 0",
    "rrd": "metrics waiting to be written to RRD files",
}
"""What each queue of ``pmxcfs_queue_length`` holds, for the reference."""

Families = Iterator[Metric]

ValuesByLabel = Mapping[str, float]
"""The values of a metric that has one label, keyed by the value of that label."""


class NodeCollector(Collector):
    """Collects the metrics of pmxcfs itself."""

    def __init__(
        self, components: Components, state: NodeReport, statistics: Statistics | None
    ) -> None:
        self._statistics = statistics
        self._components = components
        self._state = state

    def collect(self) -> Families:
        """Yield each metric with its current values."""
        yield from _health(self._state)
        yield from _ha(self._state)
        yield from _backup(self._state)
        yield from _corosync(self._state, self._statistics)
        for families in (_node, _tree, _requests, _database, _fsync, _groups, _queues, _rrd):
            yield from families(self._components)
        yield from _disk()


def metrics_text(components: Components, state: NodeReport, statistics: Statistics | None) -> bytes:
    """Render all metrics, including those of the Python process. Call only on the event loop."""
    registry = CollectorRegistry()
    registry.register(NodeCollector(components, state, statistics))
    ProcessCollector(registry=registry)
    GCCollector(registry=registry)
    return generate_latest(registry)


def _node(components: Components) -> Families:
    replica = components.driver.replica
    status = components.status.node
    membership = status.status.membership
    about = {
        "version": __version__,
        "nodename": replica.node_name,
        "cluster": membership.info.name if membership.info is not None else "",
    }
    yield InfoMetricFamily(
        "pmxcfs", "The daemon's version, node name and cluster name.", value=about
    )
    yield Gauge(
        "pmxcfs_standalone", "Whether this node runs without a cluster.", replica.is_standalone
    )
    if components.status.device_votes is not None:
        yield Gauge(
            "pmxcfs_quorum_device_votes",
            "Votes that the quorum device (QDevice) casts; absent if there is no device.",
            components.status.device_votes,
        )
    yield Gauge(
        "pmxcfs_members",
        "Daemons in the corosync process group that replicates /etc/pve.",
        len(replica.members),
    )
    invited = {host.node_id for host in tree_hosts(replica) if host.is_invited}
    nodes = tuple(node for node in membership.nodes if node.node_id not in invited)
    online = sum(membership.is_online(node.node_id) for node in nodes)
    yield gauges(
        "pmxcfs_nodes",
        "Configured cluster nodes, online or offline. Those that are only invited do not count.",
        "state",
        {"online": online, "offline": len(nodes) - online},
    )


def _health(state: NodeReport) -> Families:
    """Yield the health metrics, from the same report that ``pmxcfs-ctl status`` shows."""
    yield Gauge(
        "pmxcfs_writable",
        "Whether a small write to /etc/pve would succeed now, as status and explain show it.",
        state["writable"],
    )
    yield Gauge("pmxcfs_quorate", "Whether this node has quorum.", state["quorum"]["quorate"])
    modes = {"tree": state["sync"]["mode"], "status": state["sync"]["status_group"]}
    synced = {group: mode == "synced" for group, mode in modes.items() if mode is not None}
    yield gauges(
        "pmxcfs_synced",
        "Whether this node is in sync with the other nodes, by corosync process group.",
        "group",
        synced,
    )
    database = state["database"]
    yield Gauge(
        "pmxcfs_database_writable",
        "Whether changes can be stored.",
        database["state"] == "writable",
    )
    yield Gauge(
        "pmxcfs_database_behind",
        "Whether changes are held in the spool because config.db cannot be written.",
        database.get("behind_because") is not None,
    )
    yield Gauge(
        "pmxcfs_disk_behind_seconds",
        "Age of the oldest change that is only in memory, because the disk has not taken it yet.",
        database.get("behind_s", 0) or database.get("silent_s", 0),  # then it is in the page cache
    )
    if database["free_bytes"] is not None:
        yield Gauge(
            "pmxcfs_database_free_bytes",
            "Free space on the file system containing config.db; absent if the disk is "
            "not responding.",
            database["free_bytes"],
        )
        unmerged = [tree for tree in state.get("lost_trees", ()) if not tree["is_merged"]]
        yield Gauge(
            "pmxcfs_unmerged_trees",
            "Kept trees on this node that have not been merged back yet. A tree is kept "
            "when a synchronisation discards local changes.",
            len(unmerged) if state["mode"] == "cluster" else 0,
        )


def _backup(state: NodeReport) -> Families:
    backup = state.get("backup")
    age_s = None
    if backup and backup["last_good_s"] is not None:
        age_s = float(max(0, state["now_s"] - backup["last_good_s"]))
    elif backup and backup["enabled_s"] is not None:
        age_s = math.inf
    yield Gauge(
        "pmxcfs_backup_age_seconds",
        "Time since this host's last good backup. Before the first it is absent, or infinite "
        "if the timer is on.",
        age_s,
    )
    yield Gauge(
        "pmxcfs_damaged_units",
        "Guests, entries and files of /etc/pve that this host's last backup has found damaged. "
        "Absent before the first backup.",
        backup.get("damaged_units") if backup and backup["last_good_s"] is not None else None,
    )


def _ha(state: NodeReport) -> Families:
    """Yield the metrics of this node's HA lock. They have no samples while HA is not active."""
    yield Gauge(
        "pmxcfs_ha_lock_age_seconds",
        "Time since this node renewed its HA lock. At 60 s the watchdog resets the node. "
        "Absent while HA is idle on this node.",
        state["ha"]["lock_ages_s"].get(state["node"]),
    )
    yield Gauge(
        "pmxcfs_ha_lock_longest_gap_seconds",
        "Longest time without a renewal of this node's HA lock in the last hour. "
        "Absent while HA is idle on this node.",
        state["ha"]["longest_gap_s"],
    )


def _corosync(state: NodeReport, statistics: Statistics | None) -> Families:
    """Yield corosync's own statistics. They have no samples if it does not answer."""
    peers = {
        each["node_id"]: each["name"] for each in state["members"] if not each.get("is_invited")
    }
    for kind, name, field, text in (
        (Gauge, "up", "is_up", "Whether a corosync link to a peer is connected."),
        (Gauge, "latency_seconds", "latency_s", "Average latency of a link's heartbeats."),
        (Gauge, "mtu_bytes", "mtu_bytes", "Largest payload that passes a link."),
        (Counter, "losses", "losses", "How often a link went down, also by a peer's restart."),
    ):
        family = kind(f"pmxcfs_corosync_link_{name}", text, labels=["peer", "link"])
        if statistics:
            for link in statistics.links:
                if link.node_id in peers:
                    family.add_metric([peers[link.node_id], str(link.number)], getattr(link, field))
        yield family
    for field, text in {
        "memberships": "Memberships that corosync has formed.",
        "token_losses": "How often corosync's token timed out on this node.",
        "retransmissions": "Messages that this node resent, because another node lacked them.",
    }.items():
        yield Counter(f"pmxcfs_corosync_{field}", text, getattr(statistics, field, None))


def _tree(components: Components) -> Families:
    components.driver.read_clocks()
    replica = components.driver.replica
    tree = replica.memdb.tree
    yield Gauge(
        "pmxcfs_tree_version",
        "Version of the /etc/pve tree, which increases with each change. It is equal on all "
        "nodes that are in sync.",
        tree.root.version,
    )
    yield Gauge(
        "pmxcfs_tree_entries",
        "Number of files and directories in /etc/pve, including the root directory.",
        len(tree),
    )
    yield Gauge(
        "pmxcfs_tree_entries_limit",
        "Maximum number of files and directories in /etc/pve.",
        ENTRIES_MAX,
    )
    yield Gauge(
        "pmxcfs_tree_content_bytes", "Total size of all files in /etc/pve.", tree.content_size_bytes
    )
    yield Gauge(
        "pmxcfs_tree_content_limit_bytes",
        "Maximum total size of all files in /etc/pve.",
        CONTENT_BYTES_MAX,
    )
    yield Gauge(
        "pmxcfs_locks",
        "Number of cluster locks (directories below priv/lock).",
        len(replica.memdb.locks),
    )
    ages_s = [age_s for _, age_s in replica.memdb.locks.ages(int(time.time()))]
    yield Gauge(
        "pmxcfs_oldest_lock_age_seconds",
        "Longest time that any current cluster lock has gone without a refresh.",
        max(ages_s, default=0),
    )
    yield Gauge("pmxcfs_guests", "Number of guest configurations.", len(list(replica.memdb.guests)))
    yield Counter(
        "pmxcfs_applied_operations",
        "Changes from all nodes that this node has applied to /etc/pve.",
        replica.application.applied,
    )
    yield Counter(
        "pmxcfs_applied_bytes",
        "Bytes that programs on all nodes have written to files in /etc/pve.",
        replica.application.applied_bytes,
    )


def _requests(components: Components) -> Families:
    fuse, ipc = components.operations.requests, components.handlers.requests
    yield request_durations(
        "pmxcfs_fuse_request_duration_seconds",
        "Duration of FUSE requests. Each access to a path causes a lookup.",
        fuse,
    )
    yield request_errors(
        "pmxcfs_fuse_request_errors", "Failed FUSE requests. ENOENT for lookup is normal.", fuse
    )
    yield counters(
        "pmxcfs_kernel_invalidations",
        "Cache invalidations sent to the kernel, for attributes. Those for names are always 0.",
        "what",
        {"attributes": components.operations.inodes.notifications, "names": 0},
    )
    yield request_durations(
        "pmxcfs_ipc_request_duration_seconds",
        "Duration of IPC requests from management tools.",
        ipc,
    )
    yield counters(
        "pmxcfs_ipc_remembered_answers",
        "IPC requests that the IPC proxy answered from its cache.",
        "request",
        components.ipc.page.counts(),
    )
    yield request_errors("pmxcfs_ipc_request_errors", "Failed IPC requests.", ipc)


def _database(components: Components) -> Families:
    storage = components.storage
    yield histogram(
        "pmxcfs_database_commit_duration_seconds",
        "Time to commit a batch to the spool, or a standalone node's save to the database.",
        storage.commit_durations,
    )
    yield histogram(
        "pmxcfs_database_sync_duration_seconds",
        "Time to sync the database's write-ahead log to disk.",
        components.syncs.durations,
    )
    yield histogram(
        "pmxcfs_database_checkpoint_duration_seconds",
        "Time to checkpoint the changes in the write-ahead log into config.db.",
        storage.checkpointer.durations,
    )
    yield Counter(
        "pmxcfs_database_log_written_bytes",
        "Bytes written to the database's write-ahead log.",
        storage.database.written_bytes,
    )
    yield Gauge(
        "pmxcfs_database_log_bytes",
        "Size of the changes in the write-ahead log that may not be in config.db yet.",
        storage.database.log_bytes,
    )


def _fsync(components: Components) -> Families:
    fsyncs = components.driver.fsyncs
    majority, guarantee = fsyncs.majority, fsyncs.guarantee
    yield gauges(
        "pmxcfs_fsync_promise",
        "Current durability guarantee of fsync: majority (on the disks of a majority of the "
        "nodes), this_node (on the local disk only) or nothing (fsync blocks). The series for the "
        "current guarantee is 1, and the others are 0.",
        "disks",
        {each.name.lower(): each is guarantee for each in Guarantee},
    )
    yield histogram(
        "pmxcfs_fsync_wait_duration_seconds",
        "Time that fsync calls waited for data to reach the local disk and other nodes' disks.",
        Durations() if majority is None else majority.waits,
    )
    yield counters(
        "pmxcfs_fsync_waits",
        "Number of fsync calls that waited for a majority of the nodes to store data, by result: "
        "done, gave_up or failed.",
        "result",
        {} if majority is None else majority.results,
    )
    yield Counter(
        "pmxcfs_fsync_late_disks",
        "Number of fsync calls that succeeded with this node's disk alone, because the disks of "
        "other nodes were late.",
        0 if majority is None else majority.protocol.late_results,
    )
    yield Gauge(
        "pmxcfs_silent_members",
        "Nodes whose pmxcfs did not answer the last ping. Nodes that run the C daemon "
        "are not counted.",
        0 if majority is None else majority.pinger.count_silent(),
    )


def _groups_of(components: Components) -> "dict[str, CpgGroup]":
    return {} if components.cluster is None else components.cluster.groups


def _groups(components: Components) -> Families:
    groups = _groups_of(components)
    texts = {
        "sender.sent": ("pmxcfs_group_messages_sent", "Messages that corosync accepted."),
        "sender.sent_bytes": (
            "pmxcfs_group_sent_bytes",
            "Total bytes of the messages that this node has sent through corosync.",
        ),
        "delivered": (
            "pmxcfs_group_messages_delivered",
            "Messages that corosync delivered, including this node's own.",
        ),
        "sender.retries": ("pmxcfs_group_send_retries", "How often corosync returned TRY_AGAIN."),
        "sender.given_back": (
            "pmxcfs_group_messages_given_back",
            "Messages that could not be sent to corosync.",
        ),
    }
    for field, (name, text) in texts.items():
        values = {label: attrgetter(field)(group) for label, group in groups.items()}
        yield counters(name, text, "group", values)


def _queues(components: Components) -> Families:
    driver = components.driver
    lengths = {
        "callers": driver.replica.gate.callers,
        "database": driver.queued,
        "held": len(driver.replica.gate.held),
        "invalidations": 0,  # invalidations are never queued
        "rrd": len(components.rrd),
    }
    lengths["flow_control"] = len(driver.replica.gate.pace.held)
    yield Counter(
        "pmxcfs_changes_delayed",
        "Local changes that were held back, so that C daemons can keep up.",
        driver.replica.gate.pace.delayed,
    )
    if driver.fsyncs.majority is not None:
        lengths["fsync"] = len(driver.fsyncs.majority.callers)
    for label, group in _groups_of(components).items():
        lengths[f"outbox_{label}"] = len(group.sender.outbox.waiting)
        lengths[f"under_way_{label}"] = len(group.sender.outbox.sizes_in_flight)
    yield gauges("pmxcfs_queue_length", "Current length of each internal queue.", "queue", lengths)


def _rrd(components: Components) -> Families:
    rrd = components.rrd
    counts = {name: getattr(rrd, name) for name in ("written", "refused", "dropped")}
    yield counters(
        "pmxcfs_rrd_updates",
        "RRD file updates, by result: written, refused (invalid or too old) or dropped.",
        "result",
        counts,
    )
    yield Counter(
        "pmxcfs_samples_coalesced",
        "Samples that were not sent to the other nodes, because a newer one replaced them.",
        components.status.node.coalesced,
    )


def _disk() -> Families:
    """Yield the metric for the bytes that this process wrote to disk, if the kernel reports it."""
    try:
        lines = IO_COUNTS.read_text().splitlines()
    except OSError:
        return
    counts = dict(line.split(": ") for line in lines)
    yield Counter(
        "pmxcfs_storage_written_bytes",
        "Bytes that this process has written to disk, according to the kernel.",
        int(counts["write_bytes"]),
    )


def gauges(name: str, text: str, label: str, values: ValuesByLabel) -> Metric:
    """Build a Prometheus gauge with one series for each value of the label ``label``.

    ``text`` is the metric's HELP line.
    """
    return _with_samples(Gauge(name, text, labels=[label]), values)


def counters(name: str, text: str, label: str, values: ValuesByLabel) -> Metric:
    """Build a Prometheus counter with one series for each value of the label ``label``.

    The exported name is ``name`` plus ``_total``. ``text`` is the metric's HELP line.
    """
    return _with_samples(Counter(name, text, labels=[label]), values)


def _with_samples(family: Gauge | Counter, values: ValuesByLabel) -> Metric:
    for word, value in values.items():
        family.add_metric([word], value)
    return family


def histogram(name: str, text: str, durations: Durations) -> Metric:
    """Build a Prometheus histogram of durations in seconds. ``text`` is its HELP line."""
    family = HistogramMetricFamily(name, text)
    family.add_metric([], _buckets(durations), durations.total_ns / 1e9)
    return family


def request_durations(name: str, text: str, requests: RequestCounts) -> Metric:
    """Build a Prometheus histogram of the durations of FUSE or IPC requests, by request type.

    ``text`` is the metric's HELP line.
    """
    family = HistogramMetricFamily(name, text, labels=["request"])
    for request, durations in requests.durations.items():
        family.add_metric([request], _buckets(durations), durations.total_ns / 1e9)
    return family


def request_errors(name: str, text: str, requests: RequestCounts) -> Metric:
    """Build a Prometheus counter of failed FUSE or IPC requests, by request type and errno.

    ``text`` is the metric's HELP line.
    """
    family = Counter(name, text, labels=["request", "errno"])
    for (request, number), count in requests.errors.items():
        family.add_metric([request, errorcode.get(number, str(number))], count)
    return family


def _buckets(durations: Durations) -> list[tuple[str, float]]:
    """Return the histogram buckets: each upper bound with its cumulative count."""
    labels = [f"{bound_s:.6g}" for bound_s in BOUNDS_S]  # keep these labels stable
    return list(zip([*labels, "+Inf"], accumulate(durations.counts), strict=True))
