"""What a restore knows besides the present files and the backup. What it could not see is empty."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace

from pmxcfs.core.pve.guests import guest_at
from pmxcfs.tools.planner.plan import is_restorable
from pmxcfs.tools.settling.remaining import VersionsOf
from pmxcfs.tools.settling.substitutes import EARLIER_MAX, IsOrphaned, begins_anew, last_intact
from pmxcfs.tools.settling.vmids import last_creation
from pmxcfs.tools.timeline.recorded import ABSENT, EMPTY, ActionId, Timeline, Transition


@dataclass(frozen=True, slots=True)
class LastChange:
    """What the history has recorded about a file or a guest since the backup.

    Attributes:
        path: where the file was last; empty if that is uncertain.
        previous: its last content that is neither empty nor the present one.
        saved: the number of the revision that wrote that content, if it is newer than the backup.
        changed: the number of the revision that has replaced that content.
        action: the group of related changes to which that revision belongs.
        created: the number of the revision in which a new guest has last taken the VMID.
        earlier: the changes before this one, newest first.
        has_remnant: whether later revisions were skipped, as remnants of this content.
        was_emptied: whether the file became empty before it was removed.
    """

    path: bytes = b""
    previous: bytes = b""
    saved: int = 0
    changed: int = 0
    created: int = 0
    action: ActionId | None = None
    earlier: tuple["LastChange", ...] = ()
    has_remnant: bool = False
    was_emptied: bool = False

    @property
    def while_previous(self) -> range:
        """Just before each of these revisions since the backup, it had its previous content."""
        return range(self.saved + 1, self.changed + 1)

    @property
    def with_earlier(self) -> tuple["LastChange", ...]:
        """This change and those before it, newest first."""
        return (self, *self.earlier)

    def without_remnants(self, in_backup: bytes, is_orphaned: IsOrphaned) -> "LastChange":
        """Return the last change that has replaced an intact content. The backup's is intact."""
        if not self.previous or (self.previous == in_backup and not self.earlier):
            return self
        changes = [*reversed(self.with_earlier)]
        if in_backup and not self.created:
            changes.insert(0, LastChange(previous=in_backup))
        intact = changes[last_intact(self.path, [x.previous for x in changes], is_orphaned)]
        if intact is self:
            return self
        previous = intact.previous if intact.changed else b""  # the backup's is no revision
        return replace(
            intact, path=self.path, previous=previous, created=self.created, has_remnant=True
        )


@dataclass(frozen=True, slots=True)
class Observed:
    """The facts for a restore.

    Attributes:
        conf: the corosync.conf of this host, unless another node runs with a newer one.
        running: the guests that were reported as running, on whichever node.
        tasks: the types of each guest's tasks since the backup, oldest first.
        has_whole_history: whether the history has recorded all changes since the backup.
        timeline: the history, against which an advised ``undo`` is planned.
        objection: returns why the guest at a path must keep its configuration, for such an undo.
        versions_of: looks up earlier versions, to find the repair for a damage that remains.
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
    timeline: Timeline | None = field(default=None, compare=False)
    objection: Callable[[bytes], str | None] = field(default=lambda _: None, compare=False)
    versions_of: VersionsOf = field(default=lambda _: {}, compare=False)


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
        if guest := guest_at(path):
            of_guest[guest.vmid] += recent
        elif is_restorable(path):
            files[path] = _past(timeline, _with_last_action_as_one(timeline, recent))
    guests = {}
    for vmid, changes in of_guest.items():
        # In a migration, the file leaves its old node before it reaches the new one.
        changes.sort(key=lambda each: (each.revision.number, each.after is not ABSENT))
        guests[vmid] = _past(timeline, changes, last_creation(timeline, changes))
    return guests, files


def last_change_of(timeline: Timeline | None, path: bytes) -> LastChange:
    """Return the last recorded change of a file, even if that is older than the backup."""
    if timeline is None or path not in timeline.paths:
        return LastChange()
    return _past(timeline, _with_last_action_as_one(timeline, timeline.paths[path]))


def _past(timeline: Timeline, changes: Sequence[Transition], created: int = 0) -> LastChange:
    last = changes[-1]
    if last.revision.is_sync:  # it was only noticed after a gap, which may hide other changes
        return LastChange(created=created)
    was_renumbered = last.after is ABSENT and guest_at(last.revision.target or b"")
    if was_renumbered and guest_at(last.path):
        return LastChange(last.path, created=created)
    found: list[LastChange] = []
    for at, each in reversed([*enumerate(changes)]):
        is_of_earlier_guest = bool(found) and each.revision.number <= created
        if each.revision.is_sync or is_of_earlier_guest or len(found) > EARLIER_MAX:
            break
        if found and each.before is not ABSENT and begins_anew(timeline, changes, at):
            break
        if each.before != last.after and (text := timeline.text_of(each.before)).strip():
            saved = changes[at - 1].revision.number if at else 0
            number = each.revision.number
            found.append(LastChange(last.path, text, saved, number, created, each.action))
    if not found:
        return LastChange(last.path, created=created)
    was_emptied = last.after is ABSENT and last.before == EMPTY
    if not (found[1:] or was_emptied):
        return found[0]
    return replace(found[0], earlier=tuple(found[1:]), was_emptied=was_emptied)


def _with_last_action_as_one(timeline: Timeline, changes: list[Transition]) -> list[Transition]:
    """Proxmox VE disables a user before it deletes it. A lost file keeps its last revision."""
    *earlier, last = changes
    is_lost = not timeline.text_of(last.after).strip()
    while not is_lost and earlier and earlier[-1].action == last.action:
        if not timeline.text_of(earlier[-1].before).strip():
            break
        last = earlier.pop()._replace(after=last.after)
    return [*earlier, last]
