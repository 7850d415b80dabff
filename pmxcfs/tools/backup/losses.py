"""Finds the guests that were lost by accident since an earlier backup."""

import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from pmxcfs.core.corosync_conf.parser import settings_of
from pmxcfs.core.errors import StorageError
from pmxcfs.core.options import host_name
from pmxcfs.core.pve.guest_config import volume_name
from pmxcfs.core.pve.guests import guest_of
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.tools.backup import host_files
from pmxcfs.tools.check.present import Abandoned
from pmxcfs.tools.offline.catalog import (
    Archive,
)
from pmxcfs.tools.offline.contents import Contents, lost_guests

TASK_LOGS: Final = (
    "var/log/pve/tasks/active",
    "var/log/pve/tasks/index",
    "var/log/pve/tasks/index.1",
)

_DESTROY_TASK: Final = re.compile(rb"(?m)^UPID:(?:[^:]+:){3}([0-9A-F]{8}):(?:qm|vz)destroy:(\d+):")
"""Captures a task's start time and guest. Source: PVE::UPID."""


@dataclass(frozen=True, slots=True)
class Loss:
    """Guests that have vanished by accident, and the last good backup, which still has them."""

    archive: Archive
    vmids: list[int]


def losses_since(
    archives: Sequence[Archive], present: Contents, abandoned: Abandoned
) -> list[Loss]:
    """Return the guests that ``present`` lacks by accident, the oldest loss first.

    Each backup passes the known losses on to the next in its directory. A loss ends when its guests
    are back, or when the operator renames or removes the archive that has them.
    """
    own = [each for each in archives if each.is_own]
    holders = _holders_of_lost_guests(own, present, abandoned)
    losses = []
    for archive in own:
        vmids = {vmid for vmid, name in holders.items() if name == archive.name}
        vmids -= present.guests.keys() - present.empty_guests
        if vmids and archive.is_managed:
            losses.append(Loss(archive, sorted(vmids)))
    return losses


def _holders_of_lost_guests(
    archives: Sequence[Archive], present: Contents, abandoned: Abandoned
) -> dict[int, str]:
    """Map each lost guest to the name of the last archive that has it."""
    for archive in reversed(archives):
        if not archive.number and not archive.guests:
            continue  # an earlier release may have made it after a loss, and did not record that
        try:
            before = archive.read()
        except StorageError:
            continue
        known = {vmid: name for name, vmids in archive.lost.items() for vmid in vmids}
        members = cluster_members(present)
        destroyed = _destroyed_since(archive)
        new = lost_guests(before, present, members, destroyed)
        # Proxmox VE removes a guest together with the disks that are attached to it.
        for vmid in abandoned.keys() & before.guests.keys() - destroyed:
            path = before.guests[vmid]
            attached = {*map(volume_name, guest_of(before.files[path]).attached)}
            if path.split(b"/")[1] in members and not attached.isdisjoint(abandoned[vmid]):
                new.append(vmid)
        return known | dict.fromkeys(new, archive.name)
    return {}


def cluster_members(present: Contents) -> set[bytes]:
    """Return this host and the nodes in corosync.conf, whose local copy outlives an ``rm -r``."""
    text = present.files.get(COROSYNC_CONF, b"")
    if not text:
        with suppress(OSError):
            text = (host_files.ROOT / "etc/corosync/corosync.conf").read_bytes()
    names = [host_name(), *(host.name for host in settings_of(text).hosts)]
    return {os.fsencode(name) for name in names if name}


def _destroyed_since(archive: Archive) -> set[int]:
    """Return the guests that tasks on this host have destroyed. VMIDs are reused."""
    tasks = []
    for log in TASK_LOGS:
        with suppress(OSError):
            tasks += _DESTROY_TASK.findall((host_files.ROOT / log).read_bytes())
    return {int(vmid) for start_s, vmid in tasks if int(start_s, 16) >= archive.time_s}
