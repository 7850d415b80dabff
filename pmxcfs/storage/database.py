"""The SQLite database: one table with a row per file or directory, in the C daemon's format.

The daemon writes to it only from a worker thread (see ``writer``).
Only modules of this package may open the file. If any other code in the process opens and closes
the file or its ``-shm``, the POSIX locks are lost, and another process that reads the database may
delete the write-ahead log.

**A commit does not queue behind a sync.** A reboot flushes the page cache, but deletes the spool.
So a second thread syncs for the checkpoint, whose steps run with SQLite's own syncs off:

1. Sync the write-ahead log, and copy it into ``config.db``.
2. Sync ``config.db``. Meanwhile a read transaction keeps every program from overwriting the log.
3. Truncate the log, and sync that. The next commit need not sync the log's new header, since a
   truncated log has no old frames that could become valid again.

A commit between two steps makes the checkpoint begin again. After three such attempts, or with over
4 MiB of log, commits wait for it instead, unless the daemon is stopping.

A checkpoint waits for no reader, and does not lock other programs out while it syncs. ``fsync``
commits at once, and syncs the write-ahead log.

**A failed sync is fatal until a restart.** The kernel may have dropped the dirty pages, and a
second sync would wrongly succeed.

**SQLite has the C daemon's settings:** pages of 4 KiB, and ``secure_delete``, which Debian's build
turns on. A deleted key is thus erased from the file, and flow control does as much work for a
change as a C daemon. Pages of 1 KiB would save few disk writes, and need four times the system
calls for a large file.

This module is not compiled: it works long in a thread, and compiled code would keep the event loop
from running.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import apsw

from pmxcfs.errors import (
    DamagedDatabaseError,
    FullDiskError,
    ReplacedDatabaseError,
    StorageError,
    TemporaryStorageError,
)
from pmxcfs.log import get_logger
from pmxcfs.process.start_checks import repair_advice
from pmxcfs.storage import schema, wal
from pmxcfs.storage.disk_space import (
    FREE_BYTES_MIN,
    SAVE_BYTES,
    check_free_space,
    check_room_for_save,
    free_bytes,
    guard_against_sigbus,
)
from pmxcfs.storage.open_files import OpenFiles, make_private, wal_bytes
from pmxcfs.storage.schema import (
    ROOT_NAME,
    Row,
    examine,
    storage_error_class,
    tree_of,
)
from pmxcfs.tree.entry import ROOT_INODE, Change, Entry, EntryType
from pmxcfs.tree.index import fingerprint_of
from pmxcfs.tree.state import Memdb
from pmxcfs.tree.tree import Tree

log = get_logger("database")

RESERVED_BYTES = 8 * 1024 * 1024
"""The disk space that a daemon allocates for its write-ahead log in advance."""

SPLIT_BYTES = 96 * 1024
"""The part of it that is never promised: even a small change can split several pages."""

SHORT_LOG_BYTES = 512 * 1024

ROW_BYTES = 512
"""A generous estimate of the bytes that a row needs apart from its content."""

BUSY_TIMEOUT_MS = 1000
"""How long a transaction waits for locks of other processes. It runs in a worker thread."""

PAGE_BYTES = 4096
"""The page size of new databases; existing ones keep theirs."""

CACHE_KIB = 4096
"""The size of the page cache, twice SQLite's default. With the default, many small files take a
third more CPU time: unfinished pages are written to the log, and later once more."""

_SIGNS_OF_DAMAGE = (apsw.CorruptError, apsw.NotADBError, apsw.TooBigError)
_SIGNS_OF_ANOTHER_FILE = (*_SIGNS_OF_DAMAGE, apsw.SQLError, DamagedDatabaseError)


class InterruptedCheckpointError(TemporaryStorageError):
    """A commit has come between two steps of a checkpoint."""


class Database:
    """An open connection to ``config.db``. Open it only after the process has forked.

    SQLite needs free disk space even to read a database normally. So on a full disk it is opened
    read-only, and reopened for writing by the first transaction that finds enough space.

    Attributes:
        mark: the number of the last transaction; 0 in a new or cleanly closed database.
        fingerprint: that of the rows as the daemon has stored them; None if it is not tracked.
        is_edited: whether another program has changed rows since the daemon loaded them.
        log_bytes: the size of the pages that await a checkpoint, as of the last commit.
        written_bytes: the size of all pages that were written to the write-ahead log.
        room_bytes: how much more that log can take on a full disk.
        is_log_reused: whether the next commit overwrites that log, and so first syncs its header.
        was_new: whether the tree had never been changed when the database was opened.

    Source: docs/protocol/filesystem.md, "Database".
    """

    def __init__(
        self, connection: apsw.Connection, now_s: int, path: Path = Path(":memory:")
    ) -> None:
        self._connection = connection
        self.path = path
        self._files: OpenFiles | None = None
        self._is_abandoned = self.is_edited = self.is_log_reused = False
        self._reader: apsw.Connection | None = None
        self._checkpoint_version: Row = ()
        self._has_unsynced_copy = False
        self.fingerprint: int | None = None
        self.log_bytes = self.written_bytes = self.room_bytes = self._reserved_bytes = 0
        self._data_version: int | None = None
        self._page_bytes = int(connection.pragma("page_size"))
        connection.set_wal_hook(self._on_commit)
        self._preloaded: Tree | None = None
        self._has_cluster = False
        self._is_writable = not connection.readonly("main")
        self.mark = int(connection.pragma("user_version"))
        self._execute(schema.CREATE_TABLE)
        rows = "SELECT 1 FROM tree WHERE inode != 0 OR version > 1 LIMIT 1"
        self.was_new = not connection.execute(rows).fetchall()
        self._is_pristine = not connection.execute("SELECT 1 FROM tree LIMIT 1").fetchall()
        self._first_row: Row = (
            ROOT_INODE,
            ROOT_INODE,
            1,
            0,
            now_s,
            EntryType.FILE,
            ROOT_NAME,
            None,
        )
        if self._is_pristine and self._is_writable:
            self._execute(schema.INSERT, self._first_row)

    @classmethod
    def open(cls, path: Path, now_s: int, *, has_cluster: bool = False) -> "Database":
        """Open the database, and create it if it is missing.

        Args:
            now_s: the current UNIX time, used as the root directory's mtime in a new database.
            has_cluster: whether this node is in a cluster. It only affects the repair advice in the
                error for a damaged database.

        Raises:
            StorageError: the database is unusable; the message says how to check and repair it.
        """
        try:
            make_private(path)
            wal.set_aside_if_foreign(path, now_s)
            is_new = not path.stat().st_size
        except OSError as error:
            raise storage_error_class(error)(f"cannot open {path}: {error}") from error
        try:
            try:
                return cls._open(path, now_s, has_cluster, is_writable=True)
            except FullDiskError:
                if is_new:
                    raise
                return cls._open(path, now_s, has_cluster, is_writable=False)
        except DamagedDatabaseError as error:
            raise _damaged_error(path, error, has_cluster=has_cluster) from error
        except StorageError as error:
            raise type(error)(f"cannot use {path}: {error}") from error

    @classmethod
    def _open(cls, path: Path, now_s: int, has_cluster: bool, *, is_writable: bool) -> "Database":
        connect = _connect if is_writable else schema.connect_without_writing
        with _connection_to(path, connect) as connection:
            connection.set_busy_timeout(schema.BUSY_TIMEOUT_MS)
            schema.harden(connection)
            data_version = connection.pragma("data_version")  # before the rows are read
            found = examine(connection, partial(connect, path))
            if is_writable:
                prepare(connection)
            database = cls(connection, now_s, path)
            database._preloaded, database._has_cluster = found, has_cluster
            database._data_version, database._files = data_version, OpenFiles(path)
        return database

    def spare_objects(self) -> list[str]:
        """Describe what another program has added to the schema."""
        return schema.spare_objects(self._connection)

    def load(self) -> Tree:
        """Return the tree. The first call uses the rows that were read when the file was opened.

        Raises:
            StorageError: the rows do not form a valid tree; the message says what to do.
        """
        found, self._preloaded = self._preloaded, None
        if found is not None:
            return found
        if self._is_pristine:  # with the time 0, as in the C daemon until the first change
            return Tree.from_entries([schema.entry_of(self._first_row).touched(0)])
        try:
            return tree_of(self._connection)
        except StorageError as error:
            raise _damaged_error(self.path, error, has_cluster=self._has_cluster) from error

    def load_memdb(self, now_s: int) -> Memdb:
        """Load the tree and build its guest list and lock table, or raise DamagedDatabaseError."""
        tree = self.load()
        try:
            return Memdb(tree, now_s)
        except StorageError as error:
            raise _damaged_error(self.path, error, has_cluster=self._has_cluster) from error

    def commit(
        self,
        changes: Iterable[Change],
        mark: int | None = None,
        optional: Iterable[int] = (),
        *,
        begins_save: bool = False,
    ) -> None:
        """Write all changes in one transaction, or none if it fails. It is not synced.

        Args:
            changes: in the order in which they were made; an inode may occur several times.
            mark: the number of this transaction; None keeps the stored one.
            optional: the inodes to leave out if another program has deleted their directory.
            begins_save: whether the disk counts as full unless the largest file could follow.

        Raises:
            TemporaryStorageError: the database is locked or the disk full; nothing was written.
            StorageError: it is damaged, or the changes don't fit an edit; nothing was written.
        """
        self._preloaded = None
        pending = list(changes)
        size_bytes = 2 * sum(map(_size_bytes, pending))  # for the WAL and the database
        statements = list(schema.statements_for(pending))
        for is_last_try in (False, True):
            try:
                self._prepare_write(size_bytes + begins_save * SAVE_BYTES)
                if begins_save:
                    check_room_for_save(self.path.parent, self.room_bytes - size_bytes)
                # An empty log has no old frames that a torn header could bring back.
                with self._syncing(self._files is None or not self._files.is_log_empty):
                    self._transact(statements, mark, optional)
                break
            except FullDiskError:
                if not self._try_to_free_log() or is_last_try:
                    raise
        self._is_pristine = self.is_log_reused = False
        self.mark = self.mark if mark is None else mark
        # A retry would repeat the transaction. The next one makes up for these steps.
        with suppress(TemporaryStorageError):
            self._note_write()
            self._save_lost_log()

    def _transact(
        self, statements: list[tuple[str, Row]], mark: int | None, optional: Iterable[int]
    ) -> None:
        try:
            self._execute("BEGIN IMMEDIATE")
            self._write(statements, optional)
            if mark is not None:
                # The file's own mark lets the next start check that a log belongs to this file.
                self._execute(f"PRAGMA application_id = {self._mark_in_file() if mark else 0}")
                self._execute(f"PRAGMA user_version = {mark}")
            self._execute("COMMIT")
        except StorageError as error:
            if self._connection.in_transaction:
                self._execute("ROLLBACK")
            if isinstance(error, FullDiskError):
                self._note_write()  # or each retry would parse the log for another program's writes
            if isinstance(error, TemporaryStorageError):
                raise
            raise _damaged_error(self.path, error, has_cluster=self._has_cluster) from error

    def make_room(self) -> None:
        """Checkpoint early on a nearly full disk, before the log takes the space for that."""
        is_long = self.log_bytes > SHORT_LOG_BYTES and self.room_bytes < SAVE_BYTES
        if is_long and free_bytes(self.path.parent) < 4 * RESERVED_BYTES:
            self._try_to_free_log()

    def _try_to_free_log(self) -> bool:
        with suppress(StorageError):
            self.checkpoint()
            return True
        return False

    @contextmanager
    def _syncing(self, is_on: bool) -> Iterator[None]:
        """Turn SQLite's own syncs off for a block. Only the daemon makes up for them."""
        if is_on or self.fingerprint is None:
            yield
            return
        self._execute("PRAGMA synchronous = off")
        try:
            yield
        finally:
            self._execute("PRAGMA synchronous = normal")

    def sync(self) -> None:
        """Make all commits survive a power failure. Any thread may call this, at any time."""
        if self._files is not None:
            self._files.sync()

    def fill(self, entries: Iterable[Entry]) -> None:
        """Write a tree into a new database, bypassing the write-ahead log to write it only once.

        A crash may leave a damaged file, so use this for temporary files only.
        """
        self._is_abandoned = True  # SQLite removes the log
        self._execute("PRAGMA journal_mode = memory")
        self.commit(Change(each if each.inode == ROOT_INODE else None, each) for each in entries)
        self._execute("PRAGMA journal_mode = wal")

    def checkpoint(self) -> None:
        """Checkpoint the database: copy the write-ahead log into the main file, and truncate it.

        Raises:
            TemporaryStorageError: another process is reading, or the disk is full.
            StorageError: the disk has failed, or the file was removed or replaced.
        """
        self.check()
        self._sync_copy()
        size_bytes = wal_bytes(self.path)
        self._prepare_checkpoint()
        try:
            self._connection.wal_checkpoint()  # the slow part, which locks nobody out
            # A truncation gives up the reserve for an instant, in which a full disk would take it.
            is_reserve = self._reserved_bytes >= max(size_bytes, 1)
            is_kept = is_reserve and free_bytes(self.path.parent) < self._reserved_bytes
            mode = apsw.SQLITE_CHECKPOINT_RESTART if is_kept else apsw.SQLITE_CHECKPOINT_TRUNCATE
            self._connection.set_busy_timeout(0)  # a reader must not delay the next commit
            self._connection.wal_checkpoint(mode=mode)
            self.log_bytes, self.is_log_reused = 0, is_kept and size_bytes > 0
        except apsw.Error as error:
            raise self._error_of(error) from error
        finally:
            self._connection.set_busy_timeout(BUSY_TIMEOUT_MS)
            self._note_write(is_checkpoint=True)

    # The same checkpoint in three steps that never sync. ``sync_checkpoint`` must follow each, in
    # another thread, so that commits can go on. They raise what ``checkpoint`` does.

    def begin_checkpoint(self) -> None:
        """Note which commits the log has before it is synced."""
        self._checkpoint_version = self._version()

    def copy_log(self) -> None:
        """Copy the synced log into the main file."""
        self._check_uninterrupted()
        if self._files is None or self._files.has_lost_log:
            return
        self._prepare_checkpoint()
        try:
            with self._storage_errors(), self._syncing(False):
                # Until the main file is synced, a reader keeps everyone from overwriting the log.
                self._reader = self._reader or _connect_reader(self.path)
                self._reader.execute("BEGIN; PRAGMA schema_version").fetchall()
                frames, copied = self._connection.wal_checkpoint()
                self._has_unsynced_copy = copied == frames
        finally:
            if not self._has_unsynced_copy:
                self._release_log()
            self._note_write(is_checkpoint=True)
        if copied < frames:
            raise TemporaryStorageError("another process is reading the database")

    def end_checkpoint(self) -> None:
        """Truncate the log, now that the main file is synced."""
        self._release_log()
        self._check_uninterrupted()
        self.checkpoint()

    def sync_checkpoint(self) -> None:
        """Sync the file that the last step has left unsynced."""
        if self._files is not None and self._has_unsynced_copy:
            self._files.sync_main()
        elif self._files is not None:
            self._files.sync(is_checkpoint=True)

    def _version(self) -> Row:
        self.check()
        self._prepare_write(0)
        return self.mark, *self._execute("PRAGMA data_version")[0]

    def _check_uninterrupted(self) -> None:
        if self._version() != self._checkpoint_version:
            raise InterruptedCheckpointError("the database has changed during a checkpoint")

    def _sync_copy(self) -> None:
        """Finish what ``copy_log`` has begun: SQLite takes that copy for durable."""
        if self._has_unsynced_copy:
            self.sync_checkpoint()
            self._release_log()

    def _release_log(self) -> None:
        self._has_unsynced_copy = False
        if self._reader is not None and self._reader.in_transaction:
            with self._storage_errors():
                self._reader.execute("ROLLBACK")

    def check(self) -> None:
        """Check that the database's files are still in place, and were not overwritten.

        Raises:
            TemporaryStorageError: the file cannot be read now.
            ReplacedDatabaseError: another database has replaced the file.
            StorageError: the file was removed.
        """
        if self._files is not None and not self._is_abandoned:
            with self._storage_errors():
                self._files.check(self.mark, self._check_pages)

    def follow_others(self) -> None:
        """Like ``check``, and catch up with what other programs have done to the files."""
        self.check()
        if self._is_writable and not self._is_abandoned:
            self._prepare_write(0)
            self._notice_edits()
            if not wal_bytes(self.path):  # its truncation has freed the reserve
                self._reserve()
            self._save_lost_log()

    def _check_pages(self) -> None:
        connect = _connect if self._is_writable else schema.connect_without_writing
        try:
            # Use a new connection: the open one does not notice that its file was overwritten.
            with closing(connect(self.path)) as other:
                examine(other, partial(connect, self.path))
        except _SIGNS_OF_ANOTHER_FILE as error:
            reason = f"{self.path} was overwritten while in use: {error}"
            raise ReplacedDatabaseError(reason) from error
        except apsw.Error as error:
            raise TemporaryStorageError(f"cannot read {self.path}: {error}") from error

    def _write(self, statements: list[tuple[str, Row]], optional: Iterable[int]) -> None:
        self._notice_edits()
        must_check = self.is_edited and self._fault() is None  # an edit may be unfinished
        for statement, values in statements:
            self._execute(statement, values)
        for inode in sorted(optional) if self.is_edited else ():
            self._execute(schema.DELETE_ORPHAN, (schema.signed(inode),))
        if must_check and (fault := self._fault()):
            raise StorageError(f"the last changes do not fit another program's edit: {fault}")

    def _notice_edits(self) -> None:
        if self.fingerprint is None or self.is_edited:
            return
        [(version,)] = self._execute("PRAGMA data_version")
        if version != self._data_version:
            self._data_version = version
            with suppress(StorageError):
                if fingerprint_of(tree_of(self._connection).entries()) == self.fingerprint:
                    return
            self.is_edited = True
            log.warning("another program has edited the database: restart pmxcfs to serve the edit")

    def _fault(self) -> StorageError | None:
        """Return why no daemon would start with the rows; None if they are valid."""
        try:
            Memdb(tree_of(self._connection), 0)
        except StorageError as error:
            return error
        return None

    def _save_lost_log(self) -> None:
        if self._files is not None and self._files.has_lost_log and self.log_bytes:
            self.checkpoint()

    def _on_commit(self, _connection: apsw.Connection, _name: str, pages: int) -> int:
        before, self.log_bytes = self.log_bytes, pages * self._page_bytes
        self.written_bytes += self.log_bytes - (before if before < self.log_bytes else 0)
        return apsw.SQLITE_OK

    def _reserve(self) -> None:
        if self._files is not None and self.fingerprint is not None:
            self._reserved_bytes = self._files.reserve(RESERVED_BYTES)
            used_bytes = self.log_bytes * 33 // 32  # each page has a header
            self.room_bytes = max(0, self._reserved_bytes - SPLIT_BYTES - used_bytes)

    def _note_write(self, *, is_checkpoint: bool = False) -> None:
        self._reserve()
        if self._files is not None:
            with self._storage_errors():
                self._files.note_write(is_checkpoint=is_checkpoint)

    def abandon_file(self) -> None:
        """Make ``close`` skip the checkpoint, e.g. because another program replaced the file."""
        self._is_abandoned = True
        if self._is_writable:
            self._connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)

    def close(self) -> None:
        """Close the database. SQLite removes its WAL files unless another process is reading it."""
        if self._is_writable and self._files is not None and not self._is_abandoned:
            try:
                self.check()
                self._sync_copy()
                self._prepare_checkpoint()
                with suppress(apsw.Error):  # the WAL remains, and is checkpointed at the next start
                    self._connection.wal_checkpoint()
            except StorageError:
                self.abandon_file()
        if self._reader is not None:
            self._reader.close(True)
        self._connection.close(True)
        if self._files is not None:
            self._files.close()
            self._files = None

    def _mark_in_file(self) -> int:
        """Return the mark without the write-ahead log. A checkpoint by any process changes it."""
        with self._storage_errors():
            return self.mark if self._files is None else wal.mark_in_open(self._files.main)

    def _prepare_checkpoint(self) -> None:
        """Raise FullDiskError if the main file cannot grow, since half a copy would damage it."""
        self._prepare_write(wal_bytes(self.path))
        if self._files is not None:
            with self._storage_errors():
                size_bytes = self._connection.pragma("page_count") * self._page_bytes
                growth_bytes = size_bytes - os.fstat(self._files.main.fileno()).st_size
            if growth_bytes > free_bytes(self.path.parent):  # root may use more than that
                check_free_space(self.path.parent, growth_bytes - FREE_BYTES_MIN)

    def _prepare_write(self, size_bytes: int) -> None:
        """Check that the disk has room for a write, and reopen the database if it is read-only.

        Raise StorageError if either fails.
        """
        if self._files is not None:
            guard_against_sigbus(self.path, size_bytes)
        if not self._is_writable:
            check_free_space(self.path.parent)
            self._connection.close(True)  # first, since closing drops all locks of this process
            with _connection_to(self.path, _connect) as connection:
                schema.harden(connection)
                prepare(connection)
                if self._is_pristine:
                    connection.execute(schema.INSERT, self._first_row)
            connection.set_wal_hook(self._on_commit)
            self._connection, self._is_writable, self._data_version = connection, True, None

    def _execute(self, statement: str, values: Row = ()) -> list[Row]:
        try:
            # apsw would finish a statement with unread rows while it holds the GIL.
            return self._connection.execute(statement, values).fetchall()
        except apsw.Error as error:
            raise self._error_of(error) from error

    @contextmanager
    def _storage_errors(self) -> Iterator[None]:
        try:
            yield
        except apsw.Error as error:
            raise self._error_of(error) from error
        except OSError as error:
            raise storage_error_class(error)(f"cannot read {self.path}: {error}") from error

    def _error_of(self, error: apsw.Error) -> StorageError:
        kind = storage_error_class(error, self._connection.system_errno)
        if kind is FullDiskError and isinstance(error, apsw.IOError):  # as SQLite reports a quota
            return kind(f"the disk is full ({os.strerror(self._connection.system_errno)})")
        return kind(f"{type(error).__name__}: {error}")


def _connect(path: Path) -> apsw.Connection:
    guard_against_sigbus(path)
    return apsw.Connection(str(path))


def _connect_reader(path: Path) -> apsw.Connection:
    return apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)


@contextmanager
def _connection_to(
    path: Path, connect: Callable[[Path], apsw.Connection]
) -> Iterator[apsw.Connection]:
    """Yield a new connection, which stays open unless the ``with`` block fails.

    SQLite and OS errors are converted to a StorageError. Its subclass tells whether the database is
    damaged, the disk is full, or a retry can help.
    """
    connection = None
    try:
        connection = connect(path)
        yield connection
    except (apsw.Error, OSError, StorageError) as error:
        system_errno = 0
        is_damaged = isinstance(error, (*_SIGNS_OF_DAMAGE, DamagedDatabaseError))
        if connection is not None:
            system_errno = connection.system_errno
            # The damage may be in the WAL. A checkpoint would copy it into an intact database.
            if is_damaged and wal_bytes(path):
                connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
            connection.close(True)
        if is_damaged:
            raise DamagedDatabaseError(str(error)) from error
        check_free_space(path.parent)  # a full disk causes many different SQLite errors
        raise storage_error_class(error, system_errno)(str(error)) from error


def _size_bytes(change: Change) -> int:
    return ROW_BYTES + max(len(each.data) for each in (change.before, change.after) if each)


def _damaged_error(path: Path, reason: Exception, *, has_cluster: bool) -> DamagedDatabaseError:
    advice = repair_advice(path, has_cluster=has_cluster)
    return DamagedDatabaseError(
        f"cannot use {path}: {reason}. Run {advice.checks[0]}, and {'; '.join(advice.directions)}"
    )


@contextmanager
def _open_briefly(path: Path) -> Iterator[Database]:
    """Open a database that nobody else writes, and leave it as a single file.

    apsw holds the GIL while it closes a connection, so SQLite must have nothing left to write then.
    """
    database = Database.open(path, now_s=0)
    try:
        yield database
        if wal_bytes(path):
            database.checkpoint()
    finally:
        database.abandon_file()
        database.close()
        if not wal_bytes(path):
            for suffix in ("-wal", "-shm"):
                with suppress(OSError):
                    Path(f"{path}{suffix}").unlink()


def write_database(path: Path, entries: Iterable[Entry]) -> None:
    """Write all entries of a valid tree to a new database, as a single synced file.

    After a StorageError an incomplete file may remain.
    """
    with _open_briefly(path) as database:
        database.fill(entries)


def read_database(path: Path) -> tuple[Entry, ...]:
    """Return the entries of a database that no daemon uses; raise StorageError if that fails."""
    with _open_briefly(path) as database:
        return tuple(database.load().entries())


def prepare(connection: apsw.Connection) -> None:
    """Configure the database for writing, and create its table if it is new.

    Raises:
        StorageError: the database cannot use a write-ahead log.
        apsw.Error: the database cannot be written.
    """
    if connection.pragma("page_count") == 0:
        connection.pragma("page_size", PAGE_BYTES)
        # With a rollback journal the table is on disk when this returns. If it were created later,
        # in the write-ahead log, a power failure could leave a file without a table, which is
        # refused at the next start.
        connection.execute(schema.CREATE_TABLE)
    mode = connection.pragma("journal_mode", "wal")
    if mode != "wal":
        raise StorageError(
            f"the database cannot use a write-ahead log: its SQLite journal mode is {mode!r}"
        )
    connection.pragma("synchronous", "normal")  # only checkpoints and ``Database.sync`` sync
    connection.pragma("wal_autocheckpoint", 0)
    connection.pragma("secure_delete", "on")  # the default of Debian's SQLite, unlike apsw's
    connection.pragma("cache_size", -CACHE_KIB)
    connection.set_busy_timeout(BUSY_TIMEOUT_MS)
    # A power failure can bring back an empty rollback journal, which SQLite ignores for ever.
    Path(f"{connection.db_filename('main')}-journal").unlink(missing_ok=True)
