"""Plans the return of a running cluster's files to those of a backup.

What describes the present stays: the cluster's members and keys, and each guest's node and disks.
"""

from typing import Final

from pmxcfs.merge.paths import MERGED_TREES
from pmxcfs.tools.hosts.changes import Change, Files, Plan
from pmxcfs.tools.output import printable
from pmxcfs.tools.undo.guest_storage import storage_of
from pmxcfs.tree.guest_config import UUID, lock_of
from pmxcfs.tree.guests import parse_guest_path
from pmxcfs.tree.paths import COROSYNC_CONF, is_credential, is_recorded, is_temporary_file

_IN_USE: Final = (COROSYNC_CONF, MERGED_TREES, b"authorized_keys", b"known_hosts")


def plan_rollback(present: Files, wanted: Files) -> Plan:
    """Return the writes that restore the backup's files. Nothing is removed."""
    plan, known = Plan(), {*wanted}
    places = {guest.vmid: path for path in present if (guest := parse_guest_path(path))}
    for origin in filter(_is_restorable, sorted(wanted)):
        guest, content = parse_guest_path(origin), wanted[origin]
        path = places.get(guest.vmid, origin) if guest else origin
        known.add(path)
        if (now := present.get(path)) == content:
            continue
        if path == COROSYNC_CONF or (now and (path.endswith(_IN_USE) or is_credential(path))):
            plan.left.append(f"{printable(path)} differs, but the cluster is using it")
        elif guest and now and not _is_compatible(origin, content, path, now):
            plan.left.append(
                f"guest {guest.vmid} differs, but is locked, has other disks or snapshots now, or "
                "is another guest"
            )
        else:
            plan.changes.append(Change(path, content))
            if guest and now is None:
                plan.left.append(
                    f"guest {guest.vmid} returns to {guest.node}: before you start it, check that "
                    "its disks exist, and that it runs on no other node"
                )
    newer = filter(_is_restorable, sorted(present.keys() - known))
    plan.left += (f"{printable(path)} is not in the backup, and stays" for path in newer)
    return plan


def _is_restorable(path: bytes) -> bool:
    return is_recorded(path) and not is_temporary_file(path)


def _is_compatible(origin: bytes, old: bytes, path: bytes, now: bytes) -> bool:
    is_same = origin.split(b"/")[2] == path.split(b"/")[2] and UUID.findall(old) == UUID.findall(
        now
    )
    return is_same and storage_of(old) == storage_of(now) and not (lock_of(old) or lock_of(now))
