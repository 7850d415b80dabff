"""Chooses the host's address on which forwarded ports listen."""

import json
import os
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

from pmxcfs_lab.host.container import IN_IMAGE
from pmxcfs_lab.node.init import PATH

LOOPBACK = "127.0.0.1"
ALL_ADDRESSES = "0.0.0.0"

UNIX_SOCKETS = Path("/proc/net/unix")
"""The sockets of all processes in this network namespace, also of those outside a container."""


@cache
def listen_address() -> str:
    """Return the address to bind: the loopback, except in a container with its own network.

    There, published ports arrive on another interface, and the engine decides who reaches them.
    """
    if chosen := os.environ.get("PMXCFS_LAB_LISTEN"):
        return chosen
    return ALL_ADDRESSES if IN_IMAGE and _has_own_network() else LOOPBACK


def _has_own_network() -> bool:
    """Whether this network namespace looks like one that an engine has made for a container."""
    # A host that is itself a container has the same interfaces. But the image has no systemd.
    if b" /run/systemd/" in UNIX_SOCKETS.read_bytes():
        return False
    command = ["ip", "-json", "-details", "address", "show"]
    listed = subprocess.run(command, capture_output=True, check=True, env={"PATH": PATH}).stdout
    reachable = [each for each in json.loads(listed) if _is_reachable(each)]
    return bool(reachable) and all(map(_leads_to_engine, reachable))


def _is_reachable(interface: dict[str, Any]) -> bool:
    has_ipv4 = any(address["family"] == "inet" for address in interface["addr_info"])
    return has_ipv4 and "LOOPBACK" not in interface["flags"]


def _leads_to_engine(interface: dict[str, Any]) -> bool:
    link = interface.get("linkinfo", {})
    if link.get("info_kind") == "veth":
        return "link_netnsid" in interface  # its peer is in another namespace
    # Rootless engines connect a container with slirp4netns or pasta.
    return bool(link.get("info_data", {}).get("type") == "tap")
