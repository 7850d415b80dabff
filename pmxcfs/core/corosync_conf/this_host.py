"""Checks a corosync.conf against the local host.

The module finds the local host in the node list as corosync does, and reports the key files, users
and directories that the configuration needs but the host lacks.
"""

import array
import fcntl
import grp
import ipaddress
import os
import pwd
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from pmxcfs.core.corosync_conf.parser import (
    Configuration,
    ConfProblem,
    Host,
    as_number,
    excerpt,
    ip_of,
    settings_of,
    without_inherited,
)
from pmxcfs.core.corosync_conf.rules import KEY_BYTES_MIN

KEPT_INFIX = ".replaced-"
"""Part of the name of each backup in /etc/corosync: ``corosync.conf.replaced-TIME``."""

CREATED_BY_SYSTEMD = (Path("/var/log/corosync"), Path("/var/lib/corosync"))
"""The directories that systemd creates at each start of newer corosync versions."""

_SIOCGIFCONF = 0x8912
_IFREQ_BYTES = 16 + struct.calcsize("LLHBBB0L")
_IPV4_ADDRESSES_MAX = 4096

Address = ipaddress.IPv4Address | ipaddress.IPv6Address


def read_conf(path: Path) -> bytes:
    """Return the content of a corosync.conf; empty if there is none, or it cannot be read."""
    try:
        return path.read_bytes()
    except OSError:
        return b""


def text_in_use(host_file: Path) -> bytes:
    """Return the content of ``host_file``, normally /etc/corosync/corosync.conf.

    The result is empty if the file is missing or unreadable, or is only Debian's sample.
    """
    text = read_conf(host_file)
    return b"" if settings_of(text).is_sample else text


def is_listed(text: bytes, *, may_resolve: bool = True) -> bool:
    """Whether the node list of a corosync.conf includes this host.

    ``may_resolve=False`` avoids DNS lookups, which can take seconds. In that case, any address that
    would need a lookup is assumed to belong to this host.
    """
    hosts = settings_of(text).hosts
    if own_host(hosts, may_resolve=may_resolve) is not None:
        return True
    return not may_resolve and any(ip_of(each) is None for host in hosts for each in host.addresses)


def own_host(hosts: Sequence[Host], *, may_resolve: bool = True) -> Host | None:
    """Find the local host in a node list, by name or else by address; None if it is not listed.

    With ``may_resolve=False``, no DNS lookups are made for addresses that are host names.
    """
    name = os.uname().nodename
    for host in hosts:
        if name in (host.name, host.address):
            return host
    for host in hosts:
        short_names = (each.partition(".")[0] for each in (host.name, host.address))
        if name.partition(".")[0] in short_names:
            return host
    for host in hosts:
        if any((may_resolve or ip_of(each)) and has_address(each) for each in host.addresses):
            return host
    return None


def another_node(host_file: Path) -> str | None:
    """Return the name of the first node in a corosync.conf that is not this host, or None.

    Debian's sample file counts as listing no nodes.
    """
    hosts = settings_of(text_in_use(host_file)).hosts
    own = own_host(hosts, may_resolve=False)
    return next((host.name for host in hosts if host != own), None)


def missing_on_host(
    text: bytes, directory: Path, in_use: bytes = b"", *, has_key: bool = False
) -> list[ConfProblem]:
    """Report each key file, user or directory that ``text`` needs but this host lacks.

    Args:
        text: the content of a new corosync.conf.
        directory: corosync's configuration directory, normally /etc/corosync. If it does not exist,
            corosync is not installed, and nothing is reported.
        in_use: the content of the host's current corosync.conf. Problems that already exist in that
            file are not reported.
        has_key: whether the file authkey in ``directory`` is about to be written.
    """
    if not directory.is_dir():
        return []
    found, known = (_find_missing(settings_of(each), directory, has_key) for each in (text, in_use))
    return without_inherited(found, text, known, in_use)


def _find_missing(
    configuration: Configuration, directory: Path, has_key: bool
) -> Iterator[ConfProblem]:
    for path, setting in configuration.settings.items():
        place = path_of(setting.value)
        shown = excerpt(setting.value)
        if path.startswith("logging.") and setting.key == "logfile" and place.is_absolute():
            if _is_directory(place) or not _is_directory(place.parent):
                remedy = (
                    "create the log file's directory, or write "
                    "`logfile: /var/log/corosync/corosync.log`"
                )
                yield ConfProblem(setting.line, f"corosync cannot write its log to {shown}", remedy)
        elif path == "system.state_dir" and place.is_absolute() and not _is_directory(place):
            sentence = f"this host has no directory {shown}"
            yield ConfProblem(setting.line, sentence, "create the directory on all hosts first")
    for section in configuration.root.sections:
        if section.path == "uidgid":
            for setting in section.settings:
                kind = "user" if setting.key == "uid" else "group"
                if as_number(setting.value) is None and not _has_account(kind, setting.value):
                    sentence = f"this host has no {kind} {excerpt(setting.value)}"
                    yield ConfProblem(
                        setting.line, sentence, f"create the {kind} on all hosts first"
                    )
    keyfile = configuration.value("totem.keyfile")
    if configuration.is_encrypted and (keyfile or "totem.key" not in configuration.settings):
        key = path_of(configuration.value("system.state_dir") or str(CREATED_BY_SYSTEMD[1]))
        key = key / path_of(keyfile) if keyfile else directory / "authkey"
        if _size_of(key) < KEY_BYTES_MIN and not (has_key and key == directory / "authkey"):
            remedy = "copy the cluster's key to that path. All nodes need the same key"
            yield ConfProblem(None, f"this host has no key in {excerpt(str(key))}", remedy)


def path_of(value: str) -> Path:
    """Convert a corosync.conf value into a path, preserving its bytes regardless of the locale."""
    return Path(os.fsdecode(value.encode(errors="surrogateescape")))


def _is_directory(path: Path) -> bool:
    return path in CREATED_BY_SYSTEMD or os.path.isdir(path)  # noqa: PTH112  # never raises


def _size_of(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _has_account(kind: str, name: str) -> bool:
    try:
        if kind == "user":
            pwd.getpwnam(name)
        else:
            grp.getgrnam(name)
    except (KeyError, ValueError):
        return False
    return True


def resolve(address: str) -> list[Address]:
    """Return the IP addresses of a literal address or of a name; this may query DNS."""
    if (literal := ip_of(address.partition("%")[0])) is not None:
        return [literal]
    try:
        found = socket.getaddrinfo(address, 0, type=socket.SOCK_DGRAM)
    except (OSError, ValueError):
        return []
    return [ipaddress.ip_address(str(place[0]).partition("%")[0]) for *_, place in found]


def has_address(address: str) -> bool:
    """Whether ``address``, an IP address or host name, belongs to an interface of this host."""
    own = interface_addresses()
    return any(each in own or each.is_loopback for each in resolve(address))


def interface_addresses() -> list[Address]:
    """Return the IPv4 and IPv6 addresses of this host's network interfaces."""
    # getifaddrs(3) needs netlink, which the daemon's systemd unit forbids. Binding a socket is no
    # test either: with ip_nonlocal_bind, which keepalived needs, it succeeds for any address.
    buffer = array.array("B", bytes(_IFREQ_BYTES * _IPV4_ADDRESSES_MAX))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        answer = fcntl.ioctl(
            probe, _SIOCGIFCONF, struct.pack("iP", len(buffer), buffer.buffer_info()[0])
        )
    starts = range(0, struct.unpack("iP", answer)[0], _IFREQ_BYTES)
    found: list[Address] = [
        ipaddress.IPv4Address(buffer[at + 20 : at + 24].tobytes()) for at in starts
    ]
    with suppress(OSError):  # the file is missing if IPv6 is disabled
        rows = Path("/proc/net/if_inet6").read_bytes().splitlines()
        found += [ipaddress.IPv6Address(int(row[:32], 16)) for row in rows]
    return found
