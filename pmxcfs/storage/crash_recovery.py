"""Crash recovery: replays the journal, after checking that it belongs to the database.

A crash can leave two logs beside ``config.db``: SQLite's write-ahead log (``-wal``) and the
daemon's journal (``-redo``). If an operator then restores a backup over ``config.db``, SQLite would
apply the old write-ahead log to the backup. To prevent that, each log is first compared with the
database's *mark*: the journal position stored in its header (see ``journal.py``). Logs that belong
to another database are moved aside.

The spool (see ``spool.py``) is replayed instead of the journal if it has the database's mark.

Only file content is compared, never timestamps or inodes. Databases with the same mark have the
same tree, so the logs remain valid for an exact copy of ``config.db``.

Source: docs/protocol/filesystem.md, "Journal".
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from pmxcfs.errors import ProtocolError
from pmxcfs.log import get_logger
from pmxcfs.process.files import write_atomically
from pmxcfs.process.mountpoint import abbreviate_names
from pmxcfs.replication.events import Commit, Effect
from pmxcfs.storage import legacy_logs, spool
from pmxcfs.storage.journal import (
    SUFFIX,
    belongs_to_mark,
    halves_in,
    messages_after,
    unstored_messages,
)
from pmxcfs.tree.entry import Change
from pmxcfs.tree.operations import Rename, decode_operation
from pmxcfs.tree.state import AppliedMessage, Memdb

log = get_logger("database")

_MARK_AT = 60
_MARK_BEFORE_AT = 68
"""The offsets of the current and the previous journal mark in the database header.
Source: SQLite's file format, "User Version" and "Application ID"."""

_LOG_HEADER_BYTES = 32
_FRAME_HEADER_BYTES = 24
"""The header sizes of a write-ahead log. Source: SQLite's file format, "WAL File Format"."""

PATHS_LOGGED_MAX = 20


def read_log(database: Path, suffix: str = SUFFIX) -> bytes:
    """Return the content of a database's log file, by default the journal; empty if missing."""
    try:
        return Path(f"{database}{suffix}").read_bytes()
    except FileNotFoundError:
        return b""


def last_number(database: Path, mark: int) -> int:
    """Return the highest sequence number that the database's journal has used so far.

    The journal (``config.db-redo``) is written in numbered batches. ``mark`` is the sequence number
    stored in the database header. It also counts as used.
    """
    return max([mark, *(half.number for half in halves_in(read_log(database)))])


def mark_in(database: Path) -> int:
    """Read the journal mark (the journal position that a database has reached) from its file.

    No SQLite connection of this process may have the file open.
    """
    with database.open("rb") as file:
        return _number_at(_MARK_AT, file.read(_MARK_AT + 4))


def has_foreign_log(database: Path) -> bool:
    """Whether the SQLite WAL or the journal beside a database was written for another database.

    This happens if ``config.db`` is replaced after a crash, for example by a backup.
    """
    halves, mark = halves_in(read_log(database)), mark_in(database)
    marks = _marks_in(_read_wal(database))
    if marks and mark not in marks:
        return True
    if not halves:
        return legacy_logs.has_foreign_log(database)
    return not belongs_to_mark(halves, mark)


def _read_wal(database: Path) -> bytes:
    """Return a database's SQLite WAL, or empty bytes if the WAL has no rows to recover.

    That is the case if it only changes page 1, which holds the database header.
    """
    # A WAL with only page 1 just updates the mark in ``user_version``.
    log = read_log(database, "-wal")
    return b"" if {_number_at(0, frame) for frame in _frames_in(log)} == {1} else log


def _marks_in(log: bytes) -> set[int]:
    """Return the ``user_version`` values by which to recognise the database of this SQLite WAL.

    The daemon uses that header field as a sequence number (the *mark*). If the WAL takes it from 5
    to 6 to 7, return {5, 6, 7}. If the WAL never sets it, nothing is known: return an empty set.
    """
    # Page 1 has the current position in ``user_version``, the previous one in ``application_id``.
    pages = [frame[_FRAME_HEADER_BYTES:] for frame in _frames_in(log) if _number_at(0, frame) == 1]
    marked = [page for page in pages if _number_at(_MARK_AT, page)]
    before = {_number_at(_MARK_BEFORE_AT, page) for page in marked[:1]}
    return before | {_number_at(_MARK_AT, page) for page in pages if marked}


def _frames_in(log: bytes) -> Iterator[bytes]:
    """Yield the start of each frame in an SQLite WAL: its header and 100 bytes of its page.

    For page 1, these bytes are the database header.
    """
    frame_bytes = _FRAME_HEADER_BYTES + _number_at(8, log)
    for at in range(_LOG_HEADER_BYTES, len(log) - frame_bytes + 1, frame_bytes):
        yield log[at : at + _FRAME_HEADER_BYTES + 100]


def _number_at(at: int, content: bytes) -> int:
    return int.from_bytes(content[at : at + 4])


def set_aside_foreign_logs(database: Path, now_s: int) -> None:
    """Rename the SQLite WAL and the journal beside a database if they belong to another one.

    Otherwise they would be applied to this database, or deleted, when it is opened.
    """
    # One database's first page must not be applied to another. An empty log may be in use.
    if not _read_wal(database) and read_log(database, "-wal"):
        Path(f"{database}-wal").unlink()
    if database.stat().st_size == 0:
        reason = "found a journal or write-ahead log without its database, and moved it aside"
    elif has_foreign_log(database):
        reason = (
            "the database was replaced after a crash: renamed the journal and write-ahead log "
            "of the previous database"
        )
    else:
        return
    kept, messages = [], messages_of(read_log(database))
    for suffix in ("-wal", SUFFIX):
        left = Path(f"{database}{suffix}")
        if left.exists() and left.stat().st_size:
            kept.append(left.rename(f"{left}.{now_s}"))
    if kept:
        log.warning(reason, kept=" ".join(map(str, kept)), **_log_fields(messages))


def left_out_journals(database: Path) -> list[Path]:
    """Return the journal files that crash recovery set aside because it could not replay them."""
    return sorted(database.parent.glob(f"{database.name}{SUFFIX}.*[0-9]"))


def messages_of(journal: bytes) -> list[AppliedMessage]:
    """Return the messages in a journal that may not have been written to its database yet."""
    if journal.startswith(spool.MAGIC):
        return list(filter(spool.is_change, spool.records_in(journal)))
    halves = halves_in(journal)
    return unstored_messages(halves) if halves else legacy_logs.messages_in(journal)


def paths_of(messages: Iterable[AppliedMessage]) -> list[bytes]:
    """Return the paths that journal messages change, in order and without duplicates."""
    paths: list[bytes] = []
    for message in messages:
        with suppress(ProtocolError):
            operation = decode_operation(message.subtype, message.payload)
            paths.append(operation.path)
            if isinstance(operation, Rename):
                paths.append(operation.target)
    return list(dict.fromkeys(paths))


def _log_fields(left_out: Sequence[AppliedMessage]) -> dict[str, object]:
    """Return log fields for journal messages that were not replayed: their count and paths."""
    paths = [path.decode(errors="backslashreplace") for path in paths_of(left_out)]
    return {"changes_left_out": len(left_out), "paths": abbreviate_names(paths, PATHS_LOGGED_MAX)}


@dataclass(frozen=True, slots=True)
class Logs:
    """The content of a database's journal and spool; empty for one that is missing."""

    journal: bytes
    spool: bytes = b""

    @classmethod
    def of(cls, database: Path, own_spool: Path | None = None) -> "Logs":
        """Read both. A daemon names its own spool, in case the state directory has moved."""
        spooled = spool.read(database, spool.locate(database)) or spool.read(database, own_spool)
        return cls(read_log(database), spooled)

    def for_mark(self, mark: int) -> bytes:
        """Return the log that brings a database with this mark furthest."""
        return self.spool if spool.records_after(self.spool, mark) else self.journal


@dataclass(slots=True)
class Replay:
    """The result of replaying the journal or the spool after a crash.

    Attributes:
        effects: what has to be stored again.
        count: the number of changes that were replayed.
        left_out: the messages that could not be replayed, for example because another program has
            changed the database.
    """

    effects: list[Effect]
    count: int
    left_out: Sequence[AppliedMessage]

    @property
    def changes(self) -> list[Change]:
        """The recovered changes of the tree."""
        commits = (effect for effect in self.effects if isinstance(effect, Commit))
        return [change for commit in commits for change in commit.changes]


def apply_journal(content: bytes, memdb: Memdb, mark: int, now_s: int) -> Replay:
    """Apply to ``memdb`` the records of a journal or spool that are not yet in the database.

    ``mark`` is the database's journal mark: the journal position that the database has reached.
    """
    is_reliable = True
    if content.startswith(spool.MAGIC):
        records = spool.records_after(content, mark)
    elif halves := halves_in(content):
        records = messages_after(halves, mark)
    else:  # old records of earlier releases can reappear after a power failure
        records = legacy_logs.messages_in(content)
        is_reliable = legacy_logs.is_of_this_boot(content)
    effects, done, root = list[Effect](), 0, memdb.tree.root
    try:
        for record in records:
            if record.version == memdb.tree.root.version == 1:
                # Restore the root mtime that a new database had in memory; see ``Database.load``.
                memdb.tree.put(root.touched(record.root_mtime))
            if record.subtype > spool.MARK:
                effects.append(spool.replay_record(record, memdb, now_s))
            elif not record.follows(memdb.tree.root):
                # A later record could match by coincidence: programs can set mtimes (``cp -p``), so
                # a different tree may have an identical root entry.
                break
            elif record.subtype != spool.MARK:
                operation = decode_operation(record.subtype, record.payload)
                outcome = memdb.apply(operation, record.writer, record.time, now_s)
                effects.append(Commit(outcome.changes))
            done += 1
    except ProtocolError as error:
        log.warning("the journal contains a malformed message", error=str(error))
    left_out = list(filter(spool.is_change, records[done:]))
    if left_out and (left_out[-1].has_led_to(root) or not is_reliable):
        left_out = []  # the database has them already
    return Replay(effects, sum(map(spool.is_change, records[:done])), left_out)


def replay(memdb: Memdb, database: Path, logs: Logs, mark: int, now_s: int) -> list[Effect]:
    """Apply the changes that a crashed daemon has left, and return what has to be stored again.

    ``logs`` were read before the database was opened, which may have moved the journal aside.
    """
    is_set_aside = not Path(f"{database}{SUFFIX}").exists()
    content, version = b"" if is_set_aside else logs.for_mark(mark), memdb.tree.root.version
    replayed = apply_journal(content, memdb, mark, now_s)
    if content is not logs.spool and (is_set_aside or not mark):
        # The database was replaced. Report what not even the old one's journal has.
        journalled = set(messages_of(logs.journal))
        unstored = [each for each in messages_of(logs.spool) if each not in journalled]
        _keep_left_out(database, logs.spool, unstored, now_s)
    _keep_left_out(database, content, replayed.left_out, now_s)
    if replayed.count:
        log.warning(
            "recovered changes from the journal, because the daemon was not stopped cleanly",
            changes=memdb.tree.root.version - version,
            version=memdb.tree.root.version,
        )
    return replayed.effects


def _keep_left_out(
    database: Path, content: bytes, left_out: Sequence[AppliedMessage], now_s: int
) -> None:
    if left_out:
        paths = (Path(f"{database}{SUFFIX}.{time_s}") for time_s in itertools.count(now_s))
        log.warning(
            "another program has changed the database since the daemon crashed: the last changes "
            "made before the crash can no longer be applied, and are left out of /etc/pve",
            kept=_keep_copy(next(path for path in paths if not path.exists()), content),
            **_log_fields(left_out),
        )


def _keep_copy(path: Path, content: bytes) -> Path | None:
    """Save a copy of a journal that could not be replayed completely; return its path."""
    try:
        write_atomically(path, content)
    except OSError as error:
        log.warning("cannot keep a copy of the journal", error=error.strerror)
        return None
    return path
