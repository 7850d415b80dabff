"""Finds requested units that are damaged or missing after a restore, as from too late a backup."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cached_property

from pmxcfs.core.pve.entries import entries_of
from pmxcfs.core.pve.needs import USERS
from pmxcfs.tools.check.present import Damage, Evidence, PresentTree
from pmxcfs.tools.check.present import Unit as Name
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Reason, Subject
from pmxcfs.tools.planner.plan import (
    Plan,
    files_after,
    is_restorable,
    places_of,
    unit_at,
    units_changed_by,
)
from pmxcfs.tools.restore.proposals.evidence import last_change_of
from pmxcfs.tools.restore.proposals.guest_units import Guests
from pmxcfs.tools.restore.proposals.selection import Scene, Unit
from pmxcfs.tools.settling.remaining import Repair, Result
from pmxcfs.tools.settling.substitutes import last_intact


def reject_unusable_keys(scene: Scene, units: Sequence[Unit]) -> None:
    """Proxmox VE can create a missing key anew, but not one that is overwritten."""
    if scene.selection.is_exact or not scene.context.inventory.has_proxmox:
        return
    files = {x.path: x for x in units if x.subject == x.path and x.wanted is not None}
    context = replace(scene.context, members=scene.nodes)
    backup = PresentTree(scene.backup.files, Evidence(context, context.public_key))
    for path in files.keys() & backup.unusable_keys(files):
        files[path].reject(Kind.IMPOSSIBLE.of(path, Reason.BACKUP_HAS_DAMAGE))


class Aftermath:
    """The failures that only show in a plan's result.

    Attributes:
        failures: one for each requested unit that ``explain`` would report, or that is missing.
        repairs: the earlier versions that end those failures. None stands for a file's last change.
    """

    def __init__(self, scene: Scene, guests: Guests, plan: Plan) -> None:
        self._scene = scene
        self._guests = guests
        self._files = files_after(scene.present.files, plan.changes)
        self._places = places_of(self._files)
        self._written = {x.path: x for x in plan.changes if isinstance(x.after, bytes)}
        self._selected = {*guests.selected}
        stated = [*plan.failures, *plan.of_kind(Kind.WARNING)]
        self._unwritten = {x.subject for x in stated if x.reason is Reason.BACKUP_HAS_DAMAGE}
        self._stated = {x.subject for x in stated} - self._unwritten
        self.repairs: dict[Name, Repair | None] = {}
        self.failures = [*dict.fromkeys(self._damaged())]
        failed = {each.subject for each in (*plan.failures, *self.failures)}
        self.failures += self._remnants(failed)
        self.failures += self._missing(failed)

    @cached_property
    def _result(self) -> Result:
        """A version that is too damaged to be written is judged as if it had been."""
        scene = self._scene
        backup = scene.backup.files
        unwritten = {x: backup[x] for x in self._unwritten if isinstance(x, bytes)}
        for vmid in (self._selected & scene.backup_places.keys()) - self._places.keys():
            if not self._guests.in_backup(vmid):
                unwritten[self._guests.path_of(vmid)] = b""
        context = replace(scene.context, members=scene.nodes)
        files = {**self._files, **unwritten}
        return Result(scene.present.files, files, context, scene.observed.versions_of)

    def _damaged(self) -> Iterator[Decision]:
        scene, tree = self._scene, self._result.tree
        known = {*scene.backup.files, *self._written, USERS}
        paths = {x for x in known if unit_at(x) == x and self._is_requested(x)}
        paths |= {tree.path_of(x) for x in self._selected if self._is_requested(x)} - {b""}
        paths |= {each.path for each in scene.selection.entries}
        for damage, repair in self._result.damage_of(paths, self._is_requested, self._is_stated):
            is_gone = isinstance(damage.unit, int) and damage.unit not in self._places
            if is_gone and not repair:  # an empty file may have been all that it ever had
                continue
            if repair and repair.version.text != self._files.get(repair.version.path):
                self.repairs.setdefault(repair.cause, repair)
            unit = repair.cause if repair and self._is_requested(repair.cause) else damage.unit
            is_to_blame = repair is None or repair.cause == unit
            if unit in self._unwritten:
                continue
            if is_to_blame and self._is_as_in_backup(unit):
                yield Kind.IMPOSSIBLE.of(unit, Reason.BACKUP_HAS_DAMAGE)
            else:
                yield Kind.IMPOSSIBLE.of(unit, Reason.DAMAGED_AFTERWARDS)

    def _is_requested(self, unit: Name) -> bool:
        """What is newer than the backup is not, unless the plan brings it back."""
        scene = self._scene
        if isinstance(unit, int):
            is_written = self._places.get(unit) in self._written
            return unit in self._selected and (unit in scene.backup_places or is_written)
        if isinstance(unit, bytes):
            is_newer = unit in scene.present.files and unit not in scene.backup.files
            is_covered = scene.selection.covers(unit) and is_restorable(unit)
            return is_covered and (unit in self._written or not is_newer)
        if unit in scene.selection.entries or unit in self._changed_entries:
            return True
        is_old = unit.name in entries_of(unit.path, scene.backup.files.get(unit.path, b""))
        return scene.selection.covers(unit.path) and (is_old or not self._result.tree.text_of(unit))

    @cached_property
    def _changed_entries(self) -> set[Name]:
        changes = (x for x in self._written.values() if unit_at(x.path) == x.path)
        return {unit for change in changes for unit in units_changed_by(change)}

    def _is_stated(self, damage: Damage) -> bool:
        """Whether the plan already fails for it, or the operator has accepted it as a warning."""
        units = (damage.unit, *damage.causes)
        return not self._stated.isdisjoint((*units, *map(self._result.tree.path_of, units)))

    def _is_as_in_backup(self, unit: Name) -> bool:
        scene, tree = self._scene, self._result.tree
        path = scene.backup_places.get(unit, b"") if isinstance(unit, int) else tree.path_of(unit)
        return tree.files.get(tree.path_of(unit)) == scene.backup.files.get(path)

    def _remnants(self, failed: set[Subject]) -> Iterator[Decision]:
        scene = self._scene
        for path in sorted(scene.selection.named - self._written.keys()):
            text, unit = self._files.get(path, b""), unit_at(path)
            if unit in failed or text != scene.backup.files.get(path):
                continue
            observed = scene.observed
            if observed.has_whole_history and (unit in observed.guests or path in observed.files):
                continue  # its last change is newer than the backup
            previous = last_change_of(scene.observed.timeline, path).previous
            if previous and last_intact(path, [previous, text]) == 0:
                self.repairs[unit] = None
                yield Kind.IMPOSSIBLE.of(unit, Reason.BACKUP_HAS_DAMAGE)

    def _missing(self, failed: set[Subject]) -> Iterator[Decision]:
        selection = self._scene.selection
        for path in sorted(selection.named - self._files.keys()):
            unit = unit_at(path)
            has_failed_entry = any(isinstance(x, EntryName) and x.path == path for x in failed)
            if not (unit in self._places or unit in failed or has_failed_entry):
                yield Kind.IMPOSSIBLE.of(unit, Reason.STILL_MISSING)
        for entry in sorted(selection.entries - failed):
            entries = entries_of(entry.path, self._files.get(entry.path, b""))
            if entry.name not in entries and entry.path not in failed:
                yield Kind.IMPOSSIBLE.of(entry, Reason.STILL_MISSING)
