"""The SQLite database: one table with a row per file or directory, in the C daemon's format.

The daemon writes to it only from a worker thread, some time after the changes (see ``writer``).
Only modules of this package may open the file. If any other code in the process opens and closes
the file or its ``-shm``, the POSIX locks are lost, and another process that reads the database may
delete the write-ahead log.
"""

import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from io import FileIO
from pathlib import Path

import apsw

from pmxcfs.errors import (
    DamagedDatabaseError,
    FullDiskError,
    ReplacedDatabaseError,
    StorageError,
    TemporaryStorageError,
)
from pmxcfs.process.start_checks import repair_advice
from pmxcfs.storage import schema, wal
from pmxcfs.storage.disk_space import check_free_space, guard_against_sigbus
from pmxcfs.storage.schema import (
    ROOT_NAME,
    Row,
    columns_of,
    examine,
    signed,
    storage_error_class,
    tree_of,
)
from pmxcfs.tree.entry import ROOT_INODE, Change, Entry, EntryType
from pmxcfs.tree.state import Memdb
from pmxcfs.tree.tree import Tree

ROW_BYTES = 512
"""A generous estimate of the bytes that a row needs apart from its content."""

BUSY_TIMEOUT_MS = 1000
"""How long a transaction waits for locks of other processes. It runs in a worker thread."""

PAGE_BYTES = 1024
"""The page size of new databases; existing ones keep theirs. See docs/design.md."""

CACHE_KIB = 4096
"""The size of the page cache, twice SQLite's default. With the default, many small files take a
third more CPU time: unfinished pages are written to the log, and later once more."""

_SIGNS_OF_DAMAGE = (apsw.CorruptError, apsw.NotADBError, apsw.TooBigError)
_SIGNS_OF_ANOTHER_FILE = (*_SIGNS_OF_DAMAGE, apsw.SQLError, DamagedDatabaseError)


class Database:
    """An open connection to ``config.db``. Open it only after the process has forked.

    SQLite needs free disk space even to read a database normally. So on a full disk it is opened
    read-only, and reopened for writing by the first transaction that finds enough space.

    Attributes:
        mark: the position in the journal (the daemon's redo log) at which crash recovery starts.
            The database has all earlier changes. It is 0 in a new or cleanly closed database.
        was_new: whether the tree had never been changed when the database was opened.

    Source: docs/protocol/filesystem.md, "Database".
    """

    def __init__(
        self, connection: apsw.Connection, now_s: int, path: Path = Path(":memory:")
    ) -> None:
        self._connection = connection
        self._path = path
        self._file: FileIO | None = None  # closing it before the connection would drop the locks
        self._last_stat: os.stat_result | None = None
        self._preloaded: Tree | None = None
        self._has_cluster = False
        self._is_writable = True
        # The sequence number of the first journal buffer whose changes the database lacks.
        self.mark = int(connection.pragma("user_version"))
        self._execute(schema.CREATE_TABLE)
        rows = "SELECT 1 FROM tree WHERE inode != 0 OR version > 1 LIMIT 1"
        self.was_new = not connection.execute(rows).fetchall()
        self._is_pristine = not connection.execute("SELECT 1 FROM tree LIMIT 1").fetchall()
        if self._is_pristine:
            row = (ROOT_INODE, ROOT_INODE, 1, 0, now_s, EntryType.FILE, ROOT_NAME, None)
            self._execute(schema.INSERT, row)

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
            _make_private(path)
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
            found = examine(connection, partial(connect, path))
            if is_writable:
                prepare(connection)
            database = cls(connection, now_s, path)
            database._preloaded, database._has_cluster = found, has_cluster
            database._is_writable = is_writable
            database._last_stat, database._file = path.stat(), FileIO(path)
        return database

    @property
    def has_log(self) -> bool:
        """Whether the write-ahead log has any content."""
        return _wal_bytes(self._path) > 0

    def load(self) -> Tree:
        """Return the tree. The first call uses the rows that were read when the file was opened.

        Raises:
            StorageError: the rows do not form a valid tree; the message says what to do.
        """
        found, self._preloaded = self._preloaded, None
        if found is not None:
            return found
        try:
            tree = tree_of(self._connection)
        except StorageError as error:
            raise _damaged_error(self._path, error, has_cluster=self._has_cluster) from error
        if self._is_pristine:
            tree.put(tree.root.touched(0))  # as the C daemon does until the first change
        return tree

    def load_memdb(self, now_s: int) -> Memdb:
        """Load the tree and build its guest list and lock table, or raise DamagedDatabaseError."""
        tree = self.load()
        try:
            return Memdb(tree, now_s)
        except StorageError as error:
            raise _damaged_error(self._path, error, has_cluster=self._has_cluster) from error

    def commit(self, changes: Iterable[Change], mark: int | None = None) -> None:
        """Write all changes in one transaction, or none if it fails.

        Args:
            changes: in the order in which they were made; an inode may occur several times.
            mark: the journal position that these changes reach; None keeps the stored one.

        Raises:
            TemporaryStorageError: the database is locked or the disk full; nothing was written.
            StorageError: the database is damaged; nothing was written.
        """
        self._preloaded = None
        pending = list(changes)
        self._prepare_write(2 * sum(map(_size_bytes, pending)))  # for the WAL and the database
        try:
            self._execute("BEGIN IMMEDIATE")
            for change in pending:
                self._write(change)
            if mark is not None:
                # The file's own mark lets the next start check that a log belongs to this file.
                self._execute(f"PRAGMA application_id = {self._mark_in_file() if mark else 0}")
                self._execute(f"PRAGMA user_version = {mark}")
            self._execute("COMMIT")
        except StorageError as error:
            if self._connection.in_transaction:
                self._execute("ROLLBACK")
            if isinstance(error, FullDiskError):
                with suppress(StorageError):  # free the space that the partial write takes
                    self.checkpoint()
            if isinstance(error, TemporaryStorageError):
                raise
            raise _damaged_error(self._path, error, has_cluster=self._has_cluster) from error
        self._is_pristine = False
        self.mark = self.mark if mark is None else mark

    def fill(self, entries: Iterable[Entry]) -> None:
        """Write a tree into a new database, bypassing the write-ahead log to write it only once.

        A crash may leave a damaged file, so use this for temporary files only.
        """
        self._execute("PRAGMA journal_mode = memory")
        self.commit(Change(each if each.inode == ROOT_INODE else None, each) for each in entries)
        self._execute("PRAGMA journal_mode = wal")

    def checkpoint(self) -> None:
        """Checkpoint the database: copy the write-ahead log into the main file, and truncate it.

        Raises:
            TemporaryStorageError: another process is reading, or the disk is full.
            StorageError: the disk has failed, or the file was removed or replaced.
        """
        self._prepare_write(_wal_bytes(self._path))
        try:
            self._connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
        except apsw.Error as error:
            raise self._error_of(error) from error
        if self._last_stat is not None:
            self._last_stat = self._stat_in_place(self._last_stat)

    def check(self) -> None:
        """Check that the database file is still in place, and was not overwritten.

        Raises:
            TemporaryStorageError: the file cannot be read now.
            ReplacedDatabaseError: another database has replaced the file.
            StorageError: the file was removed.
        """
        if (before := self._last_stat) is None:
            return
        now = self._stat_in_place(before)
        if (now.st_size, now.st_mtime_ns) != (before.st_size, before.st_mtime_ns):
            self._check_content()
            self._last_stat = now

    def _stat_in_place(self, before: os.stat_result) -> os.stat_result:
        try:
            now = self._path.stat()
        except OSError as error:
            sentence = f"{self._path} disappeared while in use ({error.strerror})"
            raise StorageError(sentence) from error
        if not os.path.samestat(now, before):
            raise ReplacedDatabaseError(f"{self._path} was replaced while in use")
        return now

    def _check_content(self) -> None:
        """Raise ReplacedDatabaseError if another program has overwritten the database file.

        The file counts as overwritten if it holds no valid tree, or if the ``user_version`` in its
        header is not the one that this process expects.
        """
        connect = _connect if self._is_writable else schema.connect_without_writing
        try:
            # Use a new connection: the open one does not notice that its file was overwritten.
            with closing(connect(self._path)) as other:
                found = examine(other, partial(connect, self._path))
                if found is None or other.pragma("user_version") != self.mark:
                    raise DamagedDatabaseError("it contains another tree")
        except _SIGNS_OF_ANOTHER_FILE as error:
            reason = f"{self._path} was overwritten while in use: {error}"
            raise ReplacedDatabaseError(reason) from error
        except apsw.Error as error:
            raise TemporaryStorageError(f"cannot read {self._path}: {error}") from error

    def abandon_file(self) -> None:
        """Make ``close`` skip the checkpoint, e.g. because another program replaced the file."""
        self._last_stat = None
        if self._is_writable:
            self._connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)

    def close(self) -> None:
        """Close the database. SQLite removes its WAL files unless another process is reading it."""
        if self._is_writable and self._last_stat is not None:
            try:
                self._prepare_write(_wal_bytes(self._path))
                with suppress(apsw.Error):  # the WAL remains, and is checkpointed at the next start
                    self._connection.wal_checkpoint()
            except FullDiskError:
                self.abandon_file()
        self._connection.close(True)
        if self._file is not None:
            self._file.close()

    def _mark_in_file(self) -> int:
        """Return the mark without the write-ahead log. A checkpoint by any process changes it."""
        try:
            return self.mark if self._file is None else wal.mark_in_open(self._file)
        except OSError as error:
            raise storage_error_class(error)(f"cannot read it: {error.strerror}") from error

    def _prepare_write(self, size_bytes: int) -> None:
        """Check that the disk has room for a write, and reopen the database if it is read-only.

        Raise StorageError if either fails.
        """
        if self._last_stat is not None:
            guard_against_sigbus(self._path, size_bytes)
        if not self._is_writable:
            check_free_space(self._path.parent)
            self._connection.close(True)  # first, since closing drops all locks of this process
            with _connection_to(self._path, _connect) as connection:
                schema.harden(connection)
                prepare(connection)
            self._connection, self._is_writable = connection, True

    def _write(self, change: Change) -> None:
        before, after = change.before, change.after
        if after is None:
            if before is not None:
                self._change_row(schema.DELETE, (signed(change.inode),))
        elif before is None:
            self._execute(
                schema.INSERT, (signed(after.inode), *columns_of(after), after.data or None)
            )
        else:
            self._change_row(schema.UPDATE, (*columns_of(after), signed(after.inode)))
            if before.data is not after.data and before.data != after.data:
                self._change_row(schema.UPDATE_DATA, (after.data or None, signed(after.inode)))

    def _change_row(self, statement: str, values: Row) -> None:
        self._execute(statement, values)
        if self._connection.changes() != 1:
            raise StorageError(f"the row of inode {values[-1]} is missing")

    def _execute(self, statement: str, values: Row = ()) -> None:
        try:
            # apsw would finish a statement with unread rows while it holds the GIL.
            self._connection.execute(statement, values).fetchall()
        except apsw.Error as error:
            raise self._error_of(error) from error

    def _error_of(self, error: apsw.Error) -> StorageError:
        kind = storage_error_class(error, self._connection.system_errno)
        if kind is FullDiskError and isinstance(error, apsw.IOError):  # as SQLite reports a quota
            return kind(f"the disk is full ({os.strerror(self._connection.system_errno)})")
        return kind(f"{type(error).__name__}: {error}")


def _make_private(path: Path) -> None:
    """Create the file if it is missing, and make it readable only by its owner."""
    try:
        os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600))
    except FileExistsError:
        try:
            if stat.S_IMODE(path.stat().st_mode) != 0o600:
                path.chmod(0o600)
        except OSError as error:
            if storage_error_class(error) is not FullDiskError:  # a full ZFS refuses even this
                raise


def _connect(path: Path) -> apsw.Connection:
    guard_against_sigbus(path)
    return apsw.Connection(str(path))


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
            if is_damaged and _wal_bytes(path):
                connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
            connection.close(True)
        if is_damaged:
            raise DamagedDatabaseError(str(error)) from error
        check_free_space(path.parent)  # a full disk causes many different SQLite errors
        raise storage_error_class(error, system_errno)(str(error)) from error


def _wal_bytes(path: Path) -> int:
    try:
        return Path(f"{path}-wal").stat().st_size
    except OSError:
        return 0


def _size_bytes(change: Change) -> int:
    return ROW_BYTES + (0 if change.after is None else len(change.after.data))


def _damaged_error(path: Path, reason: Exception, *, has_cluster: bool) -> DamagedDatabaseError:
    advice = repair_advice(path, has_cluster=has_cluster)
    return DamagedDatabaseError(
        f"cannot use {path}: {reason}. Run {advice.checks[0]}, and follow {advice.recipe}"
    )


@contextmanager
def _open_briefly(path: Path) -> Iterator[Database]:
    """Open a database that nobody else writes, and leave it as a single file.

    apsw holds the GIL while it closes a connection, so SQLite must have nothing left to write then.
    """
    database = Database.open(path, now_s=0)
    try:
        yield database
        if _wal_bytes(path):
            database.checkpoint()
    finally:
        database.abandon_file()
        database.close()
        if not _wal_bytes(path):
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
    connection.pragma("synchronous", "full")  # the journal drops changes once they are committed
    connection.pragma("wal_autocheckpoint", 0)
    connection.pragma("cache_size", -CACHE_KIB)
    connection.set_busy_timeout(BUSY_TIMEOUT_MS)
    # A power failure can bring back an empty rollback journal, which SQLite ignores for ever.
    Path(f"{connection.db_filename('main')}-journal").unlink(missing_ok=True)
