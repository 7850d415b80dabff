"""Observes the C daemon: its mount, its threads, its log, its disk, and corosync."""

import errno
import json
import os
import re
import stat
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, TypeVar

from pmxcfs.core.control.conf_state import conf_state, read_host_conf
from pmxcfs.core.control.node_report import BackupReport, ConfReport
from pmxcfs.core.corosync import running
from pmxcfs.core.corosync_conf.parser import Host, settings_of
from pmxcfs.core.corosync_conf.this_host import interface_addresses, text_in_use
from pmxcfs.core.host import procfs, proxmox
from pmxcfs.core.host.files import mount_on
from pmxcfs.core.options import (
    BACKUP_STAMP_NAME,
    BACKUP_TIMER,
    COROSYNC_CONF,
    DATABASE_NAME,
    MOUNTPOINT,
    STATE_DIR,
    host_name,
)
from pmxcfs.tools.system.c_daemon import process
from pmxcfs.tools.system.logs import LogLine, lines_of_process
from pmxcfs.tools.system.worker import Worker, sleep_of

T = TypeVar("T")

DATABASE: Final = STATE_DIR / DATABASE_NAME
STALL_S: Final = 3.0
"""A read, a write or a synchronisation that takes this long is reported as blocked."""

TREE_GROUP, STATUS_GROUP = "pve_dcdb_v1", "pve_kvstore_v1"

MODES: Final = {
    "start cluster connection": "start",
    "starting data sync": "start-sync",
    "waiting for updates": "update",
    "all data is up to date": "synced",
    "leaving CPG group": "leave",
    "serious internal error": "error",
    "detected newer protocol": "version-error",
}
"""The words with which the daemon logs each change of its mode."""

_LOGGED: Final = rf"^\[database\] crit|^\[dcdb\] \w+: ({'|'.join(MODES)})"
_NODE_SAMPLE: Final = re.compile(r"(?m)^pve[^/]*-node[^/]*/([^:]+):[^:]*:[^:]*:(\d+)")


@dataclass(frozen=True, slots=True)
class Files:
    """What the mount shows.

    Attributes:
        members: the content of ``.members``, which has no node list before corosync has answered.
        allows_writes: whether the files have write permission, which they lose with quorum.
        locks: the mtime of each lock, by its name.
        sampled_s: the time of each node's last metrics.
        usage: the used and the allowed entries, then the same for bytes.
    """

    members: dict[str, Any] = field(default_factory=dict)
    conf: str | None = None
    allows_writes: bool = False
    guests: Mapping[str, int] = field(default_factory=dict)
    locks: Mapping[str, int] = field(default_factory=dict)
    has_ha_resources: bool = False
    sampled_s: Mapping[str, int] = field(default_factory=dict)
    usage: Sequence[int] = (0, 0, 0, 0)


@dataclass(frozen=True, slots=True)
class Disk:
    """The database's files. ``detached`` are those that the daemon has open under no such name."""

    size_bytes: int | None
    wal_bytes: int | None
    free_bytes: int
    is_read_only: bool
    detached: Sequence[str]
    backup: BackupReport


@dataclass(frozen=True, slots=True)
class Ring:
    """corosync's membership. ``groups`` has the node id and the pid of each group's members."""

    node_id: int
    is_quorate: bool
    node_ids: Sequence[int]
    groups: Mapping[str, Sequence[Sequence[int]]]


@dataclass(frozen=True, slots=True)
class Observation:
    """All that was seen. What has not answered is None.

    Attributes:
        hosts: the node list in /etc/pve, or else the host's.
        blocked_on: "disk" or "cluster", if a thread has waited for it for ``STALL_S``.
        log: the daemon's last changes of mode, and errors of its database.
        refuses_changes: whether it has given up its database, and fails every change with EIO.
    """

    pid: int
    now_s: int
    started_s: int
    host_name: str
    version: str | None
    arguments: Sequence[str]
    addresses: Sequence[str]
    is_mounted: bool
    files: Files | None
    conf: ConfReport
    hosts: Sequence[Host]
    disk: Disk | None
    ring: Ring | None
    blocked_on: str
    log: Sequence[LogLine] | None
    refuses_changes: bool = False


def observe(pid: int) -> Observation:
    """Look at a running daemon. That takes some seconds if anything hangs, and changes nothing."""
    started_s = time.time() - (procfs.age_s(pid) or 0)
    is_mounted = bool(mount_on(MOUNTPOINT))
    blocked_on = _blocked_on(pid)
    ring = _settled_ring()
    files = unless_stalled(_read_mount) if is_mounted else None
    on_host = text_in_use(COROSYNC_CONF)
    # If the cluster's file cannot be read, nothing is said about a difference from the host's.
    text = on_host or None
    if files:
        text = None if files.conf is None else os.fsencode(files.conf)
    disk = unless_stalled(_read_disk, pid)
    # In a cluster, a daemon that has given up leaves its group, and a probe could wait for others.
    is_alone = files is not None and files.allows_writes and "cluster" not in files.members
    may_probe = is_alone and disk is not None and not blocked_on
    return Observation(
        pid=pid,
        started_s=int(started_s),
        host_name=host_name(),
        version=proxmox.installed_version(),
        arguments=os.fsdecode(procfs.command_line_of(pid)).split("\0")[1:-1],
        addresses=[*map(str, interface_addresses())],
        is_mounted=is_mounted,
        files=files,
        conf=conf_state(text, read_host_conf(COROSYNC_CONF, text), None),
        hosts=settings_of(text or b"").hosts or settings_of(on_host).hosts,
        disk=disk,
        ring=ring,
        blocked_on=blocked_on,
        log=lines_of_process(pid, started_s, _LOGGED),
        refuses_changes=may_probe and bool(unless_stalled(_refuses_changes)),
        now_s=int(time.time()),
    )


def unless_stalled(probe: Callable[..., T], *arguments: object) -> T | None:
    """Return a probe's result; None if it fails, or if the mount or the disk does not answer."""
    with suppress(OSError, ValueError), closing(Worker(probe.__name__, STALL_S)) as worker:
        return worker.call(probe, *arguments)
    return None


def _read_mount() -> Files:
    # Each read generates a status file anew, so one that has grown since the first is malformed.
    members, guests = (
        json.JSONDecoder().raw_decode(_text(name) or "")[0] for name in (".members", ".vmlist")
    )
    conf = _text("corosync.conf")
    space = os.statvfs(MOUNTPOINT)
    locks = {}
    for lock in MOUNTPOINT.glob("priv/lock/*"):
        if (found := _stat(lock)) and stat.S_ISDIR(found.st_mode):
            locks[lock.name] = int(found.st_mtime)
    samples = sorted(_NODE_SAMPLE.findall(_text(".rrd") or ""))
    mode = found.st_mode if (found := _stat(MOUNTPOINT / "corosync.conf")) else stat.S_IWUSR
    sizes = (blocks * space.f_bsize for blocks in (space.f_blocks - space.f_bfree, space.f_blocks))
    return Files(
        members=members,
        conf=conf,
        allows_writes=bool(mode & stat.S_IWUSR),
        guests={**Counter(each["node"] for each in guests.get("ids", {}).values())},
        locks=locks,
        has_ha_resources=bool((_text("ha/resources.cfg") or "").strip()),
        sampled_s={name: int(time_s) for name, time_s in samples},
        usage=(space.f_files - space.f_ffree, space.f_files, *sizes),
    )


def _refuses_changes() -> bool:
    """Try to remove a directory that is not empty. That always fails, but the error tells why.

    The daemon answers from memory, and looks at its database's state before the directory's.
    """
    for directory in (MOUNTPOINT / "nodes", *sorted(MOUNTPOINT.iterdir())):
        if directory.is_dir() and not directory.is_symlink() and any(directory.iterdir()):
            try:
                directory.rmdir()
            except OSError as error:
                return error.errno == errno.EIO
            directory.mkdir()  # another program has just emptied it
    return False


def _text(name: str) -> str | None:
    with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return os.fsdecode((MOUNTPOINT / name).read_bytes())
    return None


def _stat(path: Path) -> os.stat_result | None:
    with suppress(FileNotFoundError):
        return path.lstat()
    return None


def _read_disk(pid: int) -> Disk:
    database = DATABASE.resolve()
    opened = process.open_files(pid)
    space = os.statvfs(next(filter(Path.exists, database.parents)))
    paths = (database, Path(f"{database}-wal"))
    size_bytes, wal_bytes = (each.st_size if each else None for each in map(_stat, paths))
    stamps = map(_stat, (BACKUP_TIMER, STATE_DIR / BACKUP_STAMP_NAME))
    enabled_s, last_good_s = (int(each.st_mtime) if each else None for each in stamps)
    return Disk(
        size_bytes=size_bytes,
        wal_bytes=wal_bytes,
        free_bytes=space.f_bavail * space.f_frsize,
        is_read_only=bool(space.f_flag & os.ST_RDONLY),
        # The daemon opens its database before it mounts.
        detached=[each for each in map(str, paths) if "/dev/fuse" in opened and each not in opened],
        backup={"enabled_s": enabled_s, "last_good_s": last_good_s},
    )


def _settled_ring() -> Ring | None:
    """Ask corosync. A daemon joins its two groups in turn, so a difference must last to count."""
    until_s = time.monotonic() + STALL_S
    while (ring := _ring()) and time.monotonic() < until_s:
        if len({ring.node_id in (each[0] for each in group) for group in ring.groups.values()}) < 2:
            break
        time.sleep(0.5)
    return ring


def _ring() -> Ring | None:
    text = running.run_tool(*running.QUORUMTOOL) or ""
    if not (own := re.search(r"(?m)^Node ID:\s+(\w+)", text)):
        return None
    is_quorate = bool(re.search(r"(?m)^Quorate:\s+Yes", text))
    rows = re.findall(r"(?m)^\s*((?:0x)?[0-9a-f]+)\s+\d+\s", text.partition("Nodeid")[2])
    ring = Ring(int(own[1], 0), is_quorate, [*filter(None, (int(x, 0) for x in rows))], {})
    if not (listing := running.run_tool("corosync-cpgtool", "-d,")):
        return ring
    rows = re.findall(r"(?m)^(\w+)[^,\n]*,(\d+),(\d+)$", listing)
    groups = {
        group: [(int(node_id), int(pid)) for name, pid, node_id in rows if name == group]
        for group in (TREE_GROUP, STATUS_GROUP)
    }
    return replace(ring, groups=groups)


def _blocked_on(pid: int) -> str:
    """Watch the daemon's threads. Apart from the first, an idle one waits for a descriptor."""
    opened = process.open_files(pid).items()
    of_database = {b"%#x" % int(link.name) for name, link in opened if DATABASE_NAME in name}

    def sleeps() -> set[tuple[str, int, str | None]]:
        found = set()
        for thread, name in (threads := process.threads_of(pid)).items():
            place = procfs.read_proc(f"{procfs.PROC}/{thread}/wchan")
            descriptor = procfs.read_proc(f"{procfs.PROC}/{thread}/syscall").split()[1:2]
            if procfs.state_of(thread) == "D" or of_database & {*descriptor}:
                found.add(("disk", thread, sleep_of(thread)))
            elif thread != pid and name == threads.get(pid) and b"futex" in place:
                found.add(("cluster", thread, sleep_of(thread)))
        return {each for each in found if each[2]}

    lasting = sleeps()
    until_s = time.monotonic() + STALL_S
    while lasting and time.monotonic() < until_s:
        time.sleep(0.05)
        lasting &= sleeps()
    causes = {cause for cause, _, _ in lasting}
    return next((each for each in ("disk", "cluster") if each in causes), "")
