"""The schema of a node's status report, which the daemon sends to ``pmxcfs-ctl`` as JSON.

Older daemons omit the keys that are marked ``NotRequired``. Names that end in ``_s`` are UNIX
seconds or durations. None means that a value is unknown.

Source: docs/protocol/interfaces.md, "Status".
"""

from collections.abc import Mapping, Sequence
from typing import NotRequired, TypedDict

CONTROL_VERSION = 1
"""The version of the control socket's requests and answers."""


class QuorumReport(TypedDict):
    """Whether this node is quorate, and since when."""

    quorate: bool
    since_s: int | None


class NewcomerReport(TypedDict):
    """The nodes that a node with a new database waits for: they may have the cluster's files."""

    waits_for: Sequence[str]


class SyncReport(TypedDict):
    """The synchronisation state of the process group that replicates the tree.

    ``leader`` is the node id of the member whose tree the last synchronisation chose.
    """

    mode: str
    since_s: int | None
    stuck: bool
    leader: int | None
    status_group: str | None


class ClusterReport(TypedDict):
    """The cluster's identity according to corosync, and the versions of corosync.conf."""

    name: str
    config_version: int | None
    host_config_version: int | None
    tree_config_version: int | None
    votes: int
    votes_needed: int


class ConfProblemReport(TypedDict):
    """One reason why a new corosync.conf was refused, with its line number and a remedy."""

    line: int | None
    sentence: str
    remedy: str


class RefusedConf(TypedDict):
    """A new corosync.conf that was refused.

    Attributes:
        draft: the path of the temporary file that was to replace corosync.conf.
        is_anothers: whether the configuration belongs to another cluster.
        has_draft: whether the temporary file still exists.
    """

    draft: str
    time_s: int
    problems: Sequence[ConfProblemReport]
    is_anothers: NotRequired[bool]
    has_draft: NotRequired[bool]


class ConfReport(TypedDict, total=False):
    """The state of corosync.conf in the tree and on the host. Older daemons report less.

    Attributes:
        tree_flaw: why corosync cannot work with the tree's file.
        doubts: likely mistakes in the tree's file, which corosync accepts.
        ignored: lines of the tree's file that have no effect, but do not look like mistakes.
        lack: the key, user or directory that the tree's file needs and this host lacks.
        host_flaw: why corosync cannot work with the host's file.
        differences: the settings that differ between the two files.
        absent_addresses: the configured addresses of this node that no interface has.
        lists_this_host: whether the tree's file lists this node.
        replaced: the backups of earlier versions of the host's file.
        has_device: whether there is a quorum device.
        is_sample: whether the host's file is the sample that Debian installs.
        tree_cluster: the name of the cluster in the tree's file; None if that file is missing or a
            sample.
        other_cluster: the name of the cluster that corosync runs, if this node must not join it.
        peers: the names of the other hosts in the tree's file.
        timeouts: the timeouts in the tree's file that are risky.
        refused: the last new file that was refused.
    """

    tree_config_version: int | None
    tree_flaw: str | None
    doubts: Sequence[str]
    ignored: Sequence[str]
    lack: str | None
    host_config_version: int | None
    host_flaw: str | None
    differences: Sequence[str]
    absent_addresses: Sequence[str]
    lists_this_host: bool
    replaced: Sequence[str]
    has_device: bool
    is_sample: bool
    tree_cluster: str | None
    other_cluster: str | None
    peers: Sequence[str]
    timeouts: Sequence[str]
    refused: RefusedConf | None


class MemberReport(TypedDict):
    """The status of one node that corosync.conf lists.

    Attributes:
        ip: the address that its host name resolves to, as in ``.members``.
        addresses: the addresses of its links in corosync.conf.
        is_invited: whether it was invited to join, and has no vote yet.
        in_ring: whether corosync reaches it.
        in_group: whether its daemon is in the tree's group.
        in_status_group: whether it is in the group for metrics and the log.
        awaited: whether a synchronisation waits for its state.
        was_in_sync: whether it has been in sync with this node since our database was created.
        answers: whether it has answered a query just now; None if it cannot be queried.
    """

    node_id: int
    name: str
    is_this_node: bool
    ip: str | None
    addresses: NotRequired[Sequence[str]]
    is_invited: NotRequired[bool]
    votes: int
    in_ring: bool
    in_group: bool
    pid: int | None
    in_status_group: bool
    awaited: bool
    was_in_sync: NotRequired[bool]
    answers: bool | None
    metrics_age_s: int | None
    clock_ahead_s: NotRequired[int | None]


class TreeReport(TypedDict):
    """The tree's version and size, and its limits."""

    version: int
    mtime_s: int
    entries: int
    entries_max: int
    bytes: int
    bytes_max: int


class DatabaseReport(TypedDict):
    """The database and its disk.

    Attributes:
        state: writable, waiting, refusing or failed.
        reason: why it is not writable.
        is_final: whether only a restart helps.
        answers: whether the disk responded within a second.
        rescued: the copy of a tree that was only in memory when the database failed.
        was_new_beside_kept_trees: whether this start created the database, although kept trees
            existed.
        free_bytes_needed: the free space needed to resume writing after the disk was full.
        behind_because: why changes in the journal cannot be written to the database.
    """

    path: str
    state: str
    since_s: int | None
    reason: str | None
    is_final: bool
    answers: bool
    size_bytes: int | None
    wal_bytes: int | None
    free_bytes: int | None
    rescued: NotRequired[str | None]
    was_new_beside_kept_trees: bool
    free_bytes_needed: int
    behind_because: NotRequired[str | None]


class ProcessReport(TypedDict):
    """The process on this node that took a lock, or last refreshed it."""

    program: str | None
    pid: int
    is_running: bool


class LockReport(TypedDict):
    """A lock, and the node that holds it. Only that node knows the ``process``."""

    path: str
    holder: str | None
    node_id: int | None
    age_s: int
    process: NotRequired[ProcessReport | None]


class LocksReport(TypedDict):
    """The cluster-wide locks. All users see their number; only root sees the list in ``held``."""

    count: int
    lifetime_s: int
    held: Sequence[LockReport]


class WaitReport(TypedDict):
    """A wait inside the daemon: which component (``who``) is blocked, and on what.

    ``callers`` is only present when fsync calls are waiting.
    """

    who: str
    kind: str
    what: str
    waits_for: Sequence[str]
    waited_s: float
    callers: NotRequired[int]


class QueueReport(TypedDict):
    """The lengths of the daemon's queues of local changes and of process group events."""

    callers: int
    callers_max: int
    held_back: int
    behind_database: int
    for_quorum: int


class KeptTreeReport(TypedDict):
    """A kept tree: the backup of a file tree that a synchronisation has replaced."""

    path: str
    began_s: int | None
    ended_s: int
    is_merged: bool


class ServiceReport(TypedDict):
    """The state of a corosync service; ``trouble`` is the reason if it is unavailable."""

    service: str
    trouble: str | None
    since_s: int | None


class NodeReport(TypedDict):
    """The complete status report of a node, as the daemon sends it."""

    node: str
    node_id: int | None
    software: str
    pid: int
    started_s: int
    now_s: int
    mode: str
    writable: bool
    quorum: QuorumReport
    newcomer: NotRequired[NewcomerReport | None]
    sync: SyncReport
    cluster: ClusterReport | None
    host_has_corosync_conf: bool
    corosync_conf: NotRequired[ConfReport]
    members: Sequence[MemberReport]
    tree: TreeReport
    guests: NotRequired[Mapping[str, int]]
    database: DatabaseReport
    locks: LocksReport
    waits: Sequence[WaitReport]
    queue: QueueReport
    kept_trees: Sequence[str]
    lost_trees: NotRequired[Sequence[KeptTreeReport]]
    unmerged_elsewhere: NotRequired[Sequence[str]]
    left_out_journals: NotRequired[Sequence[str]]
    found_below_mount: NotRequired[Sequence[str]]
    unshared_since: int | None
    restart_flag: bool
    mountpoint: str
    forced_local: bool
    fsync: str
    ipc_trouble: str | None
    corosync: Sequence[ServiceReport]
    debug: bool
    watchers: int


class NodeView(NodeReport):
    """The daemon's status, plus the facts that ``pmxcfs-ctl`` collects on the host itself."""

    mounted: bool
    mount_is_hidden: NotRequired[bool]
    shared_memory_free_bytes: int | None
