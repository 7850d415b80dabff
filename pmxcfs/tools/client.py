"""Queries the daemon and corosync for ``pmxcfs-ctl``, and diagnoses why they do not answer.

The daemon is queried over its control socket. Corosync is queried directly, because an idle daemon
does not notice that corosync hangs. The corosync query runs in a subprocess, so it cannot block
this program.
"""

import json
import os
import socket
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pmxcfs.admin.node_report import CONTROL_VERSION, NodeReport
from pmxcfs.advice import Advice, Unclassified
from pmxcfs.conf.parser import ip_of, settings_of
from pmxcfs.conf.this_host import another_node, text_in_use
from pmxcfs.corosync import running
from pmxcfs.errors import CommandError, ExitStatus
from pmxcfs.options import COROSYNC_CONF, Options
from pmxcfs.tools.cluster.impact import awaits_restart

ANSWER_WAIT_S_MAX = 5.0
"""The timeout for the daemon's response. It may wait 1 s for the disk, and 3 s for corosync."""

FREE_INODES_MIN = 10

SYSTEMD = Path("/run/systemd/system")
LOGS = "journalctl -u pve-cluster -n 50"


_PROCESS_STATES = {
    "D": "it is blocked on disk I/O or in the kernel",
    "T": "it is stopped (SIGSTOP); resume it with kill -CONT",
    "t": "a debugger has stopped it",
    "Z": "it is a zombie: it has exited, but its parent has not reaped it",
}

_EXIT_STATUSES = {
    ExitStatus.CLEAN: "pmxcfs was stopped, and exited cleanly",
    ExitStatus.USAGE: "pmxcfs rejected its options: see DAEMON_OPTS in /etc/default/pmxcfs",
    ExitStatus.DAMAGED_DATABASE: "pmxcfs found that its database is damaged",
    ExitStatus.FAILURE: "pmxcfs failed; the reason is in its log",
}
_SYSTEMD_RESULTS = {
    "oom-kill": "the kernel killed pmxcfs because memory ran out",
    "watchdog": "systemd killed pmxcfs because it stopped responding",
    "timeout": "systemd killed pmxcfs because it took too long to start or stop",
    "start-limit-hit": "pmxcfs failed so often that systemd has stopped restarting it",
}

JsonObject = dict[str, Any]


class UnreachableError(Exception):
    """The daemon does not answer. ``advice`` gives the likely cause and the commands to run."""

    def __init__(self, advice: Advice) -> None:
        super().__init__(advice.sentence)
        self.advice = advice


def ask(run_dir: Path, word: str, **arguments: object) -> JsonObject:
    """Send the request named ``word`` to the daemon's control socket, and return the response.

    Raise UnreachableError if the daemon does not answer, and CommandError if it refuses.
    """
    for answer in follow(run_dir, word, is_endless=False, **arguments):
        return answer
    raise UnreachableError(
        _hanging_advice(run_dir, "the daemon closed the connection without an answer")
    )


def status_of(run_dir: Path) -> NodeReport:
    """Fetch the daemon's status report from its control socket.

    Raise UnreachableError if the daemon does not answer, and CommandError if it refuses.
    """
    report: NodeReport = ask(run_dir, "status")["status"]
    return report


def follow(
    run_dir: Path, word: str, *, is_endless: bool = True, **arguments: object
) -> Iterator[JsonObject]:
    """Send a request to the daemon's control socket, and yield each response.

    ``word`` is the name of the request, such as "log" or "watch". If ``is_endless`` is true, there
    is no timeout for the responses.

    Raises:
        UnreachableError: the daemon does not answer.
        CommandError: the daemon rejects the request.
    """
    if _daemon_state(_read_pid_file(run_dir)) == "T":
        raise UnreachableError(_hanging_advice(run_dir, "a stopped process cannot answer"))
    with closing(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)) as connection:
        connection.settimeout(ANSWER_WAIT_S_MAX)
        try:
            connection.connect(str(run_dir / "control.sock"))
            request = {"version": CONTROL_VERSION, "request": word, **arguments}
            connection.sendall(json.dumps(request).encode() + b"\n")
            if is_endless:
                connection.settimeout(None)
            for line in connection.makefile("rb"):
                yield _parse_response(line)
        except TimeoutError:
            sentence = f"the daemon did not answer within {ANSWER_WAIT_S_MAX:.0f} s"
            raise UnreachableError(_hanging_advice(run_dir, sentence)) from None
        except OSError as error:
            raise UnreachableError(_unreachable_advice(run_dir, error)) from None


def _parse_response(line: bytes) -> JsonObject:
    try:
        answer: JsonObject = json.loads(line)
        error = answer.get("error")
    except (ValueError, AttributeError):
        raise CommandError(
            "the response on the control socket is truncated, or is not from pmxcfs"
        ) from None
    if error is not None:
        raise CommandError(str(error.get("sentence")))
    return answer


def _hanging_advice(run_dir: Path, sentence: str) -> Advice:
    """Return the diagnosis and suggested commands for a running daemon that does not answer.

    ``sentence`` describes how the request failed. It is shown as the first detail.
    """
    pid = _read_pid_file(run_dir)
    state = _daemon_state(pid)
    details = [sentence]
    if state == "Z" and len(list(Path(f"/proc/{pid}").glob("task/*"))) > 1:
        return Unclassified(
            "exit-blocked",
            "pmxcfs has ended, but one of its threads is still waiting for the disk",
            (
                "the disk is stalled, or its file system is frozen. Repair that first: pmxcfs "
                "cannot start without it. If HA is active, it fences this node meanwhile",
            ),
            (
                "dmesg | tail -n 30",
                f"cat /proc/{pid}/task/*/stack",
                "systemctl start pve-cluster   # once the disk responds",
            ),
        )
    if state is not None:
        details.append(f"its process {pid} exists" + _state_description(state))
    commands = [f"cat /proc/{pid}/stack /proc/{pid}/wchan", LOGS]
    if state == "T":
        commands.insert(0, f"kill -CONT {pid}")
    return Unclassified(
        "hangs",
        "pmxcfs is running, but does not answer",
        tuple(details),
        (*commands, "systemctl restart pve-cluster"),
    )


def _unreachable_advice(run_dir: Path, error: OSError) -> Advice:
    """Return the likely cause and suggested commands after connecting to the daemon has failed."""
    if isinstance(error, PermissionError):
        sentence = "permission denied: only root and the group www-data may query pmxcfs"
        return Unclassified("not-allowed", sentence, (), ("sudo pmxcfs-ctl status",))
    pid = _read_pid_file(run_dir)
    state = _daemon_state(pid)
    has_socket = isinstance(error, BlockingIOError | ConnectionRefusedError)
    if state == "Z" or (state is not None and has_socket):
        return _hanging_advice(
            run_dir, f"connecting to the control socket failed: {error.strerror}"
        )
    if state is not None and _is_c_daemon(pid):
        return Unclassified(
            "no-socket",
            f"this node runs Proxmox's C daemon (process {pid}), which pmxcfs-ctl cannot query",
            (),
            ("dpkg-reconfigure pmxcfs   # to switch to the Python daemon",),
        )
    if state is not None:
        return Unclassified(
            "no-socket",
            f"pmxcfs (process {pid}) is running, but {run_dir}/control.sock is missing",
            (
                "either pmxcfs is starting or stopping, or it is the C daemon (which has no "
                "control socket), or the socket was removed" + _state_description(state),
            ),
            (
                f"ps -fp {pid}",
                LOGS,
                "systemctl restart pve-cluster   # if the socket was removed",
            ),
        )
    return Unclassified(
        "not-running",
        "pmxcfs is not running on this node",
        (f"{run_dir}/control.sock: {error.strerror}", _last_exit_from_files(run_dir, pid)),
        (
            LOGS,
            "systemctl reset-failed pve-cluster   # if systemd has given up",
            "systemctl start pve-cluster",
        ),
    )


def startup_problems(options: Options) -> Iterator[Advice]:
    """Yield every problem that would prevent the daemon from starting.

    The problems come in the order in which the daemon checks for them.
    """
    # Imported late, because they load SQLite and the event loop.
    from pmxcfs.process import start_checks
    from pmxcfs.tools.database.check import damage_advice

    if os.geteuid() != 0:
        sentence = "only root can check what prevents pmxcfs from starting"
        yield Unclassified("not-root", sentence, (), ("sudo pmxcfs-ctl explain",))
        return
    yield from start_checks.check_host(options)
    others = list(start_checks.check_other_daemon(options))
    yield from others
    yield from damage_advice(
        options.database, has_cluster=bool(another_node(options.corosync_conf))
    )
    hosts = settings_of(text_in_use(options.corosync_conf)).hosts
    own = next((host for host in hosts if host.name == options.node_name), None)
    if own is not None and (own.is_loopback or ip_of(own.address) is None):
        yield from start_checks.check_address(options.node_name)
    if not others:  # otherwise the mount may belong to that other daemon
        yield from start_checks.check_mount(options.mountpoint, options.pid_file)


def last_exit(run_dir: Path) -> str | None:
    """Return how the previous pmxcfs process exited, according to systemd; None if unknown."""
    if not SYSTEMD.is_dir():
        return None
    from pmxcfs.process.systemd import UNMOUNTED  # late, because it loads the event loop

    names = "Result,ExecMainStatus,ExecMainExitTimestamp,StatusText"
    text = running.run_tool("systemctl", "show", "pve-cluster", f"--property={names}") or ""
    shown = dict(line.split("=", 1) for line in text.splitlines() if "=" in line)
    ended, status = shown.get("ExecMainExitTimestamp"), shown.get("ExecMainStatus", "")
    # A clean exit removes the PID file, so this one is of a later daemon that was started by hand.
    if not ended or (status == "0" and _read_pid_file(run_dir) is not None):
        return None
    how = _SYSTEMD_RESULTS.get(shown.get("Result", ""))
    if how is None and shown.get("Result") in ("signal", "core-dump"):
        how = f"pmxcfs was killed by signal {status}"
    if how is None:
        known = {str(int(end)): words for end, words in _EXIT_STATUSES.items()}
        how = known.get(status, f"pmxcfs exited with status {status}")
    status_text = shown.get("StatusText", "")
    if status_text == UNMOUNTED:
        how = UNMOUNTED
    return f"last exit, {ended}: {how}" + (
        f" ({status_text})" if status_text and status != "0" else ""
    )


def _last_exit_from_files(run_dir: Path, pid: int | None) -> str:
    """Describe how the last pmxcfs process exited, judging by the files it left in ``run_dir``.

    ``pid`` is the number in the leftover PID file, or None if there is no PID file.
    """
    if pid is not None:
        return f"process {pid} in the PID file is gone: it was killed or crashed"
    flag = run_dir / "cfs-restart-flag"
    if flag.exists() and not flag.stat().st_size:  # a running daemon's flag file is not empty
        return "the previous pmxcfs process was stopped, and exited cleanly"
    return f"there is no {_pid_file(run_dir)}: pmxcfs either failed, or has not run since boot"


@dataclass(frozen=True, slots=True)
class CorosyncState:
    """The state of corosync on this node.

    Attributes:
        state: "works", "dead" (not running), "hangs", or "unknown" (could not be queried).
        pid: corosync's process id; None if there is no corosync process, or more than one.
        is_stopped: whether that process is suspended, as by SIGSTOP.
        votes: the vote counts "expected", "present" and "needed" (for quorum); None if corosync
            does not report them.
        device_votes: the votes that the quorum device (QDevice) currently casts.
        age_s: how long the corosync process has been running; None if unknown.
        awaits_restart: the names of the settings that were changed in corosync.conf, but take
            effect only when corosync is restarted.
    """

    state: str
    pid: int | None = None
    is_stopped: bool = False
    votes: dict[str, int] | None = None
    device_votes: int = 0
    age_s: float | None = None
    awaits_restart: tuple[str, ...] = ()


def query_corosync() -> CorosyncState:
    """Query the state of this host's corosync; returns within seconds even if corosync hangs."""
    processes = _processes("corosync")
    pid = processes[0] if len(processes) == 1 else None
    if _process_state(pid) == "T":
        return CorosyncState("hangs", pid, is_stopped=True)
    text = running.run_tool(*running.QUORUMTOOL)
    if text is None:
        return CorosyncState("hangs", pid)
    if (votes := running.votes_in(text)) is not None:
        device_votes = running.parse_device_votes(text)
        return CorosyncState(
            "works", pid, False, votes, device_votes, _age_s(pid), _settings_awaiting_restart()
        )
    is_hidden = not Path("/proc/1").exists()  # with hidepid, users only see their own processes
    return CorosyncState("unknown" if processes or is_hidden else "dead", pid, age_s=_age_s(pid))


def _settings_awaiting_restart() -> tuple[str, ...]:
    """Return the changed corosync.conf settings that take effect only when corosync restarts."""
    used = running.settings("totem.", "system.")
    return (*awaits_restart(settings_of(text_in_use(COROSYNC_CONF)), used),) if used else ()


def _age_s(pid: int | None) -> float | None:
    """Return how long a process has been running; None if it does not exist."""
    fields = _read(Path(f"/proc/{pid}/stat")).rpartition(")")[2].split()
    if not fields:
        return None
    started_s = int(fields[19]) / os.sysconf("SC_CLK_TCK")  # since boot
    return max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - started_s)


def free_bytes_of(directory: Path) -> int | None:
    """Return the free bytes of a directory's file system; None if ``statvfs`` fails."""
    try:
        state = os.statvfs(directory)
    except OSError:
        return None
    return state.f_bavail * state.f_frsize


def lacks_inodes(path: str) -> bool:
    """Whether a file system has next to no inodes left. Some, such as btrfs, have no limit."""
    counts = (running.run_tool("stat", "-f", "--format=%c %d", "--", path) or "0 0").split()
    return int(counts[0]) > FREE_INODES_MIN > int(counts[1])


def _state_description(state: str) -> str:
    return f": {_PROCESS_STATES[state]}" if state in _PROCESS_STATES else ""


def _pid_file(run_dir: Path) -> Path:
    return run_dir.with_name(f"{run_dir.name}.pid")


def _read_pid_file(run_dir: Path) -> int | None:
    try:
        return int(_pid_file(run_dir).read_text())
    except (OSError, ValueError):
        return None


def _daemon_state(pid: int | None) -> str | None:
    """Return the daemon's process state from /proc, such as "T" (stopped) or "Z" (zombie).

    Return None if the process does not exist, or runs a program other than pmxcfs.
    """
    letter = _process_state(pid)
    return letter if letter == "Z" or "pmxcfs" in _read(Path(f"/proc/{pid}/cmdline")) else None


def _is_c_daemon(pid: int | None) -> bool:
    """Whether a process runs an executable named pmxcfs. Ours runs a Python interpreter."""
    try:
        return Path(f"/proc/{pid}/exe").readlink().name.startswith("pmxcfs")
    except OSError:
        return False


def _process_state(pid: int | None) -> str | None:
    words = _read(Path(f"/proc/{pid}/stat")).rpartition(")")[2].split()
    return words[0] if words else None


def _processes(name: str) -> list[int]:
    """Return all visible processes with this name."""
    found = (path for path in Path("/proc").iterdir() if path.name.isdecimal())
    return [int(path.name) for path in found if _read(path / "comm") == f"{name}\n"]


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")  # process names may contain any bytes
    except OSError:
        return ""
