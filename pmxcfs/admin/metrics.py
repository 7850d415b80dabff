"""The daemon's metrics in Prometheus' format, collected from its parts on request.

The daemon imports this module with the first request: Prometheus's client library costs start time
and memory, and most nodes never need it.

Source: docs/monitoring.md.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from errno import errorcode
from functools import partial
from pathlib import Path

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.gc_collector import GCCollector
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from pmxcfs import __version__
from pmxcfs.admin.parts import Parts
from pmxcfs.conf.identity import tree_hosts
from pmxcfs.process.counts import Durations, MessageCounts, RequestCounts
from pmxcfs.replication.core import Mode
from pmxcfs.replication.fsync.guarantee import Guarantee
from pmxcfs.tree.limits import CONTENT_BYTES_MAX, ENTRIES_MAX

IO_COUNTS = Path("/proc/self/io")

Families = Iterator[Metric]

Labelled = Mapping[str, float]
"""The values of a metric, by the value of its only label."""


def generator(parts: Parts) -> Callable[[], bytes]:
    """Return a function that generates the text of all metrics, including Python's own."""
    registry = CollectorRegistry()
    registry.register(NodeCollector(parts))
    ProcessCollector(registry=registry)
    GCCollector(registry=registry)
    return partial(generate_latest, registry)


class NodeCollector(Collector):
    """Collects the metrics of one daemon; only call it on the event loop."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts

    def collect(self) -> Families:
        """Yield all metrics of the daemon."""
        yield from self._node()
        yield from self._tree()
        yield from self._requests()
        yield from self._database()
        yield from self._fsync()
        yield from self._groups()
        yield from self._queues()
        yield from self._rrd()
        yield from _disk()

    def _node(self) -> Families:
        replica, status = self._parts.driver.replica, self._parts.status.node
        membership = status.status.membership
        about = {
            "version": __version__,
            "nodename": replica.node_name,
            "cluster": membership.info.name if membership.info is not None else "",
        }
        yield InfoMetricFamily("pmxcfs", "The daemon, its node and cluster.", value=about)
        yield gauge(
            "pmxcfs_standalone", "Whether this node runs without a cluster.", replica.is_standalone
        )
        yield gauge("pmxcfs_quorate", "Whether this node has quorum.", replica.is_quorate)
        if self._parts.status.device_votes is not None:
            yield gauge(
                "pmxcfs_quorum_device_votes",
                "Votes that the quorum device gives; missing without a device.",
                self._parts.status.device_votes,
            )
        synced = {"tree": replica.mode is Mode.SYNCED}
        if not replica.is_standalone:
            synced["status"] = status.mode is Mode.SYNCED
        yield gauges("pmxcfs_synced", "Whether this node is in sync with a group.", "group", synced)
        yield gauge("pmxcfs_members", "Members of the tree's group.", len(replica.members))
        invited = {host.node_id for host in tree_hosts(replica) if host.is_invited}
        nodes = tuple(node for node in membership.nodes if node.node_id not in invited)
        online = sum(membership.is_online(node.node_id) for node in nodes)
        yield gauges(
            "pmxcfs_nodes",
            "Configured nodes.",
            "state",
            {"online": online, "offline": len(nodes) - online},
        )

    def _tree(self) -> Families:
        self._parts.driver.read_clocks()
        replica = self._parts.driver.replica
        tree = replica.memdb.tree
        yield gauge("pmxcfs_tree_version", "Version of the tree.", tree.root.version)
        yield gauge("pmxcfs_tree_entries", "Files and directories, including the root.", len(tree))
        yield gauge("pmxcfs_tree_entries_limit", "Limit of files and directories.", ENTRIES_MAX)
        yield gauge("pmxcfs_tree_content_bytes", "Size of all files.", tree.content_size_bytes)
        yield gauge(
            "pmxcfs_tree_content_limit_bytes", "Limit of the size of all files.", CONTENT_BYTES_MAX
        )
        yield gauge("pmxcfs_locks", "Directories below priv/lock.", len(replica.memdb.locks))
        ages_s = [age_s for _, age_s in replica.memdb.locks.ages(int(time.time()))]
        yield gauge(
            "pmxcfs_oldest_lock_age_seconds",
            "Time since the last refresh of the oldest lock.",
            max(ages_s, default=0),
        )
        yield gauge("pmxcfs_guests", "Guest configurations.", len(list(replica.memdb.guests)))
        yield counter(
            "pmxcfs_applied_operations",
            "Changes applied to the tree, from all nodes.",
            replica.application.applied,
        )
        yield counter(
            "pmxcfs_applied_bytes",
            "Bytes that programs on all nodes have written to files.",
            replica.application.applied_bytes,
        )

    def _requests(self) -> Families:
        fuse, ipc = self._parts.operations.requests, self._parts.handlers.requests
        yield request_durations(
            "pmxcfs_fuse_request_duration_seconds",
            "Duration of the kernel's requests.",
            fuse,
        )
        yield request_errors("pmxcfs_fuse_request_errors", "Failed requests of the kernel.", fuse)
        yield counters(
            "pmxcfs_kernel_invalidations",
            "How often the kernel was told to drop cached data.",
            "what",
            {"attributes": self._parts.operations.inodes.notifications, "names": 0},
        )
        yield request_durations(
            "pmxcfs_ipc_request_duration_seconds",
            "Duration of management tools' requests.",
            ipc,
        )
        yield counters(
            "pmxcfs_ipc_remembered_answers",
            "Requests of management tools that the IPC proxy answered from its cache.",
            "request",
            self._parts.ipc.page.counts(),
        )
        yield request_errors(
            "pmxcfs_ipc_request_errors", "Failed requests of management tools.", ipc
        )

    def _database(self) -> Families:
        driver, storage = self._parts.driver, self._parts.storage
        yield gauge(
            "pmxcfs_database_writable",
            "Whether the database accepts changes.",
            not driver.replica.has_failed and driver.waiting is None,
        )
        yield histogram(
            "pmxcfs_database_commit_duration_seconds",
            "Duration of storing changes, usually in the journal.",
            driver.committer.durations,
        )
        yield histogram(
            "pmxcfs_database_sync_duration_seconds",
            "Duration of syncs of the journal.",
            self._parts.syncs.durations,
        )
        yield histogram(
            "pmxcfs_database_checkpoint_duration_seconds",
            "Duration of bringing the database up to date.",
            storage.durations,
        )
        yield counter(
            "pmxcfs_database_log_written_bytes",
            "Bytes written to the journal.",
            storage.journal.written_bytes,
        )
        yield gauge(
            "pmxcfs_database_log_bytes",
            "Size of the changes in the journal that the database may lack.",
            storage.journal.size_bytes,
        )

    def _fsync(self) -> Families:
        fsyncs = self._parts.driver.fsyncs
        majority, guarantee = fsyncs.majority, fsyncs.guarantee
        yield gauges(
            "pmxcfs_fsync_promise",
            "Which disks a successful fsync currently covers.",
            "disks",
            {each.name.lower(): each is guarantee for each in Guarantee},
        )
        yield histogram(
            "pmxcfs_fsync_wait_duration_seconds",
            "Duration of fsync.",
            Durations() if majority is None else majority.waits,
        )
        yield counters(
            "pmxcfs_fsync_waits",
            "Calls of fsync that waited for a majority, by result.",
            "result",
            {} if majority is None else majority.results,
        )
        yield gauge(
            "pmxcfs_silent_members",
            "Members that did not answer the last query, without C daemons.",
            0 if majority is None else majority.count_silent(),
        )

    def _traffic(self) -> dict[str, MessageCounts]:
        groups = {} if self._parts.cluster is None else self._parts.cluster.groups
        return {name: group.traffic for name, group in groups.items()}

    def _groups(self) -> Families:
        traffic = self._traffic()
        texts = {
            "sent": ("pmxcfs_group_messages_sent", "Messages that corosync accepted."),
            "sent_bytes": (
                "pmxcfs_group_sent_bytes",
                "Size of the messages that corosync accepted.",
            ),
            "delivered": (
                "pmxcfs_group_messages_delivered",
                "Delivered messages, including our own.",
            ),
            "retries": ("pmxcfs_group_send_retries", "How often corosync returned TRY_AGAIN."),
            "given_back": ("pmxcfs_group_messages_given_back", "Messages that were not sent."),
        }
        for field, (name, text) in texts.items():
            values = {group: getattr(counts, field) for group, counts in traffic.items()}
            yield counters(name, text, "group", values)

    def _queues(self) -> Families:
        driver, parts = self._parts.driver, self._parts
        lengths = {
            "callers": driver.caller_count,
            "database": driver.queued,
            "held": driver.replica.held,
            "invalidations": 0,  # the kernel is told at once
            "rrd": len(parts.rrd),
        }
        if driver.fsyncs.majority is not None:
            lengths["fsync"] = driver.fsyncs.majority.callers
        for group, counts in self._traffic().items():
            lengths[f"outbox_{group}"] = counts.waiting
            lengths[f"under_way_{group}"] = counts.under_way
        yield gauges("pmxcfs_queue_length", "Length of the queues.", "queue", lengths)

    def _rrd(self) -> Families:
        rrd = self._parts.rrd
        counts = {name: getattr(rrd, name) for name in ("written", "refused", "dropped")}
        yield counters("pmxcfs_rrd_updates", "Values for RRD files, by result.", "result", counts)


def _disk() -> Families:
    """Yield how many bytes this process has written to disks, if the kernel reports it."""
    try:
        lines = IO_COUNTS.read_text().splitlines()
    except OSError:
        return
    counts = dict(line.split(": ") for line in lines)
    yield counter(
        "pmxcfs_storage_written_bytes",
        "Bytes that this process has written to disks, according to the kernel.",
        int(counts["write_bytes"]),
    )


def gauge(name: str, text: str, value: float) -> Metric:
    """Return a gauge without labels."""
    return GaugeMetricFamily(name, text, value=value)


def gauges(name: str, text: str, label: str, values: Labelled) -> Metric:
    """Return a gauge with one label."""
    family = GaugeMetricFamily(name, text, labels=[label])
    for word, value in values.items():
        family.add_metric([word], value)
    return family


def counter(name: str, text: str, value: float) -> Metric:
    """Return a counter without labels; ``_total`` is appended to its name."""
    return CounterMetricFamily(name, text, value=value)


def counters(name: str, text: str, label: str, values: Labelled) -> Metric:
    """Return a counter with one label; ``_total`` is appended to its name."""
    family = CounterMetricFamily(name, text, labels=[label])
    for word, value in values.items():
        family.add_metric([word], value)
    return family


def histogram(name: str, text: str, durations: Durations) -> Metric:
    """Return a histogram of durations in seconds."""
    family = HistogramMetricFamily(name, text)
    family.add_metric([], _buckets(durations), durations.total_ns / 1e9)
    return family


def request_durations(name: str, text: str, requests: RequestCounts) -> Metric:
    """Return a histogram of durations for each kind of request."""
    family = HistogramMetricFamily(name, text, labels=["request"])
    for request, durations in requests.durations.items():
        family.add_metric([request], _buckets(durations), durations.total_ns / 1e9)
    return family


def request_errors(name: str, text: str, requests: RequestCounts) -> Metric:
    """Return a counter of failed requests by kind and errno."""
    family = CounterMetricFamily(name, text, labels=["request", "errno"])
    for (request, number), count in requests.errors.items():
        family.add_metric([request, errorcode.get(number, str(number))], count)
    return family


def _buckets(durations: Durations) -> list[tuple[str, float]]:
    """Return cumulative counts by upper bound."""
    buckets: list[tuple[str, float]] = []
    sum_of_counts = 0
    bounds = [*map(_text, Durations.bounds_s()), "+Inf"]
    for bound, count in zip(bounds, durations.counts, strict=True):
        sum_of_counts += count
        buckets.append((bound, sum_of_counts))
    return buckets


def _text(bound_s: float) -> str:
    """Format the upper bound of a bucket. This label must never change."""
    return f"{bound_s:.6g}"
