"""Reads the cluster name and node list from corosync's configuration map (cmap), and tracks them.

Source: docs/formats.md, "Replication".
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import trio

from pmxcfs.core.ids import NodeId
from pmxcfs.daemon._corosync import ffi, lib
from pmxcfs.daemon.corosync.handle import (
    Code,
    Handle,
    callback_failed,
    callbacks,
    check,
    request_with_timeout,
)
from pmxcfs.daemon.corosync.reconnecting import ServiceClient
from pmxcfs.daemon.status.state import ClusterInfo, ClusterNode

if TYPE_CHECKING:
    from pmxcfs.daemon._corosync import CData

NODE_PREFIX = "nodelist.node."
CLUSTER_NAME_KEY = "totem.cluster_name"
CONFIG_VERSION_KEY = "totem.config_version"
QUORUM_PREFIX = "quorum."
EXPECTED_VOTES_KEY = "quorum.expected_votes"
DEVICE_MODEL_KEY = "quorum.device.model"
DEVICE_VOTES_KEY = "quorum.device.votes"
TIMEOUTS_PREFIX = "runtime.config.totem."
TIMEOUT_KEYS = (TIMEOUTS_PREFIX + "token", TIMEOUTS_PREFIX + "consensus")
"""The keys of corosync's token and consensus timeouts, in ms. Both grow with the cluster size."""

_SINGLE_KEYS = (
    CLUSTER_NAME_KEY,
    CONFIG_VERSION_KEY,
    EXPECTED_VOTES_KEY,
    DEVICE_MODEL_KEY,
    DEVICE_VOTES_KEY,
    *TIMEOUT_KEYS,
)

Value = int | str

_INTEGER_TYPES = {
    lib.CMAP_VALUETYPE_INT8: "int8_t *",
    lib.CMAP_VALUETYPE_UINT8: "uint8_t *",
    lib.CMAP_VALUETYPE_INT16: "int16_t *",
    lib.CMAP_VALUETYPE_UINT16: "uint16_t *",
    lib.CMAP_VALUETYPE_INT32: "int32_t *",
    lib.CMAP_VALUETYPE_UINT32: "uint32_t *",
    lib.CMAP_VALUETYPE_INT64: "int64_t *",
    lib.CMAP_VALUETYPE_UINT64: "uint64_t *",
}


class CmapHandle(Handle[bool]):
    """A connection to corosync's configuration map (cmap).

    ``dispatch`` returns a list with one ``True`` for each change of a watched key. It does not say
    which key has changed, so call ``read`` for the new values.
    """

    def __init__(self) -> None:
        super().__init__("cmap")

    def read(self) -> dict[str, Value]:
        """Read the cmap values for the cluster and its nodes. Blocks; may raise CorosyncError."""
        with self._requests:
            handle_id = self._open_id("get")
            keys = [*_SINGLE_KEYS, *self._keys(handle_id, NODE_PREFIX)]
            values = {key: self._get(handle_id, key) for key in keys}
        return {key: value for key, value in values.items() if value is not None}

    def _initialize(self) -> int:
        handle = ffi.new("cmap_handle_t *")
        check(lib.cmap_initialize(handle), "cmap_initialize")
        return int(handle[0])

    def _set_up(self, handle_id: int) -> None:
        """Subscribe to changes of the cmap keys before the first read, so no change is missed."""
        changes = lib.CMAP_TRACK_ADD | lib.CMAP_TRACK_DELETE | lib.CMAP_TRACK_MODIFY
        events = changes | lib.CMAP_TRACK_PREFIX
        notify = lib.pmxcfs_cmap_notified
        for prefix in (NODE_PREFIX, QUORUM_PREFIX, TIMEOUTS_PREFIX, CONFIG_VERSION_KEY):
            track = ffi.new("cmap_track_handle_t *")
            code = lib.cmap_track_add(handle_id, prefix.encode(), events, notify, ffi.NULL, track)
            check(code, "cmap_track_add")

    def _keys(self, handle_id: int, prefix: str) -> Iterator[str]:
        iterator = ffi.new("cmap_iter_handle_t *")
        key = ffi.new("char[]", lib.CMAP_KEYNAME_MAXLEN + 1)
        check(lib.cmap_iter_init(handle_id, prefix.encode(), iterator), "cmap_iter_init")
        try:
            while True:
                code = lib.cmap_iter_next(handle_id, iterator[0], key, ffi.NULL, ffi.NULL)
                if code == Code.NO_SECTIONS:
                    return
                check(code, "cmap_iter_next")
                yield ffi.string(key).decode(errors="replace")
        finally:
            lib.cmap_iter_finalize(handle_id, iterator[0])

    def _get(self, handle_id: int, key: str) -> Value | None:
        """Return a cmap key's integer or string value; None if missing or of any other type."""
        size, kind = ffi.new("size_t *"), ffi.new("cmap_value_types_t *")
        code = lib.cmap_get(handle_id, key.encode(), ffi.NULL, size, kind)
        if code == Code.NOT_EXIST:
            return None
        check(code, "cmap_get")
        buffer = ffi.new("char[]", int(size[0]) + 1)
        code = lib.cmap_get(handle_id, key.encode(), buffer, size, kind)
        if code == Code.NOT_EXIST:
            return None
        check(code, "cmap_get")
        if kind[0] == lib.CMAP_VALUETYPE_STRING:
            return ffi.string(buffer).decode(errors="replace")
        integer = _INTEGER_TYPES.get(kind[0])
        return int(ffi.cast(integer, buffer)[0]) if integer is not None else None


def cluster_info(values: Mapping[str, Value]) -> ClusterInfo | None:
    """Build the cluster's name, nodes and votes from cmap keys; None without a cluster name.

    A node is included if it has a non-zero id and a name (``name``, else ``ring0_addr``). If two
    nodes have the same id, the later one wins. A node's ``quorum_votes`` defaults to 1, and
    ``totem.config_version`` to 0.
    """
    name = values.get(CLUSTER_NAME_KEY)
    if not isinstance(name, str):
        return None
    nodes = {node.node_id: node for node in _nodes(values)}
    version = values.get(CONFIG_VERSION_KEY)
    timeouts_ms = [values.get(key) for key in TIMEOUT_KEYS]
    return ClusterInfo(
        name=name,
        config_version=version if isinstance(version, int) else 0,
        nodes=tuple(nodes[node_id] for node_id in sorted(nodes)),
        other_votes=_other_votes(values, [node.votes for node in nodes.values()]),
        ring_s=sum(timeout for timeout in timeouts_ms if isinstance(timeout, int)) / 1000,
    )


def _other_votes(values: Mapping[str, Value], node_votes: Sequence[int]) -> int:
    """Return how many of the cluster's votes belong to no node, such as a quorum device's.

    ``values`` holds the cmap keys, and ``node_votes`` each node's votes. For example, three nodes
    with one vote each and ``expected_votes: 5`` give 2.
    """
    device_votes, expected = values.get(DEVICE_VOTES_KEY), values.get(EXPECTED_VOTES_KEY)
    if not values.get(DEVICE_MODEL_KEY):
        device_votes = 0
    elif not isinstance(device_votes, int):
        device_votes = len(node_votes) - 1  # the default for a device without configured votes
    # ``expected_votes`` can only raise the total. Lowering it would let both sides of a network
    # partition have quorum.
    missing = expected - sum(node_votes) if isinstance(expected, int) else 0
    return max(device_votes, missing, 0)


def node_settings(values: Mapping[str, Value]) -> list[dict[str, Value]]:
    """Group cmap's node list keys by node: one dict of settings per node, in list order."""
    fields_of: dict[int, dict[str, Value]] = {}
    for key, value in values.items():
        position, _, field = key.removeprefix(NODE_PREFIX).partition(".")
        if key.startswith(NODE_PREFIX) and position.isdecimal() and field:
            fields_of.setdefault(int(position), {})[field] = value
    return [fields for _, fields in sorted(fields_of.items())]


def _nodes(values: Mapping[str, Value]) -> Iterator[ClusterNode]:
    for fields in node_settings(values):
        node_id, name = fields.get("nodeid"), fields.get("name", fields.get("ring0_addr"))
        if isinstance(node_id, int) and node_id and isinstance(name, str) and name:
            votes = fields.get("quorum_votes")
            yield ClusterNode(NodeId(node_id), name, votes if isinstance(votes, int) else 1)


class ClusterMapWatch(ServiceClient):
    """Watches corosync's configuration map, and reports the cluster's name, nodes and votes.

    The callback ``sink`` receives these values when they are first read, and whenever they change.
    While corosync is unavailable, the last reported values stay valid.
    """

    def __init__(self, sink: Callable[[ClusterInfo], None]) -> None:
        super().__init__("confdb")
        self._sink = sink
        self._reported: ClusterInfo | None = None

    async def run(self) -> None:
        """Track the configuration map, reconnecting when necessary, until cancelled."""
        while True:
            await self.wait_for_next_attempt()
            await self.attempt(CmapHandle(), self._listen)

    async def _listen(self, handle: CmapHandle) -> None:
        self.note_success()
        while True:
            values = await request_with_timeout(handle, handle.read)
            if handle.dispatch():  # after a reload between two keys, nodes could be missing
                continue
            self._report(cluster_info(values))
            while True:
                await trio.lowlevel.wait_readable(handle.fd)
                if handle.dispatch():
                    break

    def _report(self, info: ClusterInfo | None) -> None:
        if info is None:
            self._log.warning("corosync's configuration has no cluster name", key=CLUSTER_NAME_KEY)
        elif info != self._reported:
            self._reported = info
            self._sink(info)


@ffi.def_extern(onerror=callback_failed)
def pmxcfs_cmap_notified(
    handle: int,
    track: int,
    event: int,
    key: "CData",
    new_value: "CData",
    old_value: "CData",
    user_data: "CData",
) -> None:
    """Callback for libcmap: record that a key has changed, but do not read its value yet."""
    callbacks.received.append(True)
