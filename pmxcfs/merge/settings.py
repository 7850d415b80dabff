"""Decides whether two sides' changes to the settings of one section or user can be combined.

Most settings are independent, so each side may change different ones. There are two exceptions.
Some settings must be consistent with each other. Others identify the section, such as a storage's
path: after one side changes it, the other side's edit may be meant for a different storage. Only
the settings listed in this module are combined.
"""

import re
from collections.abc import Mapping
from typing import Final, TypeVar

from pmxcfs.merge.text import changed_lines

Value = TypeVar("Value")


def _groups(*, single: bytes, coupled: tuple[bytes, ...] = ()) -> dict[bytes, bytes]:
    """Map each setting to its group of related settings.

    It is a conflict if the two sides of a merge make different changes within one group.

    Args:
        single: space-separated settings that each form their own group, as in ``b"mtu nodes"``.
        coupled: one space-separated string per larger group, as in ``(b"dns dnszone",)``.
    """
    return {key: group for group in (*single.split(), *coupled) for key in group.split()}


INDEPENDENT: Final = {
    b"storage.cfg": _groups(
        single=b"content nodes disable shared bwlimit format preallocation prune-backups "
        b"max-protected-backups sparse krbd fuse nocow nowritecache tagged_only is_mountpoint",
        coupled=(
            b"mkdir create-base-path create-subdirs",
            b"options smbversion",
            b"fingerprint skip-cert-verification",
            b"saferemove saferemove_throughput saferemove-stepsize",
        ),
    ),
    b"jobs.cfg": _groups(
        single=b"comment enabled schedule repeat-missed mode bwlimit ionice fleecing performance "
        b"notes-template",
        coupled=(
            b"vmid all exclude pool node",
            # Retention settings meant for another storage would delete the wrong backups.
            b"storage dumpdir prune-backups maxfiles remove protected",
            b"compress pigz zstd",
            b"mailto mailnotification notification-mode",
        ),
    ),
    b"replication.cfg": _groups(single=b"comment disable rate schedule"),
    b"ha/resources.cfg": _groups(single=b"comment state group failback max_restart max_relocate"),
    b"ha/groups.cfg": _groups(single=b"comment nofailback", coupled=(b"nodes restricted",)),
    b"sdn/zones.cfg": _groups(
        single=b"mtu nodes advertise-subnets disable-arp-nd-suppression",
        coupled=(b"dns reversedns dnszone",),
    ),
    b"user.cfg": _groups(single=b"enable expire firstname lastname email comment keys"),
}
"""For each file, the settings that can be merged one by one, each mapped to its coupled group."""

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
    groups = INDEPENDENT.get(path, {})
    if any(key not in groups for key in differing):
        return None
    is_disjoint = {groups[key] for key in ours}.isdisjoint(groups[key] for key in theirs)
    return ours if is_disjoint else None
