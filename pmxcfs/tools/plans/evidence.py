"""What a restore knows besides the present files and the backup. What it could not see is empty."""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, NamedTuple

from pmxcfs.history.author_lookup import OWN_PROGRAMS, Author
from pmxcfs.pve.answers import ListVolumes
from pmxcfs.pve.files import Role, kind_of
from pmxcfs.pve.guests import lock_of
from pmxcfs.tools.plans.plan import Files, places_of
from pmxcfs.tools.plans.undo.last_action import in_order
from pmxcfs.tools.plans.undo.timeline import ABSENT, Timeline, Transition
from pmxcfs.tree.guests import parse_guest_path

VERSIONS_MAX: Final = 20
"""How many versions of a file are searched for the last good one."""

DESTROYING_TASKS: Final = frozenset({"qmdestroy", "vzdestroy"})
CREATING_TASKS: Final = frozenset({"qmcreate", "qmrestore", "vzcreate", "vzrestore"})
STORAGE_TASKS: Final = CREATING_TASKS | {
    *("qmsnapshot", "qmdelsnapshot", "qmrollback", "qmmove", "qmtemplate", "qmsuspend"),
    *("vzsnapshot", "vzdelsnapshot", "vzrollback", "move_volume", "vztemplate", "resize"),
}
"""The tasks that change a guest's disks or snapshots. Source: PVE::API2::Qemu and LXC."""


class Writer(Enum):
    """Who saved a version. Proxmox VE writes whole files, and changes the storage to match."""

    PROXMOX = auto()
    HAND = auto()
    UNKNOWN = auto()


class Version(NamedTuple):
    """A content that a file had. It is empty for a removal."""

    text: bytes
    writer: Writer = Writer.UNKNOWN


@dataclass(frozen=True, slots=True)
class Past:
    """What the history has recorded about a file or a guest since the backup.

    Attributes:
        versions: oldest first, up to the present. For a guest, they begin at its last creation.
        path: where the file was last.
        was_replaced: whether the guest was removed, and then another one was created.
        is_destroyed: whether the last change was that Proxmox VE destroyed the guest.
        was_renumbered: whether the last change was that the file got another VMID.
    """

    versions: Sequence[Version] = ()
    path: bytes = b""
    was_replaced: bool = False
    is_destroyed: bool = False
    was_renumbered: bool = False

    @property
    def last_writer(self) -> Writer:
        """Who made the last change."""
        return self.versions[-1].writer if self.versions else Writer.UNKNOWN

    def up_to(self, current: bytes | None) -> list[Version]:
        """Return the versions, with the present content as the last one."""
        versions = [*self.versions]
        if not versions or versions[-1].text != (current or b""):
            versions.append(Version(current or b""))
        return versions


@dataclass(frozen=True, slots=True)
class Observed:
    """The facts for a restore.

    Attributes:
        conf: the corosync.conf of this host, unless another node runs with a newer one.
        running: the guests that were reported as running, on whichever node.
        tasks: the types of each guest's tasks since the backup, oldest first.
        has_whole_history: whether the history has recorded all changes since the backup.
        has_all_tasks: whether ``tasks`` has those of all nodes, and reaches back to the backup.
    """

    node: str
    conf: bytes = b""
    running_here: AbstractSet[int] = frozenset()
    running: AbstractSet[int] = frozenset()
    guests: Mapping[int, Past] = field(default_factory=dict)
    files: Mapping[bytes, Past] = field(default_factory=dict)
    tasks: Mapping[int, Sequence[str]] = field(default_factory=dict)
    list_volumes: ListVolumes = lambda _node, _storage: None
    has_whole_history: bool = False
    has_all_tasks: bool = False
    is_standalone: bool = False
    is_ha_armed: bool = False


def pasts_in(
    timeline: Timeline, backup: Files, backup_version: int
) -> tuple[dict[int, Past], dict[bytes, Past]]:
    """Return the past of each guest, and of each other setting, that has changed since a backup."""
    of_guest: defaultdict[int, list[Transition]] = defaultdict(list)
    files = {}
    for path, changes in timeline.paths.items():
        if guest := parse_guest_path(path):
            of_guest[guest.vmid] += changes
        elif kind_of(path).role is Role.SETTING and kind_of(path).module:
            recent = _since_backup(timeline, changes, backup.get(path), backup_version)
            files[path] = Past(_versions(timeline, recent), path)
    places = places_of(backup)
    guests = {}
    for vmid, changes in of_guest.items():
        in_backup = backup.get(places.get(vmid, b""))
        ordered = _without_moves(in_order(changes))
        recent = _since_backup(timeline, ordered, in_backup, backup_version)
        guests[vmid] = _past_of_guest(timeline, ordered, recent)
    return guests, files


def _without_moves(changes: Iterable[Transition]) -> list[Transition]:
    """Drop the half of a migration that removes the file from the old node."""
    kept = []
    for each in changes:
        source, target = (parse_guest_path(x) for x in (each.path, each.revision.target or b""))
        is_migration = source and target and source.vmid == target.vmid
        if not (is_migration and each.after is ABSENT):
            kept.append(each)
    return kept


def _since_backup(
    timeline: Timeline, changes: Sequence[Transition], in_backup: bytes | None, version: int
) -> Sequence[Transition]:
    """A backup that is a copy of files has no meaningful version, but its content shows its age."""
    start = len(changes)
    while start and changes[start - 1].revision.version > version:
        if timeline.text_of(changes[start - 1].after) == in_backup != b"":
            break
        start -= 1
    return changes[start:]


def _past_of_guest(
    timeline: Timeline, changes: Sequence[Transition], recent: Sequence[Transition]
) -> Past:
    # A change that this node has only noticed after a gap may hide a migration.
    path = b"" if changes[-1].revision.is_sync else changes[-1].path
    creations = [at for at in range(len(recent)) if _is_creation(timeline, recent, at)]
    versions = _versions(timeline, recent[creations[-1] :] if creations else recent)
    if creations:
        versions = versions[1:]  # what it replaced
    last_text = next((each.text for each in reversed(versions) if each.text), b"")
    is_removed = bool(recent) and recent[-1].after is ABSENT
    is_destroyed = is_removed and (
        lock_of(last_text) == "destroyed" or recent[-1].revision.author.is_proxmox
    )
    was_renumbered = is_removed and bool(parse_guest_path(recent[-1].revision.target or b""))
    return Past(versions, path, bool(creations), is_destroyed, was_renumbered)


def _is_creation(timeline: Timeline, changes: Sequence[Transition], at: int) -> bool:
    """Whether a change begins a new guest. Editors and our own repairs also create a file anew."""
    change = changes[at]
    if change.after is ABSENT or change.revision.author.program in OWN_PROGRAMS.values():
        return False
    if lock_of(timeline.text_of(change.after)) == "create":
        return lock_of(timeline.text_of(change.before)) != "create"
    removal = changes[at - 1] if at else None
    if removal is None or removal.after is not ABSENT or removal.before == change.after:
        return False
    is_one_save = (removal.action, removal.revision.author) == (
        change.action,
        change.revision.author,
    )
    return not is_one_save or lock_of(timeline.text_of(removal.before)) == "destroyed"


def _versions(timeline: Timeline, changes: Sequence[Transition]) -> list[Version]:
    """Return the recorded versions after the last gap, in which others may have come and gone."""
    gaps = (at + 1 for at, each in enumerate(changes) if each.revision.is_sync)
    changes = changes[max(gaps, default=0) :][-VERSIONS_MAX:]
    if not changes:
        return []
    later = (Version(timeline.text_of(x.after), _writer(x.revision.author)) for x in changes)
    return [Version(timeline.text_of(changes[0].before)), *later]


def _writer(author: Author) -> Writer:
    if author.is_proxmox:
        return Writer.PROXMOX
    # A Perl script may use Proxmox's modules, and our own commands write whole files.
    program = author.program or ""
    if not program or program in OWN_PROGRAMS.values() or re.search(r"^perl|\.pl\b", program):
        return Writer.UNKNOWN
    return Writer.HAND
