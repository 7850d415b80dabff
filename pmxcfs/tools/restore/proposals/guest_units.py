"""The guests of a restore: where each one belongs, and which versions it may get.

Whether a version fits the storages and the other files is not decided here, but by the check.
"""

from collections.abc import Iterator
from functools import cached_property, partial
from typing import Final

from pmxcfs.core.pve import references
from pmxcfs.core.pve.files import HA_RESOURCES, HA_STATUS, REPLICATION
from pmxcfs.core.pve.guest_keys import with_keys_of
from pmxcfs.core.pve.guests import (
    Asset,
    AssetKind,
    differ_only_plainly,
    guest_of,
    is_device,
    is_same_guest,
    lock_of,
    with_uid_of,
    without_backup_lock,
)
from pmxcfs.core.pve.succession import Succession
from pmxcfs.core.pve.tasks import ROLLS_BACK, unlisted_changes
from pmxcfs.core.terminal.output import printable
from pmxcfs.tools.check.inventory import Inventory
from pmxcfs.tools.planner.decisions import Decision, Kind, Reason
from pmxcfs.tools.planner.plan import node_of, on_node
from pmxcfs.tools.restore.proposals.evidence import LastChange
from pmxcfs.tools.restore.proposals.selection import Scene, Unit
from pmxcfs.tools.settling.substitutes import Orphans, cut_off_assets
from pmxcfs.tools.settling.vmids import PLACEHOLDER_LOCKS

DESTROYING_TASKS: Final = frozenset({"qmdestroy", "vzdestroy"})
CREATING_TASKS: Final = frozenset({"qmcreate", "vzcreate"})

_NO_CHANGE: Final = LastChange()
_SUSPENDED: Final = Asset(AssetKind.LOCK, "suspended")


class Guests:
    """The guests that have a file now, in the backup or in the history."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._observed = scene.observed
        self._orphans = Orphans(scene.present.files, lambda: scene.context.inventory)
        self._pasts: dict[int, LastChange] = {}
        present = scene.present.files
        self._jobs = references.replication_jobs(present.get(REPLICATION, b""))
        self._ha_services = references.ha_services(present.get(HA_STATUS, b""))
        self._managed = references.managed_guests(present.get(HA_RESOURCES, b""))
        if scene.selection.covers(HA_RESOURCES):
            self._managed |= references.managed_guests(scene.backup.files.get(HA_RESOURCES, b""))

    @cached_property
    def vmids(self) -> list[int]:
        """All that have a path."""
        recorded = (vmid for vmid, past in self._observed.guests.items() if past.previous)
        return sorted({*self._scene.places, *self._scene.backup_places, *recorded})

    def units(self, inventory: Inventory) -> Iterator[Unit]:
        """Yield the selected guests that differ from the backup, or are lost."""
        for vmid in self.selected:
            unit = Unit(vmid, self.path_of(vmid), self._wanted(vmid), self.last_revision(vmid))
            if way_back := self._way_back(vmid):
                misfiled = Kind.IMPOSSIBLE.of(vmid, Reason.OTHER_TYPE, command=way_back)
                yield Unit(vmid, unit.path, None, None, [misfiled])
                continue
            if self._has_only_remnant(vmid):
                unit.substitute = None
                if unit.wanted is None:
                    unit.objections.append(Kind.IMPOSSIBLE.of(vmid, Reason.LAST_IS_REMNANT))
                    yield unit
            if unit.version is None or self.current(vmid) in (unit.version, self.in_backup(vmid)):
                continue
            if unit.wanted is not None:
                unit.reject(*self._objections_to_backup(vmid, inventory))
            if unit.version is not None and (risks := [*self._risks_of_writing(vmid)]):
                unit = Unit(vmid, unit.path, None, None, risks)
            yield unit

    @cached_property
    def selected(self) -> list[int]:
        """Those that the operator has asked for."""
        return [*filter(self._is_selected, self.vmids)]

    def _is_selected(self, vmid: int) -> bool:
        """A directory means the guests that belong there now, wherever the backup has them."""
        selection = self._scene.selection
        backup_path = self._scene.backup_places.get(vmid)
        return backup_path in selection.scopes or selection.covers(self.path_of(vmid))

    def is_named(self, vmid: int) -> bool:
        """Whether the operator has given a guest's VMID or file."""
        paths = (self._scene.backup_places.get(vmid), self.path_of(vmid))
        return not self._scene.selection.named.isdisjoint(paths)

    def current(self, vmid: int) -> bytes:
        """Return a guest's present file; nothing if it has none."""
        return self._scene.present.files.get(self._scene.places.get(vmid, b""), b"")

    def newest(self, vmid: int) -> bytes:
        """Return a guest's present file or, if that is lost, its last revision."""
        return self.current(vmid) if self.current(vmid).strip() else self.past(vmid).previous

    def in_backup(self, vmid: int) -> bytes | None:
        """Return the backup's file of a guest, unless that is missing or empty."""
        return self._scene.backup.files.get(self._scene.backup_places.get(vmid, b"")) or None

    def past(self, vmid: int) -> LastChange:
        """Return what the history knows of a guest, up to its last intact revision."""
        if vmid not in self._pasts:
            recorded = self._recorded(vmid)
            is_orphaned = partial(self._orphans.is_orphaned, recorded.path)
            self._pasts[vmid] = recorded.without_remnants(self.in_backup(vmid) or b"", is_orphaned)
        return self._pasts[vmid]

    def cut_off(self, vmid: int) -> set[Asset]:
        """Return what a guest's file has lost to an accident."""
        last = self._recorded(vmid)
        if not last.previous:
            return self._cut_off_since_backup(vmid)
        versions = [
            *(x.previous for x in reversed(last.earlier)),
            last.previous,
            self.current(vmid),
        ]
        return cut_off_assets(last.path, versions, partial(self._orphans.is_orphaned, last.path))

    def _cut_off_since_backup(self, vmid: int) -> set[Asset]:
        """As for a lost file, the backup is enough for what no storage lists."""
        old, now = self.in_backup(vmid) or b"", self.current(vmid)
        tasks = self._observed.tasks.get(vmid, ())
        if unlisted_changes(tasks, has_snapshots=bool(guest_of(old).snapshots)):
            return set()
        lost = cut_off_assets(self.path_of(vmid), [old, now], lambda _: None)
        return {x for x in lost if x.kind is not AssetKind.VOLUME or x.name.startswith("/")}

    def _recorded(self, vmid: int) -> LastChange:
        return self._observed.guests.get(vmid, _NO_CHANGE)

    def _has_only_remnant(self, vmid: int) -> bool:
        return not self.current(vmid).strip() and self.past(vmid).has_remnant

    def path_of(self, vmid: int) -> bytes:
        """Return the path at which a guest's file is, or to which it would return."""
        if path := self._scene.places.get(vmid):
            return path
        path = self.past(vmid).path or self._scene.backup_places[vmid]
        node = self.known_node(vmid)
        return on_node(path, node) if node else path

    def known_node(self, vmid: int) -> str:
        """Return a guest's node; nothing if only the backup shows it."""
        if vmid in self._scene.places:
            return node_of(self._scene.places[vmid])
        if vmid in self._observed.running_here:
            return self._observed.node
        if last_path := self.past(vmid).path:
            return node_of(last_path)
        if vmid in self._ha_services:
            node, _state = self._ha_services[vmid]
            return node
        origin = node_of(self._scene.backup_places[vmid])
        if self._scene.nodes == {origin}:
            return origin
        # A job that still has the backup's source proves nothing: it may have been restored.
        sources = references.nodes_in(self._jobs.get(vmid, []), "source") - {origin}
        if len(sources) == 1 and vmid not in self._observed.running:
            return sources.pop()
        return ""

    def is_running(self, vmid: int) -> bool:
        """Whether a guest is known to run on any node."""
        return vmid in self._observed.running or vmid in self._observed.running_here

    def is_replaced(self, vmid: int) -> bool:
        """Whether the type, the history or the task log shows that a VMID was used again."""
        tasks = self._observed.tasks.get(vmid, ())
        was_created = self._recorded(vmid).created or CREATING_TASKS & {*tasks}
        was_destroyed = DESTROYING_TASKS & {*(tasks if vmid in self._scene.places else tasks[:-1])}
        return Succession(
            self._scene.backup_places[vmid],
            self.in_backup(vmid) or b"",
            self.path_of(vmid),
            self.newest(vmid),
            was_created=bool(was_created or was_destroyed),
        ).is_recorded_reuse

    def has_later_identity(self, vmid: int) -> bool:
        """Whether the files prove that a guest is another one. People edit MACs, and even UUIDs."""
        texts = (self.in_backup(vmid) or b"", self.newest(vmid))
        old, new = (guest_of(each).identity for each in texts)
        if old.uid and new.uid:  # a clone has the creation time of its template
            return old.uid != new.uid
        is_one_creation = old.creation_time and old.creation_time == new.creation_time
        has_only_macs = not all(x.uid or x.uuid or x.creation_time for x in (old, new))
        return is_same_guest(*texts) is False and not (is_one_creation or has_only_macs)

    def removed_by_last_change(self, vmid: int, inventory: Inventory) -> list[str]:
        """Return the newer snapshots and volumes that a file has just lost, and that may exist.

        No storage lists snapshots, but Proxmox VE locks a guest while it deletes one.
        """
        text = self.past(vmid).previous
        if not text or not self.current(vmid).strip():
            return []
        if differ_only_plainly(self.current(vmid), text):
            return []
        previous, current = guest_of(text), guest_of(self.current(vmid))
        if previous.assets == current.assets or previous.lock:
            return []
        is_of_another = partial(self._orphans.is_of_another, self.path_of(vmid))
        if previous.volumes and all(map(is_of_another, previous.volumes)):
            return []  # it was overwritten with a copy
        in_backup = guest_of(self.in_backup(vmid) or b"")
        node = node_of(self.path_of(vmid))
        lost = previous.assets - current.assets - in_backup.assets  # in that slot: names are reused
        volumes = {each.name for each in lost if each.kind is AssetKind.VOLUME} - current.volumes
        return [
            *sorted(each for each in volumes if inventory.has(node, each) is not False),
            *sorted(str(each) for each in lost if each.kind is AssetKind.SNAPSHOT),
        ]

    def _newer_in_remnant(self, vmid: int, inventory: Inventory) -> list[str]:
        """A revision that looks like an accident may have been in use, and have got new parts."""
        text, in_backup = self._recorded(vmid).previous, self.in_backup(vmid) or b""
        if not self.past(vmid).has_remnant or not is_same_guest(text, in_backup):
            return []
        known = [x for each in (in_backup, self.current(vmid)) for x in guest_of(each).assets]
        node = node_of(self.path_of(vmid))

        def is_newer(asset: Asset) -> bool:
            if any(each.name.startswith(asset.name) for each in known):  # it may be cut off
                return False
            if asset.kind is AssetKind.VOLUME:
                return is_device(asset.name) or bool(inventory.has(node, asset.name))
            return asset.kind is AssetKind.SNAPSHOT

        return sorted({str(each) for each in guest_of(text).assets if is_newer(each)})

    def _way_back(self, vmid: int) -> str:
        """Return the command for a guest that was moved into the directory of the other type."""
        path, old_path = self._scene.places.get(vmid), self._scene.backup_places.get(vmid)
        if not (path and old_path) or on_node(path, "") == on_node(old_path, ""):
            return ""
        old, now = self.in_backup(vmid) or b"", self.current(vmid)
        if ("rootfs" in guest_of(old).lines) != ("rootfs" in guest_of(now).lines):
            return ""
        if old != now and not is_same_guest(old, now):
            return ""
        return (
            f"mv /etc/pve/{printable(path)} /etc/pve/{printable(on_node(old_path, node_of(path)))}"
        )

    def _is_destroyed(self, vmid: int) -> bool:
        if vmid in self._scene.places:
            return False
        last_task = {*self._observed.tasks.get(vmid, ())[-1:]}
        if self._recorded(vmid).created:  # a script starts no task, so it may be an earlier guest's
            last_task = set()
        lock = guest_of(self.past(vmid).previous).lock
        return bool(DESTROYING_TASKS & last_task) or lock in PLACEHOLDER_LOCKS

    def _wanted(self, vmid: int) -> bytes | None:
        """A backup job that was running has long ended, so its lock does not return."""
        selection = self._scene.selection
        in_backup = self.in_backup(vmid)
        if in_backup is None:
            return None
        if selection.keys:
            return with_keys_of(self.newest(vmid), in_backup, selection.keys)
        return without_backup_lock(with_uid_of(self.newest(vmid), in_backup))

    def last_revision(self, vmid: int) -> bytes | None:
        """Return the last intact revision of a lost guest, unless the guest was destroyed."""
        if self.current(vmid).strip() or self._is_destroyed(vmid):
            return None
        return without_backup_lock(self.past(vmid).previous) or None

    def _objections_to_backup(self, vmid: int, inventory: Inventory) -> Iterator[Decision]:
        selection = self._scene.selection
        was_rolled_back = self._was_rolled_back(vmid) and self.newest(vmid) != self.in_backup(vmid)
        if self._is_plain_change(vmid) and not was_rolled_back:
            return
        in_backup = guest_of(self.in_backup(vmid) or b"")
        if self.is_replaced(vmid):
            yield Kind.IMPOSSIBLE.of(vmid, Reason.ANOTHER_GUEST)
        elif selection.keys and not self.newest(vmid):
            yield Kind.IMPOSSIBLE.of(vmid, Reason.NOTHING_TO_MIX)
        elif selection.is_exact:
            return
        elif self._is_destroyed(vmid) and in_backup.volumes:
            yield Kind.IMPOSSIBLE.of(vmid, Reason.DESTROYED)
        elif _SUSPENDED in guest_of(self.current(vmid)).assets and not self._has_slept_since(vmid):
            yield Kind.IMPOSSIBLE.of(vmid, Reason.HIBERNATED)
        elif in_backup.lock in PLACEHOLDER_LOCKS:
            yield Kind.IMPOSSIBLE.of(vmid, Reason.UNFINISHED_IN_BACKUP, [str(in_backup.lock)])
        elif not selection.keys and (tasks := self._unrecorded_tasks(vmid)):
            yield Kind.IMPOSSIBLE.of(vmid, Reason.SNAPSHOTS_CHANGED, tasks)
        elif not selection.keys:
            removed = self.removed_by_last_change(vmid, inventory)
            if removed := removed or self._newer_in_remnant(vmid, inventory):
                yield Kind.IMPOSSIBLE.of(vmid, Reason.NEWER_PARTS_LOST, removed)
            elif was_rolled_back and not self.is_named(vmid):
                yield Kind.IMPOSSIBLE.of(vmid, Reason.ROLLED_BACK_SINCE)

    def _was_rolled_back(self, vmid: int) -> bool:
        """Its disks then have other content, which a VM learns from its new ``vmgenid``."""
        texts = (each.previous for each in self._recorded(vmid).with_earlier)
        has_task = not ROLLS_BACK.isdisjoint(self._observed.tasks.get(vmid, ()))
        return has_task or any(lock_of(text) == "rollback" for text in texts)

    def _unrecorded_tasks(self, vmid: int) -> list[str]:
        """Return the tasks since the backup whose result no version of the guest's file shows."""
        current, in_backup = self.current(vmid), self.in_backup(vmid) or b""
        is_own = guest_of(current).disks and is_same_guest(current, in_backup) is not False
        if is_own or guest_of(self.past(vmid).previous).disks:
            return []
        snapshots = guest_of(in_backup).snapshots
        return unlisted_changes(self._observed.tasks.get(vmid, ()), has_snapshots=bool(snapshots))

    def _is_plain_change(self, vmid: int) -> bool:
        """Whether only settings such as the memory have changed, so no other case can apply."""
        current = self.current(vmid)
        versions = (self.in_backup(vmid) or b"", self.past(vmid).previous or current)
        is_plain = all(differ_only_plainly(current, each) for each in versions)
        is_unlocked = b"lock:" not in current
        has_tasks = vmid in self._observed.tasks
        return is_plain and is_unlocked and not has_tasks and not self.is_replaced(vmid)

    def _has_slept_since(self, vmid: int) -> bool:
        """Whether the backup has a guest's present hibernation. The next one reuses its volume."""
        is_here = node_of(self.path_of(vmid)) == self._observed.node
        was_hibernated = _SUSPENDED in guest_of(self.in_backup(vmid) or b"").assets
        return is_here and was_hibernated and not self._observed.tasks.get(vmid)

    def _risks_of_writing(self, vmid: int) -> Iterator[Decision]:
        """Yield the reasons why a guest gets no version at all: a task, or a second start."""
        current = self.current(vmid)
        lock = lock_of(current[: current.rfind(b"\n") + 1])  # a cut line names no lock
        if lock:
            yield Kind.IMPOSSIBLE.of(vmid, Reason.LOCKED, [lock])
        elif self.known_node(vmid):
            return
        elif self.is_running(vmid):
            yield Kind.IMPOSSIBLE.of(vmid, Reason.RUNS_ELSEWHERE)
        elif self._observed.is_ha_armed and vmid in self._managed:
            yield Kind.IMPOSSIBLE.of(vmid, Reason.UNDER_HA_WITHOUT_NODE)
