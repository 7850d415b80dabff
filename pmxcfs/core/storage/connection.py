"""The connection to SQLite: its settings, its errors, and how it opens on a full disk.

**SQLite has the C daemon's settings:** pages of 4 KiB, and ``secure_delete``, which Debian's build
turns on. A deleted key is thus erased from the file, and flow control does as much work for a
change as a C daemon. Pages of 1 KiB would save few disk writes, and need four times the system
calls for a large file.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import apsw

from pmxcfs.core.errors import DamagedDatabaseError, FullDiskError, StorageError
from pmxcfs.core.storage import schema
from pmxcfs.core.storage.disk_space import (
    INDEX_BYTES,
    check_free_space,
    free_bytes,
    guard_against_sigbus,
)
from pmxcfs.core.storage.open_files import wal_bytes
from pmxcfs.core.storage.schema import storage_error_class
from pmxcfs.core.storage.statements import PAGE_BYTES, Row

BUSY_TIMEOUT_MS = 1000
"""How long a transaction waits for locks of other processes. It runs in a worker thread."""

CACHE_KIB = 4096
"""The size of the page cache, twice SQLite's default. With the default, many small files take a
third more CPU time: unfinished pages are written to the log, and later once more."""

_NEW_FILE_BYTES = 1024 * 1024
"""XFS only creates a file with some hundred KiB to spare, and SQLite does not report that cause."""

SIGNS_OF_DAMAGE = (apsw.CorruptError, apsw.NotADBError, apsw.TooBigError, DamagedDatabaseError)


class Connection:
    """A connection whose methods raise StorageError.

    SQLite needs free disk space even to read a database normally. So on a full disk it is opened
    read-only, and reopened by the first write that finds enough space.

    Attributes:
        log_bytes: the size of the pages that await a checkpoint, as of the last commit.
        written_bytes: the size of all pages that were written to the write-ahead log.
    """

    def __init__(self, sqlite: apsw.Connection, path: Path = Path(":memory:")) -> None:
        self.sqlite = sqlite
        self.path = path
        self._name = os.fspath(path)
        self.is_writable = not sqlite.readonly("main")
        self.page_bytes = int(sqlite.pragma("page_size"))
        self.log_bytes = self.written_bytes = 0
        sqlite.set_wal_hook(self._on_commit)

    def execute(self, statement: str, values: Row = ()) -> list[Row]:
        """Run a statement, and return its rows."""
        try:
            # apsw would finish a statement with unread rows while it holds the GIL.
            return self.sqlite.execute(statement, values).fetchall()
        except apsw.Error as error:
            raise self.error_of(error) from error

    def execute_once(self, statements: str) -> None:
        """Run statements that return no rows, and will not recur."""
        try:
            self.sqlite.execute(statements, can_cache=False)
        except apsw.Error as error:
            raise self.error_of(error) from error

    def data_version(self) -> Row:
        """Return a value that changes whenever another program may have committed."""
        [(version,)] = self.execute("PRAGMA data_version")
        return self.is_writable, version  # a reopened connection counts anew

    def prepare_write(self, size_bytes: int = 0) -> None:
        """Check that it is safe to try a write, and reopen the database if it is read-only."""
        try:
            guard_against_sigbus(self._name, size_bytes)
        except OSError as error:
            raise StorageError(f"the database's disk has failed: {error}") from error
        if self.is_writable:
            return
        check_free_space(self.path.parent)
        self.sqlite.close(True)  # first, since closing drops all locks of this process
        with connecting(self.path, connect) as sqlite:
            schema.harden(sqlite)
            prepare(sqlite)
        sqlite.set_wal_hook(self._on_commit)
        self.sqlite = sqlite
        self.is_writable = True

    @contextmanager
    def without_syncs(self) -> Iterator[None]:
        """Turn SQLite's own syncs off for a block. The caller has to make up for them."""
        self.execute("PRAGMA synchronous = off")
        try:
            yield
        finally:
            self.execute("PRAGMA synchronous = normal")

    @contextmanager
    def without_waiting(self) -> Iterator[None]:
        """Fail at once during a block if another process has a lock."""
        self.sqlite.set_busy_timeout(0)
        try:
            yield
        finally:
            self.sqlite.set_busy_timeout(BUSY_TIMEOUT_MS)

    @contextmanager
    def storage_errors(self) -> Iterator[None]:
        """Convert the errors of SQLite and of the system during a block."""
        try:
            yield
        except (apsw.Error, OSError) as error:
            raise self.error_of(error) from error

    def error_of(self, error: apsw.Error | OSError) -> StorageError:
        """Convert such an error. The steps of each commit use this, since a ``try`` is faster."""
        if isinstance(error, OSError):
            return storage_error_class(error)(f"cannot read {self.path}: {error}")
        kind = storage_error_class(error, self.sqlite.system_errno)
        if kind is FullDiskError and isinstance(error, apsw.IOError):  # as SQLite reports a quota
            return kind(f"the disk is full ({os.strerror(self.sqlite.system_errno)})")
        return kind(f"{type(error).__name__}: {error}")

    def _on_commit(self, _sqlite: apsw.Connection, _name: str, pages: int) -> int:
        log_bytes = pages * self.page_bytes
        has_restarted = log_bytes <= self.log_bytes
        self.written_bytes += log_bytes if has_restarted else log_bytes - self.log_bytes
        self.log_bytes = log_bytes
        return apsw.SQLITE_OK


def connect(path: Path) -> apsw.Connection:
    """Return a connection that can write."""
    guard_against_sigbus(os.fspath(path), INDEX_BYTES)
    return apsw.Connection(str(path))


def connect_beside(path: Path, *, is_writable: bool) -> apsw.Connection:
    """Return a second connection. A check for space could take what the first one needs."""
    if not is_writable:
        return schema.connect_without_writing(path)
    return apsw.Connection(str(path))


@contextmanager
def connecting(path: Path, connect: Callable[[Path], apsw.Connection]) -> Iterator[apsw.Connection]:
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
        is_damaged = isinstance(error, SIGNS_OF_DAMAGE)
        if connection is not None:
            system_errno = connection.system_errno
            # The damage may be in the WAL. A checkpoint would copy it into an intact database.
            if is_damaged and wal_bytes(path):
                connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
            connection.close(True)
        if is_damaged:
            raise DamagedDatabaseError(str(error)) from error
        check_free_space(path.parent)  # a full disk causes many different SQLite errors
        if isinstance(error, apsw.CantOpenError) and free_bytes(path.parent) < _NEW_FILE_BYTES:
            raise FullDiskError("the disk is full (no file can be created)") from error
        raise storage_error_class(error, system_errno)(str(error)) from error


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
