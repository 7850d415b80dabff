"""The tables of limits and timeouts in docs/limits.md have the numbers that the code uses.

Each row is listed here by its first cell, with one source for each number in its second cell. A
source is a constant of ``pmxcfs``, a setting in a file of ``packaging``, or a sum of these.
"""

import re
from pathlib import Path
from pkgutil import resolve_name

import pytest

from tests.support.pages import section

PACKAGING = Path(__file__).parents[3] / "packaging"
UNIT = "systemd/pve-cluster.service"
DELIVERY = "daemon.replication.monitor.OWN_MESSAGE_S_MAX"
STOP = "daemon.node.storage_stop"
HOST_FILES = "tools.backup.host_files"
ARCHIVES = "tools.offline.archive_reader"

LIMITS = {
    "size of a file": ["core.tree.limits.FILE_SIZE_BYTES_MAX"],
    "total size of all files": ["core.tree.limits.CONTENT_BYTES_MAX"],
    "number of files and directories": [
        "core.tree.limits.ENTRIES_MAX",
        "core.tree.limits.RESERVED_ENTRIES",
    ],
    "length of a name": ["core.tree.limits.NAME_BYTES_MAX"],
    "changes that are waiting on a node": [
        "daemon.replication.gate.CALLERS_MAX",
        "daemon.replication.gate.WAITING_BYTES_MAX",
    ],
    "other nodes' changes that wait for the end of a synchronisation": [
        "daemon.replication.sync.HELD_BYTES_MAX"
    ],
    "removed files that are still open": [
        "daemon.fuse.inode_table.ORPHANS_MAX",
        "daemon.fuse.inode_table.ORPHANS_BYTES_MAX",
    ],
    "removed directories that the kernel still knows": ["daemon.fuse.inode_table.REMOVED_MAX"],
    "open versions of status files, and listings of open directories": [
        "daemon.fuse.retention.HELD_BYTES_MAX"
    ],
    "size of a published value": ["daemon.status.values.VALUE_BYTES_MAX"],
    "values that a node publishes": [
        "daemon.status.values.KEYS_MAX",
        "daemon.status.values.TABLE_BYTES_MAX",
    ],
    "guests, storages and nodes with current metrics": ["daemon.status.values.SAMPLES_MAX"],
    "new RRD files": ["daemon.rrd.files.FREE_BYTES_MIN"],
    "IPC connections": [
        "daemon.ipc.libqb.CONNECTIONS_MAX",
        "daemon.ipc.libqb.RESERVED_CONNECTIONS",
    ],
    "an IPC response to older clients": ["tools.explain.proxmox_findings.CLIENT_BUFFER_BYTES"],
    "an IPC response in chunks": [
        "daemon.ipc.protocol.RESPONSE_BYTES_MAX",
        "daemon.ipc.chunks.KEPT_BYTES_MAX",
    ],
    "connections to the control socket": ["daemon.admin.control.CLIENTS_MAX"],
    "changes that wait for one client of `watch`": ["daemon.history.feed.QUEUE_MAX"],
    "kept trees": ["core.storage.kept.trees.KEPT_MAX"],
    "merge bases for a node that leaves and returns repeatedly": [
        "core.storage.kept.merge_bases.PER_NODE_MAX"
    ],
    "file contents that wait to be recorded in the history": [
        "daemon.history.recorder.QUEUE_BYTES_MAX"
    ],
    "free disk space that the history leaves": ["daemon.history.db_writer.FREE_BYTES_MIN"],
    "the history, in MiB": ["core.options.HISTORY_MIB"],
    "one host file in a backup": [f"{HOST_FILES}.FILE_BYTES_MAX"],
    "all host files in a backup": [f"{HOST_FILES}.TOTAL_BYTES_MAX", f"{HOST_FILES}.PATHS_MAX"],
    "a database, log, dump or pipe that the tools read": [
        f"{ARCHIVES}.FILE_BYTES_MAX",
        "tools.offline.findings.ROWS_MAX",
    ],
    "nested layers of compression or archiving": [f"{ARCHIVES}.LAYERS_MAX"],
    "members of an archive": [f"{ARCHIVES}.MEMBERS_BASE", f"{ARCHIVES}.INPUT_BYTES_PER_MEMBER"],
    "unpacked size of an archive": [
        f"{ARCHIVES}.UNPACKED_BYTES_BASE",
        f"{ARCHIVES}.UNPACKED_RATIO_MAX",
    ],
    "the headers of one tar member": [f"{ARCHIVES}._TAR_HEADERS_BYTES_MAX"],
    "a path in an archive, or in a tree that is listed, compared or extracted": [
        f"{ARCHIVES}.PATH_BYTES_MAX"
    ],
    "host files that `--host-files` reads, with the list of packages": [
        "tools.backup.host_archive._READ_BYTES_MAX",
        f"{HOST_FILES}.PATHS_MAX",
    ],
}

TIMEOUTS = {
    "a daemon that has started or regained quorum, for the other daemons": [
        "daemon.replication.startup_wait.STARTUP_WAIT_S_MAX"
    ],
    "a change, for a node that blocks the synchronisation": [
        "daemon.replication.monitor.STALL_S_MAX",
        DELIVERY,
    ],
    "a change, for corosync to accept it": ["daemon.corosync.sender.STALL_S_MAX"],
    "a change, for corosync to deliver it; a new lock or VMID, for another round of the token": [
        DELIVERY,
        "daemon.replication.monitor.RING_SLACK_S",
    ],
    "a change in a mixed cluster, for flow control": [DELIVERY],
    "a save, for a commit": [DELIVERY],
    "a call whose program was killed or got SIGINT, for its result": [
        "daemon.fuse.requests.GRACE_S",
        "daemon.fuse.requests.GRACE_S + daemon.fuse.requests.CHECK_PERIOD_S",
    ],
    "locks and HA's files, for their commit": ["daemon.storage.schedule.STATUS_DELAY_S"],
    "a save of another node, for its commit": ["daemon.storage.schedule.COMMIT_DELAY_S"],
    "a lock, for its renewal": ["core.tree.locks.LOCK_LIFETIME_S"],
    "`fsync`, for the disks": ["core.options.FSYNC_WAIT_S", "daemon.node.fsync.FREE_WAIT_S"],
    "`fsync`, for a majority that cannot confirm, such as C daemons": [
        "daemon.replication.fsync.guarantee.FALLBACK_DELAY_S"
    ],
    "a node, for its stalled disk": ["core.options.DISK_TIMEOUT_S"],
    "a node, for a full disk or a locked database": ["daemon.storage.disk_health.FAILING_S_MAX"],
    "the group, for a stale member": ["daemon.replication.monitor.SILENCE_S_MAX"],
    "a synchronisation, for a member that has missed a join": [
        "daemon.replication.monitor.SILENT_MEMBER_S_MAX"
    ],
    "a message, for corosync's notification of quorum": [
        "daemon.replication.monitor.QUORUM_WAIT_S_MAX"
    ],
    "a node that has left the group, for its next attempt": [
        "daemon.corosync.reconnecting.TICK_S",
        "daemon.corosync.reconnecting.GAP_S",
    ],
    "systemd, for a daemon that hangs": [f"{UNIT}:WatchdogSec"],
    "a new `corosync.conf`, for `corosync-cfgtool -R`": [
        "daemon.corosync.config_file.RELOAD_S_MAX"
    ],
    "the program that has changed `corosync.conf`, for that reload": [
        "daemon.corosync.config_file.CALLER_S_MAX"
    ],
    "metrics for graphs, for rrdcached": ["daemon.rrd.writer.ANSWER_S_MAX"],
    "a call of librrd, for its child process": ["daemon.rrd.librrd.REPLY_S_MAX"],
    "the IPC service, for a client to read its response": ["daemon.ipc.libqb.RESPONSE_WAIT_S_MAX"],
    "startup, for another daemon's lock or a dead mount": ["core.host.instance.PREDECESSOR_S_MAX"],
    "startup, for the first write to the database": ["daemon.storage.writer.START_WAIT_S"],
    "a stop, for the disk before the unmount": [f"{STOP}.SERVING_WAIT_S_MAX"],
    "a stop, for the last commit": [f"{STOP}.STOP_WAIT_S_MAX"],
    "systemd, for the whole stop": [
        f"{UNIT}:TimeoutStopSec",
        f"{STOP}.SERVING_WAIT_S_MAX + {STOP}.STOP_WAIT_S_MAX + {STOP}.EXTENSION_S",
    ],
    "the package's installation, for the new daemon to start": ["debian/postinst:RESTART_S_MAX"],
    "the tools, for the login that takes a lock on another node": [
        "tools.system.remote_locks.ANSWER_S_MAX"
    ],
    "the tools, for the volumes on a node's storages": [
        "tools.system.volumes.ANSWER_S_MAX",
        "tools.system.perl.START_S_MAX",
    ],
    "a command that writes, for a lock of Proxmox VE": ["tools.executor.run.LOCK_WAIT_S"],
    "a command, for a guest's state from pvestatd": [
        "tools.system.proxmox.SAMPLE_WAIT_S",
        "tools.system.proxmox.SAMPLE_AGE_S_MAX",
    ],
    "the tools, for the parsers of Proxmox VE": [
        "tools.system.parsers.ANSWER_S_MAX",
        "tools.system.parsers.FILE_S_MAX",
    ],
    "`status` and `explain`, for each probe of the C daemon": [
        "tools.system.c_daemon.probes.STALL_S"
    ],
    "a command that writes, for the C daemon": ["tools.system.mount.STALL_S"],
    "`cluster join`, for each host that was invited earlier": [
        "tools.system.ping_check.TURN_S_MAX"
    ],
}

TABLES = {"Limits": LIMITS, "Timeouts": TIMEOUTS}
FACTORS = {"": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30}


def rows(heading):
    """Return the second cell of each row of a section's table, by its first cell."""
    text = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", section("docs/limits.md", heading))
    return dict(re.findall(r"^\| (.*?) \| (.*?) \|", text, re.M)[1:])


def numbers(cell):
    found = re.findall(r"(\d+(?: \d{3})*(?:\.\d+)?)(?: ([KMG]iB))?", cell)
    return [float(digits.replace(" ", "")) * FACTORS[unit] for digits, unit in found]


def value(source):
    if " + " in source:
        return sum(map(value, source.split(" + ")))
    if ":" in source:
        file, setting = source.split(":")
        return float(re.search(rf"^{setting}=(\d+)$", (PACKAGING / file).read_text(), re.M)[1])
    return resolve_name(f"pmxcfs.{source}")


@pytest.mark.parametrize("heading", TABLES)
def test_each_row_has_a_source_in_the_code(heading):
    assert rows(heading).keys() == TABLES[heading].keys()


@pytest.mark.parametrize(
    ("heading", "row"), [(heading, row) for heading, table in TABLES.items() for row in table]
)
def test_a_row_has_the_numbers_of_the_code(heading, row):
    assert numbers(rows(heading)[row]) == [value(source) for source in TABLES[heading][row]]
