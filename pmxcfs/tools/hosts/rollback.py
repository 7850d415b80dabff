"""Plans the return of a running cluster's files to those of a backup.

What describes the present stays: the cluster's members and keys, and each guest's node and disks.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Final

from pmxcfs.conf.parser import settings_of
from pmxcfs.tools.hosts.changes import Change, Files, Plan
from pmxcfs.tools.hosts.moving import missing_storages
from pmxcfs.tools.output import join_words, printable
from pmxcfs.tools.undo.guest_storage import storage_of
from pmxcfs.tree.guest_config import identities_of, lock_of
from pmxcfs.tree.guests import parse_guest_path
from pmxcfs.tree.paths import (
    COROSYNC_CONF,
    MERGED_TREES,
    is_credential,
    is_recorded,
    is_temporary_file,
)

_IN_USE: Final = (COROSYNC_CONF, MERGED_TREES, b"authorized_keys", b"known_hosts")
_ABOUT_GUESTS: Final = (b"replication.cfg", b"jobs.cfg", b"vzdump.cron", b"ha/", b"mapping/")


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
        elif now and (harm := next(_harms(path, content, present, places), None)):
            plan.left.append(f"{printable(path)} differs, but stays: with the backup's, {harm}")
        else:
            plan.changes.append(Change(path, content))
            if guest and now is None:
                plan.left.append(
                    f"guest {guest.vmid} returns to {guest.node}: before you start it, check that "
                    "its disks exist, and that it runs on no other node"
                )
    newer = filter(_is_restorable, sorted(present.keys() - known))
    plan.left += (f"{printable(path)} is not in the backup, and stays" for path in newer)
    plan.left += _outdated(plan, present, wanted, places)
    return plan


def _harms(
    path: bytes, content: bytes, present: Files, places: Mapping[int, bytes]
) -> Iterator[str]:
    """Yield what a file's old content would break for the guests, which stay where they are."""
    for vmid, place in places.items() if path in (b"storage.cfg", b"replication.cfg") else ():
        text, node = present[place], place.split(b"/")[1]
        job = rb"(?m)^\w+: *%d-.*(\n[ \t].*)*\n[ \t]+target %s\s*$" % (vmid, re.escape(node))
        if path == b"storage.cfg":
            now, then = (missing_storages(each, text, node) for each in (present[path], content))
            yield from (f"guest {vmid} would lose the storage {x}" for x in sorted(then - now))
        elif re.search(job, content):
            yield f"guest {vmid} would be replicated to its own node"


def _outdated(
    plan: Plan, present: Files, wanted: Files, places: Mapping[int, bytes]
) -> Iterator[str]:
    """Yield which restored files predate a change of the guests or nodes."""
    guests = [str(vmid) for vmid in sorted(places) if places[vmid] not in wanted]
    paths = [printable(each.path) for each in plan.changes if each.path.startswith(_ABOUT_GUESTS)]
    if guests and paths:
        yield (
            f"guest {join_words(guests)} came to its node after the backup: afterwards, check "
            f"its settings in {join_words(paths)}"
        )
    then, now = (settings_of(files.get(COROSYNC_CONF, b"")).hosts for files in (wanted, present))
    for name in sorted({each.name for each in then} - {each.name for each in now}):
        yield (
            f"restored files may name {name}, which is no node any more. If it was renamed, run "
            f"pmxcfs-ctl move-node --rename {name} NEW there afterwards"
        )


def _is_restorable(path: bytes) -> bool:
    return is_recorded(path) and not is_temporary_file(path)


def _is_compatible(origin: bytes, old: bytes, path: bytes, now: bytes) -> bool:
    old_identity, identity = identities_of(old, now)
    is_same = origin.split(b"/")[2] == path.split(b"/")[2] and old_identity == identity
    return is_same and storage_of(old) == storage_of(now) and not (lock_of(old) or lock_of(now))
