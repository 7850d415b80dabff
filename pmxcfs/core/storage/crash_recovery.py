"""Decides what to replay after a crash, for the daemon and for ``pmxcfs-db``.

A spool is replayed only onto exactly the rows that it continues, and only if the result is a valid
tree. Otherwise the database is served as it is, and the spool is kept and reported.

Source: docs/formats.md, "Crash recovery".
"""

import shlex
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from pmxcfs.core.errors import ProtocolError, StorageError
from pmxcfs.core.host.mountpoint import abbreviate_names
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage import spool
from pmxcfs.core.storage.backlog import may_wait
from pmxcfs.core.storage.effects import Commit, Effect
from pmxcfs.core.storage.logs import REDO_SUFFIX, Log, set_aside
from pmxcfs.core.storage.schema import storage_error_class
from pmxcfs.core.storage.spool import fingerprint_of
from pmxcfs.core.tree.entry import Change, Entry
from pmxcfs.core.tree.operations import Rename, SetMtime, decode_operation
from pmxcfs.core.tree.paths import is_recorded
from pmxcfs.core.tree.state import AppliedMessage, Memdb
from pmxcfs.core.tree.tree import Tree

log = get_logger("database")

PATHS_LOGGED_MAX = 20

Records = Sequence[AppliedMessage]


@dataclass(frozen=True, slots=True)
class Recovery:
    """The result of ``recover``.

    Attributes:
        source: the log that was replayed, if any.
        effects: what has to be stored again.
        count: the number of changes that were replayed.
        left_out: the logs that must be kept, each with the changes that the tree may lack.
        last_mark: the mark after which the next writer must continue; 0 if any will do.
    """

    source: Log | None
    effects: list[Effect]
    count: int
    left_out: dict[Log, Records]
    last_mark: int = 0

    @property
    def changes(self) -> list[Change]:
        """The recovered changes of the tree."""
        commits = (effect for effect in self.effects if isinstance(effect, Commit))
        return [change for commit in commits for change in commit.changes]


def recover(logs: Sequence[Log], mark: int, memdb: Memdb, now_s: int) -> Recovery:
    """Replay the right log into ``memdb``, the tree of a database with this mark. Touch no file."""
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


def is_worth_keeping(changes: Records, tree: Tree) -> bool:
    """Whether changes that a tree lacks may concern more than locks and HA's status."""
    try:
        coalesced = [spool.entries_in(each) for each in changes if not spool.is_message(each)]
    except ProtocolError:
        return True
    states = (one for each in coalesced for inode, new in each for one in (tree.get(inode), new))
    paths = _names_in(filter(spool.is_message, changes))
    return any(map(is_recorded, paths)) or not all(may_wait(each, tree) for each in states)


def has_led_to(changes: Records, root: Entry) -> bool:
    """Whether the last of these changes is the last one that a tree with this root has had."""
    return root_after(changes[-1]) == (root.version, root.writer, root.mtime)


def root_after(change: AppliedMessage) -> tuple[int, int, int]:
    """Return the version, writer and mtime of the root after a change; zeros if it is malformed."""
    with suppress(ProtocolError):
        if spool.is_message(change):
            operation = decode_operation(change.subtype, change.payload)
            mtime = operation.mtime if isinstance(operation, SetMtime) else change.time
            return change.version + 1, change.writer, mtime
        for inode, entry in spool.entries_in(change):
            if entry is not None and not inode:
                return entry.version, entry.writer, entry.mtime
    return 0, 0, 0


def replay(records: Records, memdb: Memdb, now_s: int) -> tuple[list[Effect], int]:
    """Apply records as long as they fit; return their effects, and how many have fitted.

    None fits if the result is a tree with which no daemon would start.
    """
    before = tuple(memdb.tree.entries()) if any(map(spool.is_change, records)) else ()
    try:
        result = _apply(records, memdb, now_s)
        if before:
            Memdb(Tree.from_entries(memdb.tree.entries()), now_s)
    except (StorageError, KeyError):  # an invalid tree can lack what a later record refers to
        memdb.replace(Tree.from_entries(before), now_s)
        return [], 0
    return result


def _apply(records: Records, memdb: Memdb, now_s: int) -> tuple[list[Effect], int]:
    effects: list[Effect] = []
    for done, record in enumerate(records):
        if record.version == memdb.tree.root.version == 1:
            # Restore the root mtime that a new database had in memory; see ``Database.load``.
            memdb.tree.put(memdb.tree.root.touched(record.root_mtime))
        try:
            if record.subtype > spool.MARK:
                effects.append(spool.replay_record(record, memdb, now_s))
            elif not record.follows(memdb.tree.root):
                return effects, done
            elif record.subtype != spool.MARK:
                operation = decode_operation(record.subtype, record.payload)
                changes = memdb.apply(operation, record.writer, record.time, now_s).changes
                if not changes and isinstance(operation, Rename):
                    changes = _remove_target(operation, memdb, now_s)
                effects.append(Commit(changes))
        except ProtocolError:
            return effects, done
    return effects, len(records)


def _remove_target(failed: Rename, memdb: Memdb, now_s: int) -> tuple[Change, ...]:
    """Replay a failed rename. Only releases up to 0.5.0 logged one, if it removed its target."""
    tree = memdb.tree
    source, target = tree.find(failed.path), tree.find(failed.target)
    if not (source and target and tree.has_children(source.inode)):
        return ()
    changes = (Change(target, None),)
    memdb.redo(changes, now_s)
    return changes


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
        names = [name.decode(errors="backslashreplace") for name in _names_in(changes)]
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


def _names_in(changes: Iterable[AppliedMessage]) -> list[bytes]:
    """Return the paths that changes concern. Coalesced changes only have the file's name."""
    names: list[bytes] = []
    for change in changes:
        with suppress(ProtocolError):
            if not spool.is_message(change):
                names += [entry.name for _, entry in spool.entries_in(change) if entry]
                continue
            operation = decode_operation(change.subtype, change.payload)
            names.append(operation.path)
            if isinstance(operation, Rename):
                names.append(operation.target)
    return list(filter(None, dict.fromkeys(names)))
