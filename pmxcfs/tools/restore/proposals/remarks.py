"""Explains a restore's plan: where each unit comes from, what stays, and what damage remains.

Nothing here changes what is written.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from pmxcfs.core.pve import references, users
from pmxcfs.core.pve.entries import (
    entries_of,
    guests_of,
    has_entries,
    meaning_of,
    numbered_unreadable,
    unreadable_in,
)
from pmxcfs.core.pve.files import (
    HA_RESOURCES,
    HA_RULES,
    LOGIN_SECRETS,
    REPLICATION,
    STORAGES,
    Role,
    Syntax,
    guest_owning,
    kind_of,
    owner_of,
)
from pmxcfs.core.pve.guest_keys import keys_in
from pmxcfs.core.pve.guests import (
    AssetKind,
    differ_only_plainly,
    guest_of,
    lock_of,
    without_backup_lock,
)
from pmxcfs.core.pve.needs import STORAGE, USERS, objects_named_by
from pmxcfs.core.pve.sections import by_name, sections_of
from pmxcfs.core.terminal.output import printable
from pmxcfs.tools import check as result_check
from pmxcfs.tools.check import Context, Finding
from pmxcfs.tools.check.comparison import Comparison
from pmxcfs.tools.check.references import rules_without
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Reason
from pmxcfs.tools.planner.plan import Files, is_restorable, members_of, node_of, places_of, unit_at
from pmxcfs.tools.restore.proposals.evidence import LastChange
from pmxcfs.tools.restore.proposals.file_units import OtherFiles
from pmxcfs.tools.restore.proposals.guest_units import DESTROYING_TASKS, Guests
from pmxcfs.tools.restore.proposals.selection import Scene, Unit
from pmxcfs.tools.settling.vmids import PLACEHOLDER_LOCKS


class Report:
    """The decisions about a plan whose units are settled, and which writes these files."""

    def __init__(
        self, scene: Scene, guests: Guests, files: OtherFiles, context: Context, written: Files
    ) -> None:
        self._scene = scene
        self._guests = guests
        self._files = files
        self._context = context
        self._written = written
        self._backup = scene.backup.files
        self._result = {**scene.present.files, **written}
        self._places = places_of(self._result)
        self._selected = guests.selected
        self._comparison = Comparison(scene.present.files, self._result, context)

    def decisions(self, units: Sequence[Unit], findings: Sequence[Decision]) -> list[Decision]:
        """Return them together with the check's remaining findings."""
        decisions = [
            *map(self._as_failure_if_node_is_gone, findings),
            *(each for unit in units for each in self._of_unit(unit)),
            *self._newer_units(),
            *self._ineffective_keys(),
            *self._newer_parts_that_are_lost(units),
            *self._entries_that_are_lost(units),
            *self._unreadable_files(),
            *self._unreadable_copy(),
            *self._guests_without_any_version(),
            *self._guests_that_have_left_the_nodes(),
            *self._broken_references(),
            *self._entries_without_secret(),
            *self._effects_on_ha(),
            *self._belongings(),
            *self._permissions_of_storages(),
            *self._rules_that_are_missing(),
        ]
        failures = {x.as_kind(Kind.EFFECT) for x in decisions if x.kind is Kind.IMPOSSIBLE}
        return [self._with_first_reason(each) for each in decisions if each not in failures]

    def _with_first_reason(self, decision: Decision) -> Decision:
        """Naming a permission or a pool membership does not help if its guest was replaced."""
        entry = decision.subject
        if (
            decision.reason is Reason.SENSITIVE
            and isinstance(entry, EntryName)
            and entry.path == USERS
        ):
            vmid = users.records_in(self._backup[USERS])[entry.name].guest
            if vmid and self._comparison.is_later_guest(vmid):
                return decision._replace(reason=Finding.MEANT_FOR_ANOTHER)
        return decision

    def _rests_on_backup_alone(self, unit: Unit) -> bool:
        """Whether a unit, or a part that no storage lists, is lost, and the history lacks it."""
        if unit.substitute is not None or self._past(unit).previous:
            return False
        if self._scene.is_lost(unit.path):
            return True
        vmid = unit.subject
        if not isinstance(vmid, int) or differ_only_plainly(
            self._guests.current(vmid), unit.wanted or b""
        ):
            return False
        return bool(self._guests.cut_off(vmid))

    def _of_unit(self, unit: Unit) -> Iterator[Decision]:
        scene = self._scene
        is_lost = scene.is_lost(unit.path)
        if unit.version is None:
            if unit.subject in self._written:  # IPAM's state gets the records of returning subnets
                return
            is_newer = isinstance(unit.subject, int) and unit.subject not in scene.backup_places
            was_deleted = is_newer and Finding.ASSET_DELETED in {x.reason for x in unit.objections}
            yield from (x.as_kind(Kind.NOTE) if was_deleted else x for x in unit.objections)
            if is_lost and self._past(unit).has_remnant:
                subject = unit.subject if isinstance(unit.subject, int) else unit.path
                yield Kind.IMPOSSIBLE.of(subject, Reason.LAST_IS_REMNANT)
            return
        if unit.wanted is None:
            if unit.path not in self._written:
                return
            if unit.objections or not self._is_as_in_backup(unit):
                yield Kind.EFFECT.of(unit.subject, Reason.FROM_HISTORY)
            for each in unit.objections:
                yield Kind.NOTE.of(
                    each.subject, each.reason, each.details, **dict(each.facts), not_used="backup"
                )
        elif self._rests_on_backup_alone(unit):
            subject = unit.subject if isinstance(unit.subject, int) else unit.path
            yield Kind.UNCHECKED.of(subject, Reason.FROM_BACKUP_ONLY)
        elif unit.subject == unit.path and self._replaces_what_may_be_in_use(unit):
            what = kind_of(unit.path).description
            yield Kind.UNCHECKED.of(unit.path, Reason.REPLACED_ON_REQUEST, what=what)
        if unit.wanted is not None and self._has_newer_version(unit, unit.wanted):
            yield Kind.NOTE.of(unit.subject, Reason.NEWER_VERSION)
        if is_lost and isinstance(unit.subject, int) and self._past(unit).has_remnant:
            yield Kind.NOTE.of(unit.subject, Reason.LAST_IS_REMNANT)
        if isinstance(unit.subject, int):
            yield from self._caveats_of_guest(unit.subject, unit)

    def _replaces_what_may_be_in_use(self, unit: Unit) -> bool:
        is_setting = kind_of(unit.path).role is Role.SETTING
        return not is_setting and unit.wanted != self._files.newest(unit.path)

    def _past(self, unit: Unit) -> LastChange:
        if isinstance(unit.subject, int):
            return self._guests.past(unit.subject)
        return self._files.past_of(unit)

    def _has_newer_version(self, unit: Unit, written: bytes) -> bool:
        """Whether a unit's previous revision is neither its new version nor its present one."""
        previous, present = self._past(unit).previous, self._scene.present.files.get(unit.path, b"")
        if isinstance(unit.subject, EntryName):
            previous, present = (
                entries_of(unit.path, each).get(unit.subject.name, b"")
                for each in (previous, present)
            )
            known = (meaning_of(unit.path, each) for each in (written, present))
            return bool(previous) and meaning_of(unit.path, previous) not in known
        if previous in (b"", written, present) or self._scene.selection.keys:
            return False
        if not isinstance(unit.subject, int):
            return True
        is_step_of_task = bool(present.strip()) and any(
            each.kind in (AssetKind.LOCK, AssetKind.PENDING) for each in guest_of(previous).assets
        )
        is_backups = without_backup_lock(previous) in (written, self._in_backup(unit.subject))
        return not (is_step_of_task or is_backups or guest_of(previous).lock in PLACEHOLDER_LOCKS)

    def _is_as_in_backup(self, unit: Unit) -> bool:
        if not isinstance(unit.subject, EntryName):
            return False
        old = entries_of(unit.path, self._backup.get(unit.path, b"")).get(unit.subject.name, b"")
        return meaning_of(unit.path, old) == meaning_of(unit.path, unit.substitute or b"")

    def _caveats_of_guest(self, vmid: int, unit: Unit) -> Iterator[Decision]:
        guests = self._guests
        node = node_of(unit.path)
        origin = node_of(self._scene.backup_places.get(vmid, unit.path))
        if not guests.known_node(vmid):
            yield Kind.UNCHECKED.of(vmid, Reason.MAY_HAVE_MIGRATED, node=origin)
            if vmid in references.replication_jobs(self._backup.get(REPLICATION, b"")):
                yield Kind.UNCHECKED.of(vmid, Reason.REPLICA_UNKNOWN)
        elif vmid not in self._scene.places and node != origin:
            yield Kind.EFFECT.of(vmid, Reason.HAS_MIGRATED, old=origin, new=node)
        elif vmid in self._scene.places and node in self._scene.nodes - {self._scene.observed.node}:
            is_taken = self._context.inventory.has_proxmox  # over SSH
            yield from (
                [] if is_taken else [Kind.UNCHECKED.of(vmid, Reason.LOCK_IS_REMOTE, node=node)]
            )
        if lock := lock_of(unit.version or b""):
            yield Kind.EFFECT.of(vmid, Reason.RETURNS_LOCKED, [lock])
        if guests.is_running(vmid) and unit.version != unit.substitute:
            yield Kind.EFFECT.of(vmid, Reason.IS_RUNNING)

    def _newer_units(self) -> Iterator[Decision]:
        for vmid in self._selected:
            if vmid in self._scene.places and vmid not in self._scene.backup_places:
                if not self._guests.is_named(vmid):
                    yield Kind.NOTE.of(self._places[vmid], Reason.NEWER_FILE)
                elif self._places[vmid] not in self._written:
                    yield Kind.IMPOSSIBLE.of(vmid, Reason.NOT_IN_BACKUP)
        for path in filter(self._scene.selection.covers, self._files.paths):
            if path not in self._backup:
                if path in self._scene.present.files and is_restorable(path):
                    yield Kind.NOTE.of(path, Reason.NEWER_FILE)
            elif has_entries(path) and not self._scene.is_lost(path):
                old = entries_of(path, self._backup[path])
                newer = [x for x in entries_of(path, self._result[path]) if x not in old]
                if kind_of(path).syntax is Syntax.CRON and newer:  # its lines can have secrets
                    newer = [b"jobs"]
                yield from (Kind.KEPT.of(EntryName(path, x), Reason.NEWER_ENTRY) for x in newer)

    def _ineffective_keys(self) -> Iterator[Decision]:
        """Yield the keys of ``--only`` that no version has, or that a pending change overrides."""
        selection = self._scene.selection
        if not selection.keys:
            return
        trees = (self._scene.present.files, self._backup, self._result)
        paths = {*selection.scopes, *map(self._guests.path_of, self._selected)}
        known = {key for tree in trees for x in paths for key in keys_in(tree.get(x, b""))}
        for path, name in selection.entries:
            sections = (by_name(tree.get(path, b"")).get(name) for tree in trees)
            known |= {key for each in sections if each for key in each.keys}
        yield from (Kind.IMPOSSIBLE.of(x, Reason.NO_SUCH_KEY) for x in {*selection.keys} - known)
        for vmid in self._selected:
            assets = guest_of(self._guests.current(vmid)).assets
            pending = {x.name: x.slot for x in assets if x.kind is AssetKind.PENDING}
            if keys := {*selection.keys} & {*pending, *pending.get("delete", "").split(",")}:
                yield Kind.IMPOSSIBLE.of(vmid, Reason.OVERRIDDEN_BY_PENDING, sorted(keys))

    # Damage that remains

    def _newer_parts_that_are_lost(self, units: Sequence[Unit]) -> Iterator[Decision]:
        """Yield what the last change of a damaged guest took, and only the history has."""
        kind = Kind.WARNING if self._scene.selection.is_exact else Kind.IMPOSSIBLE
        for vmid in self._selected:
            if removed := self._guests.removed_by_last_change(vmid, self._context.inventory):
                yield kind.of(vmid, Reason.NEWER_PARTS_LOST, removed)
        differing = {unit.subject for unit in units}
        actions = {self._guests.past(x).action for x in differing if isinstance(x, int)} - {None}
        for vmid in {*self._selected} - self._scene.backup_places.keys() - differing:
            past = self._guests.past(vmid)
            if past.action in actions and not guest_of(past.previous).lock:
                yield Kind.IMPOSSIBLE.of(vmid, Reason.NEWER_PARTS_LOST)

    def _entries_that_are_lost(self, units: Sequence[Unit]) -> Iterator[Decision]:
        """Yield the other entries that the command which damaged a restored one has changed."""
        scene = self._scene
        differing = {unit.subject for unit in units}
        stated = differing | {each.subject for each in self._rules_that_are_missing()}
        hit = {x: self._hit_by_last_change(x, scene.present.files) for x in scene.observed.files}
        actions = {self._files.past(x).action for x in hit if hit[x] & differing}
        # Proxmox VE empties a file when it deletes the only entry.
        emptied = (x for x in self._written if scene.is_lost(x) and x in scene.present.files)
        actions |= {self._files.past(x).action for x in emptied if has_entries(x)} - {None}
        for path, entries in hit.items() if not scene.selection.is_exact else ():
            is_selected = path in self._files.paths or path in LOGIN_SECRETS  # they follow a login
            in_backup = entries_of(path, self._backup.get(path, b"")) if is_selected else {}
            lost = (entries & self._hit_by_last_change(path, self._result)) - stated
            names = [printable(x.name) for x in lost if x.name not in in_backup]
            is_suspect = path in scene.selection.named and path not in self._written
            if names and (is_suspect or self._files.past(path).action in actions):
                yield Kind.IMPOSSIBLE.of(path, Reason.NEWER_PARTS_LOST, sorted(names))

    def _hit_by_last_change(self, path: bytes, files: Files) -> set[EntryName]:
        """A lost file that is selected starts from its last revision, and so lacks nothing."""
        if self._scene.is_lost(path) and self._scene.selection.covers(path):
            return set()
        present = entries_of(path, files.get(path, b""))
        return {
            EntryName(path, name)
            for name, text in entries_of(path, self._files.past(path).previous).items()
            if name not in present or meaning_of(path, text) != meaning_of(path, present[name])
        }

    def _unreadable_files(self) -> Iterator[Decision]:
        """Yield the selected files of which Proxmox VE rejects a line that the backup lacks."""
        selected = filter(self._scene.selection.covers, self._files.paths)
        subjects: dict[bytes, int | bytes] = {x: x for x in selected}
        subjects |= {self._places[x]: x for x in self._selected if x in self._places}
        texts = {
            path: self._result[path]
            for path in subjects
            if self._result.get(path) and self._result[path] != self._in_backup(subjects[path])
        }
        verdicts = self._context.read(texts) if self._context.read and texts else {}
        for path, text in texts.items():
            lines = [b"", *text.split(b"\n")]
            known = {*self._in_backup(subjects[path]).split(b"\n")} - {b""}
            numbers = {x.line for x in verdicts.get(path, ()) if lines[x.line] not in known}
            if has_entries(path):
                old = unreadable_in(path, self._backup.get(path, b""))
                numbers |= {at for at, part in numbered_unreadable(path, text) if part not in old}
            if numbers:
                places = [f"line {each}" for each in sorted(numbers) if each]
                yield Kind.IMPOSSIBLE.of(subjects[path], Reason.STILL_DAMAGED, places)

    def _unreadable_copy(self) -> Iterator[Decision]:
        """An entry may be missing from the result because a saved copy has a typo."""
        for path in self._scene.selection.named if self._context.is_single_file else ():
            text = self._backup.get(path, b"")
            if has_entries(path) and (parts := [*numbered_unreadable(path, text)]):
                lines = (f"line {number}" for number, _ in parts)
                yield Kind.IMPOSSIBLE.of(path, Reason.COPY_UNREADABLE, lines)

    def _in_backup(self, subject: int | bytes) -> bytes:
        if isinstance(subject, int):
            return self._guests.in_backup(subject) or b""
        return self._backup.get(subject, b"")

    def _guests_without_any_version(self) -> Iterator[Decision]:
        """Yield the guests that are newer than the backup, and of which only traces are left."""
        scene = self._scene
        for vmid in self._selected:
            is_empty = vmid in scene.places and not self._guests.newest(vmid)
            if is_empty and vmid not in scene.backup_places:
                yield Kind.IMPOSSIBLE.of(vmid, Reason.NO_VERSION)
        directories = scene.selection.scopes & scene.backup.directories
        if not (scene.selection.is_everything or any(x.startswith(b"nodes") for x in directories)):
            return
        for vmid in scene.backup_places.keys() - self._places.keys() - {*self._selected}:
            if not self._guests.known_node(vmid):
                yield Kind.KEPT.of(vmid, Reason.MAY_BE_IN_DIRECTORY)
        observed = scene.observed
        traces = {*observed.running, *observed.running_here, *observed.tasks}
        if not observed.has_whole_history:
            traces |= {*self._owners_of_newer_volumes()}
        traces -= {vmid for vmid, tasks in observed.tasks.items() if tasks[-1] in DESTROYING_TASKS}
        recorded = {*map(unit_at, observed.timeline.paths)} if traces and observed.timeline else ()
        for vmid in sorted(traces - {*self._guests.vmids} - observed.guests.keys()):
            reason = Reason.LOST_BEFORE_BACKUP if vmid in recorded else Reason.NO_VERSION
            yield Kind.IMPOSSIBLE.of(vmid, reason)

    def _owners_of_newer_volumes(self) -> Iterator[int]:
        inventory = self._context.inventory
        if inventory.at_backup is None:
            return
        old_storages = {b"local", *entries_of(STORAGES, self._backup.get(STORAGES, b""))}
        for node in sorted(self._scene.nodes):
            for storage in {b"local", *entries_of(STORAGES, self._result.get(STORAGES, b""))}:
                for name, volume in (inventory.listing(node, storage) or {}).items():
                    existed = storage in old_storages and inventory.at_backup.has(node, name)
                    if volume.vmid and existed is False and ":backup/" not in name:
                        yield volume.vmid

    def _guests_that_have_left_the_nodes(self) -> Iterator[Decision]:
        scene = self._scene
        for vmid in scene.places.keys() & scene.backup_places.keys() & {*self._selected}:
            node = node_of(scene.places[vmid])
            if node not in scene.nodes and node_of(scene.backup_places[vmid]) in scene.nodes:
                yield Kind.IMPOSSIBLE.of(vmid, Finding.NOT_A_MEMBER, node=node)

    def _broken_references(self) -> Iterator[Decision]:
        """Yield the guests that still lack a storage, and the HA resources that lack a guest."""
        selection = self._scene.selection
        concerned = {*self._places} if selection.covers(STORAGES) else {*self._selected}
        if self._result.get(STORAGES) == self._backup.get(STORAGES):
            files = self._result.items() - self._backup.items()
            concerned = concerned & places_of(dict(files)).keys()
        if STORAGES in self._backup:
            now = _unavailable_storages(self._result, self._places, concerned)
            then = _unavailable_storages(self._backup, self._scene.backup_places, now.keys())
            for vmid, names in now.items():
                for name in sorted(names - then.get(vmid, set())):
                    facts = {"storage": printable(name), "node": node_of(self._places[vmid])}
                    yield Kind.IMPOSSIBLE.of(vmid, Finding.STORAGE_UNAVAILABLE, **facts)
        if selection.covers(HA_RESOURCES):
            for name in result_check.orphaned_resources(self._result):
                yield Kind.IMPOSSIBLE.of(EntryName(HA_RESOURCES, name), Reason.ORPHANED_RESOURCE)

    def _entries_without_secret(self) -> Iterator[Decision]:
        """A saved single file lacks the secrets that its entries have in other files."""
        if not self._context.is_single_file:
            return
        owners = {owner_of(path) for path in self._result if path.startswith(b"priv/")}
        for path, content in self._written.items():
            present = entries_of(path, self._scene.present.files.get(path, b""))
            for name, text in entries_of(path, content).items():
                if name in present or (kind_of(path).defines, name) in owners:
                    continue
                for private, reason in _secrets_needed(path, name, text):
                    if name not in entries_of(private, self._result.get(private, b"")):
                        yield Kind.IMPOSSIBLE.of(EntryName(path, name), reason)

    def _as_failure_if_node_is_gone(self, finding: Decision) -> Decision:
        """A guest that could start in the backup, but cannot afterwards, is not fully restored."""
        if finding.reason is not Finding.NOT_A_MEMBER:
            return finding
        observed = self._scene.observed
        was_removed = dict(finding.facts)["node"] in members_of(self._backup)
        home = b"nodes/" + observed.node.encode()
        was_renamed = observed.is_standalone and home not in self._scene.backup.directories
        return finding.as_kind(Kind.IMPOSSIBLE) if was_removed or was_renamed else finding

    # Around the restored files

    def _effects_on_ha(self) -> Iterator[Decision]:
        """Yield what an armed HA does as soon as the files are written."""
        if not self._scene.observed.is_ha_armed:
            return
        before = references.managed_guests(self._scene.present.files.get(HA_RESOURCES, b""))
        after = references.managed_guests(self._result.get(HA_RESOURCES, b""))
        for vmid, state in sorted(after.items()):
            is_returning = vmid in self._places and vmid not in self._scene.places
            if is_returning or state != before.get(vmid):
                yield Kind.EFFECT.of(vmid, Reason.HA_ACTS, state=printable(state))
        for path in self._written:
            if path.startswith(b"ha/") and kind_of(path).nodes:
                yield Kind.EFFECT.of(path, Reason.HA_MAY_MIGRATE)

    def _rules_that_are_missing(self) -> Iterator[Decision]:
        if HA_RESOURCES not in self._written or HA_RULES in self._files.paths:
            return
        trees = self._comparison
        returning = trees.after.entries(HA_RESOURCES).keys() - trees.present.entries(HA_RESOURCES)
        texts = (each.get(HA_RULES, b"") for each in (self._backup, self._result))
        for name in rules_without(returning, *texts):
            yield Kind.IMPOSSIBLE.of(EntryName(HA_RULES, name), Reason.RULE_MISSING)

    def _belongings(self) -> Iterator[Decision]:
        """Yield what the restored guests and users had in files that were not selected."""
        if self._scene.selection.is_everything:
            return
        had, has = _files_by_guest(self._backup), _files_by_guest(self._result)
        for vmid in places_of(self._written):
            if self._guests.in_backup(vmid) and not self._guests.is_replaced(vmid):
                for path in sorted(had[vmid] - has[vmid]):
                    if not self._scene.selection.covers(path):
                        yield Kind.NOTE.of(vmid, Reason.ALSO_HAD, path=printable(path))
        named = {each.name for each in self._scene.selection.entries if each.path == USERS}
        present = entries_of(USERS, self._result.get(USERS, b""))
        for name in entries_of(USERS, self._backup.get(USERS, b"")) if named else ():
            holder = name.split(b":")[2] if name.startswith(b"acl:") else b""
            if holder.partition(b"!")[0] in named and name not in present:
                yield Kind.IMPOSSIBLE.of(EntryName(USERS, name), Reason.SENSITIVE)

    def _permissions_of_storages(self) -> Iterator[Decision]:
        """Proxmox VE deletes a storage's permissions with it."""
        trees = self._comparison
        returning = trees.after.entries(STORAGES).keys() - trees.present.entries(STORAGES)
        if not returning or self._scene.selection.covers(USERS):
            return
        for name, text in trees.origin.entries(USERS).items():
            objects = objects_named_by(USERS, name, text)
            is_own = any(what == STORAGE and x in returning for what, x in objects)
            if is_own and name not in trees.after.entries(USERS):
                yield Kind.NOTE.of(EntryName(USERS, name), Reason.PERMISSION_MISSING)


def _secrets_needed(path: bytes, name: bytes, text: bytes) -> Iterator[tuple[bytes, Reason]]:
    """Yield the private files in which an entry has a secret, and what its absence means."""
    if path != USERS:
        sections = sections_of(text) if kind_of(path).syntax is Syntax.SECTIONS else ()
        if any(each.values("username") for each in sections):
            yield b"priv/" + path, Reason.SECRET_MISSING
        return
    record = users.record_of(name, text)
    if record.kind == b"token":
        yield b"priv/token.cfg", Reason.SECRET_MISSING
    if record.kind == b"user" and name.endswith(b"@pve"):
        yield b"priv/shadow.cfg", Reason.SECRET_MISSING
    if record.kind == b"user" and b"".join(record.fields[7:]).startswith(b"x"):
        yield b"priv/tfa.cfg", Reason.FACTOR_MISSING


def _unavailable_storages(
    files: Files, places: Mapping[int, bytes], vmids: Iterable[int]
) -> dict[int, set[bytes]]:
    paths = (STORAGES, *(places[vmid] for vmid in vmids if vmid in places))
    found = result_check.unavailable_storages({path: files.get(path, b"") for path in paths})
    return {vmid: names for vmid, names in found.items() if names}


def _files_by_guest(files: Files) -> defaultdict[int, set[bytes]]:
    """Return the files, besides its configuration, that have something for each guest."""
    found: defaultdict[int, set[bytes]] = defaultdict(set)
    for path, content in files.items():
        if path.startswith(b"nodes/"):
            continue
        if owner := guest_owning(path):
            found[owner].add(path)
        for name, text in entries_of(path, content).items():
            for vmid in guests_of(path, name, text):
                found[vmid].add(path)
    return found
