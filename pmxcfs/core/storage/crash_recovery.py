"""Decides what to replay after a crash, for the daemon and for ``pmxcfs-db``.

A spool is replayed only onto exactly the rows that it continues, and only if the result is a valid
tree. Otherwise the database is served as it is, and the spool is kept and reported.

Source: docs/formats.md, "Crash recovery".
"""

import shlex
from collections.abc import Sequence
from pathlib import Path

from pmxcfs.core.host.mountpoint import abbreviate_names
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage import spool
from pmxcfs.core.storage.logs import REDO_SUFFIX, Log, set_aside
from pmxcfs.core.storage.migration import recover_from_earlier_release
from pmxcfs.core.storage.replay import (
    Records,
    Recovery,
    has_led_to,
    is_worth_keeping,
    names_in,
    replay,
)
from pmxcfs.core.storage.schema import storage_error_class
from pmxcfs.core.storage.spool import fingerprint_of
from pmxcfs.core.tree.state import Memdb

log = get_logger("database")

PATHS_LOGGED_MAX = 20


def recover(logs: Sequence[Log], mark: int, memdb: Memdb, now_s: int) -> Recovery:
    """Replay the right log into ``memdb``, the tree of a database with this mark. Touch no file."""
    if not all(spool.fingerprint_in(records) for each in logs for records in each.replays.values()):
        return recover_from_earlier_release(logs, mark, memdb, now_s)
    fingerprint = fingerprint_of(memdb.tree.entries()) if logs else 0
    fitting = [
        (start == mark, each, records)
        for each in logs
        for start, records in each.replays.items()
        if spool.fingerprint_in(records) == fingerprint
    ]
    # A stop copies the spool beside the database. The spool has all that its copy has, or more.
    writers = {each.writer for _, each, _ in fitting if not _is_beside(each)}
    logs = [each for each in logs if not (_is_beside(each) and each.writer in writers)]
    fitting = [fit for fit in fitting if fit[1] in logs]
    _, source, records = max(
        fitting, key=lambda fit: (fit[0], len(fit[2])), default=(False, None, [])
    )
    effects, done = replay(records, memdb, now_s)

    left_out: dict[Log, Records] = {}
    for each in logs:
        lacking: Records = each.changes
        if each is source:
            lacking = records[done:]
        elif mark and mark in each.replays:  # the rows were edited, after the earlier changes
            lacking = each.replays[mark]
        elif lacking and has_led_to(lacking, memdb.tree.root):
            lacking = []
        lacking = list(filter(spool.is_change, lacking))
        if each.is_damaged or is_worth_keeping(lacking, memdb.tree):
            left_out[each] = lacking
    return Recovery(source, effects, sum(map(spool.is_change, records[:done])), left_out)


def _is_beside(each: Log) -> bool:
    return each.path.name.endswith(REDO_SUFFIX)


def keep_left_out(database: Path, left_out: dict[Log, Records], now_s: int) -> list[Path]:
    """Set logs aside before anything can overwrite them, and log that; return their new paths.

    Raises:
        StorageError: a log cannot even be renamed.
    """
    paths = []
    for each, changes in left_out.items():
        try:
            paths.append(set_aside(database, each, now_s))
        except OSError as error:
            raise storage_error_class(error)(
                f"cannot rename {each.path}, which has changes that do not fit the database: "
                f"{error.strerror}. Free some space, or move that file to another disk"
            ) from error
        names = [name.decode(errors="backslashreplace") for name in names_in(changes)]
        log.warning(
            "changes from before a crash are left out of /etc/pve, because "
            + (
                "their log is damaged"
                if each.is_damaged
                else "the database was replaced after a crash, or changed by another program"
            ),
            kept=str(paths[-1]),
            changes_left_out=len(changes),
            paths=abbreviate_names(names, PATHS_LOGGED_MAX),
            command=extract_command(paths[-1]),
        )
    return paths


def extract_command(kept: Path) -> str:
    """Return the command that gets the content of a log back."""
    return shlex.join(["pmxcfs-db", "extract", str(kept.absolute()), f"/root/{kept.name}"])
