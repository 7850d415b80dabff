"""This node's view of the cluster status, and the rules for updating it.

The status consists of the nodes and their addresses, which of them are online, the published
values, and the cluster log.

Source: docs/formats.md, "Key-value group".
"""

from collections.abc import Collection, Iterable
from errno import EFBIG, ENOMEM

from pmxcfs.core.errors import OperationError, ProtocolError
from pmxcfs.core.ids import NodeId, value
from pmxcfs.core.log import get_logger
from pmxcfs.daemon.status.cluster_log import ClusterLog
from pmxcfs.daemon.status.values import (
    KEY_FIELD_BYTES,
    METRICS_PREFIX,
    VALUE_BYTES_MAX,
    LimitExceededError,
    Metrics,
    Table,
    Update,
    decode_ip,
)

log = get_logger("status")

IP_KEY = b"nodeip"

EARLY_KEYS_MAX = 64
"""How many published values are buffered for a node that is not in corosync's node list yet."""


@value(frozen=True, slots=True)
class ClusterNode:
    """A node in corosync's node list, with its number of quorum votes."""

    node_id: NodeId
    name: str
    votes: int = 1


@value(frozen=True, slots=True)
class ClusterInfo:
    """The cluster's name, nodes and votes, as read from corosync's configuration map (cmap).

    Attributes:
        config_version: the ``config_version`` of the corosync.conf that corosync is running.
        other_votes: the expected votes that belong to no node, such as a quorum device's.
        ring_s: how long corosync takes to detect a dead node and form a new ring without it. No
            messages are delivered meanwhile.
    """

    name: str
    config_version: int
    nodes: tuple[ClusterNode, ...]
    other_votes: int = 0
    ring_s: float = 0.0

    @property
    def votes(self) -> int:
        """The total number of expected votes, including those of a quorum device."""
        return sum(node.votes for node in self.nodes) + self.other_votes


class ClusterStatus:
    """The cluster's in-memory status: members, published key-value pairs, metrics and cluster log.

    Args:
        ip: our address as text; None if we have none to publish.

    Attributes:
        own_values: the values that this node has published.
        values: the values of each other node that has published any since this process started.
        measured_s: when the last metrics of each node arrived, by node name.
        clock_ahead_s: how far the clock of each other node was ahead of ours at its last message.
        changed_keys: if an observer sets this, it gets the key of each value that is set.
    """

    def __init__(self, node_name: str, *, ip: str | None = None, first_uid: int = 1) -> None:
        self.node_name = node_name
        self.membership = ClusterMembers()
        self.own_values = Table("this node")
        self.values: dict[NodeId, Table] = {}
        self.metrics = Metrics()
        self.log = ClusterLog(node_name.encode(), first_uid)
        self.measured_s: dict[str, int] = {}
        self.clock_ahead_s: dict[NodeId, int] = {}
        self.changed_keys: set[bytes] | None = None
        self._own_ip = ip.encode() if ip is not None else None
        self._early: dict[NodeId, dict[bytes, Update]] = {}
        if self._own_ip is not None:
            self.membership.learn_ip(node_name, self._own_ip)

    def values_of(self, node_name: str) -> Table | None:
        """Return the key-value pairs that a node has published; None if the node is unknown.

        An empty name selects this node.
        """
        if node_name in ("", self.node_name):
            return self.own_values
        found = next((node for node in self.membership.nodes if node.name == node_name), None)
        return self.values.get(found.node_id) if found is not None else None

    def tables(self) -> dict[str, Table]:
        """Return each node's published key-value pairs by node name, starting with this node."""
        tables = {self.node_name: self.own_values}
        for node in self.membership.nodes:
            if node.node_id in self.values and node.name != self.node_name:
                tables[node.name] = self.values[node.node_id]
        return tables

    def learn_nodes(self, info: ClusterInfo) -> None:
        """Adopt a new node list from corosync, and drop the published values of removed nodes."""
        self.membership.learn_nodes(info)
        node_ids = {node.node_id for node in info.nodes}
        self.values = {key: table for key, table in self.values.items() if key in node_ids}
        names = {node.name for node in info.nodes} | {self.node_name}
        self.measured_s = {name: at_s for name, at_s in self.measured_s.items() if name in names}
        for node in info.nodes:
            for update in self._early.pop(node.node_id, {}).values():
                self._receive(node.node_id, node.name, update)

    def learn_online(self, node_ids: Collection[NodeId]) -> None:
        """Record which nodes are online, after a membership change of the status process group."""
        self.membership.learn_online(node_ids)
        self._early = {key: value for key, value in self._early.items() if key in node_ids}

    def receive(self, node_id: NodeId, update: Update, now_s: int) -> bool:
        """Store a key-value pair that another node has published.

        Return whether the value consists of metrics that should be written to an RRD file.

        If the sender is not in corosync's node list yet, its metrics are dropped. Its first
        ``EARLY_KEYS_MAX`` other keys are buffered until it is listed, and the rest are dropped.

        Raises:
            ProtocolError: the value is not valid for its key.
        """
        name = self.membership.name_of(node_id)
        if len(update.value) > VALUE_BYTES_MAX:
            raise ProtocolError(f"a status value of {len(update.value)} bytes is too large")
        if update.key == IP_KEY:
            decode_ip(update.value)
        if is_metrics(update):
            if name is None:
                return False
            self._receive_metrics(name, update, now_s)
            return True
        if name is not None:
            self._receive(node_id, name, update)
            return False
        # Buffer the value, because it is sent only once. Metrics are sent periodically.
        early = self._early.setdefault(node_id, {})
        if update.key in early or len(early) < EARLY_KEYS_MAX:
            early[update.key] = update
        return False

    def publish(self, key: bytes, value: bytes, now_s: int) -> Update:
        """Store a key-value pair that this node publishes; return the update for the other nodes.

        ``now_s`` is the current time. It is recorded if the value is a sample of RRD metrics.

        Raises:
            OperationError: EFBIG if the value is too long. ENOMEM, as in the C daemon, if there are
                too many values, or a value that is parsed (such as the node's IP) is malformed.
        """
        if len(value) > VALUE_BYTES_MAX:
            raise OperationError(EFBIG)
        update = Update(key.partition(b"\0")[0][: KEY_FIELD_BYTES - 1], value)
        try:
            self._set_own(update, now_s)
        except LimitExceededError as error:
            log.warning("rejected a status value from an IPC client", key=key, reason=str(error))
            raise OperationError(ENOMEM) from None
        except ProtocolError:
            raise OperationError(ENOMEM) from None
        return update

    def own_updates(self) -> list[Update]:
        """Return this node's published key-value pairs, without metrics, for resending."""
        return [Update(key, value.data) for key, value in self.own_values.values.items()]

    def is_sent_at_sync(self, update: Update) -> bool:
        """Whether the update's key is among those that this node resends on a membership change.

        Those are the keys of its IP address and of the values that it currently publishes. Metrics
        and removed keys are not resent.
        """
        return update.key == IP_KEY or update.key in self.own_values.values

    def own_address(self) -> Update | None:
        """Return the update that announces this node's IP address; None if it has no address."""
        return None if self._own_ip is None else Update(IP_KEY, self._own_ip + b"\0")

    def _receive(self, node_id: NodeId, name: str, update: Update) -> None:
        if update.key == IP_KEY:
            self.membership.learn_ip(name, decode_ip(update.value))
        else:
            table = self.values.setdefault(node_id, Table(f"node {node_id}"))
            self._set(table, update)

    def _set(self, table: Table, update: Update) -> None:
        if self.changed_keys is not None:
            self.changed_keys.add(update.key)
        table.set(update.key, update.value)

    def _set_own(self, update: Update, now_s: int) -> None:
        if update.key == IP_KEY:
            self._own_ip = decode_ip(update.value)
            self.membership.learn_ip(self.node_name, self._own_ip)
        elif is_metrics(update):
            self._receive_metrics(self.node_name, update, now_s)
        else:
            self._set(self.own_values, update)

    def _receive_metrics(self, name: str, update: Update, now_s: int) -> None:
        self.metrics.receive(update.key.removeprefix(METRICS_PREFIX), update.value, now_s)
        self.measured_s[name] = now_s


class ClusterMembers:
    """The configured nodes, their IP addresses, which of them are online, and the quorum.

    ``version`` is incremented when any of these changes. If this daemon loses its connection to the
    status process group, nodes still count as online until the next membership change is reported.
    Addresses are stored by node name, and remain after a node is removed.

    Source: docs/formats.md, "Status texts".
    """

    def __init__(self) -> None:
        self.info: ClusterInfo | None = None
        self.nodes: tuple[ClusterNode, ...] = ()
        self.is_quorate = False
        self.version = 0
        self._names: dict[NodeId, str] = {}
        self._online: frozenset[NodeId] = frozenset()
        self._ips: dict[str, bytes] = {}

    def learn_nodes(self, info: ClusterInfo) -> None:
        """Adopt a new list of configured nodes from corosync."""
        self.info = info
        self.nodes = info.nodes
        self._names = {node.node_id: node.name for node in info.nodes}
        self.version += 1

    def learn_online(self, node_ids: Iterable[NodeId]) -> None:
        """Record which nodes are online, after a membership change of the status process group."""
        self._online = frozenset(node_ids)
        if self.info is not None:
            self.version += 1

    def learn_quorum(self, is_quorate: bool) -> None:
        """Record whether this node has quorum, and is ready for changes."""
        if is_quorate != self.is_quorate:
            self.is_quorate = is_quorate
            if self.info is not None:
                self.version += 1

    def learn_ip(self, name: str, ip: bytes) -> None:
        """Record the IP address, in text form, that a node has published."""
        if self._ips.get(name) != ip:
            self._ips[name] = ip
            self.version += 1

    def is_online(self, node_id: NodeId) -> bool:
        """Whether a daemon on the given node is a member of the status process group."""
        return node_id in self._online

    def ip_of(self, name: str) -> bytes | None:
        """Return the published address of a node, as text; None if there is none."""
        return self._ips.get(name)

    def name_of(self, node_id: NodeId) -> str | None:
        """Return the configured name of a node; None if it is not configured."""
        return self._names.get(node_id)


def is_metrics(update: Update) -> bool:
    """Whether an update contains metrics, which are also written to RRD files."""
    return update.key.startswith(METRICS_PREFIX)
