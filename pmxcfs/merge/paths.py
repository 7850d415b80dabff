"""Defines which paths are never merged, and which are merged only as key and certificate pairs."""

import re
from typing import Final

from pmxcfs.tree.paths import is_ha_state, is_temporary_file

MERGED_TREES: Final = b"priv/merged-trees"
"""The file that lists merged kept trees by checksum, since several nodes may keep the same tree."""

TICKET_KEY: Final = (b"priv/authkey.key", b"authkey.pub")
"""The key pair that signs login tickets. Proxmox VE rotates it daily."""

_NEVER: Final = re.compile(rb"corosync\.conf(\..*)?|priv/lock(/.*)?|priv/merged-trees", re.DOTALL)
_KEY: Final = re.compile(rb"(.*?)\.(key|pem|crt|pub|csr)(\.old)?", re.DOTALL)


def is_merged(path: bytes) -> bool:
    """Whether a merge may change this path.

    It never changes corosync.conf, locks, temporary files, HA's state and command files, or the
    list of merged trees.
    """
    return not (_NEVER.fullmatch(path) or is_ha_state(path) or is_temporary_file(path))


def pair_of(path: bytes) -> bytes | None:
    """Return the stem that identifies a key pair; None if ``path`` is no key or certificate.

    For example, both ``priv/authkey.key`` and ``authkey.pub`` give ``authkey``.
    """
    found = _KEY.fullmatch(path.removeprefix(b"priv/"))
    return found[1] if found is not None else None
