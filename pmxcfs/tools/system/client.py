"""Queries the daemon over its control socket, for ``pmxcfs-ctl``."""

import json
import os
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from pmxcfs.core.control.node_report import CONTROL_VERSION, NodeReport
from pmxcfs.core.errors import CommandError
from pmxcfs.core.host import procfs
from pmxcfs.core.host.blocking import call_with_timeout
from pmxcfs.tools.system.c_daemon import process

ANSWER_WAIT_S_MAX = 5.0
"""The timeout for the daemon's response. It may wait 1 s for the disk, and 3 s for corosync."""

COMMAND_LINE_WAIT_S_MAX = 2.0

JsonObject = dict[str, Any]


class UnreachableError(Exception):
    """The daemon does not answer. ``explain.no_answer`` finds out why."""

    def __init__(self, run_dir: Path, failure: str, error: OSError | None = None) -> None:
        super().__init__(failure)
        self.run_dir = run_dir
        self.is_forbidden = isinstance(error, PermissionError)
        self.has_socket = isinstance(error, BlockingIOError | ConnectionRefusedError | None)


def ask(run_dir: Path, word: str, **arguments: object) -> JsonObject:
    """Send the request named ``word`` to the daemon's control socket, and return the response.

    Raise UnreachableError if the daemon does not answer, and CommandError if it refuses.
    """
    answer = next(follow(run_dir, word, is_endless=False, **arguments), None)
    if answer is None:
        raise UnreachableError(run_dir, "the daemon closed the connection without an answer")
    return answer


def status_of(run_dir: Path) -> NodeReport:
    """Fetch the daemon's status report. That of the C daemon is put together from outside.

    Raise UnreachableError if the daemon does not answer, and CommandError if it refuses.
    """
    if pid := process.running_pid(run_dir):
        return _observe_c_daemon(run_dir, pid)
    report: NodeReport = ask(run_dir, "status")["status"]
    return report


def _observe_c_daemon(run_dir: Path, pid: int) -> NodeReport:
    from pmxcfs.tools.system.c_daemon import probes, report  # late, since our daemon needs neither

    if os.geteuid() != 0:
        raise UnreachableError(run_dir, "only root can observe the C daemon", PermissionError())
    if procfs.state_of(pid) in ("T", "t", "Z"):
        raise UnreachableError(run_dir, "a stopped process cannot answer")
    if not process.has_started(pid):
        raise UnreachableError(run_dir, "it is starting or stopping")
    return report.report_of(probes.observe(pid))


def refuses_writes(found: NodeReport) -> bool:
    """Whether a write to /etc/pve would fail, according to the daemon's status report ``found``.

    A write that would only be delayed does not count. Writes are delayed while a node with quorum
    synchronises its files with the other nodes.
    """
    is_synchronising = found["sync"]["mode"] != "synced" and not found["sync"]["stuck"]
    may_wait = found["quorum"]["quorate"] and found["database"]["state"] == "writable"
    return not found["writable"] and not (is_synchronising and may_wait)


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
    if daemon_process(run_dir)[1] == "T":
        raise UnreachableError(run_dir, "a stopped process cannot answer")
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
            raise UnreachableError(run_dir, sentence) from None
        except OSError as error:
            failure = f"{run_dir}/control.sock: {error.strerror}"
            raise UnreachableError(run_dir, failure, error) from None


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


def daemon_process(run_dir: Path) -> tuple[int | None, str]:
    """Return the number in the PID file, and its state; no state unless that is a pmxcfs."""
    if pid := process.running_pid(run_dir):
        return pid, procfs.state_of(pid)
    try:
        pid = int(run_dir.with_name(f"{run_dir.name}.pid").read_text())
    except (OSError, ValueError):
        return None, ""
    state = procfs.state_of(pid)
    return pid, state if state == "Z" or _may_be_pmxcfs(pid) else ""


def _may_be_pmxcfs(pid: int) -> bool:
    """Check a command line, which is unreadable while its process hangs in a page fault."""
    line = call_with_timeout(lambda: procfs.command_line_of(pid), COMMAND_LINE_WAIT_S_MAX)
    return line is None or b"pmxcfs" in line
