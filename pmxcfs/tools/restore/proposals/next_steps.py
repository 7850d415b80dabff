"""Finds, for each unit that a restore has left, the one command that would do more.

This module only proposes consents, the smallest first: the unit's name, an undo, ``--only``, and
``--exact``. Each is planned on the files as the restore leaves them, and is advised if that plan
gives the unit. ``--exact`` is only advised as a dry run, since the check may be right.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from copy import copy
from dataclasses import replace
from enum import Enum
from functools import cached_property
from typing import Final, NamedTuple

from pmxcfs.core.pve.entries import entries_of
from pmxcfs.core.pve.files import STORAGES, Syntax, kind_of
from pmxcfs.core.pve.guest_keys import changed_keys
from pmxcfs.core.pve.guests import AssetKind, guest_of
from pmxcfs.core.pve.needs import Configuration
from pmxcfs.tools.check import Finding, unavailable_storages
from pmxcfs.tools.check.inventory import storage_of
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Reason, Subject
from pmxcfs.tools.planner.plan import (
    Consent,
    FileChange,
    NextStep,
    Plan,
    Snapshot,
    node_of,
    unit_at,
    units_changed_by,
)
from pmxcfs.tools.restore.proposals.evidence import LastChange, last_change_of
from pmxcfs.tools.restore.proposals.file_units import OtherFiles
from pmxcfs.tools.restore.proposals.guest_units import Guests
from pmxcfs.tools.restore.proposals.key_choice import Place, keys_to_take
from pmxcfs.tools.restore.proposals.selection import Scene, Selection
from pmxcfs.tools.settling.consents import smallest_consents
from pmxcfs.tools.settling.remaining import Repair
from pmxcfs.tools.settling.substitutes import is_cut_within_line
from pmxcfs.tools.timeline.recorded import BeforeRevision
from pmxcfs.tools.undo.proposals.cases import needs_no_force
from pmxcfs.tools.undo.proposals.differences import Facts, Request
from pmxcfs.tools.undo.proposals.plan import plan_undo

PlanWith = Callable[[Snapshot, Selection], Plan]
"""Plans another restore from the same backup, for other present files."""

_Name = int | bytes | EntryName
_Reasons = AbstractSet[Enum]
_Repairs = Mapping[_Name, Repair | None]

_DAMAGE: Final = frozenset({Reason.NEWER_PARTS_LOST, Reason.STILL_DAMAGED, Reason.LAST_IS_REMNANT})
_NEED_ANOTHER_VERSION: Final = (
    Reason.BACKUP_HAS_DAMAGE,
    Reason.DAMAGED_AFTERWARDS,
    Reason.STILL_MISSING,
)
_FORCEABLE: Final = {Finding.ASSET_UNCONFIRMED, Finding.PENDING_CHANGES, Finding.LOCK_CHANGES}
"""The objections to an undo that drops nothing, and that no storage could ever settle."""

_NO_VERSION_FITS: Final = {Reason.NOT_IN_BACKUP, Reason.ANOTHER_GUEST, Finding.IDENTITY_CHANGES}
_NO_KEYS_FIT: Final = {Finding.IDENTITY_CHANGES, Finding.STORAGE_SILENT, Reason.HIBERNATED}
"""Without its storage's answer, ``--only`` could report success for a guest that lacks its disk."""

_EXACT: Final = Consent(is_exact=True)


class _Goal(NamedTuple):
    """A unit to get, and what to call it in a restore that only names it."""

    unit: _Name
    names: tuple[_Name, ...] = ()


def next_steps(
    scene: Scene,
    guests: Guests,
    files: OtherFiles,
    plan: Plan,
    plan_with: PlanWith,
    repairs: _Repairs,
) -> list[NextStep]:
    """Return the commands that would do more than a plan.

    One that has another backup is only a proposal, since the planner does not have that backup.
    """
    return _StepFinder(scene, guests, files, plan, plan_with).steps(repairs)


class _StepFinder:
    def __init__(
        self, scene: Scene, guests: Guests, files: OtherFiles, plan: Plan, plan_with: PlanWith
    ) -> None:
        self._scene = scene
        self._guests = guests
        self._files = files
        self._plan = plan
        self._plan_with = plan_with
        self._undo_points: defaultdict[int | None, list[int]] = defaultdict(list)
        self._repaired_at: dict[_Name, bytes] = {}

    def steps(self, repairs: _Repairs) -> list[NextStep]:
        """Return the commands for what has stayed, and then those for newer revisions."""
        ladders = self._ladders() | dict(self._for_repairs(repairs))
        needed = smallest_consents(ladders.items(), self._given_with)
        rank = {goal: at for at, goal in enumerate(ladders)}
        order = sorted(needed, key=lambda x: min(rank[goal] for goal in needed[x]))
        order.sort(key=lambda x: (not x.undo_before, x.is_exact, x.undo_before))
        undone = {goal for each in needed if each.undo_before for goal in needed[each]}
        newer = ((goal, undos) for goal, undos in self._newer_versions() if goal not in undone)
        optional = smallest_consents(newer, self._given_with)
        commands = [*self._with_joined_undos({x: needed[x] for x in order}), *optional.items()]
        return [NextStep(consent, self._names(consent, goals)) for consent, goals in commands]

    @cached_property
    def _result(self) -> Snapshot:
        return self._scene.present.after(self._plan.changes)

    # The consents that may work

    def _ladders(self) -> dict[_Goal, Iterator[Consent]]:
        reasons: defaultdict[Subject, set[Enum]] = defaultdict(set)
        ladders: dict[_Goal, Iterator[Consent]] = {}
        for each in self._plan.decisions:
            if each.reason is Finding.STORAGE_ELSEWHERE and each.kind is Kind.IMPOSSIBLE:
                storages = (EntryName(STORAGES, storage_of(volume)) for volume in each.details)
                ladders |= {_Goal(x, (x,)): iter([Consent(topic=STORAGES)]) for x in storages}
            elif each.reason in _NEED_ANOTHER_VERSION:
                continue
            elif each.kind is Kind.IMPOSSIBLE or each.reason is Reason.MAY_BE_IN_DIRECTORY:
                reasons[each.subject].add(each.reason)
            elif each.reason is Reason.ALSO_HAD:
                path = dict(each.facts)["path"].encode()
                ladders[_Goal(path, (path,))] = iter([Consent()])
        of_guests = {vmid: own for vmid, own in reasons.items() if isinstance(vmid, int)}
        keys = self._keys(of_guests)
        for vmid, own in of_guests.items():
            if Finding.STORAGE_UNAVAILABLE in own and self._had_its_storages(vmid):
                ladders[_Goal(STORAGES)] = self._undos(self._files.past(STORAGES))
            else:
                ladders[_Goal(vmid, (vmid,))] = self._for_guest(vmid, own, keys.get(vmid, ()))
        unfinished = {_path_of(each) for each in reasons if isinstance(each, bytes | EntryName)}
        for subject in reasons:
            if isinstance(subject, bytes | EntryName):
                path = _path_of(subject)
                is_damaged = not _DAMAGE.isdisjoint(reasons.get(path, ()))
                if is_damaged and self._files.past(path).previous:
                    ladders |= self._undo_of_action(path, unfinished)
                else:
                    goal, ladder = self._for_file(subject, reasons[subject])
                    ladders.setdefault(goal, ladder)
        return ladders

    def _for_repairs(self, repairs: _Repairs) -> Iterator[tuple[_Goal, Iterator[Consent]]]:
        self._repaired_at = {unit: x.version.path for unit, x in repairs.items() if x}
        timeline = self._scene.observed.timeline
        pasts = {unit: last_change_of(timeline, self._path_of(unit)) for unit in repairs}
        for unit in sorted(pasts, key=lambda each: pasts[each].changed):
            yield _Goal(unit, (unit,)), self._for_repair(unit, pasts[unit], repairs[unit])

    def _for_repair(
        self, unit: _Name, last: LastChange, repair: Repair | None
    ) -> Iterator[Consent]:
        previous: bytes | None = last.previous
        if isinstance(unit, EntryName):
            previous = entries_of(unit.path, last.previous).get(unit.name)
        if repair is None or repair.version.text == previous:
            yield from self._undos(last)
        elif repair.version.before and not isinstance(unit, EntryName):
            yield Consent(undo_before=repair.version.before)
            yield Consent(is_forced=True, undo_before=repair.version.before)
        if repair and repair.version.archive:
            yield Consent(backup=str(repair.version.archive))

    def _path_of(self, unit: _Name) -> bytes:
        if not isinstance(unit, int):
            return _path_of(unit)
        return self._guests.path_of(unit) if unit in self._known_guests else self._repaired_at[unit]

    def _for_guest(self, vmid: int, reasons: _Reasons, keys: tuple[str, ...]) -> Iterator[Consent]:
        if Reason.LOCKED in reasons:  # its task is still changing it
            return
        if Finding.STORAGE_SILENT in reasons:  # another action may have removed a guest on purpose
            yield Consent(topic=str(self._guests.past(vmid).action).encode())
        elif reasons <= {Reason.MAY_BE_IN_DIRECTORY, Reason.NOTHING_TO_MIX}:
            yield Consent()
        if self._is_suspect(vmid, reasons):
            yield from self._undos(self._guests.past(vmid))
        if keys:
            yield Consent(keys=keys)
        if Reason.ROLLED_BACK_SINCE in reasons:
            yield Consent()
        if not self._scene.selection.is_exact:
            yield _EXACT

    def _for_file(
        self, subject: bytes | EntryName, reasons: _Reasons
    ) -> tuple[_Goal, Iterator[Consent]]:
        path = _path_of(subject)
        past = self._files.past(path)
        if Reason.MAY_BE_DELETED in reasons and not kind_of(path).group:
            # A restore only accepts a name that the backup has.
            is_in_backup = path in self._scene.backup.files
            return _Goal(path, (path,)), iter([Consent()]) if is_in_backup else self._undos(past)
        if kind_of(path).syntax is Syntax.CRON:
            return _Goal(path, (path,)), iter([_EXACT])
        name = self._files.name_for(subject)
        half = self._files.renewed_half(path)
        is_newer = subject == path and past.previous != self._scene.backup.files.get(path)
        undos = self._undos(past) if is_newer and self._scene.is_lost(path) and not half else ()
        topic = b"" if self._scene.is_wiped else _topic_of(name, half)  # one accident took them all
        consents = [*undos, Consent(topic=topic), _EXACT]
        return _Goal(subject, (name, half) if half else (name,)), iter(consents)

    def _undo_of_action(
        self, path: bytes, unfinished: AbstractSet[bytes]
    ) -> Iterator[tuple[_Goal, Iterator[Consent]]]:
        """A user's secrets are in other files, which the same command has changed."""
        past = self._files.past(path)
        written = {change.path: change for change in self._plan.changes}
        for other in self._scene.observed.files:
            its_past = self._files.past(other)
            if not its_past.previous or its_past.action != past.action:
                continue
            if other in unfinished:
                yield _Goal(other, (other,)), iter([*self._undos(its_past), _EXACT])
            elif other not in written or not _is_repaired(written[other], its_past):
                yield _Goal(other, (other,)), self._undos(its_past)

    def _newer_versions(self) -> Iterator[tuple[_Goal, Iterator[Consent]]]:
        """Offer the previous revision of each lost or named unit that gets the backup's version."""
        guests = self._guests
        for each in self._plan.decisions:
            unit = each.subject
            if each.reason is not Reason.NEWER_VERSION:
                continue
            if isinstance(unit, int) and (
                guests.is_named(unit) or not guests.current(unit).strip()
            ):
                yield _Goal(unit, (unit,)), self._undos(guests.past(unit))
            elif isinstance(unit, bytes) and self._scene.is_lost(unit):
                yield _Goal(unit, (unit,)), self._undos(self._files.past(unit))

    def _undos(self, past: LastChange) -> Iterator[Consent]:
        """Yield the undos that give a previous content. The files of one action share a command."""
        if not (past.previous and past.while_previous):
            return
        points = self._undo_points[past.action]
        if not any(each in past.while_previous for each in points):
            points.append(self._first_change(past))
        number = next(each for each in points if each in past.while_previous)
        topic = str(past.action).encode()  # another action may have been deliberate
        yield Consent(undo_before=number, topic=topic)
        yield Consent(is_forced=True, undo_before=number, topic=topic)

    def _first_change(self, past: LastChange) -> int:
        """Return the earliest revision of its action before which a file had its previous text."""
        numbers = self._changes_by_action[past.action]
        return min((each for each in numbers if each in past.while_previous), default=past.changed)

    @cached_property
    def _changes_by_action(self) -> defaultdict[int | None, list[int]]:
        numbers: defaultdict[int | None, list[int]] = defaultdict(list)
        observed = self._scene.observed
        for past in (*observed.guests.values(), *observed.files.values()):
            numbers[past.action].append(past.changed)
        return numbers

    @cached_property
    def _guests_by_action(self) -> Counter[int | None]:
        actions = (past.action for past in self._scene.observed.guests.values())
        return Counter(action for action in actions if action is not None)

    def _is_suspect(self, vmid: int, reasons: _Reasons) -> bool:
        """Whether a guest's last change may be the accident, and is not a step of a task."""
        past, current = self._guests.past(vmid), self._guests.current(vmid)
        if Reason.LAST_IS_REMNANT in reasons:
            return True
        if not (past.previous and current.strip()) or reasons == {Finding.NOT_A_MEMBER}:
            return False
        if reasons & _DAMAGE or is_cut_within_line(current, past.previous):
            return True
        before, now = guest_of(past.previous), guest_of(current)
        if changed := before.assets ^ now.assets:  # qm set first saves a value as a pending change
            is_applied = all(x.kind is AssetKind.PENDING and x not in now.assets for x in changed)
            is_cut_off = past.previous.startswith(current)
            return (is_cut_off or not is_applied) and before.lock in (None, now.lock)
        if self._guests.is_named(vmid) and reasons & _NO_VERSION_FITS:
            return True
        return self._guests_by_action[past.action] > 1 or Reason.HIBERNATED in reasons

    def _had_its_storages(self, vmid: int) -> bool:
        """Whether the previous revision of storage.cfg has all that a guest needs."""
        path, previous = self._guests.path_of(vmid), self._files.past(STORAGES).previous
        files = {STORAGES: previous, path: self._result.files[path]}
        return bool(previous) and not unavailable_storages(files)[vmid]

    def _keys(self, reasons: Mapping[int, _Reasons]) -> dict[int, tuple[str, ...]]:
        """Return the keys for each guest. Guests share a command if its other keys do nothing."""
        guests = self._guests
        tree = Configuration(self._result.files) if reasons else Configuration({})
        own = {
            vmid: keys_to_take(
                guests.path_of(vmid),
                tree,
                in_backup,
                self._place(vmid),
                checks_needs=Finding.REFERENCE_BROKEN in of_guest,
            )
            for vmid, of_guest in reasons.items()
            if (in_backup := guests.in_backup(vmid))
            if not (of_guest & _NO_KEYS_FIT or self._scene.selection.keys)
        }
        common = {key for each in own.values() for key in each}
        chosen = {}
        for vmid, keys in own.items():
            differing = changed_keys(tree.guest(vmid), guests.in_backup(vmid) or b"")
            is_served = bool(keys) and common.intersection(differing) == keys
            chosen[vmid] = tuple(sorted(common if is_served else keys))
        return chosen

    def _place(self, vmid: int) -> Place:
        node = node_of(self._guests.path_of(vmid))
        return Place(node, self._intact_storages, self._scene.context.inventory)

    @cached_property
    def _intact_storages(self) -> AbstractSet[bytes] | None:
        content = self._scene.present.files.get(STORAGES, b"")
        is_intact = bool(content.strip()) and content == self._result.files[STORAGES]
        return entries_of(STORAGES, content).keys() if is_intact else None

    # The proof

    def _names(self, consent: Consent, goals: Sequence[_Goal]) -> tuple[_Name, ...]:
        """Return the arguments of a command."""
        units = [goal.unit for goal in goals]
        if consent.undo_before:
            units = [*map(self._path_of, units)]
        elif not consent.is_exact:
            units = [name for goal in goals for name in goal.names]
        return tuple(dict.fromkeys(units))

    def _given_with(self, consent: Consent, goals: Sequence[_Goal]) -> list[_Goal]:
        """Plan a command, and return the goals that it changes without a failure."""
        names = self._names(consent, goals)
        if consent.backup:
            return [*goals]
        if consent.undo_before:
            plan = self._undo_plan(consent, [x for x in names if isinstance(x, bytes)])
        else:
            plan = self._plan_with(self._result, self._selection(consent, names))
        refusals = [*plan.failures]
        if consent.is_forced:
            refusals += (x for x in plan.of_kind(Kind.WARNING) if not self._drops_nothing(x))
        failed = {
            unit_at(x.subject) if isinstance(x.subject, bytes) else x.subject for x in refusals
        }
        changed = {unit for change in plan.changes for unit in units_changed_by(change)}
        changed |= {unit_at(change.path) for change in plan.changes}
        return [goal for goal in goals if goal.unit in changed and goal.unit not in failed]

    def _selection(self, consent: Consent, names: Sequence[_Name]) -> Selection:
        """Return what a restore with these arguments selects. It only knows the backup's names."""
        backup = self._scene.backup
        paths = {x for x in names if x in backup.files or x in backup.directories}
        scopes = {x for x in paths if isinstance(x, bytes)}
        for vmid in (x for x in names if isinstance(x, int) and x in self._known_guests):
            scopes.add(self._scene.backup_places.get(vmid) or self._guests.path_of(vmid))
        entries = frozenset(
            each
            for each in names
            if isinstance(each, EntryName)
            if each.name in entries_of(each.path, backup.files.get(each.path, b""))
        )
        named = frozenset(scopes - backup.directories)
        return Selection(frozenset(scopes), named, consent.is_exact, entries, consent.keys)

    @cached_property
    def _known_guests(self) -> set[int]:
        return set(self._guests.vmids)

    def _undo_plan(self, consent: Consent, paths: Sequence[bytes]) -> Plan:
        observed = self._scene.observed
        if observed.timeline is None:
            return Plan()
        context = self._scene.context.after(self._scene.present.files, self._result.files)
        inventory = copy(context.inventory)
        inventory.at_backup = None  # an undo knows no backup
        context = replace(context, inventory=inventory, is_single_file=False)
        planned = frozenset(change.path for change in self._plan.changes)
        facts = Facts(
            observed.timeline, self._result, observed.objection, lambda *_: context, planned=planned
        )
        target = BeforeRevision(consent.undo_before)
        return plan_undo(facts, Request(target, paths, is_forced=consent.is_forced))

    def _drops_nothing(self, harm: Decision) -> bool:
        """Whether ``--force`` may be advised. A cut-off snapshot counts as another of that name."""
        vmid = unit_at(harm.subject) if isinstance(harm.subject, bytes) else None
        if harm.reason is not Finding.ASSET_LOST or not isinstance(vmid, int):
            return harm.reason in _FORCEABLE or needs_no_force(harm.reason)
        before = guest_of(self._guests.past(vmid).previous)
        dropped = {*harm.details} - {*map(str, before.assets)}
        return all(self._place(vmid).has(each) is False for each in dropped)

    def _with_joined_undos(
        self, commands: dict[Consent, list[_Goal]]
    ) -> Iterator[tuple[Consent, list[_Goal]]]:
        """If some files of an action need ``--force``, one command serves the others too."""
        for forced in [each for each in commands if each.is_forced]:
            plain = forced._replace(is_forced=False)
            goals = [*commands.get(plain, ()), *commands[forced]]
            if plain in commands and self._given_with(forced, goals) == goals:
                commands[forced] = goals
                del commands[plain]
        yield from commands.items()


def _is_repaired(change: FileChange, past: LastChange) -> bool:
    """Whether a write replaces all entries that the file's last change has altered or removed."""
    previous, present, result = (entries_of(change.path, x) for x in (past.previous, *change.texts))
    altered = (name for name, text in previous.items() if present.get(name) != text)
    return all(result.get(name) != present.get(name) for name in altered)


def _topic_of(name: bytes | EntryName, half: bytes | None) -> bytes:
    """Each file gets its own command, except for the two halves of a key pair."""
    return min(_path_of(name), half) if half else _path_of(name)


def _path_of(subject: bytes | EntryName) -> bytes:
    return subject.path if isinstance(subject, EntryName) else subject
