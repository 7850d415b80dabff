"""Infers from the history what has happened to a guest's volumes and snapshots.

Proxmox VE changes the storage together with the configuration, but an editor does not. So the
author of each change shows whether a name that appears or disappears is a real volume.
"""

from collections.abc import Iterable
from typing import NamedTuple

from pmxcfs.pve.guest_config import Asset, assets_of
from pmxcfs.pve.guests import storage_of
from pmxcfs.tools.plans.undo.timeline import ABSENT, EMPTY, Timeline, Transition


class AssetHistory(NamedTuple):
    """What the changes of one guest's configuration have done to its storage.

    Attributes:
        deleted: the assets that Proxmox VE, or an unknown program, has removed.
        typed: the assets that first appeared in an edit, and that Proxmox VE has thus not created.
        has_changed: whether Proxmox VE, or an unknown program, has changed a disk or a snapshot.
        last_by_proxmox: the last content that they wrote, which still describes the storage after
            an edit or an ``rm``. It is empty if they wrote none, or destroyed the guest.
    """

    deleted: set[Asset]
    typed: set[Asset]
    has_changed: bool
    last_by_proxmox: bytes


def trace_assets(old: bytes, changes: Iterable[Transition], timeline: Timeline) -> AssetHistory:
    """Follow a guest's configuration from the content ``old`` through its changes."""
    deleted: set[Asset] = set()
    typed: set[Asset] = set()
    seen = set(assets_of(old))
    has_changed = False
    last_by_proxmox = b""
    previous = old
    may_be_proxmox = False
    for change in changes:
        author = change.revision.author
        if change.after is ABSENT and change.revision.action != "delete":
            continue  # the file is renamed, as in a migration
        if change.after is ABSENT or change.after == EMPTY:
            if change.after is ABSENT and author.is_proxmox:  # the guest is destroyed
                deleted.update(assets_of(previous))
                last_by_proxmox = b""
            previous = b""
            continue
        may_be_proxmox |= author.is_proxmox or author.session is None
        text = timeline.text_of(change.after)
        if not text:
            continue  # this content is not kept, so the next one shows both changes
        assets = set(assets_of(text))
        if may_be_proxmox:
            deleted |= assets_of(previous).keys() - assets
            has_changed |= storage_of(previous) != storage_of(text)
            last_by_proxmox = text
        else:
            typed |= assets - seen
        seen |= assets
        previous = text
        may_be_proxmox = False
    return AssetHistory(deleted, typed, has_changed, last_by_proxmox)
