"""Combines two sides' changes to the settings of one section or user, if they are independent.

Most settings are independent, so each side may change different ones. There are two exceptions.
Some settings must be consistent with each other. Others identify the section, such as a storage's
path: after one side changes it, the other side's edit may be meant for a different storage. Only
the settings that the table in ``pmxcfs.core.pve`` lists as ``independent`` are combined.
"""

import re
from collections.abc import Mapping
from typing import Final, TypeVar

from pmxcfs.core.pve.entries import is_comment
from pmxcfs.core.pve.files import Syntax, kind_of
from pmxcfs.core.pve.sections import sections_of
from pmxcfs.core.pve.users import FIELD_KEYS, record_of
from pmxcfs.core.three_way.by_entry import comments_in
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


def combined_entry(
    path: bytes, name: bytes, base: bytes, kept: bytes, current: bytes
) -> bytes | None:
    """Return an entry with the changes of both sides, in the cluster's layout; None if they clash.

    ``base`` is its text in the merge base, ``kept`` in the kept tree, ``current`` in the cluster.
    """
    if is_comment(name):
        return None
    syntax = kind_of(path).syntax
    if syntax is Syntax.SECTIONS:
        return _combined_section(path, base, kept, current)
    if syntax is Syntax.USERS:
        return _combined_user(path, name, base, kept, current)
    return None


def _combined_section(path: bytes, base: bytes, kept: bytes, current: bytes) -> bytes | None:
    old, ours, theirs = (sections_of(text)[0] for text in (base, kept, current))
    has_new_comment = comments_in(kept) - comments_in(base) - comments_in(current)
    if has_new_comment or not old.type == ours.type == theirs.type:
        return None
    values = ({key: x.comparable_values(key) for key in x.keys} for x in (old, ours, theirs))
    taken = _settings_to_take(path, *values)
    return None if taken is None else theirs.with_settings_of(ours, taken).text


def _combined_user(
    path: bytes, name: bytes, base: bytes, kept: bytes, current: bytes
) -> bytes | None:
    keys = FIELD_KEYS[b"user"]
    records = [record_of(name, text) for text in (base, kept, current)]
    if any(each.kind != b"user" or len(each.fields) > len(keys) for each in records):
        return None
    padded = (each.fields + (b"",) * len(keys) for each in records)
    old, ours, theirs = (dict(zip(keys, each, strict=False)) for each in padded)
    taken = _settings_to_take(path, old, ours, theirs)
    if taken is None:
        return None
    fields = theirs | {key: ours[key] for key in taken}
    return b":".join([b"user", *fields.values(), b""])


def _settings_to_take(
    path: bytes, base: Mapping[str, Value], kept: Mapping[str, Value], current: Mapping[str, Value]
) -> list[str] | None:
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


def _groups_of(path: bytes) -> dict[str, str]:
    """Map each independent setting of a file to its group, which only one side may change."""
    groups = kind_of(path).independent.split()
    return {key: group for group in groups for key in group.split("+")}
