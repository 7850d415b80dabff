"""Operations on this host: services, addresses and waits."""

import errno
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from pmxcfs.core.control.node_report import MemberReport, NodeReport
from pmxcfs.core.corosync.running import run_tool
from pmxcfs.core.corosync_conf.this_host import interface_addresses, read_conf, resolve
from pmxcfs.core.errors import CommandError
from pmxcfs.core.host.files import mount_on, unused_dated_path
from pmxcfs.core.host.mountpoint import is_dead
from pmxcfs.core.options import (
    COROSYNC_CONF,
    DATABASE_NAME,
    MOUNTPOINT,
    RUN_DIR,
    STATE_DIR,
    host_name,
)
from pmxcfs.core.terminal.output import command_with, notes
from pmxcfs.tools.system.client import UnreachableError, status_of
from pmxcfs.tools.system.mount import Mount
from pmxcfs.tools.system.proxmox import is_proxmox_host
from pmxcfs.tools.system.state_names import BEFORE_JOIN_PREFIX

CONF = COROSYNC_CONF
KEY = Path("/etc/corosync/authkey")
KEY_BYTES = 256
STATE = Path("/var/lib/corosync")
TREE_CONF = MOUNTPOINT / "corosync.conf"
COROSYNC, PMXCFS = "corosync", "pve-cluster"

DEFAULT_TIMEOUT_S = 60.0
POLL_S = 0.1
DISCARD_PORT = 9
ARP_TABLE, ARP_INCOMPLETE = Path("/proc/net/arp"), "0x0"
IPV6_RECVERR = 25
"""The socket option that reports ICMPv6 errors to the sender. Source: ipv6(7)."""

ARP_S_MAX = 3.5
"""How long ARP or neighbour discovery may take. Linux sends three probes, one per second."""


def require_root() -> None:
    """Fail unless the user is root."""
    if os.geteuid() != 0:
        raise CommandError(f"only root can do this on {host_name()}: sudo {command_with()}")


def refuse_on_proxmox(command: str) -> None:
    """Fail on a Proxmox VE host, and tell the operator to run the pvecm ``command`` instead.

    Only ``pvecm`` also takes care of Proxmox VE's certificates and HA.
    """
    if is_proxmox_host():
        raise CommandError(f"{host_name()} is a Proxmox VE host: use {command}")


def require_corosync() -> None:
    """Raise an error if corosync is not installed."""
    if shutil.which("corosync", path=f"{os.environ.get('PATH', '')}:/usr/sbin") is None:
        raise CommandError("corosync is not installed. Install it with: apt-get install corosync")


def conf_text() -> str:
    """Return the content of this host's corosync.conf; empty if it is missing."""
    return read_conf(CONF).decode(errors="surrogateescape")


def own_address() -> str:
    """Return this host's IP address for cluster traffic; fail if it has none, or several."""
    own = [each for each in interface_addresses() if not (each.is_loopback or each.is_link_local)]
    own = [each for each in own if each.version == 4] or own
    found = [
        str(each) for each in [each for each in resolve(host_name()) if each in own][:1] or own
    ]
    if len(found) != 1:
        which = f"has several addresses ({', '.join(found)})" if found else "has no address"
        command = command_with("--address", found[0] if found else "ADDRESS")
        raise CommandError(
            f"this host {which}. Specify the address that the cluster should use: {command}"
        )
    return found[0]


def is_unreachable(address: str) -> bool:
    """Whether an IP address has no route, or is in the local network but does not answer ARP.

    ARP (neighbour discovery for IPv6) is used because firewalls may drop pings and connections.
    When in doubt, this returns false.
    """
    found = resolve(address)
    if found and all(each.version == 6 for each in found):
        return _is_unreachable_ipv6(address)
    return _is_unreachable_ipv4(address)


def _is_unreachable_ipv6(address: str) -> bool:
    """Whether an IPv6 address has no route, or does not answer neighbour discovery.

    The test sends a UDP datagram, for which the kernel reports an error in both cases.
    """
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
            probe.setsockopt(socket.IPPROTO_IPV6, IPV6_RECVERR, 1)
            probe.settimeout(ARP_S_MAX)
            probe.connect((address, DISCARD_PORT))
            probe.send(b"")
            probe.recv(1)
    except OSError as error:
        return error.errno in (errno.ENETUNREACH, errno.EHOSTUNREACH)
    return False


def _is_unreachable_ipv4(address: str) -> bool:
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((address, DISCARD_PORT))
            probe.send(b"")
            found = probe.getpeername()[0]
    except OSError as error:
        return error.errno == errno.ENETUNREACH
    deadline_s = time.monotonic() + ARP_S_MAX
    while time.monotonic() < deadline_s:
        rows = [line.split() for line in ARP_TABLE.read_text().splitlines()]
        if not any(row[0] == found and row[2] == ARP_INCOMPLETE for row in rows):
            return False
        time.sleep(POLL_S)
    return True


def systemctl(action: str, *units: str) -> None:
    """Run a systemctl action on services; raise an error with systemd's message on failure."""
    result = subprocess.run(
        ["systemctl", action, *units],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    if result.returncode:
        reason = (result.stderr + result.stdout).strip()
        raise CommandError(f"systemctl {action} {' '.join(units)} failed: {reason}")


def set_database_aside() -> Path | None:
    """Move this host's database to a backup directory before a join, and return its new path."""
    files = list(STATE_DIR.glob(f"{DATABASE_NAME}*"))
    if not files:
        return None
    place = unused_dated_path(STATE_DIR, BEFORE_JOIN_PREFIX)
    place.mkdir(mode=0o700)
    for path in files:
        path.rename(place / path.name)
    notes.print(f"this host's previous /etc/pve is kept in {place / DATABASE_NAME}")
    return place / DATABASE_NAME


def status() -> NodeReport | None:
    """Return the daemon's status report; None if the daemon does not answer."""
    with suppress(UnreachableError, CommandError):
        return status_of(RUN_DIR)
    return None


def ring() -> set[int]:
    """Return the ids of the nodes that this host's corosync can reach, including its own."""
    return {member["node_id"] for member in status_of(RUN_DIR)["members"] if member["in_ring"]}


def present_members() -> list[MemberReport]:
    """Ask the local pmxcfs daemon which nodes are in corosync's current membership.

    Return an empty list if the daemon does not answer.
    """
    found = status()
    return [] if found is None else [each for each in found["members"] if each["in_ring"]]


def is_mounted() -> bool:
    """Whether /etc/pve is mounted. The dead mount of a killed daemon does not count."""
    return mount_on(MOUNTPOINT) is not None and not Mount(MOUNTPOINT).call(is_dead, MOUNTPOINT)


def guest_files(node: str = "*") -> list[Path]:
    """Return the paths of the guest configuration files of one node, by default of all nodes."""
    patterns = (f"nodes/{node}/{kind}/*.conf" for kind in ("qemu-server", "lxc"))
    return [path for each in patterns for path in MOUNTPOINT.glob(each) if path.stem.isdecimal()]


def start_if_stopped() -> None:
    """Start pmxcfs if /etc/pve is not mounted. Raise CommandError if that does not mount it."""
    # An interrupted cluster subcommand may have stopped or killed the daemon.
    if not is_mounted():
        systemctl("start", PMXCFS)
    if not is_mounted():
        raise CommandError(
            "pmxcfs is not running on this host: to find out why, run pmxcfs-ctl explain"
        )


def wait_until(
    is_true: Callable[[], bool], what: str, advice: str, *, within_s: float = DEFAULT_TIMEOUT_S
) -> None:
    """Poll until ``is_true()`` returns true; raise CommandError after ``within_s`` seconds.

    ``what`` names the awaited event, for a "waiting for ..." note that is printed after 3 s.
    ``advice`` is appended to the timeout error.
    """
    began_s = time.monotonic()
    is_announced = False
    while not is_true():
        waited_s = time.monotonic() - began_s
        if waited_s > within_s:
            raise CommandError(
                f"{host_name()} timed out after {within_s:.0f} s waiting for {what}: {advice}"
            )
        if waited_s > 3 and not is_announced:
            is_announced = True
            notes.print(f"waiting for {what} ...")
        time.sleep(POLL_S)


def is_writable() -> bool:
    """Whether the local pmxcfs daemon reports that it accepts writes to /etc/pve."""
    found = status()
    return found is not None and found["writable"]


def wait_until_writable(advice: str = "", *, within_s: float = DEFAULT_TIMEOUT_S) -> None:
    """Wait until this node is a writable cluster member; fail early if corosync has exited.

    ``advice`` is a hint for the operator, which is appended to the error message if the wait fails.
    """

    def is_member() -> bool:
        found = status()
        if found is not None and found["writable"] and found["mode"] == "cluster":
            return True
        if run_tool("systemctl", "is-active", COROSYNC) in ("failed\n", "inactive\n"):
            raise CommandError(
                f"{host_name()} cannot become writable, because corosync has exited: to find out "
                f"why, run journalctl -u corosync -n 20{advice}"
            )
        time.sleep(POLL_S)
        return False

    wait_until(
        is_member,
        "/etc/pve to become writable",
        f"to find out why, run pmxcfs-ctl explain{advice}",
        within_s=within_s,
    )
