"""Decides what stays when a backup replaces a host's whole tree, and says what is lost."""

from collections.abc import Iterator
from dataclasses import replace

from pmxcfs.core.pve.files import HA_RESOURCES, Role, Syntax, kind_of, pair_of
from pmxcfs.core.pve.guests import guest_of, is_same_guest, without_backup_lock
from pmxcfs.core.pve.kept_on_rollback import rolled_back
from pmxcfs.core.pve.references import managed_guests
from pmxcfs.core.terminal.output import join_words
from pmxcfs.core.tree.paths import CLUSTER_ID
from pmxcfs.tools.check import Ask, check_result
from pmxcfs.tools.planner.decisions import Decision, Kind, Reason
from pmxcfs.tools.planner.effects import effects_of
from pmxcfs.tools.planner.plan import FileChange, Plan, Snapshot, is_restorable, node_of, places_of


def adapt_backup(present: Snapshot, backup: Snapshot, *, is_same_installation: bool) -> Plan:
    """Plan the changes to a backup: it loses HA's state, and gets what stays of the present."""
    stale = (path for path in backup.files if kind_of(path).role is Role.RUNTIME)
    plan = Plan([FileChange(path, backup.files[path], None) for path in stale])
    for path in sorted(backup.files.keys() - present.files.keys()) if is_same_installation else ():
        if kind_of(path).is_journal:
            plan.changes.append(FileChange(path, backup.files[path], None))
            plan.decisions.append(_note_what_stays(path))
    for path in places_of(backup.files).values():
        if (unlocked := without_backup_lock(backup.files[path])) != backup.files[path]:
            plan.changes.append(FileChange(path, backup.files[path], unlocked))
    backup = backup.after(plan.changes)
    for path, current in sorted(present.files.items()):
        if not _may_stay(path, backup, is_same_installation=is_same_installation):
            continue
        in_backup = backup.files.get(path)
        content = rolled_back(path, current, in_backup or b"")
        if content != in_backup:
            plan.changes.append(FileChange(path, in_backup, content))
            if path != CLUSTER_ID and kind_of(path).syntax is not Syntax.ID_RANGES:
                plan.decisions.append(_note_what_stays(path))
    return plan


def _note_what_stays(path: bytes) -> Decision:
    """Say why a file does not get exactly the backup's content."""
    kind = kind_of(path)
    if kind.role is Role.STATE and kind.syntax is Syntax.TEXT:  # people edit it, and mistype
        return Kind.KEPT.of(path, Reason.STATE_IN_USE)
    if kind.role is not Role.SETTING:
        return Kind.KEPT.of(path, Reason.SECRET_IN_USE)
    if kind.secrets:
        return Kind.KEPT.of(path, Reason.CREDENTIALS_STAY)
    return Kind.NOTE.of(path, Reason.UID_STAYS)


def _may_stay(path: bytes, backup: Snapshot, *, is_same_installation: bool) -> bool:
    """Whether the secrets and the state in a present file outlast the restore."""
    kind = kind_of(path)
    if path in backup.directories:
        return False
    if kind.role is Role.SETTING and path not in backup.files:
        return False
    if kind.syntax is Syntax.ID_RANGES:
        return True
    if is_same_installation:
        return is_restorable(path) or path == CLUSTER_ID
    # Where both have a key, the backup's wins, and the present one is in the database that is kept.
    # A key that only the host has stays, unless it is of a pair that the backup's would not fit.
    is_extra_secret = kind.role is Role.SECRET and is_restorable(path) and path not in backup.files
    return is_extra_secret and not _is_proxmox_key_pair(path)


def _is_proxmox_key_pair(path: bytes) -> bool:
    """Whether a file is half of a key pair of Proxmox VE itself, such as a node's certificate."""
    kind = kind_of(path)
    is_known = bool(kind.module)
    return is_known and kind.owner != "storage" and pair_of(path) is not None


def keep_storage_keys(present: Snapshot, kept: Snapshot, *, is_same_installation: bool) -> Plan:
    """Plan the changes to a restore point's tree that keep the keys of storages and realms."""
    plan = Plan()
    for path, current in sorted(present.files.items()):
        earlier = kept.files.get(path)
        is_key = kind_of(path).role is Role.SECRET and kind_of(path).owner
        if is_key and current != earlier and (earlier is None or is_same_installation):
            plan.changes.append(FileChange(path, earlier, current))
            plan.decisions.append(_note_what_stays(path))
    return plan


def guests_at_risk(present: Snapshot, wanted: Snapshot) -> dict[int, Decision]:
    """Return the guests that must not run during the replacement, each with the reason."""
    at_risk = {}
    for vmid, current, restored in _guests_in_both(present, wanted):
        if is_same_guest(restored, current) is False:
            at_risk[vmid] = Kind.WARNING.of(vmid, Reason.REPLACED_BY_ANOTHER)
            continue
        old = _disks_only_in(restored, current)
        new = _disks_only_in(current, restored)
        if old and new:
            at_risk[vmid] = Kind.WARNING.of(vmid, Reason.SWITCHES_VOLUME, old=old, new=new)
    return at_risk


def check_replacement(present: Snapshot, wanted: Snapshot, ask: Ask) -> list[Decision]:
    """Run the result check. The purpose is to replace all, so its objections are only shown."""
    context = replace(ask(present.files, wanted.files), origin=wanted.files)
    return check_result(present.files, wanted.files, context)


def describe_replacement(present: Snapshot, wanted: Snapshot, me: str, ask: Ask) -> list[Decision]:
    """Return what a replacement means."""
    differences = list(differences_between(present, wanted))
    decisions = [*effects_of(differences), *check_replacement(present, wanted, ask)]
    decisions += guests_at_risk(present, wanted).values()
    if managed_guests(wanted.files.get(HA_RESOURCES, b"")):
        decisions.append(Kind.EFFECT.of(None, Reason.HA_STARTS_GUESTS))
    for change in differences:
        if change.before is not None:
            decisions.append(Kind.NOTE.of(change.path, Reason.FILES_REPLACED))
    for node in sorted({node_of(path) for path in places_of(wanted.files).values()} - {me}):
        decisions.append(Kind.NOTE.of(node, Reason.GUESTS_STAY_ON_NODE))
    return decisions


def differences_between(present: Snapshot, wanted: Snapshot) -> Iterator[FileChange]:
    """Yield each file that differs. A guest that is on another node counts as one move."""
    places = places_of(present.files)
    origins = {
        path: places[vmid] for vmid, path in places_of(wanted.files).items() if vmid in places
    }
    paths = (present.files.keys() - origins.values()) | wanted.files.keys()
    for path in filter(is_restorable, sorted(paths)):
        origin = origins.get(path, path)
        if origin != path:
            yield FileChange(path, present.files[origin], wanted.files[path], origin)
        elif present.files.get(path) != wanted.files.get(path):
            yield FileChange(path, present.files.get(path), wanted.files.get(path))


def _guests_in_both(present: Snapshot, wanted: Snapshot) -> Iterator[tuple[int, bytes, bytes]]:
    places = places_of(present.files)
    for vmid, path in sorted(places_of(wanted.files).items()):
        if vmid in places:
            yield vmid, present.files[places[vmid]], wanted.files[path]


def _disks_only_in(config: bytes, other: bytes) -> str:
    guest = guest_of(config)
    volumes = sorted(guest.attached - guest_of(other).attached)
    return join_words([str(guest.disks[volume]) for volume in volumes]) if volumes else ""
