"""Pairs the public keys of SDN's WireGuard nodes with their private keys, in another file.

Source: the WireGuard fabric of the crate proxmox-ve-config.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from pmxcfs.core.pve.files import SDN_FABRICS, WIREGUARD_KEYS
from pmxcfs.core.pve.sections import by_name


class Interface(NamedTuple):
    """An interface of the node with this entry in fabrics.cfg."""

    entry: bytes
    name: bytes
    public_key: bytes


def private_keys(files: Mapping[bytes, bytes]) -> dict[Interface, bytes]:
    """Return the private key with which each interface would be set up; nothing if it has none."""
    stored = {
        (node, each.get(b"name")): each.get(b"key", b"")
        for node, section in by_name(files.get(WIREGUARD_KEYS, b"")).items()
        for each in section.properties("private_keys")
    }
    keys = {}
    for entry, section in by_name(files.get(SDN_FABRICS, b"")).items():
        node = entry.partition(b"_")[2]
        for each in section.properties("interfaces") if section.type == b"wireguard_node" else ():
            interface = Interface(entry, each.get(b"name", b""), each.get(b"public_key", b""))
            keys[interface] = stored.get((node, interface.name), b"")
    return keys


def may_be_pair(public: bytes, private: bytes, pairs: Iterable[tuple[bytes, bytes]]) -> bool:
    """Whether two keys may fit: they are one of the known pairs, or neither is part of one."""
    related = {pair for pair in pairs if pair[0] == public or pair[1] == private}
    return bool(private) and (not related or (public, private) in related)
