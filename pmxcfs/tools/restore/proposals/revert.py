"""Plans the reverse of the changes that a restore point has recorded."""

from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import replace

from pmxcfs.core.errors import CommandError
from pmxcfs.core.options import DATABASE_NAME
from pmxcfs.core.pve import references
from pmxcfs.core.pve.files import HA_RESOURCES, Role, kind_of
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.tools.check import Ask, Finding, ask_nothing, check_result
from pmxcfs.tools.planner.decisions import Kind, Reason
from pmxcfs.tools.planner.effects import effects_of
from pmxcfs.tools.planner.plan import (
    DIRECTORY,
    Content,
    FileChange,
    Files,
    Plan,
    Snapshot,
    files_after,
    places_of,
)
from pmxcfs.tools.planner.replicas import replica_objection
from pmxcfs.tools.settling.settle import settle_as_one


def plan_revert(
    present: Snapshot,
    changes: Sequence[FileChange],
    members: AbstractSet[str] = frozenset(),
    origin: Files | None = None,
    ask: Ask = ask_nothing,
) -> Plan:
    """Plan the reverse of the changes that were made. Fail if a file has changed again since.

    ``origin`` is the tree in the restore point, if it can be read.
    """
    tree: dict[bytes, Content] = {**dict.fromkeys(present.directories, DIRECTORY), **present.files}
    places = places_of(present.files)
    plan = Plan()
    changed = []
    for change in reversed(changes):
        if kind_of(change.path).role is Role.RUNTIME or _is_filled_directory(change, tree):
            continue
        if change.path == COROSYNC_CONF:
            plan.decisions.append(Kind.NOTE.of(COROSYNC_CONF, Reason.CONF_STAYS))
        elif _is_as_before(change, tree, places):
            continue  # it was never made, or is reverted already
        elif tree.get(change.path) != change.after or change.source in tree:
            changed.append(printable(change.path))
        else:
            reverse = _reverse_of(change)
            plan.changes.append(reverse)
            tree.pop(change.path, None)
            if reverse.after is not None:
                tree[reverse.path] = reverse.after
    if objection := next(_replica_objections(present.files, changes), None):
        raise CommandError(f"nothing was reverted, since {objection}")
    if changed:
        raise CommandError(
            f"nothing was reverted, since these files have changed again: {', '.join(changed)}. "
            f"To get a file's earlier content anyway, run pmxcfs-ctl restore --exact "
            f"RESTORE-POINT/{DATABASE_NAME} FILE"
        )
    after = files_after(present.files, plan.changes)
    context = replace(ask(present.files, after), members=members, origin=origin or {})
    # The operator asks for the earlier state with its faults, but not for harm to what came later.
    reverted = (files_after(origin, changes), origin) if origin else (present.files, after)
    earlier_faults = {
        each
        for each in check_result(*reverted, context)
        if each.reason is not Finding.ASSET_DELETED
    }
    settled = settle_as_one(present.files, plan.changes, context, earlier_faults.__contains__)
    if settled.failures:
        return settled
    plan.decisions[:0] = [*effects_of(plan.changes), *settled.decisions]
    return plan


def is_revertible(after: Files, changes: Sequence[FileChange], *, is_ha_armed: bool) -> bool:
    """Whether the guests that these changes move could be moved back by a revert."""
    moved = (parse_guest_path(each.path) for each in changes if each.source)
    managed = references.managed_guests(after.get(HA_RESOURCES, b""))
    if is_ha_armed and any(guest and guest.vmid in managed for guest in moved):
        return False
    return not any(_replica_objections(after, changes))


def _replica_objections(present: Files, changes: Sequence[FileChange]) -> Iterator[str]:
    for change in changes:
        if change.source is None or change.path not in present:
            continue
        if objection := replica_objection(change.path, change.source, present):
            yield objection


def _is_filled_directory(change: FileChange, tree: Mapping[bytes, Content]) -> bool:
    return change.after is DIRECTORY and any(path.startswith(change.path + b"/") for path in tree)


def _is_as_before(
    change: FileChange, tree: Mapping[bytes, Content], places: Mapping[int, bytes]
) -> bool:
    origin = change.source or change.path
    guest = parse_guest_path(change.path)
    has_migrated = guest and places.get(guest.vmid) not in (None, change.path, origin)
    return tree.get(origin) == change.before and not has_migrated


def _reverse_of(change: FileChange) -> FileChange:
    if change.source:
        return FileChange(change.source, change.after, change.before, source=change.path)
    return FileChange(change.path, change.after, change.before)
