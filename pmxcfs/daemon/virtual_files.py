"""The virtual files and links in the root directory: names, modes and content.

The mount and the IPC service return the same bytes. The content matches the C daemon's byte for
byte, except where the C daemon produces invalid JSON.

Source: docs/formats.md, "Status texts".
"""

import json
import re
from collections.abc import Callable
from errno import EIO
from functools import lru_cache
from itertools import islice

from pmxcfs import __version__
from pmxcfs.core.errors import OperationError
from pmxcfs.core.ids import Pid, value
from pmxcfs.core.tree.guests import GuestList
from pmxcfs.core.tree.index import tree_checksum
from pmxcfs.core.tree.state import OBSERVED_PATHS, ChangeCounters
from pmxcfs.daemon.process.logging import is_debug_on, set_debug
from pmxcfs.daemon.replication.core import Mode
from pmxcfs.daemon.replication.fsync.guarantee import Guarantee
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.status.log_entry import LogEntry
from pmxcfs.daemon.status.state import ClusterNode, ClusterStatus
from pmxcfs.daemon.status.values import Table

LOG_FILE_ENTRIES = 50
"""How many entries ``.clusterlog`` shows."""

_COUNTERS = "\n".join([f'"{path.decode()}": %d,' for path in OBSERVED_PATHS])

_UNSAFE = re.compile(r'["\\\x00-\x1f]')

_INVALID_BYTE = re.compile(r"[\udc80-\udcff]")

_SHORT_ESCAPES = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}

_UNSAFE_IN_MESSAGE = re.compile(
    r"""
    (?P<escape> \\" | \\u (?! [dD][89a-fA-F]) [0-9a-fA-F]{4} )  # escaped when logged
    | ["\\\x00-\x1f]
    """,
    re.VERBOSE,
)


@value(frozen=True, slots=True)
class VirtualFile:
    """A file in the root directory whose content is generated when it is looked up or read.

    Attributes:
        mode: its permission bits; they do not depend on quorum.
        write: takes the data that was written at offset 0 and returns how many bytes it accepts, or
            raises OperationError; if None, every write fails with EIO.
    """

    name: bytes
    mode: int
    read: Callable[[], bytes]
    write: Callable[[bytes], int] | None = None


@value(frozen=True, slots=True)
class VirtualLink:
    """A symbolic link; its target, relative to the root, need not exist."""

    name: bytes
    target: bytes


VirtualObject = VirtualFile | VirtualLink


@value(frozen=True, slots=True)
class Process:
    """The daemon's own identity: its process id and when it started (UNIX seconds)."""

    pid: Pid
    started_at_s: int


def version_text(replica: Replica, status: ClusterStatus, process: Process) -> bytes:
    """Return ``.version``: counters with which clients detect changes."""
    return _lines(
        "{",
        f'"starttime": {process.started_at_s},',
        f'"clinfo": {status.membership.version},',
        f'"vmlist": {replica.memdb.guests.version},',
        _counters(replica.memdb.counters),
        '"kvstore": {',
        ",\n".join([_table(name, table) for name, table in status.tables().items()]) + "}",
        "}",
    )


def members_text(status: ClusterStatus) -> bytes:
    """Return ``.members``: the nodes of the cluster, their addresses, and which are online."""
    name = f'"nodename": {quote(status.node_name)}'
    version, info = status.membership.version, status.membership.info
    if info is None or not info.nodes:
        return _lines("{", f"{name},", f'"version": {version}', "}")
    summary = (
        f'"cluster": {{ "name": {quote(info.name)}, "version": {info.config_version}, '
        f'"nodes": {len(info.nodes)}, "quorate": {int(status.membership.is_quorate)} }},'
    )
    nodes = [_node(node, status) for node in info.nodes]
    opening = ["{", f"{name},", f'"version": {version},', summary, '"nodelist": {']
    return _lines(*opening, ",\n".join(nodes), "  }", "}")


def clusterlog_text(
    status: ClusterStatus, entries_max: int = LOG_FILE_ENTRIES, ident: bytes = b""
) -> bytes:
    """Return ``.clusterlog``: the newest entries of all nodes, or those of the user ``ident``."""
    shown = islice(status.log.entries(ident), entries_max)
    entries = ",\n".join(map(log_line, shown))
    return _lines("{", '"data": [', *([entries] if entries else []), "]", "}")


def rrd_text(status: ClusterStatus, now_s: int) -> bytes:
    """Return ``.rrd``: the latest metrics, one ``key:value`` per line."""
    return status.metrics.dump(now_s).text


def vmlist_text(replica: Replica) -> bytes:
    """Return ``.vmlist``: every guest with its node and kind; cached until the next change."""
    guests = replica.memdb.guests
    if guests.text is None:
        guests.text = _guests_text(guests)
    return guests.text


def _guests_text(guests: GuestList) -> bytes:
    entries = guests.lines()
    if not entries:
        return _lines("{", f'"version": {guests.version}', "", "}")
    return _lines(
        "{", f'"version": {guests.version},', '"ids": {', ",\n".join(entries) + "}", "", "}"
    )


def status_line(
    replica: Replica,
    status: ClusterStatus,
    process: Process,
    guarantee: Guarantee = Guarantee.THIS_NODE,
    *,
    behind_s: float = 0.0,
    has_unsaved_tree: bool = False,
) -> bytes:
    """Return the state of this node as one line of JSON.

    ``guarantee`` becomes the field ``fsync``. It says whose disks an ``fsync`` call waits for, such
    as "majority" or "this node". A synchronisation only counts as finished once the tree that it
    has replaced is saved, since scripts go on to merge that.

    Source: docs/formats.md, "The control socket".
    """
    name_of = status.membership.name_of
    sync = tree_sync_name(replica)
    if has_unsaved_tree and sync == sync_mode_name(Mode.SYNCED):
        sync = sync_mode_name(Mode.UPDATE)
    line = {
        "nodename": replica.node_name,
        "version": __version__,
        "pid": process.pid,
        "mode": "standalone" if replica.is_standalone else "cluster",
        "quorate": replica.is_quorate_and_ready,
        "sync": sync,
        "members": [
            {"node_id": member.node_id, "pid": member.pid, "name": name_of(member.node_id)}
            for member in replica.members
        ],
        "awaiting": sorted(member.node_id for member in replica.awaiting),
        "leader": replica.leader,
        "database_failed": replica.has_failed,
        "disk_behind_s": round(behind_s, 1),
        "fsync": guarantee.value,
        "tree_version": replica.memdb.tree.root.version,
        "tree_entries": len(replica.memdb.tree),
        "tree_checksum": tree_checksum(replica.memdb.tree).hex(),
    }
    return json.dumps(line).encode() + b"\n"


def log_line(entry: LogEntry) -> str:
    """Return one entry of the cluster log as a line of JSON."""
    return (
        f'{{"uid": {entry.uid}, "time": {entry.time_s}, "pri": {entry.priority}, '
        f'"tag": {quote(entry.tag)}, "pid": {entry.pid}, "node": {quote(entry.node)}, '
        f'"user": {quote(entry.ident)}, "msg": {quote_message(entry)}}}'
    )


def tree_sync_name(replica: Replica) -> str:
    """Return the tree's synchronisation state: "unverified" if it may lack a skipped write."""
    is_unverified = replica.mode is Mode.SYNCED and replica.application.unapplied.is_in_doubt
    return "unverified" if is_unverified else sync_mode_name(replica.mode)


def sync_mode_name(mode: Mode) -> str:
    """Return the name of a synchronisation mode as JSON output shows it, such as ``start-sync``."""
    return mode.name.lower().replace("_", "-")


def _counters(counters: ChangeCounters) -> str:
    if counters.text is None:
        counters.text = _COUNTERS % tuple(counters.count_of.values())
    return counters.text


def _table(node_name: str, table: Table) -> str:
    if table.text is None:
        versions = [f"{_quote_name(key)}: {value.version}" for key, value in table.values.items()]
        table.text = ",\n".join(versions)
    return f"{_quote_name(node_name)}: {{\n{table.text}}}\n"


def _node(node: ClusterNode, status: ClusterStatus) -> str:
    is_online = status.membership.is_online(node.node_id)
    ip = status.membership.ip_of(node.name)
    address = f', "ip": {quote(ip)}' if ip is not None else ""
    return f'  {quote(node.name)}: {{ "id": {node.node_id}, "online": {int(is_online)}{address}}}'


def _lines(*lines: str) -> bytes:
    return "\n".join([*lines, ""]).encode()


def quote(text: bytes | str) -> str:
    """Return a JSON string; bytes that are not UTF-8 are replaced."""
    return f'"{_UNSAFE.sub(_escape, _decode(text))}"'


_quote_name = lru_cache(256)(quote)


def quote_message(entry: LogEntry) -> str:
    """Return the text of a cluster log entry as a JSON string.

    The log stores quotes and non-ASCII characters as JSON escapes. These are not escaped again.
    """
    return f'"{_UNSAFE_IN_MESSAGE.sub(_escape, _decode(entry.message))}"'


def _decode(text: bytes | str) -> str:
    if isinstance(text, str):
        return text.encode(errors="replace").decode()
    # As in the C daemon, each invalid byte becomes U+FFFD. "replace" makes one for a sequence.
    return _INVALID_BYTE.sub("\ufffd", text.partition(b"\0")[0].decode(errors="surrogateescape"))


def _escape(match: re.Match[str]) -> str:
    if match.groupdict().get("escape"):
        return match[0]
    character = match[0]
    return _SHORT_ESCAPES.get(character) or f"\\u{ord(character):04x}"


def node_links(node_name: str) -> tuple[VirtualLink, ...]:
    """Return the root directory's symlinks (``local``, ``lxc``, ...) into ``nodes/NODE_NAME``."""
    home = b"nodes/" + node_name.encode()
    kinds = (b"qemu-server", b"lxc", b"openvz")
    return (
        VirtualLink(b"local", home),
        *(VirtualLink(kind, home + b"/" + kind) for kind in kinds),
    )


def read_only(name: bytes, read: Callable[[], bytes]) -> VirtualFile:
    """Return a virtual file with mode 0440 whose content comes from ``read``."""
    return VirtualFile(name, 0o440, read)


def debug_switch(is_on: Callable[[], bool], turn: Callable[[bool], None]) -> VirtualFile:
    """Return the virtual file ``.debug``, which shows and switches debug logging.

    Reading it gives ``0`` or ``1``, according to ``is_on()``. ``echo 1 > .debug`` calls
    ``turn(True)``, and ``echo 0 > .debug`` calls ``turn(False)``. Other values fail with EIO.
    """

    def read() -> bytes:
        return b"1\n" if is_on() else b"0\n"

    def write(text: bytes) -> int:
        # The newline is required; whatever follows it is ignored.
        if text[:2] not in (b"0\n", b"1\n"):
            raise OperationError(EIO)
        turn(text.startswith(b"1"))
        return 2

    return VirtualFile(b".debug", 0o640, read, write)


def status_files(
    replica: Replica,
    status: ClusterStatus,
    process: Process,
    now_s: Callable[[], int],
    version_of: Callable[[bytes], int],
) -> list[VirtualObject]:
    """Return the virtual files and symlinks of the root directory, in listing order.

    Programs poll some of them constantly. Their content is therefore cached until ``version_of``
    returns a new value for their name.
    """

    def cached(name: bytes, create: Callable[[], bytes]) -> VirtualFile:
        shown = -1
        text = b""

        def read() -> bytes:
            nonlocal shown, text
            current = version_of(name)
            if current != shown:
                shown, text = current, create()
            return text

        return read_only(name, read)

    return [
        *node_links(replica.node_name),
        cached(b".version", lambda: version_text(replica, status, process)),
        cached(b".members", lambda: members_text(status)),
        cached(b".vmlist", lambda: vmlist_text(replica)),
        cached(b".clusterlog", lambda: clusterlog_text(status)),
        read_only(b".rrd", lambda: rrd_text(status, now_s())),
        debug_switch(is_debug_on, set_debug),
    ]
