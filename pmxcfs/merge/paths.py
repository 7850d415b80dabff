"""Defines which paths are merged only as key and certificate pairs."""

import re
from typing import Final

TICKET_KEY: Final = (b"priv/authkey.key", b"authkey.pub")
"""The key pair that signs login tickets. Proxmox VE rotates it daily."""

_KEY: Final = re.compile(rb"(.*?)\.(key|pem|crt|pub|csr)(\.old)?", re.DOTALL)


def pair_of(path: bytes) -> bytes | None:
    """Return the stem that identifies a key pair; None if ``path`` is no key or certificate.

    For example, both ``priv/authkey.key`` and ``authkey.pub`` give ``authkey``.
    """
    found = _KEY.fullmatch(path.removeprefix(b"priv/"))
    return found[1] if found is not None else None
