"""Diagnoses a daemon that does not answer: it hangs, has ended, or cannot start."""

import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from pmxcfs.core.advice import Advice, is_check
from pmxcfs.core.corosync_conf.parser import ip_of, settings_of
from pmxcfs.core.corosync_conf.this_host import another_node, text_in_use
from pmxcfs.core.errors import UNMOUNTED, ExitStatus
from pmxcfs.core.host import procfs, start_checks
from pmxcfs.core.host.files import is_read_only, mount_on
from pmxcfs.core.options import Options
from pmxcfs.core.terminal.output import command_with
from pmxcfs.tools.explain.facts import LOGS
from pmxcfs.tools.explain.host_probes import with_last_backup
from pmxcfs.tools.system.c_daemon import process
from pmxcfs.tools.system.client import UnreachableError, daemon_process
from pmxcfs.tools.system.proxmox import WATCHDOG_ARMED
from pmxcfs.tools.system.units import (
    NO_LIBRARY,
    MissingFile,
    dropped_at_boot,
    failed_start,
    missing_file,
    ordering_cycle,
    unit_properties,
    unmasking,
)

C_START_BYTES = 64 * 1024
"""SQLite's index of the write-ahead log, and the first pages of that log."""

_PROCESS_STATES = {
    "D": ": it is blocked on disk I/O or in the kernel",
    "T": ": it is stopped (SIGSTOP)",
    "t": ": a debugger has stopped it",
    "Z": ": it is a zombie: it has exited, but its parent has not reaped it",
}
_EXIT_STATUSES = {
    f"{ExitStatus.CLEAN:d}": "pmxcfs was stopped, and exited cleanly",
    f"{ExitStatus.USAGE:d}": "pmxcfs rejected its options: see DAEMON_OPTS in /etc/default/pmxcfs",
    f"{ExitStatus.DAMAGED_DATABASE:d}": "pmxcfs found that its database is damaged",
    f"{ExitStatus.FAILURE:d}": "pmxcfs failed; the reason is in its log",
}
_TELLING_STATUSES = (f"{ExitStatus.USAGE:d}", f"{ExitStatus.DAMAGED_DATABASE:d}")
_SYSTEMD_RESULTS = {
    "oom-kill": "the kernel killed pmxcfs because the host ran out of memory",
    "watchdog": "systemd killed pmxcfs because it stopped responding",
    "timeout": "systemd killed pmxcfs because it took too long to start or stop",
    "start-limit-hit": "pmxcfs failed so often that systemd has stopped restarting it",
    "signal": "pmxcfs was killed by signal {}",
    "core-dump": "pmxcfs was killed by signal {}",
}
_CHECKED_FAILURES = (
    "resolve node|not empty|pmxcfs lock|is full|malformed|not a database|load failed"
    "|no group|/dev/fuse|already (uses|mounted)|stop it first|does not resolve|is damaged"
    f"|by Raft|other than root|is read-only|no free inodes|cannot mount on|{NO_LIBRARY}"
    r"|locate executable \S+/pmxcfs:"
)
"""Either daemon's words for causes that ``explain`` would find if they still existed."""


@dataclass(frozen=True, slots=True)
class Silence:
    """The facts about a daemon that does not answer.

    Attributes:
        failure: how the request failed.
        pid: the number in the PID file, which a clean exit removes.
        state: the letter for that process's state; empty if it is gone.
        was_stopped: whether the run directory shows a clean exit.
        is_c_daemon: whether that daemon runs, or would start.
        unit: systemd's properties of the service.
        last_words: the errors with which the service's last start has failed.
        missing: the program or library that a start would lack.
        cycle: the units of the ordering cycle for which systemd has not started the service.
    """

    failure: str
    is_forbidden: bool
    has_socket: bool
    pid: int | None
    state: str
    threads: int
    is_c_daemon: bool
    was_stopped: bool
    unit: Mapping[str, str]
    has_watchdog: bool
    last_words: Sequence[str] = ()
    missing: MissingFile | None = None
    cycle: Sequence[str] = ()


def inspect_silence(error: UnreachableError) -> Silence:
    """Collect the facts after a failed request."""
    pid, state = daemon_process(error.run_dir)
    flag = error.run_dir / "cfs-restart-flag"
    names = ("Result", "ExecMainStatus", "ExecMainExitTimestamp", "StatusText", "UnitFileState")
    is_c_daemon = process.is_in_use(error.run_dir)
    unit = {} if state else unit_properties("pve-cluster", *names)
    last_words = [] if state else failed_start("pve-cluster", "pmxcfs")
    return Silence(
        failure="it has no process" if is_c_daemon and not state else str(error),
        is_forbidden=error.is_forbidden,
        has_socket=error.has_socket,
        pid=pid,
        state=state,
        threads=int(procfs.status_of(pid or 0).get("Threads", "0")),
        is_c_daemon=is_c_daemon,
        was_stopped=os.access(flag, os.F_OK) and not flag.stat().st_size,
        unit=unit,
        has_watchdog=WATCHDOG_ARMED.exists(),
        last_words=last_words,
        missing=None if state else missing_file("pve-cluster", last_words),
        cycle=[] if state else ordering_cycle("pve-cluster"),
    )


def silence_advice(facts: Silence) -> Advice:
    """Say why the daemon does not answer."""
    pid, state = facts.pid, facts.state
    details = (facts.failure, f"its process {pid} exists{_PROCESS_STATES.get(state, '')}")
    if facts.is_forbidden:
        sentence = "permission denied: only root and the group www-data may query pmxcfs"
        sentence = "permission denied: only root may do this" if facts.is_c_daemon else sentence
        return _repeated_as_root(Advice("not-allowed", sentence))
    if state == "Z" and facts.threads > 1:
        return Advice(
            "exit-blocked",
            "pmxcfs has exited, but one of its threads is still waiting for the disk",
            (
                "the disk is stalled, or its file system is frozen. Repair that first: pmxcfs "
                "cannot start without it. If HA is active, it will fence this node in the "
                "meantime",
            ),
            ("dmesg | tail -n 30", f"cat /proc/{pid}/task/*/stack"),
        )
    sentence = "pmxcfs is running, but does not answer"
    if state == "T":
        return Advice("hangs", sentence, details, fix=f"kill -CONT {pid}")
    if state and facts.is_c_daemon:
        return Advice("hangs", sentence, details, ("pmxcfs-ctl explain", "dmesg | tail", LOGS))
    if state == "Z" or (state and facts.has_socket):
        hint = "the cause is unknown. systemd restarts the daemon if it stays unresponsive"
        return Advice("hangs", sentence, (*details, hint), (f"cat /proc/{pid}/stack", LOGS))
    if state:
        sentence = f"pmxcfs (process {pid}) is running, but its control socket is missing"
        hint = (
            "pmxcfs is starting or stopping, or the socket was removed. In that case, restart "
            "pmxcfs"
        )
        return Advice("no-socket", sentence, (*details, hint), (LOGS,))
    return _not_running(facts, _last_exit(facts))


def _repeated_as_root(advice: Advice) -> Advice:
    """Add the typed command with sudo. Only one that changes nothing is offered for pasting."""
    line = f"sudo {command_with()}"
    if is_check(line):
        return replace(advice, checks=(line,))
    return replace(advice, details=(f"run the command as root: {line}",))


def _not_running(facts: Silence, *how_it_ended: str) -> Advice:
    evidence = [facts.failure, *how_it_ended, *facts.last_words]
    if facts.has_watchdog:
        evidence.append("HA is active: the watchdog resets this node a minute after pmxcfs stopped")
    return Advice(
        "not-running",
        "pmxcfs is not running on this node",
        tuple(evidence),
        ("pmxcfs-ctl explain",),
    )


def not_installed_advice(remedy: str) -> Advice:
    """Report a machine that has the tools, but no daemon at all."""
    return Advice("not-running", "pmxcfs is not running", (remedy,))


def other_daemon_advice(refusal: str) -> Advice:
    """Report a request that the C daemon has no way to answer."""
    return Advice("no-socket", "this node has Proxmox's C daemon", (refusal,))


def start_advice(facts: Silence, obstacles: Sequence[Advice]) -> Advice:
    """Report a daemon that is not running. It is only started if nothing is in its way."""
    advice = replace(silence_advice(facts), checks=(LOGS,))
    if _has_left_no_error(facts) and any(each.code == "database-damaged" for each in obstacles):
        # A clean exit would suggest that the database is sound.
        return replace(_not_running(facts), checks=(LOGS,))
    if obstacles:
        return advice
    if masked := unmasking(advice, "pve-cluster", facts.unit.get("UnitFileState", "")):
        return masked
    if facts.cycle:
        return dropped_at_boot(advice, "pve-cluster", facts.cycle)
    if _would_fail_again(facts):
        hint = (
            "pmxcfs will fail in the same way until you remove that cause. Start pve-cluster "
            "afterwards"
        )
        checks = (LOGS, "systemctl cat pve-cluster")
        return replace(advice, details=(*advice.details, hint), checks=checks)
    fix = "systemctl start pve-cluster"
    if facts.unit.get("Result", "success") != "success":
        fix = f"systemctl reset-failed pve-cluster && {fix}"
    return replace(
        advice,
        details=(
            *advice.details,
            "the startup checks found nothing that would prevent a start now",
        ),
        fix=fix,
    )


def _has_left_no_error(facts: Silence) -> bool:
    """Whether neither systemd nor a PID file shows that the last daemon has failed."""
    has_failed = facts.unit.get("ExecMainStatus", "0") != "0"
    return not (has_failed or facts.last_words or facts.pid)


def _would_fail_again(facts: Silence) -> bool:
    """Whether the last start has failed for a reason that no check can see to be gone."""
    if (
        not facts.last_words
        or facts.unit.get("ExecMainStatus") == f"{ExitStatus.DAMAGED_DATABASE:d}"
    ):
        return False
    return not re.search(_CHECKED_FAILURES, "\n".join(facts.last_words))


def _last_exit(facts: Silence) -> str:
    if facts.last_words and facts.unit.get("ExecMainStatus") not in _TELLING_STATUSES:
        return "its last start has failed, with these log lines:"
    ended, status = facts.unit.get("ExecMainExitTimestamp"), facts.unit.get("ExecMainStatus", "")
    # Beside a clean exit, a PID file is that of a later daemon, which was started by hand.
    if ended and not (status == "0" and facts.pid):
        how = _EXIT_STATUSES.get(status, "pmxcfs exited with status {}")
        how = _SYSTEMD_RESULTS.get(facts.unit.get("Result", ""), how).format(status)
        text = facts.unit.get("StatusText", "")
        reason = f" ({text})" if text and status != "0" else ""
        return f"last exit, {ended}: {text if text == UNMOUNTED else how + reason}"
    if facts.pid is not None:
        return f"process {facts.pid} in the PID file is gone: it was killed or crashed"
    if facts.was_stopped:
        return "the previous pmxcfs process exited cleanly: it was stopped or unmounted"
    return "there is no PID file: pmxcfs either failed, or has not run since boot"


def startup_problems(options: Options) -> Iterator[Advice]:
    """Run the daemon's own startup checks in its order, and yield every problem."""
    from pmxcfs.tools.offline.check import damage_advice  # late, as it loads the storage

    if os.geteuid() != 0:
        sentence = "only root can check what prevents pmxcfs from starting"
        yield _repeated_as_root(Advice("not-root", sentence))
        return
    yield from start_checks.check_host(options)
    others = list(start_checks.check_other_daemon(options))
    yield from others
    has_cluster = another_node(options.corosync_conf) is not None
    for damage in damage_advice(options.database, has_cluster=has_cluster):
        yield with_last_backup(damage, options.state_dir)
    hosts = settings_of(text_in_use(options.corosync_conf)).hosts
    own = next((host for host in hosts if host.name == options.node_name), None)
    if own is not None and (own.is_loopback or ip_of(own.address) is None):
        yield from start_checks.check_address(options.node_name)
    if not others:  # otherwise the mount may belong to that other daemon
        yield from start_checks.check_mount(options.mountpoint, options.pid_file)


def c_startup_problems(options: Options) -> list[Advice]:
    """Return what prevents a start of the C daemon, which needs more from its host than ours."""
    strict = [*c_host_problems(options)] if os.geteuid() == 0 else []
    codes = {"directory", *(each.code for each in strict)}  # it accepts any owner and mode
    return [*strict, *(each for each in startup_problems(options) if each.code not in codes)]


def c_host_problems(options: Options) -> Iterator[Advice]:
    """Yield the obstacles that only stop the C daemon. It may be running."""
    yield from start_checks.check_address(options.node_name)
    if mount_on(options.mountpoint) is None:
        yield from start_checks.check_files_below(options.mountpoint, moves_them=False)
    if not options.database.exists():
        return
    disk = os.statvfs(options.database)
    path = shlex.quote(str(options.database))
    # Root may use the reserved blocks, except those that ext4 keeps for itself.
    free_bytes = max(disk.f_bavail * disk.f_frsize, disk.f_bfree * disk.f_frsize - (16 << 20))
    if free_bytes < C_START_BYTES or (disk.f_files and disk.f_ffree < 2):
        sentence = f"the file system containing {options.database} is full"
        hint = (
            "pmxcfs needs free space and inodes to open the database. Free some, but do not "
            "delete any config.db* file"
        )
        yield Advice("disk-full", sentence, (hint,), (f"df -h {path}", f"df -i {path}"))
    elif is_read_only(options.database) and not disk.f_flag & os.ST_RDONLY:
        yield Advice("database", f"{options.database} is immutable", (), (f"lsattr {path}",))
