"""Dry-runs a corosync.conf with this host's real corosync, isolated from the network.

No list of rules is complete: whether corosync starts depends on the version of corosync, on the
available knet and kernel modules, and on the host's files. So ``dry_run`` runs this module as a
program in new namespaces. These contain an isolated network with a copy of the host's addresses,
and an empty ``/run``. The program starts corosync with the new configuration, and then makes a
second instance reload from the old configuration to the new one.
"""

import fcntl
import json
import os
import re
import resource
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path

from pmxcfs.core.corosync_conf.editing import encode, parse
from pmxcfs.core.corosync_conf.parser import ip_of
from pmxcfs.core.corosync_conf.this_host import (
    CREATED_BY_SYSTEMD,
    interface_addresses,
    own_host,
    path_of,
    resolve,
)

READY_S_MAX = 15.0
DRY_RUN_S_MAX = 90.0
STABLE_FOR_S = 0.3
"""How long corosync must keep running after it formed a membership, to count as started."""

_UNSHARE = ("unshare", "--net", "--mount", "--ipc", "--pid", "--fork", "--kill-child")
_SCRATCH = Path("/run")
_CONF, _LOG, _HOSTS = _SCRATCH / "corosync.conf", _SCRATCH / "stderr", Path("/etc/hosts")

_SANDBOX_SETTINGS = """
logging {
  to_stderr: yes
  to_syslog: no
}
system {
  sched_rr: no
  move_to_root_cgroup: no
}
resources {
  watchdog_device: off
}
"""
"""Overrides that are appended to each configuration, since a later value replaces an earlier one.
A corosync that is killed with an open watchdog would reset the host."""

_SIOCSIFFLAGS, _SIOCSIFADDR, _SIOCSIFNETMASK, _IFF_UP = 0x8914, 0x8916, 0x891C, 1


@dataclass(frozen=True, slots=True)
class DryRunResult:
    """The result of testing a new corosync.conf with corosync.

    The test passed if every attribute except ``is_inherited`` is None.

    Attributes:
        failure: corosync's error messages if it does not start with the new configuration.
        is_inherited: whether the current configuration also fails to start, in the same way.
        reload_refusal: corosync's error messages if it refuses to reload from the current
            configuration to the new one.
        danger: an error message if corosync accepted the configuration, but then hung or crashed.
        obstacle: why the dry run could not be performed on this host.
    """

    failure: str | None = None
    is_inherited: bool = False
    reload_refusal: str | None = None
    danger: str | None = None
    obstacle: str | None = None


def dry_run(text: str, in_use: str = "", program: str = "corosync") -> DryRunResult:
    """Test that corosync starts with the configuration ``text``, and accepts it in a reload.

    The configuration must be syntactically valid. The reload test starts from the current
    configuration, ``in_use``, and is skipped if that is empty.
    """
    hosts = [host for each in (text, in_use) for host in parse(each).hosts]
    names = {each for host in hosts for each in host.addresses if ip_of(each) is None}
    own = own_host(parse(text).hosts)
    # The host may get its new address only after the change.
    planned = [ip for each in (own.addresses if own else ()) for ip in resolve(each)]
    request = {
        "program": program,
        "text": text,
        "in_use": in_use,
        "names": "".join(f"{ip} {name}\n" for name in names for ip in resolve(name)),
        "addresses": [str(ip) for ip in {*interface_addresses(), *planned} if not ip.is_loopback],
    }
    try:
        result = subprocess.run(
            [*_UNSHARE, sys.executable, "-P", "-m", __name__],
            input=json.dumps(request),
            capture_output=True,
            text=True,
            errors="replace",
            timeout=DRY_RUN_S_MAX,
            check=False,
            env={**os.environ, "PATH": f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"},
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return DryRunResult(obstacle=str(error))
    if result.returncode:
        return DryRunResult(
            obstacle=result.stderr.strip().rpartition("\n")[2] or "the dry run was interrupted"
        )
    return DryRunResult(**json.loads(result.stdout))


# Everything below runs in the new namespaces.


def _run_in_sandbox(program: str, text: str, in_use: str) -> DryRunResult:
    with _corosync(program, text) as corosync:
        is_ready = _becomes_ready(corosync)
        if not is_ready and corosync.poll() is None:
            return DryRunResult(
                danger=f"corosync did not form a membership within {READY_S_MAX:.0f} s"
            )
        failure = None if is_ready else _logged_errors(corosync)
    if not in_use:
        return DryRunResult(failure)
    with _corosync(program, in_use) as corosync:
        if not _becomes_ready(corosync):
            old, new = (
                re.sub(r"line \d+", "", each) for each in (_logged_errors(corosync), failure or "")
            )
            return DryRunResult(failure, is_inherited=old == new)
        if failure:
            return DryRunResult(failure)
        _LOG.write_bytes(b"")
        _CONF.write_bytes(_sandboxed(text))
        reload = _run_tool("corosync-cfgtool", "-R")  # 3.1.9 exits with 0 even if refused
        is_reloaded = reload.returncode == 0 and "Done" in reload.stdout
        if not _becomes_ready(corosync):
            return DryRunResult(
                danger=f"corosync failed after the reload: {_logged_errors(corosync)}"
            )
        return DryRunResult(reload_refusal=None if is_reloaded else _logged_errors(corosync))


@contextmanager
def _corosync(program: str, text: str) -> Iterator["subprocess.Popen[bytes]"]:
    _CONF.write_bytes(_sandboxed(text))
    _LOG.write_bytes(b"")
    with _LOG.open("ab") as log:
        corosync = subprocess.Popen(
            [program, "-f", "-c", _CONF], stdout=log, stderr=log, start_new_session=True
        )
    try:
        yield corosync
    finally:
        corosync.kill()
        corosync.wait()


def _sandboxed(text: str) -> bytes:
    """Rewrite a corosync.conf for a dry run, so that corosync does not modify the host's files.

    The log file and the state directory are redirected to a scratch directory. A path that is
    invalid on this host is left unchanged, so that the dry run detects it.
    """
    found = parse(text)
    lines = text.split("\n")
    state = path_of(found.value("system.state_dir") or str(CREATED_BY_SYSTEMD[1]))
    for section in found.root.walk():
        for setting in section.settings:
            path = state / path_of(setting.value)
            has_folder = path.parent in CREATED_BY_SYSTEMD or path.parent.is_dir()
            if setting.key == "logfile" and has_folder and not path.is_dir():
                lines[setting.line - 1] = f"logfile: {_SCRATCH}/log"
            elif setting.key == "keyfile":
                lines[setting.line - 1] = f"keyfile: {bytes(path).decode(errors='surrogateescape')}"
    if state in CREATED_BY_SYSTEMD or state.is_dir():
        lines += ["system {", f"state_dir: {_SCRATCH}", "}"]
    return encode("\n".join(lines) + _SANDBOX_SETTINGS)


def _becomes_ready(corosync: "subprocess.Popen[bytes]") -> bool:
    deadline_s = time.monotonic() + READY_S_MAX
    while corosync.poll() is None and time.monotonic() < deadline_s:
        if "= joined" in _run_tool("corosync-cmapctl", "runtime.members.").stdout:
            time.sleep(STABLE_FOR_S)
            return corosync.poll() is None
        time.sleep(0.05)
    return False


def _run_tool(*command: str) -> "subprocess.CompletedProcess[str]":
    limited = ["timeout", str(READY_S_MAX), *command]
    return subprocess.run(limited, capture_output=True, text=True, errors="replace", check=False)


def _logged_errors(corosync: "subprocess.Popen[bytes]") -> str:
    """Return the errors in corosync's log; if there are none, describe how corosync exited."""
    log = _LOG.read_text(errors="replace").replace(f"{_CONF}:", "line ")
    errors = re.findall(r"\b(?:error|crit|alert|emerg) +\[[\w ]+\] (.*)", log)
    errors += re.findall(r"^(?:parser? error|corosync:).*", log, re.MULTILINE)
    messages = [
        each.strip(" .") for each in dict.fromkeys(errors) if "exiting with status" not in each
    ]
    status = corosync.poll() or 0
    end = (
        f"corosync crashed with signal {-status}"
        if status < 0
        else f"corosync exited with status {status} and no error message"
    )
    return "; ".join(messages[:3]) or end


def _set_up_sandbox(names: str, addresses: Sequence[str]) -> None:
    """Prepare the dry run's private namespaces: an empty /run, IP addresses and name lookup.

    ``addresses`` are added to the loopback interface. ``names`` replaces the content of /etc/hosts,
    so that host names resolve without DNS.
    """
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    for place in (_SCRATCH, "/dev/shm"):
        subprocess.run(["mount", "-n", "-t", "tmpfs", "-o", "mode=700", "trial", place], check=True)
    if names:
        (_SCRATCH / "hosts").write_text(names)
        subprocess.run(["mount", "-n", "--bind", _SCRATCH / "hosts", _HOSTS], check=True)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as ipv4_socket:
        fcntl.ioctl(ipv4_socket, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))
        for number, address in enumerate(addresses):
            with suppress(OSError):  # corosync logs an error if it needs the missing address
                _add_address(ipv4_socket, f"lo:{number}".encode(), address)


def _add_address(ipv4_socket: socket.socket, label: bytes, address: str) -> None:
    if ":" in address:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as ipv6_socket:
            packed = socket.inet_pton(socket.AF_INET6, address)
            fcntl.ioctl(ipv6_socket, _SIOCSIFADDR, struct.pack("16sIi", packed, 128, 1))
        return
    for request, value in ((_SIOCSIFADDR, address), (_SIOCSIFNETMASK, "255.255.255.255")):
        packed = socket.inet_aton(value)
        fcntl.ioctl(ipv4_socket, request, struct.pack("16sH2x4s16x", label, socket.AF_INET, packed))


def _main() -> None:
    request = json.load(sys.stdin)
    _set_up_sandbox(request["names"], request["addresses"])
    json.dump(
        asdict(_run_in_sandbox(request["program"], request["text"], request["in_use"])), sys.stdout
    )


if __name__ == "__main__":
    _main()
