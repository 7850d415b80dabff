"""Finds in the history when a VMID has passed to another guest, and what went with the old one."""

import re
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from typing import Final

from pmxcfs.core.pve.entries import entries_of, guests_of, with_entries
from pmxcfs.core.pve.files import guest_owning
from pmxcfs.core.pve.guests import is_same_guest, lock_of
from pmxcfs.tools.timeline.recorded import ABSENT, Timeline, Transition

PLACEHOLDER_LOCKS: Final = ("clone", "create", "destroyed")
"""Proxmox VE holds a VMID with these locks while it creates or destroys a guest."""

_ALL_GUESTS: Final = re.compile(rb"(?m)^\s+all 1|--all\b")


def last_creation(timeline: Timeline, changes: Sequence[Transition]) -> int:
    """Return the revision in which a new guest has last taken a VMID; 0 if there is none.

    ``changes`` are those of the VMID's file on all nodes, oldest first. Editors also remove a file
    and create it anew, but they set none of Proxmox's locks, and keep the guest's identity.
    """
    created = 0
    removal: Transition | None = None
    for each in changes:
        if each.after is ABSENT:
            removal = each
        elif each.before is ABSENT:
            old = timeline.text_of(removal.before) if removal else b""
            new = timeline.text_of(each.after)
            is_placeholder = any(lock_of(text) in PLACEHOLDER_LOCKS for text in (old, new))
            is_later = removal is not None and removal.action != each.action
            if is_placeholder or (is_later and is_same_guest(old, new) is False):
                created = each.revision.number
    return created


def has_returned(timeline: Timeline, changes: Sequence[Transition], at: int, text: bytes) -> bool:
    """Whether the guest in ``text`` is the one whose file was missing just before a revision.

    ``changes`` are as for ``last_creation``.
    """
    earlier = [each for each in changes if each.revision.number < at]
    if not earlier or earlier[-1].after is not ABSENT:
        return False
    is_same = is_same_guest(timeline.text_of(earlier[-1].before), text)
    return bool(is_same) and last_creation(timeline, changes) < at


def purged_entries(
    path: bytes, revision: bytes, lost_at: int, removals: Mapping[int, int]
) -> set[bytes]:
    """Return the entries of an empty file that are outdated, since their guests are gone.

    Proxmox VE empties a file when it purges the guests of all entries, or deletes the only entry.
    It does not update a deleted entry when it later purges a guest.

    Args:
        path: the file's path.
        revision: its last content.
        lost_at: the revision that has emptied it.
        removals: the revision that has removed each guest that does not return; 0 if unknown.
    """
    entries = entries_of(path, revision)
    named = {name: guests_of(path, name, text) for name, text in entries.items()}
    if len(named) == 1 and any(removals.get(x, 0) > lost_at for x in chain(*named.values())):
        return {*named}
    if not all(named.values()) or any(map(_ALL_GUESTS.search, entries.values())):
        return set()
    return {name for name, vmids in named.items() if vmids <= removals.keys()}


def without_earlier_guests(
    path: bytes, revision: bytes, lost_at: int, created_at: Callable[[int], int]
) -> bytes:
    """Return a lost file's last revision without what it had for VMIDs that were reused since.

    Args:
        path: the file's path.
        revision: its last content.
        lost_at: the revision that has removed or emptied it.
        created_at: returns the ``last_creation`` of a VMID.
    """
    if owner := guest_owning(path):
        return b"" if created_at(owner) > lost_at else revision
    outdated = [
        name
        for name, text in entries_of(path, revision).items()
        if any(created_at(vmid) > lost_at for vmid in guests_of(path, name, text))
    ]
    return with_entries(path, revision, dict.fromkeys(outdated))
