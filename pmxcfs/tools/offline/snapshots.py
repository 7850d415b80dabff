"""Copies databases: to read them safely, to take snapshots, and to restore snapshots.

Opening the original with SQLite is not safe. The last connection to close checkpoints and removes
the write-ahead log, and SQLite cannot detect a C daemon, which loses its file locks when it forks
into the background. So the original is copied byte by byte, together with its log, and the copy is
only used if nothing was written meanwhile. SQLite's backup API is used only if another process
holds SQLite's locks.

A new file only gets its final name when it is complete. A database is only replaced or changed
while its daemon is not running.
"""

import errno
import fcntl
import os
import shutil
import struct
import tempfile
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

import apsw

from pmxcfs.core.advice import Recipe
from pmxcfs.core.errors import (
    ChangingDatabaseError,
    DamagedDatabaseError,
    StorageError,
    TemporaryStorageError,
)
from pmxcfs.core.host.files import rename_durably, sync, unused_dated_path, write_atomically
from pmxcfs.core.host.instance import StartError, claim_database
from pmxcfs.core.options import resolve_link
from pmxcfs.core.storage import logs, schema, wal
from pmxcfs.core.storage.backlog import Backlog
from pmxcfs.core.storage.crash_recovery import extract_command, keep_left_out, recover
from pmxcfs.core.storage.database import Database, write_database
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.storage.legacy_logs import BASE_SUFFIX
from pmxcfs.core.storage.logs import REDO_SUFFIX
from pmxcfs.core.storage.replay import Records, Recovery
from pmxcfs.core.storage.spool import fingerprint_of
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.offline.page_recovery import MAGIC
from pmxcfs.tools.system.c_daemon.process import deleted_log

LOGS = ("-wal", "-journal")
"""The suffixes of SQLite's log files, which must be copied together with the database file."""

LOGS_AND_INDEX = (*LOGS, "-shm", REDO_SUFFIX, BASE_SUFFIX)
"""The suffixes of all files that SQLite and the daemon keep beside a database."""

TRIES = 100

PAUSE_S = 0.05
"""The pause between two attempts to copy a database, and the assumed granularity of mtimes.

A file that was modified more recently than this can change again without getting a new mtime.
"""

_FLOCK = struct.Struct("hh4xqqi4x")

_SHM_LOCK_BYTE = 128  # SQLite locks this byte of the -shm file while the database is open

# The errors of link() on file systems without hard links, such as FAT on a USB stick.
_WITHOUT_LINKS = (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK)

_MODE = 0o600

_SIDECARS = (".past", ".unshared")  # these files record which changes other nodes may lack


@contextmanager
def private_copy(original: Path) -> Iterator[Path]:
    """Yield a temporary copy of a database, which may be modified, and remove it afterwards.

    The copy is in a new directory below ``$TMPDIR`` that only the current user can access.
    """
    with tempfile.TemporaryDirectory(prefix="pmxcfs-db-") as directory:
        copy = Path(directory) / "config.db"
        copy_database(original, copy)
        yield copy


def copy_database(
    original: Path, copy: Path, *, not_borrowed: Collection[Path] = ()
) -> Recovery | None:
    """Copy a database with all acknowledged changes, even while its daemon runs.

    Recent changes are in the daemon's spool, which is replayed into the copy. It is
    read first, so that no change is missed if the daemon moves it into the database
    meanwhile. The copy may have its own SQLite write-ahead log (``-wal``).

    Logs that the daemon would leave out are ignored. So are those in ``not_borrowed``, unless they
    are certainly this database's own.

    Return how the copy was recovered; None without logs, or if it is damaged. Raise StorageError if
    the original cannot be read or keeps changing, or if the copy cannot be written.
    """
    for _ in range(TRIES):
        try:
            found = logs.read_logs(resolve_link(original))
            found = [log for log in found if not (log.is_borrowed and log.path in not_borrowed)]
            if _copy_through_sqlite(original, copy) or _copy_bytes(
                original, copy, without_log=wal.is_foreign(original)
            ):
                return _recover_copy(found, copy)
        except OSError as error:
            raise StorageError(f"cannot copy {original}: {error.strerror or error}") from error
        time.sleep(PAUSE_S)
    raise ChangingDatabaseError(
        f"{original} keeps changing while it is being copied; stop the daemon, or try again"
    )


def take_snapshot(database: Path, target: Path) -> Path:
    """Copy a database, even while its daemon runs, to a new file, and return that file's path.

    If the target is a directory, the new file's name includes the current time (UTC).
    """
    if target.is_dir():
        target = unused_dated_path(target, f"{database.name}.", "Z")
    refuse_existing(target)
    with temporary_file_for(target) as temporary:
        _copy_as_one_file(database, temporary)
        publish(temporary, target)
    return target


def restore(snapshot: Path, database: Path) -> Path | None:
    """Replace a database with a snapshot, and keep the old database as a backup.

    Return the backup's path, or None if there was no old database. The backup includes the
    write-ahead log and the spool.

    Logs that neither database can take are left out, as by the daemon.

    These logs are deleted just before the database is replaced. A crash at that moment
    leaves the old database in place, but its latest changes may then exist only in the backup.
    """
    # A daemon's lock is in its state directory, even if the database there is only a link.
    link, database = database, resolve_link(database)
    with exclude_daemon(link), temporary_file_for(database) as temporary:
        try:
            found = logs.read_logs(database)
            # A plain copy has the old database's mark, and so could pass for the spool's owner.
            owned = [log.path for log in found if not log.is_borrowed]
            _copy_as_one_file(snapshot, temporary, not_borrowed=owned)
            replayed, left_out = _recover_for_restore(database, found, temporary)
            keep_left_out(database, left_out, int(time.time()))
            kept = _back_up(database, replayed)
            # Remove the old logs first. The old database then briefly lacks them, but the other
            # order is worse: SQLite would replay an old log into the new database.
            for ending in _readable(database, (*LOGS_AND_INDEX, *_SIDECARS)):
                _sidecar(database, ending).unlink()
            _discard(database, [log for log in found if log not in left_out])
            rename_durably(temporary, database)
        except OSError as error:
            raise StorageError(f"cannot replace {database}: {error}") from error
    return kept


def _recover_for_restore(
    database: Path, found: Sequence[logs.Log], new: Path
) -> tuple[logs.Log | None, dict[logs.Log, Records]]:
    """Return the log that completes a database, and those whose changes it and ``new`` lack."""
    if not any(log.changes or log.is_damaged for log in found):
        return None, {}
    with closing(Database.open(new, now_s=0)) as opened:
        no_mark = -1
        trial = recover(found, no_mark, opened.load_memdb(now_s=0), now_s=0)
    lacking = trial.left_out
    if trial.source and trial.count:  # it fits, but a restore must not replay it
        lacking[trial.source] = trial.source.changes
    with suppress(StorageError):
        if old := copy_database(database, new.with_name("old.db")):
            paths = {log.path for log in old.left_out}
            return old.source, {log: lacking[log] for log in lacking if log.path in paths}
    return None, lacking  # the old database is missing or damaged


def settle(database: Path) -> int:
    """Make a database complete without any log; return the number of changes that it lacked.

    Raises:
        StorageError: the daemon is running, or the database cannot be written. The logs then stay
            in place. Or the database is complete now, but a log had to be left out.
    """
    if not resolve_link(database).exists():
        raise StorageError(f"there is no {database}")
    with exclude_daemon(database):
        database, now_s = resolve_link(database), int(time.time())
        found = logs.read_logs(database)
        kept_before = logs.left_out_logs(database)
        if not (found or _has_wal(database)):
            return 0
        with closing(Database.open(database, now_s)) as opened:
            memdb = opened.load_memdb(now_s)
            backlog = Backlog(opened.mark, memdb.tree.root, fingerprint_of(memdb.tree.entries()))
            recovery = recover(found, opened.mark, memdb, now_s)
            kept = keep_left_out(database, recovery.left_out, now_s)
            if any(path.parent != database.parent for path in kept):
                raise StorageError(f"cannot save {kept[-1]} beside {database}: free some space")
            backlog.add(recovery.effects)
            _store(backlog, opened, KeptTrees(database), recovery.last_mark)
            if _has_wal(database):
                opened.checkpoint()
            _discard(database, [log for log in found if log not in recovery.left_out])
            sync(database.parent)
            with suppress(TemporaryStorageError):  # no reader needs the mark 0
                opened.commit((), mark=0)
        if kept := sorted({*logs.left_out_logs(database)} - {*kept_before}):
            cause = "was replaced or changed by another program after a crash"
            if any(log.is_damaged for log in recovery.left_out):
                cause = "has a damaged log from a crash"
            raise StorageError(
                f"{database} {cause}, so it lacks the last changes from before the crash. It now "
                "contains all other changes. To extract the affected files, run: "
                + " && ".join(map(extract_command, kept))
            )
    return recovery.count


def _store(backlog: Backlog, database: Database, kept_trees: KeptTrees, last_mark: int) -> None:
    kept_trees.past.read()
    for tree in backlog.kept:
        if not kept_trees.is_saved(tree):
            kept_trees.keep(tree)
    if backlog.has_changes:
        backlog.write(database, kept_trees.past, backlog.successor(last_mark))
    else:  # a full disk may refuse even an empty transaction
        kept_trees.past.store(backlog.past_after or backlog.past_before)


def _discard(database: Path, found: Sequence[logs.Log]) -> None:
    for log in found:
        logs.discard(log)
    logs.remove_pointer(database)
    _sidecar(database, BASE_SUFFIX).unlink(missing_ok=True)


def _has_wal(database: Path) -> bool:
    return any(path != database and path.stat().st_size for path in files_of(database))


def build(tree: Tree, target: Path) -> None:
    """Write a tree to a new database, which the C daemon can open too."""
    refuse_existing(target)
    with temporary_file_for(target) as temporary:
        write_database(temporary, tree.entries())
        publish(temporary, target)


def publish(finished: Path, target: Path) -> None:
    """Fsync the temporary file ``finished``, and rename it to ``target``, which must not exist.

    Raises StorageError if ``target`` exists or cannot be written.
    """
    try:
        sync(finished)
        _rename_no_replace(finished, target)
        sync(target.parent)
    except FileExistsError as error:
        raise StorageError(
            f"{target} exists and will not be overwritten. Use another name"
        ) from error
    except OSError as error:
        raise StorageError(f"cannot write {target}: {error.strerror}") from error


@contextmanager
def temporary_file_for(target: Path) -> Iterator[Path]:
    """Yield the path for a temporary file, in a directory on the target's file system."""
    try:
        directory = tempfile.TemporaryDirectory(
            prefix=".pmxcfs-db-", dir=target.parent, ignore_cleanup_errors=True
        )
    except OSError as error:
        raise StorageError(f"cannot write beside {target}: {error.strerror}") from error
    with directory:
        yield Path(directory.name, "config.db")


def refuse_existing(target: Path) -> None:
    """Raise StorageError if the path for a new database is taken.

    A leftover sidecar file, such as TARGET-wal or TARGET-redo, also counts.
    """
    for path in (target, *(_sidecar(target, end) for end in LOGS_AND_INDEX)):
        if path.exists() or path.is_symlink():
            raise StorageError(f"{path} exists and will not be overwritten. Use another name")


@contextmanager
def exclude_daemon(database: Path) -> Iterator[None]:
    """Hold the daemon's locks so that it cannot start; raise StorageError if it is running."""
    try:
        with claim_database(database):
            yield
    except StartError as error:
        raise StorageError(f"{error}. If you use HA, first follow {Recipe.STOP_HA}") from error


def is_sqlite_file(path: Path) -> bool:
    """Whether a file begins as a database does."""
    with path.open("rb") as file:
        return file.read(len(MAGIC)) == MAGIC


def files_of(database: Path) -> list[Path]:
    """Return the paths of a database and its ``-wal`` and ``-journal`` files, if they exist."""
    paths = [database, *(_sidecar(database, suffix) for suffix in LOGS)]
    return [path for path in paths if path.exists()]


@contextmanager
def private_connection(copy: Path) -> Iterator[apsw.Connection]:
    """Open the database ``copy`` for writing, and checkpoint its write-ahead log.

    This modifies the file, so pass a private copy, never the daemon's own database. SQLite's errors
    are raised as StorageError.
    """
    with _connection(copy, apsw.SQLITE_OPEN_READWRITE) as connection:
        _merge_log(connection)
        yield connection


def _merge_log(connection: apsw.Connection) -> None:
    connection.pragma("schema_version")  # SQLite only opens the write-ahead log at the first read
    connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)


def _copy_through_sqlite(original: Path, copy: Path) -> bool:
    """Copy a database with SQLite's backup API, but only if another process has it open.

    Return whether it was copied. The original is only read.
    """
    if not _is_in_use(original) or deleted_log(original):
        return False
    # Open the ``-shm`` file read-only too. With write access, SQLite would truncate it if the other
    # process has lost its file locks, and that process might crash.
    uri = f"file:{quote(os.fspath(original.absolute()))}?mode=ro&readonly_shm=1"
    try:
        with (
            _connection(uri, apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI) as source,
            _connection(copy, apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE) as target,
            target.backup("main", source, "main") as backup,
        ):
            while not backup.done:
                backup.step(-1)
    except StorageError as error:
        if not _is_in_use(original):  # the process that had it open has just exited
            return False
        raise StorageError(f"cannot copy {original}: {error}") from error
    return True


def _copy_bytes(original: Path, copy: Path, *, without_log: bool) -> bool:
    """Copy a database file, with SQLite's ``-wal`` and ``-journal`` files unless ``without_log``.

    Returns false if the originals may have changed during the copy, which is then unusable.
    """
    for old in files_of(copy):
        old.unlink()
    before = _file_stamps(original)
    for ending, source in ({"": original} if without_log else _sources(original)).items():
        target = _sidecar(copy, ending)
        shutil.copyfile(source, target)
        target.chmod(0o600)
    return _file_stamps(original) == before and not _is_recently_modified(before)


def _sources(original: Path) -> dict[str, Path]:
    """Return a database's files by their endings, with a log that only the C daemon still has."""
    files = {path.name.removeprefix(original.name): path for path in files_of(original)}
    log = deleted_log(original)
    return (files or {"": original}) | ({"-wal": log} if log else {})


def _copy_as_one_file(original: Path, copy: Path, *, not_borrowed: Collection[Path] = ()) -> None:
    copy_database(original, copy, not_borrowed=not_borrowed)
    try:
        with private_connection(copy) as connection:
            if connection.pragma("user_version"):  # with a mark, the original's WAL could match it
                connection.pragma("user_version", 0)
                connection.pragma("application_id", 0)
                _merge_log(connection)
    except StorageError as error:
        raise StorageError(
            f"{original} is damaged: {error}; for details, run pmxcfs-db check on it"
        ) from error
    if any(path != copy and path.stat().st_size for path in files_of(copy)):
        raise StorageError(f"the write-ahead log cannot be merged into the copy of {original}")
    copy.chmod(_MODE)


def _recover_copy(found: Sequence[logs.Log], copy: Path) -> Recovery | None:
    if not (found and copy.stat().st_size):
        return None
    with suppress(DamagedDatabaseError), closing(Database.open(copy, now_s=0)) as database:
        recovery = recover(found, database.mark, database.load_memdb(now_s=0), now_s=0)
        if recovery.count:
            database.commit(recovery.changes, mark=0)
        return recovery
    return None


def _rename_no_replace(finished: Path, target: Path) -> None:
    """Rename a file; raise FileExistsError instead of overwriting another."""
    try:
        os.link(finished, target)
    except OSError as error:
        if error.errno not in _WITHOUT_LINKS:
            raise
        os.close(os.open(target, os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
        finished.rename(target)
    else:
        finished.unlink()


def _back_up(database: Path, replayed: logs.Log | None) -> Path | None:
    """Back up a database and its sidecar files (``-wal``, ``-redo`` and others) as hard links.

    Returns the backup's path, DATABASE.TIME; None if none of these files exists.
    """
    kept = unused_dated_path(database.parent, f"{database.name}.", "Z")
    endings = ("", *LOGS, REDO_SUFFIX, *_SIDECARS)
    present = _readable(database, endings)
    for ending in present:
        os.link(_sidecar(database, ending), _sidecar(kept, ending))
    if replayed is not None and replayed.is_spool:
        write_atomically(_sidecar(kept, REDO_SUFFIX), replayed.content)
    return kept if present else None


@contextmanager
def _connection(path: Path | str, flags: int) -> Iterator[apsw.Connection]:
    """Yield an SQLite connection that is hardened against untrusted database files.

    SQLite's errors are raised as StorageError.
    """
    try:
        connection = apsw.Connection(str(path), flags)
        try:
            connection.set_busy_timeout(schema.BUSY_TIMEOUT_MS)
            schema.harden(connection)
            yield connection
        finally:
            connection.close(True)
    except apsw.Error as error:
        raise StorageError(f"{type(error).__name__}: {error}") from error


def _file_stamps(original: Path) -> list[tuple[str, int, int, int]]:
    """Return the name, inode, size and mtime of a database file and its SQLite log files.

    Comparing two results shows whether the files were modified in between.
    """
    stamps = [(path.name, path.stat()) for path in _sources(original).values()]
    return [(name, stat.st_ino, stat.st_size, stat.st_mtime_ns) for name, stat in stamps]


def _is_recently_modified(stamps: list[tuple[str, int, int, int]]) -> bool:
    now_ns = time.time_ns()
    return any(abs(now_ns - mtime_ns) < PAUSE_S * 1e9 for *_, mtime_ns in stamps)


def _is_in_use(original: Path) -> bool:
    """Whether another process has the database open, judging by SQLite's lock on its -shm file."""
    try:
        descriptor = os.open(_sidecar(original, "-shm"), os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return False
    try:
        asked = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, _SHM_LOCK_BYTE, 1, 0)
        answer = _FLOCK.unpack(fcntl.fcntl(descriptor, fcntl.F_GETLK, asked))
    finally:
        os.close(descriptor)
    return bool(answer[0] != fcntl.F_UNLCK)


def _sidecar(database: Path, suffix: str) -> Path:
    return database.with_name(database.name + suffix)


def _readable(database: Path, endings: Sequence[str]) -> list[str]:
    """Return the endings of the files that exist. ``Path.is_file`` raises for a damaged inode."""
    return [each for each in endings if os.path.isfile(_sidecar(database, each))]  # noqa: PTH113
