"""Decides which log to replay after a crash. The daemon and ``pmxcfs-db`` both use ``recover``.

A log is replayed only if the database's last writer wrote it. Any other log with changes is kept,
and reported. Only content is compared, never timestamps or inodes, so an exact copy of
``config.db`` is as good as the original.

Source: docs/protocol/filesystem.md, "Crash recovery".
"""

import shlex
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from math import inf
from pathlib import Path

from pmxcfs.errors import ProtocolError, StorageError
from pmxcfs.log import get_logger
from pmxcfs.process.mountpoint import abbreviate_names
from pmxcfs.replication.events import Commit, Effect
from pmxcfs.storage import spool, wal
from pmxcfs.storage.logs import Log, read_logs, set_aside
from pmxcfs.storage.schema import storage_error_class
from pmxcfs.tree.entry import Change, Entry
from pmxcfs.tree.index import fingerprint_of
from pmxcfs.tree.operations import Create, Mkdir, Rename, SetMtime, Write, decode_operation
from pmxcfs.tree.state import AppliedMessage, Memdb
from pmxcfs.tree.tree import Tree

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
        last_mark: the highest mark that the database and its logs have used; 0 if it has no logs.
    """

    source: Log | None
    effects: list[Effect]
    count: int
    left_out: dict[Log, Records]
    last_mark: int

    @property
    def changes(self) -> list[Change]:
        """The recovered changes of the tree."""
        commits = (effect for effect in self.effects if isinstance(effect, Commit))
        return [change for commit in commits for change in commit.changes]


def recover(logs: Sequence[Log], mark: int, memdb: Memdb, now_s: int) -> Recovery:
    """Replay the right log into ``memdb``, the tree of a database with this mark. Touch no file."""
    root = memdb.tree.root
    journal = next((each for each in logs if not each.is_spool and mark in each.replays), None)
    own = [each for each in logs if _is_of_last_writer(each, journal, mark, root)]
    expected = {spool.fingerprint_in(each.replays[mark]) for each in own} - {0}
    if expected and fingerprint_of(memdb.tree.entries()) not in expected:
        own = []  # another program has edited rows
    source = max(own, key=lambda each: (_reach(each.replays[mark]), each.is_spool), default=None)
    records = [] if source is None else source.replays[mark]
    effects, done = replay(records, memdb, now_s)
    count = sum(map(spool.is_change, records[:done]))

    left_out: dict[Log, Records] = {}
    accounted_for = set(records[:done])
    for each in logs:
        # A writer's journal and spool have the same changes, up to the end of the shorter one.
        is_twin = source is not None and each in own and each.is_spool != source.is_spool
        is_stored = mark not in each.replays and _has_last_entry(memdb.tree, each.changes)
        is_covered = is_stored or (is_twin and done == len(records))
        lacking = [] if is_covered else _lacking(each, mark, root)
        lacking = [change for change in lacking if change not in accounted_for]
        if each.is_damaged or (lacking and not (count and _has_led_to(lacking, memdb.tree.root))):
            left_out[each] = lacking
            accounted_for.update(lacking)
    ends = [max(mark, each.end) for each in logs if each.covers(mark) or each in own]
    return Recovery(source, effects, count, left_out, max(ends, default=0))


def _is_of_last_writer(each: Log, journal: Log | None, mark: int, root: Entry) -> bool:
    """Whether a log was written by the last program that has changed the database."""
    records = each.replays.get(mark)
    if records is None:
        return False  # the database was replaced, or a later daemon has written it
    if records and not (records[0].follows(root) or records[0].version == root.version == 1):
        return False  # a program that sets no marks has changed it, such as the C daemon
    if journal is None or each is journal:
        return True
    # A spool announces a mark before its writer stores it. A later daemon, of a release that does
    # not read this spool, may have stored the same mark instead. The journal is then that daemon's.
    if each.writer != journal.writer and mark != next(iter(each.replays)):
        return False
    # Earlier releases have no ids, but their messages tell them apart.
    messages = takewhile(spool.is_message, filter(spool.is_change, records))
    return all(
        ours == theirs for ours, theirs in zip(messages, journal.replays[mark], strict=False)
    )


def _reach(records: Records) -> float:
    """Return how far records bring a tree, for comparison with another log of the same writer."""
    changes = list(filter(spool.is_change, records))
    if any(change.subtype == spool.COPY for change in changes):
        return inf  # a copied tree can have a lower version, but the journal ends before it
    return _root_after(changes[-1])[0] if changes else 0


def _lacking(each: Log, mark: int, root: Entry) -> Records:
    """Return the changes of a log that a database may lack."""
    if mark and mark in each.replays:
        return list(filter(spool.is_change, each.replays[mark]))
    if not each.changes or _has_led_to(each.changes, root):
        return []
    # Every release replays the journal before it stores a later mark. Not so the spool.
    if each.is_spool or not each.covers(mark) or mark <= each.end:
        return each.changes
    replayed = each.replays[min(each.replays)]  # up to any gap that a power failure has left
    return each.changes if replayed and replayed[-1].version >= root.version else []


def _has_led_to(changes: Records, root: Entry) -> bool:
    return _root_after(changes[-1]) == (root.version, root.writer, root.mtime)


def _has_last_entry(tree: Tree, changes: Records) -> bool:
    """Whether a tree still has the entry that the last change left, and so descends from it."""
    if not (changes and all(map(spool.is_message, changes))):
        return False  # a copied tree may have replaced the earlier changes
    with suppress(ProtocolError):
        match decode_operation(changes[-1].subtype, changes[-1].payload):
            case Create(path=path) | Mkdir(path=path) | Write(path=path) | Rename(target=path):
                if (entry := tree.find(path)) is not None:
                    return _root_after(changes[-1]) == (entry.version, entry.writer, entry.mtime)
    return False


def _root_after(change: AppliedMessage) -> tuple[int, int, int]:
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
                outcome = memdb.apply(operation, record.writer, record.time, now_s)
                effects.append(Commit(outcome.changes))
        except ProtocolError:
            return effects, done
    return effects, len(records)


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


def has_foreign_log(database: Path) -> bool:
    """Whether a database file is not the one for which a log with changes was written."""
    logs = [each for each in read_logs(database) if each.changes and 0 not in each.replays]
    mark = wal.mark_in(database)  # afterwards, since a running daemon moves on
    return wal.is_foreign(database) or not all(each.covers(mark) for each in logs)
