"""The part of a backup that the operator has asked for, and what belongs to it elsewhere."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Final

from pmxcfs.pve import references
from pmxcfs.pve.files import HA_RESOURCES, Syntax, kind_of, owner_of
from pmxcfs.pve.sections import by_name, sections_of
from pmxcfs.tools.output import printable
from pmxcfs.tools.plans.decisions import Decision, Entry, Kind, Reason
from pmxcfs.tools.plans.plan import Change, Files
from pmxcfs.tools.plans.user_entries import entries_in, guest_of
from pmxcfs.tree.guests import parse_guest_path
from pmxcfs.tree.paths import is_within


@dataclass(frozen=True, slots=True)
class Selection:
    """Paths of the backup.

    Attributes:
        scopes: the files and directories to restore.
        named: those files that were named one by one. A key or a state file only replaces the
            present one if it is named.
        is_exact: whether whole files go back, and not only their plain settings.
    """

    scopes: frozenset[bytes]
    named: frozenset[bytes] = frozenset()
    is_exact: bool = False

    @property
    def is_everything(self) -> bool:
        """Whether it has the root of /etc/pve."""
        return b"" in self.scopes

    def covers(self, path: bytes) -> bool:
        """Whether a path is one of the scopes, or below one."""
        return any(is_within(path, scope) for scope in self.scopes)


EVERYTHING: Final = Selection(frozenset({b""}))


def surroundings_of(
    changes: Sequence[Change], backup: Files, result: Files, same_guests: AbstractSet[int]
) -> Iterator[Decision]:
    """Yield what the restored guests and storages had beyond their own files."""
    had = _belongings(backup)
    has = _belongings(result)
    for change in changes:
        guest = parse_guest_path(change.path)
        if guest is None or guest.vmid not in same_guests:
            continue
        for path in sorted(had[guest.vmid] - has[guest.vmid]):
            yield Kind.NOTE.of(guest.vmid, Reason.ALSO_HAD, path=printable(path))
        if change.before is None:
            for path in sorted(has[guest.vmid]):
                yield Kind.NOTE.of(guest.vmid, Reason.STILL_HAS, path=printable(path))
    yield from _missing_keys(changes, backup, result)


def effects_on_ha(changes: Sequence[Change], present: Files, result: Files) -> Iterator[Decision]:
    """Yield what an armed HA does as soon as the files are written."""
    before = references.managed_guests(present.get(HA_RESOURCES, b""))
    after = references.managed_guests(result.get(HA_RESOURCES, b""))
    created = (parse_guest_path(each.path) for each in changes if each.before is None)
    returning = {guest.vmid for guest in created if guest}
    for vmid, state in sorted(after.items()):
        if vmid in returning or state != before.get(vmid):
            yield Kind.EFFECT.of(vmid, Reason.HA_ACTS, state=printable(state))
    for change in changes:
        if change.path.startswith(b"ha/") and kind_of(change.path).nodes:
            yield Kind.EFFECT.of(change.path, Reason.HA_MAY_MIGRATE)


def guest_owning(path: bytes) -> int | None:
    """Return the guest to which a whole file belongs, such as its firewall."""
    what, name = owner_of(path) or ("", b"")
    return int(name) if what == "guest" and name.isdigit() else None


def _belongings(files: Files) -> defaultdict[int, set[bytes]]:
    """Return the files, besides its configuration, that have entries for each guest."""
    found: defaultdict[int, set[bytes]] = defaultdict(set)
    for path, content in files.items():
        for vmid in filter(None, _guests_in(path, content)):
            found[vmid].add(path)
    return found


def _guests_in(path: bytes, content: bytes) -> Iterator[int | None]:
    kind = kind_of(path)
    yield guest_owning(path)
    if kind.guests:
        for section in sections_of(content):
            yield from references.guests_named(path, section)
    elif kind.syntax is Syntax.USERS:
        yield from map(guest_of, entries_in(content).values())


def _missing_keys(changes: Sequence[Change], backup: Files, result: Files) -> Iterator[Decision]:
    """Yield the lost passwords and keys of the storages and realms that are written."""
    defined = {
        (kind_of(change.path).defines, name): change.path
        for change in changes
        if kind_of(change.path).defines
        for name in by_name(change.texts[1])
    }
    for path in sorted(backup.keys() - result.keys()):
        if (owner := owner_of(path)) and owner in defined:
            entry = Entry(defined[owner], owner[1])
            yield Kind.NOTE.of(entry, Reason.ALSO_HAD, path=printable(path))
