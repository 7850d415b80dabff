"""Chooses, for each unit that a restore has left, the one command that would do more.

Each of these commands shows its own plan, and asks. ``--exact`` is only offered as a dry run, since
the check may be right.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import replace
from enum import Enum
from typing import Final, NamedTuple

from pmxcfs.core.pve.entries import entries_of
from pmxcfs.core.pve.files import STORAGES, Syntax, kind_of
from pmxcfs.core.pve.guest_config import Line, volume_name
from pmxcfs.core.pve.guest_keys import changed_keys, with_keys_of
from pmxcfs.core.pve.guests import AssetKind, guest_of, is_same_guest
from pmxcfs.core.pve.needs import Configuration, needs_of_guest
from pmxcfs.tools.check import ACCEPTABLE, Context, Finding, check_result, unavailable_storages
from pmxcfs.tools.check.inventory import Inventory, is_on_undefined_storage, storage_of
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Reason, Subject
from pmxcfs.tools.planner.plan import FileChange, NextStep, Plan, node_of
from pmxcfs.tools.restore.proposals.evidence import LastChange
from pmxcfs.tools.restore.proposals.file_units import OtherFiles
from pmxcfs.tools.restore.proposals.guest_units import Guests
from pmxcfs.tools.restore.proposals.selection import Scene

_NEEDS_NAME: Final = {
    Reason.SENSITIVE,
    Reason.MAY_OVERWRITE_REPLICA,
    Reason.MAY_BE_IN_DIRECTORY,
    Reason.RULE_MISSING,
}
_DAMAGE: Final = frozenset({Reason.NEWER_PARTS_LOST, Reason.STILL_DAMAGED})
_OVERRIDABLE: Final = ACCEPTABLE | {
    Reason.HIBERNATED,
    Reason.MAY_BE_EDITED_JOB,
    Reason.NOTHING_TO_MIX,
    *_DAMAGE,
}
_FORCEABLE: Final = {Finding.ASSET_UNCONFIRMED, Finding.PENDING_CHANGES, Finding.LOCK_CHANGES}
"""The objections to an undo that drops nothing, and that no storage could ever settle."""

_NO_VERSION_FITS: Final = {Reason.NOT_IN_BACKUP, Reason.ANOTHER_GUEST, Finding.IDENTITY_CHANGES}
_NO_KEYS_FIT: Final = {Finding.IDENTITY_CHANGES, Finding.STORAGE_SILENT, Reason.HIBERNATED}
"""Without its storage's answer, ``--only`` could report success for a guest that lacks its disk."""

_EXACT_DRY_RUN: Final = ("--exact", "--dry-run")

_STATE_KEYS: Final = ("lock", "parent", "protect", "running", "snap", "templ", "unused", "vmstate")
"""The beginnings of the keys that protect a guest, or keep track of its tasks and snapshots."""

_IDENTITY_KEYS: Final = ("meta", "smbios1", "vmgenid")
_KEYS_TIED_TO_DRIVES: Final = ("bios", "boot", "bootdisk")


class _Place(NamedTuple):
    """A guest's view of the storages. ``storages`` is None if storage.cfg may have lost one."""

    node: str
    storages: AbstractSet[bytes] | None
    inventory: Inventory

    def has(self, volume: str) -> bool | None:
        """Whether a volume exists. A mistyped storage has none."""
        if self.storages is not None and is_on_undefined_storage(volume, self.storages):
            return False
        return self.inventory.has(self.node, volume)


def next_steps(
    scene: Scene, guests: Guests, files: OtherFiles, context: Context, plan: Plan
) -> list[NextStep]:
    """Return the commands that would do more than a plan."""
    reasons: defaultdict[Subject, set[Enum]] = defaultdict(set)
    steps: list[NextStep] = []
    for each in plan.decisions:
        if each.reason is Finding.STORAGE_ELSEWHERE and each.kind is Kind.IMPOSSIBLE:
            steps += (NextStep(EntryName(STORAGES, storage_of(volume))) for volume in each.details)
        elif each.kind is Kind.IMPOSSIBLE or each.reason is Reason.MAY_BE_IN_DIRECTORY:
            reasons[each.subject].add(each.reason)
        elif each.reason is Reason.ALSO_HAD:
            steps.append(NextStep(dict(each.facts)["path"].encode()))
    of_guests = {vmid: own for vmid, own in reasons.items() if isinstance(vmid, int)}
    if of_guests:
        steps += _GuestSteps(scene, guests, context, plan).steps(of_guests)
    unfinished = {_path_of(each) for each in reasons if isinstance(each, bytes | EntryName)}
    repaired = {x.path for x in plan.changes if _is_repaired(x, files.past(x.path))} - unfinished
    for subject, own in reasons.items():
        if isinstance(subject, bytes | EntryName):
            path = _path_of(subject)
            past = files.past(path)
            if past.previous and not _DAMAGE.isdisjoint(reasons.get(path, ())):
                # A user's secrets are in other files, which the same command has changed.
                for other, its_past in scene.observed.files.items():
                    if (
                        its_past.previous
                        and its_past.action == past.action
                        and other not in repaired
                    ):
                        steps.append(_undo(other, its_past))
            elif Reason.MAY_BE_DELETED in own:  # restore only accepts a name that the backup has
                steps.append(NextStep(path) if path in scene.backup.files else _undo(path, past))
            elif own <= _NEEDS_NAME:
                name = files.name_for(subject)
                steps.append(NextStep(name, sensitive_file=_path_of(name)))
                if half := files.renewed_half(path):
                    steps.append(NextStep(half, sensitive_file=path))
            elif own <= _OVERRIDABLE | _NEEDS_NAME and path in scene.backup.files:
                is_cron = kind_of(path).syntax is Syntax.CRON
                steps.append(NextStep(path if is_cron else subject, _EXACT_DRY_RUN))
    return steps


def _is_repaired(change: FileChange, past: LastChange) -> bool:
    """Whether a write replaces all entries that the file's last change has altered or removed."""
    previous, present, result = (
        entries_of(change.path, text if isinstance(text, bytes) else b"")
        for text in (past.previous, change.before, change.after)
    )
    altered = (name for name, text in previous.items() if present.get(name) != text)
    return all(result.get(name) != present.get(name) for name in altered)


def _undo(path: bytes, past: LastChange, *options: str) -> NextStep:
    return NextStep(path, options, past.while_previous, past.action)


def _path_of(subject: bytes | EntryName) -> bytes:
    return subject.path if isinstance(subject, EntryName) else subject


class _GuestSteps:
    """Prefers an undo, then ``--only``, and last a dry run of ``--exact``."""

    def __init__(self, scene: Scene, guests: Guests, context: Context, plan: Plan) -> None:
        self._scene = scene
        self._guests = guests
        self._context = replace(context, read=None)
        self._result = scene.present.after(plan.changes).files
        self._tree = Configuration(self._result)
        self._past_storages = scene.observed.files.get(STORAGES, LastChange())
        self._storages: set[bytes] | None = None
        if not scene.is_lost(STORAGES) and all(x.path != STORAGES for x in plan.changes):
            self._storages = {*entries_of(STORAGES, self._result[STORAGES])}

    def steps(self, reasons: Mapping[int, AbstractSet[Enum]]) -> Iterator[NextStep]:
        """Yield the step for each guest that has one, given the reasons why it stays."""
        guests = self._guests
        changed = [x for x in reasons if guests.current(x).strip() and guests.past(x).previous]
        actions = Counter(past.action for past in self._scene.observed.guests.values())
        del actions[None]
        suspects = [
            vmid
            for vmid in changed
            if self._is_suspect(vmid, reasons[vmid], actions[guests.past(vmid).action])
        ]
        undos = dict(self._undos(suspects))
        keys = {}
        for vmid, own in reasons.items():
            if own & {Reason.NO_VERSION, Reason.LOCKED} or own == {Finding.NOT_A_MEMBER}:
                continue
            if own <= {*_NEEDS_NAME, Reason.NOTHING_TO_MIX}:
                yield NextStep(vmid)
            elif vmid in undos:
                yield undos[vmid]
            elif Finding.STORAGE_UNAVAILABLE in own and self._had_its_storages(vmid):
                yield _undo(STORAGES, self._past_storages)
            elif self._is_final(vmid, own):
                continue
            elif taken := self._keys(vmid, own):
                keys[vmid] = taken
            else:
                yield NextStep(vmid, _EXACT_DRY_RUN)
        # One command serves the guests for which the others' keys change nothing.
        common = {key for each in keys.values() for key in each}
        for vmid, taken in keys.items():
            differing = changed_keys(self._afterwards(vmid), guests.in_backup(vmid) or b"")
            chosen = common if common.intersection(differing) == taken else taken
            yield NextStep(vmid, ("--only", ",".join(sorted(chosen))))

    def _is_suspect(self, vmid: int, reasons: AbstractSet[Enum], guests_in_action: int) -> bool:
        """Whether a guest's last change may be the accident, and is not a step of a task."""
        before = guest_of(self._guests.past(vmid).previous)
        now = guest_of(self._guests.current(vmid))
        if reasons & _DAMAGE:
            return True
        if changed := before.assets ^ now.assets:  # qm set first saves a value as a pending change
            is_applied = all(x.kind is AssetKind.PENDING and x not in now.assets for x in changed)
            return not is_applied and before.lock in (None, now.lock)
        if self._guests.is_named(vmid) and reasons & _NO_VERSION_FITS:
            return True
        return guests_in_action > 1 or Reason.HIBERNATED in reasons

    def _undos(self, vmids: Sequence[int]) -> Iterator[tuple[int, NextStep]]:
        """Yield the undo of each guest's last change, if the check lets it pass or be forced."""
        guests = self._guests
        after = {**self._result, **{guests.path_of(x): guests.past(x).previous for x in vmids}}
        objections = defaultdict(list)
        for each in check_result(self._result, after, self._context) if vmids else ():
            if each.kind is Kind.WARNING:
                objections[each.subject].append(each)
        passing = [x for x in vmids if all(self._drops_nothing(x, each) for each in objections[x])]
        if len(passing) < len(vmids):  # the others may only pass together with the refused ones
            yield from self._undos(passing)
            return
        for vmid in vmids:
            options = ("--force",) if objections[vmid] else ()
            yield vmid, _undo(guests.path_of(vmid), guests.past(vmid), *options)

    def _drops_nothing(self, vmid: int, objection: Decision) -> bool:
        """A snapshot that is cut off counts as another one with the same name."""
        if objection.reason is not Finding.ASSET_LOST:
            return objection.reason in _FORCEABLE
        before = guest_of(self._guests.past(vmid).previous)
        now = guest_of(self._guests.current(vmid))
        dropped = {*map(str, now.assets)} - {*map(str, before.assets)}
        return all(self._place(vmid).has(x) is False for x in dropped & {*objection.details})

    def _had_its_storages(self, vmid: int) -> bool:
        """Whether the previous revision of storage.cfg has all that a guest needs."""
        path, previous = self._guests.path_of(vmid), self._past_storages.previous
        files = {STORAGES: previous, path: self._result[path]}
        return bool(previous) and not unavailable_storages(files)[vmid]

    def _is_final(self, vmid: int, reasons: AbstractSet[Enum]) -> bool:
        """Whether no option would write the backup's version."""
        if self._guests.in_backup(vmid) is None or self._scene.selection.is_exact:
            return True
        is_later = Finding.IDENTITY_CHANGES in reasons and self._guests.has_later_identity(vmid)
        return is_later or not reasons <= _OVERRIDABLE

    def _keys(self, vmid: int, reasons: AbstractSet[Enum]) -> set[str]:
        current = self._afterwards(vmid)
        if reasons & _NO_KEYS_FIT or self._scene.selection.keys or not current.strip():
            return set()
        in_backup = self._guests.in_backup(vmid) or current
        repeated = {x for x, lines in guest_of(current).blocks[0].settings.items() if lines[1:]}
        has_lost_header = any(x != "description" and "." not in x for x in repeated)
        if has_lost_header or is_same_guest(current, in_backup) is False:
            return set()
        keys = {*_keys_to_take(current, in_backup, self._place(vmid))}
        if Finding.REFERENCE_BROKEN in reasons:
            path = self._guests.path_of(vmid)
            needs = {x: needs_of_guest(path, with_keys_of(b"", in_backup, [x])) for x in keys}
            keys = {key for key in keys if all(map(self._tree.provides, needs[key]))}
        # A file without any volume may be all that is left of another guest.
        return keys if guest_of(with_keys_of(current, in_backup, keys)).volumes else set()

    def _afterwards(self, vmid: int) -> bytes:
        return self._result.get(self._guests.path_of(vmid), b"")

    def _place(self, vmid: int) -> _Place:
        return _Place(node_of(self._guests.path_of(vmid)), self._storages, self._context.inventory)


def _keys_to_take(current: bytes, in_backup: bytes, place: _Place) -> list[str]:
    """Return the keys that differ from the backup's, unless they belong to disks or tasks."""
    now, then = guest_of(current), guest_of(in_backup)
    keys = []
    has_other_drives = False
    for key in changed_keys(current, in_backup):
        line, old = now.lines.get(key), then.lines.get(key)
        if key.startswith(_STATE_KEYS) or (key in _IDENTITY_KEYS and line):
            continue
        if old and old.is_disk and not line and _is_unnamed(old, now.volumes, place):
            return []  # the guest would stay without its disk, or get an outdated one
        if not any(each and each.is_disk for each in (line, old)) or (
            line and old and _may_take_drive(line, old, now.volumes, place)
        ):
            keys.append(key)
        elif not (line and old):
            has_other_drives = True
    return [key for key in keys if not (has_other_drives and key in _KEYS_TIED_TO_DRIVES)]


def _is_unnamed(old: Line, in_use: AbstractSet[str], place: _Place) -> bool:
    """Whether a drive's volume may still exist, although the guest's file no longer names it."""
    return any(place.has(x) is not False and volume_name(x) not in in_use for x in old.volumes)


def _may_take_drive(line: Line, old: Line, in_use: AbstractSet[str], place: _Place) -> bool:
    """Whether a drive has other options, or a missing volume in place of one that exists."""
    if line.source == old.source:
        return line.option("size") in ("", old.option("size"))
    is_missing = all(place.has(each) is False for each in line.volumes)
    return is_missing and bool(place.has(old.source)) and _is_unnamed(old, in_use, place)
