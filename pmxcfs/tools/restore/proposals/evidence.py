"""What a restore knows besides the present files and the backup. What it could not see is empty."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import Final

from pmxcfs.core.pve.guests import guest_of
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.planner.plan import is_restorable
from pmxcfs.tools.timeline.recorded import ABSENT, ActionId, Timeline, Transition

PLACEHOLDER_LOCKS: Final = ("clone", "create", "destroyed")
"""Proxmox VE holds a VMID with these locks while it creates or destroys a guest."""


@dataclass(frozen=True, slots=True)
class LastChange:
    """What the history has recorded about a file or a guest since the backup.

    Attributes:
        path: where the file was last; empty if that is uncertain.
        previous: its last content that is neither empty nor the present one.
        saved: the number of the revision that wrote that content, if it is newer than the backup.
        changed: the number of the revision that has replaced that content.
        action: the group of related changes to which that revision belongs.
        created: the number of the revision in which Proxmox VE has last created the guest.
    """

    path: bytes = b""
    previous: bytes = b""
    saved: int = 0
    changed: int = 0
    created: int = 0
    action: ActionId | None = None

    @property
    def while_previous(self) -> range:
        """Just before each of these revisions since the backup, it had its previous content."""
        return range(self.saved + 1, self.changed + 1)


@dataclass(frozen=True, slots=True)
class Observed:
    """The facts for a restore.

    Attributes:
        conf: the corosync.conf of this host, unless another node runs with a newer one.
        running: the guests that were reported as running, on whichever node.
        tasks: the types of each guest's tasks since the backup, oldest first.
        has_whole_history: whether the history has recorded all changes since the backup.
    """

    node: str
    conf: bytes = b""
    running_here: AbstractSet[int] = frozenset()
    running: AbstractSet[int] = frozenset()
    guests: Mapping[int, LastChange] = field(default_factory=dict)
    files: Mapping[bytes, LastChange] = field(default_factory=dict)
    tasks: Mapping[int, Sequence[str]] = field(default_factory=dict)
    has_whole_history: bool = False
    is_standalone: bool = False
    is_ha_armed: bool = False


def pasts_in(
    timeline: Timeline, backup_version: int, backup_time_s: int
) -> tuple[dict[int, LastChange], dict[bytes, LastChange]]:
    """Return the past of each guest, and of each other file, that is newer than a backup.

    A backup that is a copy of files has no meaningful version, so its time counts too.
    """
    of_guest: defaultdict[int, list[Transition]] = defaultdict(list)
    files = {}
    for path, changes in timeline.paths.items():
        recent = [
            each
            for each in changes
            if each.revision.version > backup_version
            and each.revision.time_ms >= backup_time_s * 1000
        ]
        if not recent:
            continue
        if guest := parse_guest_path(path):
            of_guest[guest.vmid] += recent
        elif is_restorable(path):
            files[path] = _past(timeline, _with_last_action_as_one(timeline, recent))
    guests = {}
    for vmid, changes in of_guest.items():
        # In a migration, the file leaves its old node before it reaches the new one.
        changes.sort(key=lambda each: (each.revision.number, each.after is not ABSENT))
        guests[vmid] = _past(timeline, changes, _last_creation(timeline, changes))
    return guests, files


def _past(timeline: Timeline, changes: Sequence[Transition], created: int = 0) -> LastChange:
    last = changes[-1]
    if last.revision.is_sync:  # it was only noticed after a gap, which may hide other changes
        return LastChange(created=created)
    was_renumbered = last.after is ABSENT and parse_guest_path(last.revision.target or b"")
    if was_renumbered and parse_guest_path(last.path):
        return LastChange(last.path, created=created)
    for at, each in reversed([*enumerate(changes)]):
        if each.revision.is_sync:
            break
        if each.before != last.after and (text := timeline.text_of(each.before)).strip():
            saved = changes[at - 1].revision.number if at else 0
            return LastChange(last.path, text, saved, each.revision.number, created, each.action)
    return LastChange(last.path, created=created)


def _with_last_action_as_one(timeline: Timeline, changes: list[Transition]) -> list[Transition]:
    """Proxmox VE disables a user before it deletes it. A lost file keeps its last revision."""
    *earlier, last = changes
    is_lost = not timeline.text_of(last.after).strip()
    while not is_lost and earlier and earlier[-1].action == last.action:
        if not timeline.text_of(earlier[-1].before).strip():
            break
        last = earlier.pop()._replace(after=last.after)
    return [*earlier, last]


def _last_creation(timeline: Timeline, changes: Sequence[Transition]) -> int:
    """Editors also remove a file and create it anew, but only Proxmox VE sets these locks."""
    created = 0
    removed = b""
    for each in changes:
        if each.after is ABSENT:
            removed = timeline.text_of(each.before)
        elif each.before is ABSENT:
            texts = (removed, timeline.text_of(each.after))
            if any(guest_of(text).lock in PLACEHOLDER_LOCKS for text in texts):
                created = each.revision.number
    return created
