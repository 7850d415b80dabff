"""Says which paths are never merged, and which belong together."""

import re
from typing import Final

from pmxcfs.tree.paths import is_draft, is_program_state

MERGED_TREES: Final = b"priv/merged-trees"
"""A file of the cluster with the checksums of merged trees: several nodes may keep the same."""

_NEVER: Final = re.compile(rb"corosync\.conf(\..*)?|priv/lock(/.*)?|priv/merged-trees", re.DOTALL)
_KEY: Final = re.compile(rb"(.*?)\.(key|pem|crt|pub|csr)(\.old)?", re.DOTALL)


def is_merged(path: bytes) -> bool:
    """Whether a path takes part in merges: no states of programs, locks, or unfinished files."""
    return not (_NEVER.fullmatch(path) or is_program_state(path) or is_draft(path))


def pair_of(path: bytes) -> bytes | None:
    """Return what a key and its certificate have in common; None for other files."""
    found = _KEY.fullmatch(path.removeprefix(b"priv/"))
    return found[1] if found is not None else None
