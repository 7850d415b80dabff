"""Finds this host in a list of nodes, as corosync does: by its name, else by its addresses."""

import os
import socket
from collections.abc import Sequence
from pathlib import Path

from pmxcfs.conf.rules import addresses_of, ip_of, is_encrypted
from pmxcfs.conf.text import Configuration, ConfProblem, Node, read, visible

KEY_BYTES_MIN = 128
KEPT_INFIX = ".replaced-"
"""In the names of replaced files: ``corosync.conf.replaced-TIME``."""


def is_listed(text: bytes, *, may_resolve: bool = True) -> bool:
    """Whether a corosync.conf has this host.

    Args:
        text: a configuration without problems.
        may_resolve: whether a name server may be asked, which can take seconds. If not, a list with
            names for addresses counts as one with this host.
    """
    configuration = read(text)
    if not isinstance(configuration, Configuration):
        return False
    nodes = configuration.nodes
    if own_node(nodes, may_resolve=may_resolve) is not None:
        return True
    addresses = [each.value for node in nodes for each in addresses_of(node).values()]
    return not may_resolve and any(ip_of(address) is None for address in addresses)


def lack_of_host(text: bytes, directory: Path) -> ConfProblem | None:
    """Return what this host lacks for corosync to start with a text.

    Nothing is reported if corosync is not installed.

    Args:
        text: a configuration without problems.
        directory: of corosync's files.
    """
    configuration = read(text)
    if not isinstance(configuration, Configuration) or not directory.is_dir():
        return None
    for path, setting in configuration.settings.items():
        log = Path(setting.value)
        is_log = path.startswith("logging.") and setting.key == "logfile" and log.is_absolute()
        if is_log and (log.is_dir() or not log.parent.is_dir()):
            sentence = f"corosync cannot write its log to {visible(setting.value)}"
            remedy = "write `logfile: /var/log/corosync/corosync.log`, or create its directory"
            return ConfProblem(setting.line, sentence, remedy)
    if not is_encrypted(configuration) or "totem.key" in configuration.settings:
        return None
    key = Path(configuration.value("totem.keyfile") or directory / "authkey")
    if key.is_file() and key.stat().st_size >= KEY_BYTES_MIN:
        return None
    remedy = "run corosync-keygen, and copy the key to all hosts first"
    return ConfProblem(None, f"this host has no key in {visible(str(key))}", remedy)


def is_debians_sample(text: bytes) -> bool:
    """Whether this is the file with which Debian starts corosync after its installation."""
    configuration = read(text)
    if not isinstance(configuration, Configuration) or len(configuration.nodes) != 1:
        return False
    addresses = [each.value for each in addresses_of(configuration.nodes[0]).values()]
    return addresses == ["127.0.0.1"] and configuration.value("totem.cluster_name") == "debian"


def another_node(path: Path) -> str | None:
    """Return the name of another node of the cluster, from corosync's file; None if alone."""
    try:
        configuration = read(path.read_bytes())
    except OSError:
        return None
    if not isinstance(configuration, Configuration):
        return None
    own = own_node(configuration.nodes, may_resolve=False)
    names = (
        node.get("name") or node.get("ring0_addr") for node in configuration.nodes if node != own
    )
    return next((name.value for name in names if name is not None), None)


def own_node(nodes: Sequence[Node], *, may_resolve: bool = True) -> Node | None:
    """Return the settings of this host; None if it is not in the list."""
    host = os.uname().nodename
    for known_as in (host, host.partition(".")[0]):
        for node in nodes:
            names = [node[key].value for key in ("name", "ring0_addr") if key in node]
            if known_as in names or known_as in [name.partition(".")[0] for name in names]:
                return node
    for node in nodes:
        addresses = [each.value for each in addresses_of(node).values()]
        if any(has_address(address, may_resolve=may_resolve) for address in addresses):
            return node
    return None


def has_address(address: str, *, may_resolve: bool = True) -> bool:
    """Whether an interface of this host has an address, which may be a name to resolve."""
    if ip_of(address) is None and not may_resolve:
        return False
    try:
        found = socket.getaddrinfo(address, 0, type=socket.SOCK_DGRAM)
    except OSError:
        return False
    return any(_can_bind(family, place) for family, _, _, _, place in found)


def _can_bind(family: int, place: object) -> bool:
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind(place)  # type: ignore[arg-type]
        except OSError:
            return False
    return True
