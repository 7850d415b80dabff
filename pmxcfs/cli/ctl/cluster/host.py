"""What the verbs do with this host: services, files, addresses, and questions to its operator."""

import errno
import os
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from pmxcfs.admin.node_report import NodeReport
from pmxcfs.cli.ctl.client import AnswerError, UnreachableError, ask, run_tool
from pmxcfs.cli.output import notes
from pmxcfs.conf.this_host import interface_addresses, resolve
from pmxcfs.options import MOUNTPOINT, RUN_DIR
from pmxcfs.process.files import mount_on

CONF = Path("/etc/corosync/corosync.conf")
KEY = Path("/etc/corosync/authkey")
STATE = Path("/var/lib/corosync")
TREE_CONF = MOUNTPOINT / "corosync.conf"
COROSYNC, PMXCFS = "corosync", "pve-cluster"

SETTLED_WITHIN_S = 60.0
POLL_S = 0.1
COROSYNC_PORT, DISCARD_PORT = 5405, 9
ARP_TABLE, ARP_INCOMPLETE = Path("/proc/net/arp"), "0x0"
ARP_S_MAX = 3.5
"""Linux asks three times, once a second."""


class VerbError(Exception):
    """A verb cannot be carried out; the text says why, and what to do."""


def require_root() -> None:
    """Raise an error for other users."""
    if os.geteuid() != 0:
        raise VerbError(f"only root can do this on {name()}")


def refuse_on_proxmox(command: str) -> None:
    """Leave a Proxmox VE host to its own tool, which also cares for certificates and HA."""
    if shutil.which("pvecm") or Path("/usr/share/perl5/PVE/CLI/pvecm.pm").exists():
        raise VerbError(f"{name()} is a Proxmox VE host: use {command}")


def require_corosync() -> None:
    """Raise an error if corosync is not installed."""
    if shutil.which("corosync", path=f"{os.environ.get('PATH', '')}:/usr/sbin") is None:
        raise VerbError("corosync is not installed: apt-get install corosync")


def name() -> str:
    """Return this host's name, without its domain."""
    return os.uname().nodename.partition(".")[0]


def conf_text() -> str:
    """Return the host's corosync.conf; nothing if there is none."""
    try:
        return CONF.read_bytes().decode(errors="surrogateescape")
    except OSError:
        return ""


def own_address() -> str:
    """Return the address that others reach this host at.

    Raises:
        VerbError: it has none, or several.
    """
    own = [each for each in interface_addresses() if not (each.is_loopback or each.is_link_local)]
    own = [each for each in own if each.version == 4] or own
    found = [str(each) for each in [each for each in resolve(name()) if each in own][:1] or own]
    if len(found) != 1:
        which = f"has several addresses ({', '.join(found)})" if found else "has no address"
        raise VerbError(f"this host {which}: name the one for the cluster with --address")
    return found[0]


def is_silent(address: str) -> bool:
    """Whether an IPv4 address is in this host's network, and no host there has it.

    Firewalls may drop pings and connections, but no network works without ARP. If that is
    uncertain, the answer is no.
    """
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((address, DISCARD_PORT))
            probe.send(b"")
            found = probe.getpeername()[0]
    except OSError as error:
        return error.errno == errno.ENETUNREACH
    give_up_s = time.monotonic() + ARP_S_MAX
    while time.monotonic() < give_up_s:
        rows = [line.split() for line in ARP_TABLE.read_text().splitlines()]
        if not any(row[0] == found and row[2] == ARP_INCOMPLETE for row in rows):
            return False
        time.sleep(POLL_S)
    return True


def systemctl(verb: str, *units: str) -> None:
    """Have systemd start or stop services.

    Raises:
        VerbError: it failed; with its reason.
    """
    ended = subprocess.run(
        ["systemctl", verb, *units],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    if ended.returncode:
        reason = (ended.stderr + ended.stdout).strip()
        raise VerbError(f"systemctl {verb} {' '.join(units)} failed: {reason}")


def status() -> NodeReport | None:
    """Return what the daemon says of itself; None if it does not answer."""
    try:
        found: NodeReport = ask(RUN_DIR, "status")["status"]
    except (UnreachableError, AnswerError):
        return None
    return found


def is_mounted() -> bool:
    """Whether the daemon's files are there."""
    return mount_on(MOUNTPOINT) is not None


def start_if_stopped() -> None:
    """Start the daemon, which an interrupted verb may have stopped.

    Raises:
        VerbError: it does not start.
    """
    if not is_mounted():
        systemctl("start", PMXCFS)
    if not is_mounted():
        raise VerbError("pmxcfs does not run here: pmxcfs-ctl explain says why")


def end(pid: int) -> None:
    """End a daemon that systemd did not start."""
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)
    wait_until(lambda: not is_mounted(), "pmxcfs to end", "see ps -C pmxcfs")


def wait_until(
    is_true: Callable[[], bool], what: str, advice: str, *, within_s: float = SETTLED_WITHIN_S
) -> None:
    """Wait for something, and say so if it takes long.

    Args:
        is_true: whether it has come.
        what: the words that follow "waiting for".
        advice: what to do if it does not come.
        within_s: when to give up.

    Raises:
        VerbError: it did not come in time.
    """
    began_s, is_announced = time.monotonic(), False
    while not is_true():
        waited_s = time.monotonic() - began_s
        if waited_s > within_s:
            raise VerbError(f"{name()} waited {within_s:.0f} s in vain for {what}: {advice}")
        if waited_s > 3 and not is_announced:
            is_announced = True
            notes.print(f"waiting for {what} ...")
        time.sleep(POLL_S)


def ring() -> set[int]:
    """Return the ids of the nodes that this host's corosync reaches, with its own.

    Raises:
        UnreachableError: the daemon does not answer.
    """
    found: NodeReport = ask(RUN_DIR, "status")["status"]
    return {member["node_id"] for member in found["members"] if member["in_ring"]}


def is_writable() -> bool:
    """Whether this node accepts changes."""
    found = status()
    return found is not None and found["writable"]


def wait_until_writable(advice: str = "", *, within_s: float = SETTLED_WITHIN_S) -> None:
    """Wait until this node accepts changes in its cluster.

    Raises:
        VerbError: it does not in time, or corosync has exited.
    """

    def is_member() -> bool:
        found = status()
        if found is not None and found["writable"] and found["mode"] == "cluster":
            return True
        if tool("systemctl", "is-active", COROSYNC).strip() in ("failed", "inactive"):
            raise VerbError(
                f"{name()} cannot become writable, because corosync has exited: "
                f"journalctl -u corosync -n 20 says why{advice}"
            )
        time.sleep(POLL_S)
        return False

    wait_until(
        is_member,
        "/etc/pve to become writable",
        f"pmxcfs-ctl explain says why{advice}",
        within_s=within_s,
    )


def tool(*command: str) -> str:
    """Return the output of one of corosync's tools; nothing if it is missing or hangs."""
    with suppress(OSError, subprocess.TimeoutExpired):
        return run_tool(*command)
    return ""


def running_version() -> int:
    """Return the config_version that corosync uses; 0 if it does not say."""
    with suppress(ValueError):
        return int(tool("corosync-cmapctl", "-g", "totem.config_version").rpartition("=")[2])
    return 0


def versions_in_use() -> dict[int, int]:
    """Return the config_version that the corosync of each present node uses, by node id."""
    text = tool("corosync-cmapctl", "runtime.members.")
    keys = dict(re.findall(r"^runtime\.members\.([\w.]+) \(\w+\) = (.*)$", text, re.MULTILINE))
    return {
        int(key.partition(".")[0]): int(value)
        for key, value in keys.items()
        if key.endswith(".config_version")
        and keys.get(f"{key.partition('.')[0]}.status") == "joined"
    }


def down_links() -> dict[int, set[int]]:
    """Return the numbers of the links that corosync reports as disconnected, by node id."""
    found: dict[int, set[int]] = {}
    for part in tool("corosync-cfgtool", "-s").split("LINK ID ")[1:]:
        for node_id in re.findall(r"nodeid:?\s+(\d+):\s+disconnected", part):
            found.setdefault(int(node_id), set()).add(int(part.split()[0]))
    return found


def is_reload_refused() -> bool:
    """Have all corosyncs read their files; return whether this host's has refused its own."""
    said = tool("corosync-cfgtool", "-R")
    return said.startswith("Reloading") and "Done" not in said


def confirms(question: str) -> bool | None:
    """Ask on the terminal, also if the standard input is something else; None without one."""
    try:
        with Path("/dev/tty").open("r+b", buffering=0) as terminal:
            terminal.write(f"{question} [y/N] ".encode())
            answer = terminal.read(100).decode(errors="replace")
    except OSError:
        return None
    return answer.strip().lower() in ("y", "yes")


def agree(question: str, *, is_agreed: bool) -> None:
    """Go on only if the operator agrees, by ``--yes`` or on the terminal.

    Raises:
        VerbError: the answer is no, or nobody can answer.
    """
    answer = is_agreed or confirms(question)
    if answer is None:
        raise VerbError(f"{question} There is no terminal to ask on: add --yes")
    if not answer:
        raise VerbError("nothing was changed")
