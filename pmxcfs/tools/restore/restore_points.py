"""Keeps what ``restore`` or ``move-node`` is about to change.

A restore point is a directory beside the database, which ``restore --revert`` takes. It contains a
snapshot of the database, and either the planned changes or corosync's files.

Source: docs/formats.md, "Restore points".
"""

import json
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from pmxcfs.core.errors import CommandError
from pmxcfs.core.host.files import sync, unused_dated_path, write_atomically
from pmxcfs.core.options import DATABASE_NAME, STATE_DIR, host_name
from pmxcfs.tools.offline.snapshots import take_snapshot
from pmxcfs.tools.planner.plan import DIRECTORY, Content, FileChange
from pmxcfs.tools.system import host
from pmxcfs.tools.system.c_daemon import process
from pmxcfs.tools.system.client import UnreachableError, ask
from pmxcfs.tools.system.state_names import WAY_BACK_PREFIX

RECORD: Final = "way-back.json"


def is_needed(run_dir: Path) -> bool:
    """Whether the daemon keeps no history, as the C daemon, or ours with ``--history 0``."""
    with suppress(UnreachableError, CommandError):
        return process.is_in_use(run_dir) or ask(run_dir, "history")["history"] is None
    return False


def keep(changes: Sequence[FileChange] | None, database: Path) -> Path:
    """Write a restore point for these changes, or for the replacement of the whole database."""
    if process.has_lost(database):
        raise CommandError(f"{database} was removed or replaced: see pmxcfs-ctl explain")
    place = unused_dated_path(database.parent, WAY_BACK_PREFIX, "Z")
    place.mkdir(mode=0o700)
    try:
        take_snapshot(database, place / DATABASE_NAME)
        if changes is None:
            copy_corosync_files(place)
            rows = None
        else:
            rows = [_row(change) for change in changes]
        record = {"format": 1, "node": host_name(), "changes": rows}
        write_atomically(place / RECORD, json.dumps(record).encode())
        sync(place.parent)
    except BaseException:
        shutil.rmtree(place, ignore_errors=True)
        raise
    return place


def copy_corosync_files(place: Path) -> None:
    """Copy this host's corosync.conf and key into a directory."""
    for path in filter(Path.exists, (host.CONF, host.KEY)):
        write_atomically(place / path.name, path.read_bytes())


def changes_in(place: Path) -> list[FileChange] | None:
    """Return the changes that a restore point reverts; None if it is for a whole host."""
    with suppress(FileNotFoundError, NotADirectoryError, ValueError, LookupError, TypeError):
        record = json.loads((place / RECORD).read_bytes())
        if record["format"] == 1:
            rows = record["changes"]
            if rows is not None:
                return [_change(*row) for row in rows]
            if record["node"] != host_name():
                raise CommandError(f"{place} is the restore point of the host {record['node']!r}")
            return None
    raise CommandError(
        f"{place} is not a restore point. --revert takes a directory "
        f"{STATE_DIR}/{WAY_BACK_PREFIX}TIME, which restore or move-node has printed"
    )


def _row(change: FileChange) -> list[str | bool | None]:
    return [_encoded(each) for each in (change.path, change.before, change.after, change.source)]


def _change(path: str, before: object, after: object, source: str | None) -> FileChange:
    return FileChange(
        _path(path), _decoded(before), _decoded(after), _path(source) if source else None
    )


def _encoded(content: Content) -> str | bool | None:
    if isinstance(content, bytes):
        return content.decode("latin-1")
    return True if content is DIRECTORY else None


def _decoded(value: object) -> Content:
    if isinstance(value, str):
        return value.encode("latin-1")
    return DIRECTORY if value else None


def _path(text: str) -> bytes:
    path = bytes(text, "latin-1")
    if {b"", b".."} & {*path.split(b"/")}:
        raise ValueError(f"not in the tree: {text}")
    return path
