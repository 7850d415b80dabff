"""States what changes of files mean: which guests, settings, entries, logins and keys change."""

from collections.abc import Iterable, Iterator

from pmxcfs.core.pve.files import Role, Syntax, kind_of
from pmxcfs.core.pve.guest_keys import changed_keys, changed_sections
from pmxcfs.core.pve.guests import guest_at
from pmxcfs.core.pve.kept_on_rollback import secrets_in
from pmxcfs.core.pve.sections import by_name, changed_settings
from pmxcfs.core.pve.users import extended_logins, grants_in, logins_in, pools_in
from pmxcfs.core.terminal.output import printable
from pmxcfs.tools.planner.decisions import Decision, EntryName, Kind, Reason
from pmxcfs.tools.planner.plan import FileChange


def effects_of(changes: Iterable[FileChange]) -> list[Decision]:
    """Return the effects of changes, those on guests first."""
    ordered = sorted(changes, key=lambda each: guest_at(each.path) is None)
    return [effect for change in ordered for effect in _effects(change)]


def _effects(change: FileChange) -> Iterator[Decision]:
    path = change.path
    kind = kind_of(path)
    before, after = change.texts
    if guest := guest_at(path):
        yield from _effects_on_guest(guest.vmid, guest.node, change)
    elif change.source:
        return
    elif kind.syntax is Syntax.USERS:
        yield from _effects_on_users(before, after)
    elif kind.role is Role.SECRET:
        yield from _effects_on_secrets(path, before, after)
    elif kind.syntax is Syntax.SECTIONS:
        yield from _effects_on_sections(path, before, after)
    elif kind.syntax is Syntax.OPTIONS and before and (keys := changed_keys(before, after)):
        yield Kind.EFFECT.of(path, Reason.SETTINGS_CHANGE, keys)


def _effects_on_guest(vmid: int, node: str, change: FileChange) -> Iterator[Decision]:
    before, after = change.texts
    if change.after is None:
        yield Kind.EFFECT.of(vmid, Reason.GUEST_DISAPPEARS, node=node)
        return
    if origin := guest_at(change.source or b""):
        yield Kind.EFFECT.of(vmid, Reason.GUEST_MOVES, old=origin.node, new=node)
    elif not before.strip():
        yield Kind.EFFECT.of(vmid, Reason.GUEST_RETURNS, node=node)
    if before.strip() and before != after:
        parts = changed_keys(before, after) + changed_sections(before, after)
        yield Kind.EFFECT.of(vmid, Reason.GUEST_CHANGES, parts)


def _effects_on_sections(path: bytes, before: bytes, after: bytes) -> Iterator[Decision]:
    present = by_name(before)
    wanted = by_name(after)
    if returning := _names(wanted.keys() - present.keys()):
        yield Kind.EFFECT.of(path, Reason.ENTRIES_RETURN, returning)
    if disappearing := _names(present.keys() - wanted.keys()):
        yield Kind.EFFECT.of(path, Reason.ENTRIES_DISAPPEAR, disappearing)
    for name in sorted(present.keys() & wanted.keys()):
        if keys := changed_settings(present[name], wanted[name]):
            yield Kind.EFFECT.of(EntryName(path, name), Reason.SETTINGS_CHANGE, keys)


def _effects_on_secrets(path: bytes, before: bytes, after: bytes) -> Iterator[Decision]:
    present = secrets_in(path, before)
    wanted = secrets_in(path, after)
    if owners := _names(name for name, text in wanted.items() if present.get(name) != text):
        yield Kind.EFFECT.of(path, Reason.SECRETS_RETURN, owners)
    if before and not after:
        yield Kind.EFFECT.of(path, Reason.KEY_DISAPPEARS)
    elif before and not wanted:
        yield Kind.EFFECT.of(path, Reason.KEY_REPLACED)
    elif after and kind_of(path).module and not wanted:
        yield Kind.EFFECT.of(path, Reason.KEY_RETURNS)


def _effects_on_users(before: bytes, after: bytes) -> Iterator[Decision]:
    present = logins_in(before)
    wanted = logins_in(after)
    for reason, names in (
        (Reason.LOGIN_RETURNS, wanted - present),
        (Reason.LOGIN_EXTENDED, extended_logins(before, after) & present & wanted),
        (Reason.LOGIN_ENDS, present - wanted),
        (Reason.GRANT_RETURNS, grants_in(after) - grants_in(before)),
        (Reason.GRANT_ENDS, grants_in(before) - grants_in(after)),
    ):
        yield from (Kind.EFFECT.of(name, reason) for name in _names(names))
    pools_before = pools_in(before)
    pools_after = pools_in(after)
    for vmid in sorted(pools_before.keys() | pools_after.keys()):
        if pools_before.get(vmid) != pools_after.get(vmid):
            pool = printable(pools_after.get(vmid, b"none"))
            yield Kind.EFFECT.of(vmid, Reason.POOL_CHANGES, [pool])


def _names(names: Iterable[bytes]) -> list[str]:
    return sorted(map(printable, names))
