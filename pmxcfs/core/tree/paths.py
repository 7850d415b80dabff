"""Classifies paths: secrets, temporary files, and HA state.

History, undo and merge all use these rules. The rules that every replica must share, for locks and
private directories, are in ``entry``.
"""

import re
from typing import Final

from pmxcfs.core.tree.entry import is_lock_path, is_private

COROSYNC_CONF: Final = b"corosync.conf"
"""The path of the cluster's configuration in the tree."""

DEBUG_FILE: Final = b".debug"
"""The generated file that switches debug logging. An ``fsync`` on it blocks no other program."""

CLUSTER_ID: Final = b"cluster-id"
"""The file with the cluster's random identifier. Only a daemon writes it."""

MERGED_TREES: Final = b"priv/merged-trees"
"""The file that lists merged kept trees by checksum, since several nodes may keep the same tree."""

_NEVER_MERGED: Final = re.compile(
    rb"corosync\.conf(\..*)?|priv/lock(/.*)?|priv/merged-trees|cluster-id", re.DOTALL
)
_TEMPORARY_FILE: Final = re.compile(
    rb".*(\.(tmp|undo|merge)\.[0-9]+|\.sw[a-px]|~|\.dpkg-(new|tmp))|sed(?![a-z]{6})[A-Za-z0-9]{6}",
    re.DOTALL,
)
_STATE: Final = re.compile(
    rb"(ha/(manager_status|crm_commands)|nodes/[^/]+/lrm_status)(\.tmp\.[0-9]+)?"
)

STATE_NAMES: Final = (b"lrm_status", b"manager_status", b"crm_commands")
"""The file name prefixes of all files that ``is_ha_state`` matches."""


def is_within(path: bytes, scope: bytes) -> bool:
    """Whether a path equals ``scope`` or lies below it. The root's path is empty."""
    return not scope or path == scope or path.startswith(scope + b"/")


def is_secret(path: bytes, content: bytes = b"") -> bool:
    """Whether a file must never be printed: only root can read it, or it is a private key."""
    name = path.rpartition(b"/")[2]
    is_key = (b".key" in name and b".pub" not in name) or b"PRIVATE KEY-----" in content
    return is_key or is_private(path)


def is_temporary_file(path: bytes) -> bool:
    """Whether this is a temporary file, judging by the names that editors and tools use."""
    return _TEMPORARY_FILE.fullmatch(path.rpartition(b"/")[2]) is not None


def is_swap_file(path: bytes) -> bool:
    """Whether this is the swap file that an editor keeps while it has a file open."""
    return path[-4:-1] == b".sw" and path.rpartition(b"/")[2].startswith(b".")


def is_ha_state(path: bytes) -> bool:
    """Whether this file holds HA state or commands, or is a temporary file for such a file."""
    return _STATE.fullmatch(path) is not None


def is_lock_or_ha_state(path: bytes) -> bool:
    """Whether changes to this path are no *saves*: HA depends on them, so they await no disk."""
    return is_lock_path(path) or is_ha_state(path)


def is_recorded(path: bytes) -> bool:
    """Whether changes to this path are recorded in the history."""
    return not is_lock_or_ha_state(path)


def is_merged(path: bytes) -> bool:
    """Whether a merge may change this path.

    It never changes corosync.conf, locks, temporary files, HA's state and command files, the
    cluster id, or the list of merged trees.
    """
    return not (_NEVER_MERGED.fullmatch(path) or is_ha_state(path) or is_temporary_file(path))
