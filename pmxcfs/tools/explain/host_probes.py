"""Looks at this host: its mounts and disk, the guests that run, and the end of its last boot."""

import errno
import json
import os
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, cast

from pmxcfs.core.advice import Advice
from pmxcfs.core.control.node_report import NodeReport, NodeView
from pmxcfs.core.corosync.running import ANSWER_S_MAX, run_briefly, run_tool
from pmxcfs.core.corosync_conf.parser import settings_of
from pmxcfs.core.corosync_conf.this_host import text_in_use
from pmxcfs.core.errors import CommandError
from pmxcfs.core.host import procfs
from pmxcfs.core.host.blocking import call_with_timeout
from pmxcfs.core.host.damage_record import load_damage
from pmxcfs.core.host.files import mount_on
from pmxcfs.core.host.mountpoint import is_dead
from pmxcfs.core.host.start_checks import check_address
from pmxcfs.core.options import BACKUP_TIMER, COROSYNC_CONF, host_name
from pmxcfs.core.pve.files import HA_RESOURCES
from pmxcfs.core.pve.guests import lock_of
from pmxcfs.core.pve.references import managed_guests
from pmxcfs.core.terminal.output import format_time, printable
from pmxcfs.tools.explain.facts import DeadMount, Facts, Guests, MisplacedGuest, Reset
from pmxcfs.tools.system.c_daemon.probes import unless_stalled
from pmxcfs.tools.system.client import UnreachableError, follow
from pmxcfs.tools.system.last_backup import LastBackup
from pmxcfs.tools.system.logs import LogLine, corosync_log, journal
from pmxcfs.tools.system.proxmox import guests_running_here, is_proxmox_host
from pmxcfs.tools.system.state_names import BEFORE_RESTORE_PREFIX
from pmxcfs.tools.system.units import unit_properties

FREE_INODES_MIN: Final = 10
FULL_BYTES_MAX: Final = 1 << 20
"""Below this much free space, a lack of inodes means nothing: ZFS derives them from the space."""

PROBE_S_MAX: Final = 0.5
"""The timeout for probing a mount that hangs. A dead mount fails immediately."""

SKIPPED_LISTED_MAX: Final = 20

REPORTED_S: Final = 7 * 86_400
BEFORE_S: Final = 900
"""How much of the time before a reset is searched. A stalled disk leads to one in six minutes."""

_JOURNAL_STARTED: Final = "MESSAGE_ID=f77379a8490b408bbe5f6940505a777b"


def view_of(report: NodeReport) -> tuple[NodeView, str]:
    """Return the daemon's report with what it cannot see itself, and its file system's type."""
    mountpoint = Path(report["mountpoint"])
    database = report["database"]
    seen = {
        "mounted": mount_on(mountpoint) is not None,
        "is_proxmox": is_proxmox_host(),
        "shared_memory_free_bytes": free_bytes_of(Path("/dev/shm")),
    }
    view = cast(NodeView, {**seen, **report})
    with suppress(OSError):  # reading the daemon's mount table may require root
        if not view["mounted"] and mount_on(mountpoint, Path(procfs.mount_table(report["pid"]))):
            view["mount_is_hidden"] = True
    stat = ("stat", "-f", "--format=%c %d %T", "--", database["path"])
    shown = run_tool(*stat) if database["answers"] else None
    total, free, kind = (shown or "0 0 -").split(maxsplit=2)
    if int(total) > FREE_INODES_MIN > int(free) and (database["free_bytes"] or 0) > FULL_BYTES_MAX:
        view["lacks_inodes"] = True
    if (backup := report.get("backup")) and backup["enabled_s"]:
        state = unit_properties(BACKUP_TIMER.name, "ActiveState").get("ActiveState")
        view["backup_timer_is_stopped"] = state in ("inactive", "failed")
        state = unit_properties(BACKUP_TIMER.stem, "ActiveState").get("ActiveState")
        view["backup_has_failed"] = state == "failed"
    if backup and backup["last_good_s"] is not None and database["answers"]:
        last = unless_stalled(LastBackup.load, Path(database["path"]).parent)
        if last is not None:
            view["backup_is_on_boot_disk"] = last.is_on_boot_disk
            view["backup_before_loss"] = last.last_good
            if last.skipped:
                first = last.skipped[:SKIPPED_LISTED_MAX]
                view["backup_skipped"] = [printable(os.fsencode(each)) for each in first]
        if damage := unless_stalled(load_damage, Path(database["path"]).parent):
            view["backup_damage"] = damage
    return view, kind.strip()


def restart_problems(facts: Facts) -> list[Advice]:
    """Return what would keep a daemon that does not check itself from starting again."""
    if facts.repairs_itself:
        return []
    database = facts.status["database"]
    damage = unless_stalled(_damage, Path(database["path"])) if database["answers"] else None
    state_dir = Path(database["path"]).parent
    return [*check_address(host_name()), *(with_last_backup(x, state_dir) for x in damage or ())]


def with_last_backup(advice: Advice, state_dir: Path) -> Advice:
    """Name this host's newest backup, if the advice is about a damaged database."""
    if advice.code != "database-damaged":
        return advice
    last = LastBackup.load(state_dir)
    archives = unless_stalled(_backups, state_dir)
    if last and archives:  # an older one must not stand in for it
        archives = [each for each in archives if each[0].name == last.archive.name]
    if archives:
        path, time_s = archives[-1]
        found = [f"this host's newest backup is {path}, made {format_time(time_s)}"]
    elif last:
        found = [f"this host's newest backup is {last.archive}, but it cannot be found now"]
    elif archives is None:
        found = ["the backups could not be listed"]
    else:
        found = ["no backup of this host was found"]
    if last and last.last_good:
        found.append(f"that backup lacks some guests that {last.last_good} still contains")
    return replace(advice, details=(*advice.details, *found))


def _backups(state_dir: Path) -> list[tuple[Path, int]] | None:
    """Return the path and time of this host's backups, oldest first. Their share can hang."""
    from pmxcfs.tools.backup.backup_lookup import host_archives  # late, as it loads SQLite

    try:
        return [(each.path, each.time_s) for each in host_archives(state_dir)]
    except CommandError:
        return None


def _damage(database: Path) -> list[Advice]:
    from pmxcfs.tools.offline.check import damage_advice

    return [x for x in damage_advice(database, has_cluster=False) if x.code == "database-damaged"]


def free_bytes_of(directory: Path) -> int | None:
    """Return the free bytes of a directory's file system; None if ``statvfs`` fails."""
    try:
        state = os.statvfs(directory)
    except OSError:
        return None
    return state.f_bavail * state.f_frsize


def inspect_guests(facts: Facts) -> Guests:
    """Compare the guests that run on this host, and those of HA, with their configurations."""
    status = facts.status
    misplaced = []
    mount = status["mountpoint"]
    names = {status["node"], *(each["name"] for each in status["members"] if each["is_this_node"])}
    try:
        running = guests_running_here()
        is_needed = facts.is_writable and (running or facts.uses_ha)
        if not is_needed or (guests := listed_guests(mount)) is None:
            return Guests()
        for vmid in sorted(
            each for each in running & {*guests} if guests[each]["node"] not in names
        ):
            guest = MisplacedGuest(vmid, guests[vmid]["type"], guests[vmid]["node"])
            folder = "qemu-server" if guest.kind == "qemu" else guest.kind
            content = _read(f"{mount}/nodes/{guest.owner}/{folder}/{vmid}.conf")
            # A migrating guest has a process on both nodes, and its file may have moved by now.
            if content is not None and lock_of(content) != "migrate":
                misplaced.append(guest)
        managed = {*managed_guests(_read(f"{mount}/{HA_RESOURCES.decode()}") or b"")}
    except OSError as error:
        return Guests(read_error=str(error))
    return Guests(misplaced, sorted((running | managed) - guests.keys()))


def unjoined_nodes(facts: Facts) -> list[str]:
    """Return the absent members that have no file in their folder, and show no other sign of life.

    pvecm lists a host and creates its folders first. The host's certificate is the last step.
    """
    status = facts.status
    if not (status["is_proxmox"] and facts.absent_peers and os.geteuid() == 0):
        return []
    listing = run_briefly(
        ["find", f"{status['mountpoint']}/nodes", "-type", "f", "-printf", "%P\n"], {}
    )
    if listing is None or listing.returncode:
        return []
    paths = os.fsdecode(listing.stdout).splitlines()
    with_files = {path.partition("/")[0] for path in paths}
    suspects = [each for each in facts.absent_peers if each["name"] not in with_files]
    if f"{status['node']}/pve-ssl.pem" not in paths:  # then an empty folder is not enough
        heard = {link.node_id for link in facts.network.links if link.received_pings}
        suspects = [each for each in suspects if each["node_id"] not in heard]
    return [each["name"] for each in suspects]


def was_restored(facts: Facts) -> bool:
    """Whether a restore has replaced the database of a host that has never made a backup."""
    database = facts.status["database"]
    backup = facts.status.get("backup")
    if not database["answers"] or backup is None or backup["enabled_s"] or backup["last_good_s"]:
        return False
    return any(Path(database["path"]).parent.glob(f"{BEFORE_RESTORE_PREFIX}*"))


def listed_guests(mount: str) -> dict[int, dict[str, str]] | None:
    """Return the node and type of each guest; None without a list. Raise OSError if it hangs."""
    if not (listing := _read(f"{mount}/.vmlist")):
        return None
    return {int(vmid): each for vmid, each in json.loads(listing).get("ids", {}).items()}


def _read(path: str) -> bytes | None:
    """Read a file in a child process, since the mount may hang; None if it does not exist."""
    if (cat := run_briefly(["cat", "--", path], {})) is None:
        raise TimeoutError(f"{path}: no answer within {ANSWER_S_MAX:.0f} s")
    if cat.stderr.endswith(f"{os.strerror(errno.ENOENT)}\n".encode()):
        return None
    if cat.returncode:
        raise OSError(cat.stderr.decode(errors="replace").strip().removeprefix("cat: "))
    return cat.stdout


def dead_mounts(mountpoint: str) -> Iterator[DeadMount]:
    """Yield the bind mounts whose daemon has exited, without touching the running one's mount."""
    own = os.getpid()
    has_exited = {device: False for device, path in _mounts(own) if path == os.fsencode(mountpoint)}
    for pid in procfs.pid_of_each_mount_namespace():
        paths = []
        for device, path in _mounts(pid):
            if device not in has_exited:
                probe = partial(is_dead, Path(procfs.root_of(pid) + os.fsdecode(path)))
                has_exited[device] = bool(call_with_timeout(probe, PROBE_S_MAX))
            if has_exited[device]:
                paths.append(printable(path))
        if paths:
            yield DeadMount(0 if pid == own else pid, procfs.cgroups_of(pid), paths)


def _mounts(pid: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the device and path of each mount of a process that may be ours or the C daemon's."""
    with suppress(OSError):
        for line in Path(procfs.mount_table(pid)).read_bytes().splitlines():
            place, _, kind = line.partition(b" - ")
            if kind.startswith(b"fuse /dev/fuse "):
                _, _, device, _, path, *_ = place.split(b" ")
                yield device, re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), path)


def damaged_logs(paths: Sequence[str]) -> dict[str, int] | None:
    """Return the damaged ones of the logs that were left out, as ``Facts`` describes them."""
    return unless_stalled(_read_damaged_logs, paths) if paths else None


def _read_damaged_logs(paths: Sequence[str]) -> dict[str, int]:
    from pmxcfs.core.storage.logs import parse_log  # late, as it loads the storage

    damaged = {}
    for path in map(Path, paths):
        if path.stem.endswith("-wal"):  # SQLite's log is only kept if it fits another database
            continue
        log = parse_log(path, path.read_bytes())
        if log.is_damaged or not (log.replays or log.changes):
            damaged[str(path)] = len(log.changes)
    return damaged


def last_reset(run_dir: Path) -> Reset | None:
    """Return the end of the previous boot, if that had no shutdown and is at most a week ago."""
    lines = journal("--boot=-1", count=2000)
    if not lines or _may_have_shut_down():
        return None
    started = journal("--boot=0", _JOURNAL_STARTED)
    booted_s = started[0].time_s if started else time.time() - time.monotonic()
    if time.time() - booted_s > REPORTED_S:
        return None
    conf = settings_of(text_in_use(COROSYNC_CONF))
    lines = sorted([*lines, *corosync_log(conf, lines[-1].time_s - BEFORE_S, booted_s)])
    since_s = lines[-1].time_s - BEFORE_S
    reports = []
    # If the disk stalled, only the other nodes have kept what this node reported afterwards.
    with suppress(UnreachableError, CommandError):
        for answer in follow(run_dir, "log", is_endless=False, count=10_000, follow=False):
            entry = answer["entry"]
            if entry["tag"] == "pmxcfs" and since_s <= entry["time"] <= booted_s:
                reports.append(LogLine(entry["time"], entry["node"], entry["msg"]))
    return Reset(booted_s, [line for line in lines if line.time_s >= since_s], reports)


def _may_have_shut_down() -> bool:
    """Whether the previous boot ended with a shutdown. A timeout is no evidence against that."""
    query = ("journalctl", "--quiet", "--boot=-1", "--lines=1", "--output=cat", "_PID=1")
    # If /var/log is a mount, the journal ends before shutdown.target, but after sysinit.target.
    last_job = run_tool(*query, "UNIT=sysinit.target", "--output-fields=JOB_TYPE")
    return last_job in ("stop\n", None) or run_tool(*query, "UNIT=shutdown.target") != ""
