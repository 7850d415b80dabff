"""Finds the damage in a tree as it is, with the result check.

The check is given a plan that writes the whole tree into an empty one, so it finds everything that
is wrong. Of that, damage is what keeps something from working. People leave the rest on purpose: an
unused volume, a disk that two guests share, or a permission for a guest that is gone.

Keys and the locks of tasks are checked too. No plan can break them unnoticed.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum, unique
from functools import cache, cached_property
from typing import Final, NamedTuple

from pmxcfs.core.pve import references, storages
from pmxcfs.core.pve.answers import Dropped
from pmxcfs.core.pve.entries import with_entries
from pmxcfs.core.pve.files import (
    HA_RESOURCES,
    REPLICATION,
    ROOT_CERTIFICATE,
    ROOT_KEY,
    STORAGES,
    TICKET_KEY,
    WEB_KEY,
    Syntax,
    kind_of,
)
from pmxcfs.core.pve.guest_config import volume_name
from pmxcfs.core.pve.guests import guest_of, lock_of
from pmxcfs.core.pve.needs import (
    DEFINED_IN,
    GUEST,
    NODE,
    STORAGE,
    USERS,
    Configuration,
    Need,
    needs_of_entry,
    needs_of_guest,
)
from pmxcfs.core.pve.sections import by_name
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.tools.check import check_result
from pmxcfs.tools.check.comparison import Context, Finding
from pmxcfs.tools.check.inventory import Inventory, storage_of
from pmxcfs.tools.check.references import CLUSTER_FIREWALL, name_of_need, unresolved_in_firewalls
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind
from pmxcfs.tools.planner.plan import Files, node_of

Unit = int | bytes | EntryName

Abandoned = Mapping[int, Collection[str]]
"""The volumes that no guest names, for each VMID that has no configuration."""

_PASSWORDS: Final = b"priv/shadow.cfg"
_UNMET: Final = (
    Finding.STORAGE_UNAVAILABLE,
    Finding.CANNOT_START,
    Finding.REFERENCE_BROKEN,
    Finding.HA_WITHOUT_GUEST,
)
_OTHER_DISKS: Final = (Finding.IDENTITY_CHANGES, Finding.DUPLICATE_VOLUME, Finding.VOLUME_MOVES)
"""With such a version, a guest would start on an outdated disk, or on another guest's."""


@unique
class Harm(Enum):
    """The kinds of damage. ``planner.decisions`` explains their templates."""

    INVALID = "Proxmox VE cannot parse {place}"
    EMPTY = "the configuration of {subject} is empty"
    FRAGMENT = "the configuration of {subject} is incomplete: it lacks {details}"
    COPY = "the configuration of {subject} is a copy of guest {other}'s, and lacks {details}"
    CANNOT_START = "{subject} cannot start: {details}"
    VOLUME_MISSING = "{subject} cannot start: its storage does not have {details}"
    FORMAT_UNSUPPORTED = (
        "the storage of {subject} lacks an option that allows the format of {details}"
    )
    REFERENCE_BROKEN = "{subject} does not work: {details}"
    HA_WITHOUT_GUEST = (
        "the resource {subject} has no guest, which stops Proxmox's HA manager from recovering any "
        "guest"
    )
    RULES_CONFLICT = "{subject} shares a guest with the rule {other}, so Proxmox VE ignores both"
    SUBNET_UNRECORDED = "{subject} has no record in {other}, so guests get no address"
    USERS_MISSING = "{subject} has lost {details}"
    STALE_LOCK = "{subject} has the lock '{details}', but no task is running for it"
    KEY_MISSING = "{subject} is missing or empty"
    KEY_UNREADABLE = "{subject} is not a valid key or certificate"
    KEY_MISMATCH = "{subject} does not fit {other}"


_ONE_OF_SEVERAL: Final = (
    Harm.CANNOT_START,
    Harm.FORMAT_UNSUPPORTED,
    Harm.REFERENCE_BROKEN,
    Harm.STALE_LOCK,
)
"""A unit can have these beside other damage, each with a repair of its own."""


_OF_DISKS: Final = (Harm.VOLUME_MISSING, Harm.CANNOT_START)


class Damage(NamedTuple):
    """Something in the tree that does not work.

    Attributes:
        decision: the damaged unit as its subject, and a ``Harm`` as its reason.
        causes: the units whose change can have done it, the most likely one first.
        is_certain: if not, it may always have been so. It then only counts if an earlier version
            of one of the causes repairs it.
    """

    decision: Decision
    causes: tuple[Unit, ...]
    is_certain: bool = True

    @staticmethod
    def of(
        unit: Unit,
        harm: Harm,
        details: Iterable[str] = (),
        causes: tuple[Unit, ...] = (),
        *,
        is_certain: bool = True,
        **facts: str,
    ) -> "Damage":
        """Return a damage, whose cause is by default the unit itself."""
        return Damage(Kind.WARNING.of(unit, harm, details, **facts), causes or (unit,), is_certain)

    @property
    def unit(self) -> Unit:
        """The guest, entry or file that does not work."""
        assert isinstance(self.decision.subject, int | bytes | EntryName)
        return self.decision.subject

    @property
    def harm(self) -> Enum:
        """The kind of damage."""
        return self.decision.reason


@dataclass(frozen=True, slots=True)
class Evidence:
    """What is known besides the files.

    Attributes:
        public_key: returns the public key in a key or a certificate: nothing if the text is
            neither, and None if that cannot be found out.
        stale_locks: the guests whose lock no task holds.
        inventory_of: returns the volumes of a storage, given another version of its entry.
    """

    context: Context
    public_key: Callable[[bytes], bytes | None] = lambda _text: None
    stale_locks: frozenset[int] = frozenset()
    inventory_of: Callable[[bytes], Inventory] = lambda _entry: Inventory()


class PresentTree:
    """A tree, and what is wrong with it."""

    def __init__(self, files: Files, evidence: Evidence) -> None:
        self.files = files
        self._evidence = evidence
        self._context = evidence.context
        self._tree = Configuration(files, evidence.context.members)
        self._is_met = cache(lambda need: self._tree.provides(need) or self._starts_without(need))

    def damage(self) -> list[Damage]:
        """Return all damage, causes before their effects."""
        return self._damage

    @cached_property
    def _decisions(self) -> set[Decision]:
        return {each.decision for each in self._damage}

    @cached_property
    def _damage(self) -> list[Damage]:
        return self._with_causes(
            [*self._invalid(self.files)],
            *self._of_units({}),
            *self._of_formats(self.files),
            *self._of_keys(),
        )

    def _with_causes(self, invalid: list[Damage], *others: Damage) -> list[Damage]:
        unreadable = {each.unit for each in invalid}

        def widened(cause: Unit) -> Unit:
            """An entry has not been lost alone if its file is empty or cannot be parsed."""
            if isinstance(cause, EntryName) and self.text_of(cause) is None:
                is_empty = not self.files.get(cause.path, b"").strip()
                return cause.path if is_empty or cause.path in unreadable else cause
            return cause

        return [*invalid, *(x._replace(causes=tuple(map(widened, x.causes))) for x in others)]

    def damage_in(self, paths: Collection[bytes]) -> list[Damage]:
        """Return the damage that some files have or may cause. That is faster if they are few."""
        others = {path: text for path, text in self.files.items() if path not in paths}
        own = {path: self.files[path] for path in paths if path in self.files}
        invalid = [*self._invalid(own)]
        found = [*self._of_units(others), *self._of_keys(paths), *self._of_dropped_storages(paths)]
        found += self._of_formats(paths)
        if others and not {CLUSTER_FIREWALL, *DEFINED_IN.values()}.isdisjoint(paths):
            unasked = PresentTree(self.files, Evidence(Context(members=self._context.members)))
            found += (x for x in unasked._of_units(own) if self.path_of(x.unit) not in paths)
        return [
            each
            for each in dict.fromkeys(self._with_causes(invalid, *found))
            if any(self.path_of(unit) in paths for unit in (each.unit, *each.causes))
        ]

    def unusable_keys(self, paths: Collection[bytes]) -> set[Unit]:
        """Return those of some files that should be a key or a certificate, and are none."""
        damage = (each for each in self._of_keys(paths) if each.harm is not Harm.KEY_MISMATCH)
        return {each.unit for each in damage if each.is_certain and each.unit in paths}

    def is_repaired_by(self, damage: Damage, cause: Unit, path: bytes, text: bytes) -> bool:
        """Whether another version of a cause, which it had at this path, ends a damage."""
        files = self._with_version(cause, path, text)
        if files == self.files or not self._keeps_disks(cause, text):
            return False
        if isinstance(cause, int) and lock_of(text):  # it is a task's intermediate state
            return False
        if damage.harm is Harm.VOLUME_MISSING and isinstance(cause, EntryName):
            return self._is_in_earlier_place(damage, cause.name, text)
        if damage.harm in _OF_DISKS and isinstance(cause, int):
            findings = check_result(self.files, files, replace(self._context, read=None))
            if any(each.reason in _OTHER_DISKS for each in findings):
                return False
        tree = PresentTree(files, self._evidence)
        paths = {tree.path_of(damage.unit)}
        if isinstance(cause, int):  # a guest that returns must have its volumes
            paths.add(tree.path_of(cause))
        if damage.harm is Harm.INVALID:
            remaining = [*tree._invalid({x: files[x] for x in paths})]
        else:
            others = {path: text for path, text in files.items() if path not in paths}
            remaining = [*tree._of_units(others), *tree._of_keys(paths)]
            remaining += (*tree._of_dropped_storages(paths), *tree._of_formats(paths))
        new = (x for x in remaining if x.unit == cause and x.decision not in self._decisions)
        # What was unreadable or empty may have hidden other damage. A guest's disk hides none.
        is_worse = damage.harm in _OF_DISKS and any(new)
        return not is_worse and not any(_is_unrepaired(damage, cause, each) for each in remaining)

    def text_of(self, unit: Unit) -> bytes | None:
        """Return a unit's present version, if it has one."""
        if isinstance(unit, EntryName):
            return self._tree.entries(unit.path).get(unit.name)
        return self.files.get(self.path_of(unit))

    def path_of(self, unit: Unit) -> bytes:
        """Return the file that has a unit; nothing for a guest that is gone."""
        if isinstance(unit, int):
            return self._tree.places.get(unit, b"")
        return unit.path if isinstance(unit, EntryName) else unit

    def unlisted_storages(self) -> dict[bytes, set[str]]:
        """Return the storages whose volumes are unknown, with the nodes where guests use them."""
        unlisted = defaultdict(set)
        for vmid, path in self._guests.items():
            node = node_of(path)
            for storage in map(storage_of, self._attached(vmid)):
                is_offered = self._tree.provides(Need(STORAGE, storage, node.encode()))
                if is_offered and self._context.inventory.listing(node, storage) is None:
                    unlisted[storage].add(node)
        return unlisted

    def abandoned_volumes(self) -> Abandoned:
        """Return the volumes that no guest names, of the VMIDs that have no configuration."""
        abandoned = defaultdict(set)
        for node in self._context.members:
            for storage in self._storages:
                for name, volume in (self._context.inventory.listing(node, storage) or {}).items():
                    has_guest = not volume.vmid or volume.vmid in self._tree.places
                    if volume.vmid and not has_guest and name not in self._named_volumes:
                        abandoned[volume.vmid].add(name)
        return abandoned

    @cached_property
    def _guests(self) -> Mapping[int, bytes]:
        """The guests of a former node are expected not to work."""
        places = self._tree.places.items()
        return {x: path for x, path in places if self._tree.provides(_node_need(path))}

    @cached_property
    def _storages(self) -> set[bytes]:
        return {b"local", *self._tree.sections(STORAGES)}

    @cached_property
    def _named_volumes(self) -> set[str]:
        return {x for vmid in self._tree.places for x in guest_of(self._tree.guest(vmid)).volumes}

    def _with_version(self, unit: Unit, path: bytes, text: bytes) -> Files:
        path = self.path_of(unit) or path
        if isinstance(unit, EntryName):
            text = with_entries(path, self.files.get(path, b""), {unit.name: text})
        return {**self.files, path: text}

    def _keeps_disks(self, unit: Unit, text: bytes) -> bool:
        """A version from before a disk was added does not repair that disk."""
        if not isinstance(unit, int):
            return True
        present = guest_of(self._tree.guest(unit)).disks.values()
        is_copy = any(self._owner(unit, each.volume) not in (None, unit) for each in present)
        return is_copy or all(x.key in guest_of(text).lines for x in present if x.is_attached)

    def _is_in_earlier_place(self, damage: Damage, storage: bytes, entry: bytes) -> bool:
        """A storage that points to the wrong pool seems to have lost its volumes."""
        if not storages.moved(by_name(entry), self._tree.sections(STORAGES)) & {storage}:
            return False
        inventory = self._evidence.inventory_of(entry)
        node = node_of(self.path_of(damage.unit))
        return all(inventory.has(node, volume) for volume in damage.decision.details)

    def _owner(self, vmid: int, volume: str) -> int | None:
        return self._context.inventory.volume(node_of(self._tree.places[vmid]), volume).vmid

    # What Proxmox's parsers say

    def _invalid(self, files: Files) -> Iterator[Damage]:
        verdicts = self._context.read(files) if self._context.read else {}
        for path in sorted(verdicts):
            if errors := verdicts[path]:
                guest = parse_guest_path(path)
                lines = (f"line {x.line}: {x.reason}" if x.line else x.reason for x in errors)
                place = printable(path) + (f", line {errors[0].line}" if errors[0].line else "")
                yield Damage.of(guest.vmid if guest else path, Harm.INVALID, lines, place=place)

    def _of_dropped_storages(self, paths: Collection[bytes]) -> Iterator[Damage]:
        """If storage.cfg itself is not checked, a storage may be silent because it is invalid."""
        read, entries = self._context.read, self._tree.entries(STORAGES)
        if STORAGES in paths or read is None or not self._context.inventory.has_proxmox:
            return
        for vmid, path in ((x, path) for x, path in self._guests.items() if path in paths):
            for name in sorted({*map(storage_of, self._attached(vmid))} & entries.keys()):
                if self._context.inventory.listing(node_of(path), name) is not None:
                    continue
                errors = read({STORAGES: entries[name]}).get(STORAGES, ())
                if any(each.dropped is Dropped.UNIT for each in errors):
                    lack = [f"Proxmox VE cannot parse storage {printable(name)}"]
                    yield Damage.of(vmid, Harm.CANNOT_START, lack, (EntryName(STORAGES, name),))

    def _of_formats(self, paths: Container[bytes]) -> Iterator[Damage]:
        """A storage's definition may be older than its disks. Only qcow2 can need an option."""
        entries = self._tree.entries(STORAGES)
        for vmid, path in self._guests.items():
            if (STORAGES not in paths and path not in paths) or b".qcow2" not in self.files[path]:
                continue
            node = node_of(path)
            for volume in self._attached(vmid):
                name = storage_of(volume)
                if name in entries and self._context.inventory.volume(node, volume).is_unsupported:
                    # That answer may be for another version of the definition.
                    confirmed = self._evidence.inventory_of(entries[name]).volume(node, volume)
                    if confirmed.is_unsupported:
                        cause = EntryName(STORAGES, name)
                        yield Damage.of(vmid, Harm.FORMAT_UNSUPPORTED, [volume], (cause,))

    # What the result check says

    def _of_units(self, unchecked: Files) -> Iterator[Damage]:
        findings: defaultdict[object, list[Decision]] = defaultdict(list)
        guests = {vmid: path for vmid, path in self._guests.items() if path not in unchecked}
        sound = {path: self.files[path] for vmid, path in guests.items() if self._is_sound(vmid)}
        context = replace(self._context, read=None)
        for each in check_result({**unchecked, **sound}, self.files, context):
            findings[each.subject].append(each)
        for vmid in sorted(guests):
            yield from self._of_guest(vmid, findings[vmid])
        for subject, own in findings.items():
            if isinstance(subject, EntryName):
                yield from self._of_entry(subject, own)
        yield from self._of_users()
        for path, name in unresolved_in_firewalls(self.files):
            lack = [f"{printable(name)} is not defined"]
            causes = tuple(dict.fromkeys((CLUSTER_FIREWALL, path)))
            yield Damage.of(path, Harm.REFERENCE_BROKEN, lack, causes, is_certain=False)

    def _is_sound(self, vmid: int) -> bool:
        """Whether a guest has what it needs, and no stray volume. It then skips the check."""
        path = self._tree.places[vmid]
        if not all(map(self._is_met, needs_of_guest(path, self.files[path]))):
            return False
        inventory = self._context.inventory
        if not inventory.has_proxmox:
            return True
        is_missing = (inventory.has(node_of(path), x) is False for x in self._attached(vmid))
        return not any(is_missing) and not self._unused_volumes(vmid)

    def _of_users(self) -> Iterator[Damage]:
        """Once Proxmox VE has written user.cfg, it never removes that file, nor root from it."""
        users = {name for name in self._tree.entries(USERS) if b":" not in name}
        passwords = self._tree.entries(_PASSWORDS).keys()
        if passwords and passwords.isdisjoint(users):
            yield Damage.of(USERS, Harm.USERS_MISSING, ["all users that have a password"])
        elif not users and self._context.inventory.has_proxmox:
            yield Damage.of(USERS, Harm.USERS_MISSING, ["all users"], is_certain=False)

    def _of_guest(self, vmid: int, findings: list[Decision]) -> Iterator[Damage]:
        path = self._tree.places[vmid]
        text = self.files[path]
        if any(each.reason in _UNMET for each in findings):
            for need in sorted(needs_of_guest(path, text)):
                if not self._is_met(need):
                    causes = (self._definition_of(need), vmid)
                    yield Damage.of(vmid, Harm.CANNOT_START, [self._lack_of(need)], causes)
        if lock := lock_of(text):  # a task's intermediate state need not be complete
            if vmid in self._evidence.stale_locks:
                yield Damage.of(vmid, Harm.STALE_LOCK, [printable(lock.encode())])
            return
        deleted = _details(findings, Finding.ASSET_DELETED)
        if deleted and (missing := [each for each in self._attached(vmid) if each in deleted]):
            places = (EntryName(STORAGES, x) for x in dict.fromkeys(map(storage_of, missing)))
            yield Damage.of(vmid, Harm.VOLUME_MISSING, missing, (vmid, *places))
        yield from self._if_overwritten(vmid, findings)

    def _starts_without(self, need: Need) -> bool:
        """A VNet may be a bridge of the host. A snippet is read whatever its storage's content."""
        is_snippet = need.types == (b"snippets",)
        return need.what == "vnet" or (is_snippet and self._tree.provides(need._replace(types=())))

    def _attached(self, vmid: int) -> list[str]:
        """Proxmox VE creates a missing cloud-init disk when the guest starts."""
        volumes = sorted(map(volume_name, guest_of(self._tree.guest(vmid)).attached))
        return [x for x in volumes if not x.startswith("/") and "cloudinit" not in x]

    def _if_overwritten(self, vmid: int, findings: list[Decision]) -> Iterator[Damage]:
        """An unused volume is no damage. It only confirms that a file has lost a part."""
        path = self._tree.places[vmid]
        guest = guest_of(self.files[path])
        is_container = references.resource_type(path) == b"ct"
        if not self.files[path].strip():
            yield Damage.of(vmid, Harm.EMPTY)
        elif is_container and "rootfs" not in guest.lines:
            yield Damage.of(vmid, Harm.FRAGMENT, ["rootfs"])
        elif unused := self._unused_volumes(vmid):
            order = guest.lines["boot"].option("order") if "boot" in guest.lines else ""
            boot_disks = [x for x in order.split(";") if x and not x.startswith("net")]
            owners = (self._owner(vmid, each) for each in self._attached(vmid))
            is_duplicate = any(each.reason is Finding.DUPLICATE_IDENTITY for each in findings)
            if is_duplicate and (others := {*owners} - {None}) and vmid not in others:
                yield Damage.of(vmid, Harm.COPY, unused, other=str(min(filter(None, others))))
            elif not is_container and not guest.identity.uuid:  # each VM is created with one
                yield Damage.of(vmid, Harm.FRAGMENT, ["smbios1", *unused], is_certain=False)
            elif boot_disks and boot_disks[0] not in guest.lines:
                yield Damage.of(vmid, Harm.FRAGMENT, [boot_disks[0], *unused], is_certain=False)
        elif not (is_container or guest.disks or guest.identity.uuid):
            yield Damage.of(vmid, Harm.FRAGMENT, ["smbios1", "all disks"], is_certain=False)

    def _unused_volumes(self, vmid: int) -> list[str]:
        node = node_of(self._tree.places[vmid])
        inventory = self._context.inventory
        owned = (x for storage in self._storages for x in inventory.owned_by(node, storage, vmid))
        return sorted(x for x in owned if x not in self._named_volumes and ":backup/" not in x)

    def _of_entry(self, entry: EntryName, findings: list[Decision]) -> Iterator[Damage]:
        for each in findings:
            if each.reason is Finding.RULES_CONFLICT:
                other = dict(each.facts)["other"]
                yield Damage.of(entry, Harm.RULES_CONFLICT, other=other)
            elif each.reason is Finding.SUBNET_WITHOUT_RECORD:
                state = dict(each.facts)["path"]
                suspects = (state.encode(), entry)
                yield Damage.of(
                    entry, Harm.SUBNET_UNRECORDED, (), suspects, is_certain=False, other=state
                )
        if not any(each.reason in _UNMET for each in findings) or not self._is_in_use(entry):
            return
        # The name of a line of vzdump.cron is the whole line, which may have a secret.
        unit = entry.path if kind_of(entry.path).syntax is Syntax.CRON else entry
        for need in sorted(needs_of_entry(*entry, self._tree.entries(entry.path)[entry.name])):
            if self._tree.provides(need) or not self._is_essential(entry, need):
                continue
            causes = (self._definition_of(need), unit)
            if entry.path == HA_RESOURCES and need.what == GUEST:
                yield Damage.of(entry, Harm.HA_WITHOUT_GUEST, (), causes)
            else:
                yield Damage.of(unit, Harm.REFERENCE_BROKEN, [self._lack_of(need)], causes)

    def _is_in_use(self, entry: EntryName) -> bool:
        if kind_of(entry.path).syntax is not Syntax.SECTIONS:
            return entry.path != USERS
        section = self._tree.sections(entry.path)[entry.name]
        is_off = references.is_disabled(section) or section.values("enabled") == [b"0"]
        return not (is_off or section.values("remove_job"))

    def _is_essential(self, entry: EntryName, need: Need) -> bool:
        """Whether an entry cannot work without something. A list works without one member."""
        if need.what == GUEST:
            return entry.path in (HA_RESOURCES, REPLICATION)
        storage = self._tree.sections(STORAGES).get(need.name) if need.what == STORAGE else None
        # The target of backups is often only enabled, by a script, while they run.
        return need.what != NODE and not (storage and references.is_disabled(storage))

    def _lack_of(self, need: Need) -> str:
        name = f"{need.what} {printable(need.name)}"
        definition = self._definition_of(need)
        if not isinstance(definition, EntryName) or self.text_of(definition) is None:
            return f"{name} does not exist"
        if references.is_disabled(self._tree.sections(definition.path)[definition.name]):
            return f"{name} is disabled"
        return f"{name_of_need(need)} is not available"

    def _definition_of(self, need: Need) -> Unit:
        if need.what == GUEST:
            return int(need.name)
        name = self._tree.entry_for(need)
        return EntryName(DEFINED_IN[need.what], name) if name else DEFINED_IN[need.what]

    # Keys

    def _of_keys(self, paths: Collection[bytes] | None = None) -> Iterator[Damage]:
        """Reading a key starts a program, so pairs outside ``paths`` are skipped."""

        def of_pair(key: bytes, public: bytes, is_required: bool) -> Iterable[Damage]:
            is_asked = paths is None or key in paths or public in paths
            return self._of_pair(key, public, is_required) if is_asked else ()

        is_set_up = ROOT_CERTIFICATE in self.files or ROOT_KEY in self.files
        yield from of_pair(ROOT_KEY, ROOT_CERTIFICATE, is_required=False)
        yield from of_pair(*TICKET_KEY, is_required=False)
        if is_set_up and not self.files.get(WEB_KEY):
            yield Damage.of(WEB_KEY, Harm.KEY_MISSING, is_certain=WEB_KEY in self.files)
        for node in sorted(self._context.members):
            stem = b"nodes/%b/" % node.encode()
            is_required = is_set_up and node == self._context.inventory.node
            yield from of_pair(stem + b"pve-ssl.key", stem + b"pve-ssl.pem", is_required)
            custom = (stem + b"pveproxy-ssl.key", stem + b"pveproxy-ssl.pem")
            if all(each in self.files for each in custom):  # one alone is not used
                yield from of_pair(*custom, is_required=False)
        for name, storage in self._tree.sections(STORAGES).items():
            suffixes = [b"pw"] if storage.type == b"pbs" else []
            suffixes += [b"enc"] if suffixes and storage.values("encryption-key") else []
            for path in (b"priv/storage/%b.%b" % (name, each) for each in suffixes):
                if not self.files.get(path):
                    yield Damage.of(path, Harm.KEY_MISSING, is_certain=False)

    def _of_pair(self, key: bytes, public: bytes, is_required: bool) -> Iterator[Damage]:
        exists = key in self.files or public in self.files
        found = []
        for path in (key, public) if exists or is_required else ():
            if not self.files.get(path, b"").strip():
                yield Damage.of(path, Harm.KEY_MISSING, is_certain=exists)
            elif (public_key := self._evidence.public_key(self.files[path])) == b"":
                yield Damage.of(path, Harm.KEY_UNREADABLE)
            elif public_key:
                found.append(public_key)
        if len({*found}) > 1:
            yield Damage.of(key, Harm.KEY_MISMATCH, (), (key, public), other=printable(public))


def _is_unrepaired(damage: Damage, cause: Unit, remaining: Damage) -> bool:
    """Whether what is left after a repair is the same damage, or another in its place."""
    if remaining.harm in _ONE_OF_SEVERAL:
        return remaining.unit == damage.unit and _is_within(remaining.causes[0], damage.causes[0])
    return remaining.unit in (damage.unit, cause) or {*remaining.causes} == {*damage.causes}


def _is_within(unit: Unit, other: Unit) -> bool:
    return other in (unit, unit.path if isinstance(unit, EntryName) else None)


def _details(findings: Iterable[Decision], reason: Finding) -> set[str]:
    return {detail for each in findings if each.reason is reason for detail in each.details}


def _node_need(guest_path: bytes) -> Need:
    return Need(NODE, node_of(guest_path).encode())
