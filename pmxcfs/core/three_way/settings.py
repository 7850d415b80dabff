"""Decides whether two sides' changes to the settings of one section or user can be combined.

Most settings are independent, so each side may change different ones. There are two exceptions.
Some settings must be consistent with each other. Others identify the section, such as a storage's
path: after one side changes it, the other side's edit may be meant for a different storage. Only
the settings that the table in ``pmxcfs.core.pve`` lists as ``independent`` are combined.
"""

import re
from collections.abc import Mapping
from typing import Final, TypeVar

from pmxcfs.core.pve.files import kind_of
from pmxcfs.core.three_way.text import changed_lines

Value = TypeVar("Value")

_FILTERING_OPTION: Final = re.compile(rb"[-+]\[OPTIONS\] (?!#|\w*log_)", re.IGNORECASE)


def firewall_options_conflict(base: bytes, kept: bytes, current: bytes) -> bool:
    """Whether both sides changed a firewall, and now differ in an option other than logging.

    Options such as ``enable`` and ``policy_in`` decide what all other lines mean. For example, one
    side may have removed the rule for ssh while the firewall was off, and the other turned it on.
    """
    both_changed = all(changed_lines(base, side) for side in (kept, current))
    return both_changed and any(map(_FILTERING_OPTION.match, changed_lines(kept, current)))


def settings_to_take(
    path: bytes,
    base: Mapping[bytes, Value],
    kept: Mapping[bytes, Value],
    current: Mapping[bytes, Value],
) -> list[bytes] | None:
    """Do a three-way merge of one section's settings; return the keys to copy from ``kept``.

    ``kept`` has the losing side's settings, and ``current`` the cluster's. A returned key that
    ``kept`` lacks is to be removed. Return None if the two sides conflict.
    """
    differing = [key for key in {**kept, **current} if kept.get(key) != current.get(key)]
    ours = [key for key in differing if kept.get(key) != base.get(key)]
    theirs = [key for key in differing if current.get(key) != base.get(key)]
    if not ours or not theirs:
        return ours
    groups = _groups_of(path)
    if any(key not in groups for key in differing):
        return None
    is_disjoint = {groups[key] for key in ours}.isdisjoint(groups[key] for key in theirs)
    return ours if is_disjoint else None


def _groups_of(path: bytes) -> dict[bytes, bytes]:
    """Map each independent setting of a file to its group, which only one side may change."""
    groups = kind_of(path).independent.encode().split()
    return {key: group for group in groups for key in group.split(b"+")}
