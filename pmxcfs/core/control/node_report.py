"""The schema of a node's status report, which the daemon sends to ``pmxcfs-ctl`` as JSON.

Older daemons omit the keys that are marked ``NotRequired``. Names that end in ``_s`` are UNIX
seconds or durations. None means that a value is unknown.

``make reference`` writes these types and their docstrings to docs/reference/json.md.
"""

from collections.abc import Mapping, Sequence
from typing import NotRequired, TypedDict

from pmxcfs.core.host.damage_record import RecordedDamage

CONTROL_VERSION = 1
"""The version of the control socket's protocol."""

HA_RESET_S = 60
"""Proxmox HA's watchdog resets a node this long after it last renewed its lock."""

HA_LATE_S = 30
"""The age at which an HA lock is reported. It is normally renewed every 10 s."""


class QuorumReport(TypedDict):
    """Whether this node is quorate, and since when.

    Attributes:
        quorate: false also while the daemon waits for the others after its start. ``waits`` then
            has the entry "arrival".
    """

    quorate: bool
    since_s: int | None


class NewcomerReport(TypedDict):
    """The status of a node whose database has never been in sync with its cluster.

    Such a node waits for absent nodes, because they may have the cluster's files. ``waits_for`` has
    their names.
    """

    waits_for: Sequence[str]


class SyncReport(TypedDict):
    """The state of the synchronisation of /etc/pve between this node and the other nodes.

    ``leader`` is the id of the node whose files were chosen in the last synchronisation.

    Attributes:
        mode: "synced" as soon as this node has copied the leader's tree; ``database`` says whether
            the disk has it. After a skipped write it can be "unverified"
            (docs/compatibility.md).
        status_group: the mode of the group for metrics and the cluster log.
    """

    mode: str
    since_s: int | None
    stuck: bool
    leader: int | None
    status_group: str | None


class ClusterReport(TypedDict):
    """The cluster's name and votes according to corosync, and its config_version numbers.

    ``config_version`` is the version that corosync is running, ``host_config_version`` is the
    version of the file in /etc/corosync, and ``tree_config_version`` is the version of the file in
    /etc/pve.
    """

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
    """A refused attempt to save a new /etc/pve/corosync.conf.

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
    """The results of checking and comparing the two copies of corosync.conf.

    The cluster file is /etc/pve/corosync.conf, and the local file is /etc/corosync/corosync.conf.
    Older daemons omit some of the keys.

    Attributes:
        tree_flaw: why corosync would fail with the cluster file.
        doubts: likely mistakes in the cluster file that corosync nevertheless accepts.
        ignored: lines of the cluster file that have no effect, but do not look like mistakes.
        lack: describes a key file, user account or directory that the cluster file needs, but that
            is missing on this host.
        host_flaw: why corosync would fail with the local file.
        differences: the settings that differ between the two files.
        absent_addresses: the configured addresses of this node that no interface has.
        lists_this_host: whether the cluster file lists this node.
        replaced: the backups of earlier versions of the local file.
        has_device: whether there is a quorum device.
        is_sample: whether the local file is the sample that Debian installs.
        tree_cluster: the cluster name in the cluster file; None if that file is missing or is
            Debian's sample.
        other_cluster: the name of the cluster that the local corosync is running, if the daemon
            refuses to join that cluster; otherwise None.
        peers: the names of the other hosts in the cluster file.
        timeouts: warnings about timeouts in the cluster file that would detect a failed node too
            late, or declare a healthy node failed.
        refused: the last refused attempt to replace the cluster file; None if the file has
            changed since.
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
        is_invited: whether ``pmxcfs-ctl cluster invite`` has added it to corosync.conf, but it has
            not joined yet. It has no vote until it joins.
        in_ring: whether the local corosync can reach it.
        in_group: whether its daemon is in the process group that replicates /etc/pve.
        in_status_group: whether its daemon is in the process group for metrics and the cluster log.
        awaited: whether the running synchronisation still waits for this node's state message.
        was_in_sync: whether it has been in sync with the reporting node at any time since the
            reporting node's database was created.
        answers: whether its daemon answered the ping that was sent for this report; None if it
            cannot be pinged.
        metrics_age_s: the age of its latest metrics.
        clock_ahead_s: how far its clock is ahead of this node's.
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
    """The version and size of the /etc/pve file tree.

    The size is given in entries and in bytes, each with its limit. ``cluster_id`` is the content
    of the file ``cluster-id``, if that is valid. The C daemon only shows the sizes, which are all 0
    if its mount does not answer.
    """

    version: NotRequired[int]
    mtime_s: NotRequired[int]
    cluster_id: NotRequired[str | None]
    entries: int
    entries_max: int
    bytes: int
    bytes_max: int


class DatabaseReport(TypedDict):
    """The state of this node's ``config.db``, and of the file system containing it.

    Attributes:
        state: "writable"; "waiting" while a write is delayed or being retried; "refusing" after the
            database was locked, or the disk full or silent, for too long; or "failed".
        reason: why it is not writable.
        is_final: whether the database has failed for good: it stores nothing until the daemon is
            restarted. ``state`` is then "failed", or with the C daemon also "refusing".
        answers: whether the disk responded within a second.
        rescued: the path of the file to which the in-memory copy of /etc/pve was saved when the
            database failed; None if there is no such file.
        was_new_beside_kept_trees: whether the daemon had to create a new database at startup,
            although kept trees were in the same directory.
        free_bytes_needed: the free space needed to resume writing after the disk was full.
        behind_because: why the database lags behind /etc/pve: the error with which writes to it
            keep failing. Meanwhile, the changes wait in the spool.
        behind_s: the age of the oldest change that is only in memory.
        silent_s: for how long the daemon has been waiting for the disk to respond.
        timeout_s: the value of ``silent_s`` at which changes are refused (``--disk-timeout``).
        unsaved_trees: the number of kept trees that are only in memory.
        spool_error: why the spool cannot be written, so that changes wait for the disk.
        detached: the files that were deleted, moved or replaced while the C daemon had them open.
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
    behind_s: NotRequired[float]
    silent_s: NotRequired[float]
    timeout_s: NotRequired[float]
    unsaved_trees: NotRequired[int]
    spool_error: NotRequired[str | None]
    detached: NotRequired[Sequence[str]]


class BackupReport(TypedDict):
    """When the nightly backup was enabled, and when the last good one was made; None if not.

    Attributes:
        damaged_units: how many guests, entries and files the last backup has found damaged.
    """

    enabled_s: int | None
    last_good_s: int | None
    damaged_units: NotRequired[int]


class ProcessReport(TypedDict):
    """The process on this node that took a lock, or last refreshed it."""

    program: str | None
    pid: int
    is_running: bool


class LockReport(TypedDict):
    """A cluster-wide lock (a directory in ``priv/lock``), and the node that holds it.

    ``process`` is the process that took the lock. It is only set in the holding node's own report.
    """

    path: str
    holder: str | None
    node_id: int | None
    age_s: int
    process: NotRequired[ProcessReport | None]


class LocksReport(TypedDict):
    """The cluster-wide locks. All users see the count; only root sees the list in ``held``."""

    count: int
    lifetime_s: int
    held: Sequence[LockReport]


class HaReport(TypedDict):
    """The state of Proxmox HA, as far as its files and locks show it.

    Attributes:
        has_manager: whether a cluster resource manager holds its lock.
        lock_ages_s: for each node on which HA is active, the time since it renewed its agent lock.
        longest_gap_s: this node's longest such time in the last hour; None if it is not active.
    """

    has_resources: bool
    has_manager: NotRequired[bool]
    lock_ages_s: Mapping[str, int]
    longest_gap_s: int | None


class WaitReport(TypedDict):
    """Describes a part of the daemon that is currently blocked, and what it is waiting for.

    ``who`` names the blocked part, such as "database", "fsync" or "tree" (the replication of
    /etc/pve). ``what`` explains the wait in a sentence, and ``waits_for`` lists the nodes or
    services that cause it. ``callers``, the number of blocked fsync calls, is only present for
    "fsync".
    """

    who: str
    kind: str
    what: str
    waits_for: Sequence[str]
    waited_s: float
    callers: NotRequired[int]


class QueueReport(TypedDict):
    """The lengths of the daemon's internal queues.

    Attributes:
        callers: the requests of local programs that are waiting for the result of a change.
        callers_max: the limit for ``callers``.
        held_back: the local changes that will be sent once the nodes are in sync.
        behind_database: the inputs, such as corosync messages and local writes, that are queued
            until config.db is writable.
        for_quorum: the corosync CPG events that are delayed until there is quorum.
    """

    callers: int
    callers_max: int
    held_back: int
    behind_database: int
    for_quorum: int


class FlowControlReport(TypedDict):
    """How this node slows its writers, so that the C daemons in the cluster can keep up.

    Attributes:
        c_nodes: the names of the nodes that are taken for C daemons.
        waiting: the local changes that are held back now.
        delayed: those that have been held back since the daemon started.
    """

    c_nodes: Sequence[str]
    waiting: int
    delayed: int


class KeptTreeReport(TypedDict):
    """Describes a tree that this node kept when a synchronisation replaced it."""

    path: str
    began_s: int | None
    ended_s: int
    is_merged: bool


class ServiceReport(TypedDict):
    """The state of a corosync service; ``trouble`` is the reason if it is unavailable."""

    service: str
    trouble: str | None
    since_s: int | None


class CompatibilityReport(TypedDict):
    """The installed version of pve-cluster, and the signs of a newer Proxmox VE since the start.

    ``unapplied_changes`` says, by sender, why its last such change could not be applied.
    ``metrics_bytes`` is the size of ``.rrd``, which must fit into the buffer of an older client.

    Attributes:
        unknown_requests: the ids of IPC requests that the daemon does not know.
        has_larger_files: whether another node allows files of more than 1 MiB.
        has_sent_chunks: whether an IPC client has asked for responses in chunks.
    """

    pve_cluster: str | None
    unknown_requests: Sequence[int]
    unapplied_changes: Mapping[str, str]
    has_larger_files: bool
    has_sent_chunks: NotRequired[bool]
    metrics_bytes: int


class NodeReport(TypedDict):
    """The complete status report of a node, as the daemon sends it.

    Attributes:
        node: this node's name.
        software: the daemon's version.
        lacks: what the C daemon does not have: a "history" and kept trees, "self-repair" once a
            fault has ended, and "timeouts" for blocked calls.
        unchecked: what could not be seen, if ``pmxcfs-ctl`` has observed the C daemon from outside.
        mode: "cluster" or "standalone".
        writable: whether a small write would succeed now, rather than fail or block.
        guests: the number of guests of each host.
        foreign_address: the announced address, if no interface has it.
        large_files: the files at 90 % of the size limit or more, with their percentage. Root only.
        kept_trees: the paths of all kept trees.
        lost_trees: the kept trees that have lost a synchronisation.
        unmerged_elsewhere: the other nodes that have such a tree, which is not merged yet.
        disk_troubles_elsewhere: what other nodes last reported of their disks: "behind",
            "refusing", and "unsaved" for a kept tree that is only in memory. A daemon publishes
            these words after its process id, as the status value ``kv/pmxcfs-disk``.
        invalid_leader: the node whose invalid tree keeps this one from getting in sync.
        left_out_journals: a crashed daemon's logs that are damaged or did not match the database.
        found_below_mount: the directories with files that were written while nothing was mounted.
        unshared_since: the version since which no other node has confirmed the changes.
        restart_flag: whether that flag makes clients wait for the IPC service.
        forced_local: whether the daemon was started with ``-l``.
        fsync: what fsync waits for.
        ipc_trouble: why management tools cannot connect.
        debug: whether debug logging is on.
    """

    node: str
    node_id: int | None
    software: str
    lacks: NotRequired[Sequence[str]]
    unchecked: NotRequired[Sequence[str]]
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
    compatibility: NotRequired[CompatibilityReport]
    tree: TreeReport
    guests: NotRequired[Mapping[str, int]]
    database: DatabaseReport
    locks: LocksReport
    ha: NotRequired[HaReport]
    backup: NotRequired[BackupReport | None]
    foreign_address: NotRequired[str | None]
    large_files: NotRequired[Mapping[str, int]]
    waits: Sequence[WaitReport]
    queue: NotRequired[QueueReport]
    flow_control: NotRequired[FlowControlReport]
    kept_trees: Sequence[str]
    lost_trees: NotRequired[Sequence[KeptTreeReport]]
    unmerged_elsewhere: NotRequired[Sequence[str]]
    disk_troubles_elsewhere: NotRequired[Mapping[str, Sequence[str]]]
    invalid_leader: NotRequired[str | None]
    left_out_journals: NotRequired[Sequence[str]]
    found_below_mount: NotRequired[Sequence[str]]
    unshared_since: int | None
    restart_flag: bool
    mountpoint: str
    forced_local: bool
    fsync: str
    ipc_trouble: str | None
    corosync: Sequence[ServiceReport]
    debug: NotRequired[bool]
    watchers: NotRequired[int]


class NodeView(NodeReport):
    """The daemon's status report, extended with facts that ``pmxcfs-ctl`` checks itself.

    Those facts are whether the file system is mounted, whether the host has Proxmox VE, how
    much shared memory is free, and whether the database lacks inodes.

    Attributes:
        is_proxmox: whether ``pvecm`` is installed.
        backup_timer_is_stopped: whether the nightly backup is enabled, but its timer does not run.
        backup_has_failed: whether its service has failed at its last run, as in an upload.
        backup_is_on_boot_disk: whether the last backup is on the root file system.
        backup_before_loss: if the last backup lacks lost guests, the last archive that has them.
        backup_skipped: the first of the host's paths that the last backup has failed to save.
        backup_damage: what the last backup has found damaged in /etc/pve. Only root sees it.
    """

    mounted: bool
    is_proxmox: NotRequired[bool]
    mount_is_hidden: NotRequired[bool]
    lacks_inodes: NotRequired[bool]
    backup_timer_is_stopped: NotRequired[bool]
    backup_has_failed: NotRequired[bool]
    backup_is_on_boot_disk: NotRequired[bool]
    backup_before_loss: NotRequired[str]
    backup_skipped: NotRequired[list[str]]
    backup_damage: NotRequired[list[RecordedDamage]]
    shared_memory_free_bytes: int | None
