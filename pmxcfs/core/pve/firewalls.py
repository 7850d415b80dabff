"""Finds the aliases, IP sets and security groups that a firewall defines, and those that it uses.

All names are in lower case, and that of an IP set begins with ``+``. Source: PVE::Firewall.
"""

import re
from collections.abc import Iterator
from typing import Final

_SECTION: Final = re.compile(rb"(?m)^\[(\w+)\s*([\w-]*)\].*((?:\n(?!\[).*)*)")


def defined_in(text: bytes) -> Iterator[bytes]:
    """Yield the names that a firewall defines."""
    for kind, name, body in _SECTION.findall(text.lower()):
        if kind == b"aliases":
            yield from re.findall(rb"(?m)^[ \t]*([\w-]+)", body)
        elif name:
            yield b"+" + name if kind == b"ipset" else name


def used_in(text: bytes) -> Iterator[bytes]:
    """Yield the names and addresses in its rules and IP sets, without the cluster's scope."""
    for kind, _, body in _SECTION.findall(re.sub(rb"#.*", b"", text.lower())):
        if kind == b"ipset":
            lists = re.findall(rb"[^\s!]+", body)
        else:
            lists = re.findall(rb"(?:\bgroup|-source|-dest)\s+(\S+)", body)
        yield from b",".join(lists).replace(b"dc/", b"").split(b",")
