"""An open ``config.db``: the table in its files, on a disk that can be full.

``connection.py`` has SQLite, ``checkpoints.py`` the write-ahead log, and ``open_files.py`` the
files. They work in a thread (see ``writer``), where compiled code keeps the GIL between its calls.
So whatever loops over all rows or pages belongs in ``schema.py`` or ``wal.py``, which are not
compiled.

Operators edit the rows with ``sqlite3``, also under a running daemon. A transaction that would turn
such an edit into an invalid tree is refused.

Only modules of this package may open the file. If any other code in the process opens and closes
the file or its ``-shm``, the POSIX locks are lost, and another process that reads the database may
delete the write-ahead log.

**A failed sync is fatal until a restart.** The kernel may have dropped the dirty pages, and a
second sync would wrongly succeed.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import apsw

from pmxcfs.core.errors import (
    DamagedDatabaseError,
    FullDiskError,
    ReplacedDatabaseError,
    StorageError,
    TemporaryStorageError,
)
from pmxcfs.core.host.files import sync
from pmxcfs.core.host.start_checks import repair_advice
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage import schema, wal
from pmxcfs.core.storage.checkpoints import Checkpoints
from pmxcfs.core.storage.connection import (
    SIGNS_OF_DAMAGE,
    Connection,
    connect,
    connect_beside,
    connecting,
    prepare,
)
from pmxcfs.core.storage.open_files import OpenFiles, make_private, wal_bytes
from pmxcfs.core.storage.schema import (
    connect_without_writing,
    examine,
    storage_error_class,
    tree_of,
)
from pmxcfs.core.storage.spool import fingerprint_of
from pmxcfs.core.storage.statements import (
    DELETE_ORPHAN,
    INSERT,
    PAGE_BYTES,
    ROOT_NAME,
    Row,
    Statement,
    log_bytes_for,
    signed,
    statements_for,
)
from pmxcfs.core.tree.entry import ROOT_INODE, Change, Entry, EntryType
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree

log = get_logger("database")

_SIGNS_OF_ANOTHER_FILE = (*SIGNS_OF_DAMAGE, apsw.SQLError)


class Table:
    """A row for each file or directory, in the C daemon's format.

    Args:
        now_s: the root directory's mtime in a new database.
        has_cluster: whether this node is in a cluster. It only affects the advice for a repair.

    Attributes:
        fingerprint: that of the rows as the daemon has stored them; None if it is not tracked.
        is_edited: whether another program has changed rows since the daemon loaded them.
        was_new: whether the tree had never been changed when the database was opened.

    Source: docs/formats.md, "Database".
    """

    def __init__(self, connection: Connection, now_s: int, *, has_cluster: bool = False) -> None:
        self.path = connection.path
        self.fingerprint: int | None = None
        self.is_edited = False
        self.connection = connection
        self._has_cluster = has_cluster
        self._preloaded: Tree | None = None
        self._data_version: Row = ()
        connection.execute(schema.CREATE_TABLE)
        changed_row = "SELECT 1 FROM tree WHERE inode != 0 OR version > 1 LIMIT 1"
        self.was_new = not connection.execute(changed_row)
        self._is_pristine = not connection.execute("SELECT 1 FROM tree LIMIT 1")
        self._first_row = (ROOT_INODE, ROOT_INODE, 1, 0, now_s, EntryType.FILE, ROOT_NAME, None)
        if self._is_pristine and connection.is_writable:
            connection.execute(INSERT, self._first_row)

    def spare_objects(self) -> list[str]:
        """Describe what another program has added to the schema."""
        return schema.spare_objects(self.connection.sqlite)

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
            return tree_of(self.connection.sqlite)
        except StorageError as error:
            raise damaged_error(self.path, error, has_cluster=self._has_cluster) from error

    def load_memdb(self, now_s: int) -> Memdb:
        """Load the tree and build its guest list and lock table, or raise DamagedDatabaseError."""
        tree = self.load()
        try:
            return Memdb(tree, now_s)
        except StorageError as error:
            raise damaged_error(self.path, error, has_cluster=self._has_cluster) from error

    def commit(self, changes: Sequence[Change]) -> None:
        """Write all changes in one transaction, or none if it fails."""
        self._transact(statements_for(changes), (), None)

    def close(self) -> None:
        """Close the connection."""
        self.connection.sqlite.close(True)

    def _transact(
        self, statements: list[Statement], optional: Collection[int], mark: int | None
    ) -> None:
        """Run one transaction. Every write to the table goes through here."""
        self._preloaded = None
        connection = self.connection
        try:
            rows = connection.execute("BEGIN IMMEDIATE; PRAGMA data_version")
            if self._is_pristine:  # a full disk may have refused the first row
                connection.execute(f"{INSERT} ON CONFLICT DO NOTHING", self._first_row)
            self._notice_edits((connection.is_writable, rows[0][0]))
            self._write(statements, optional)
            if mark is not None:
                self._store_mark(mark)
            connection.execute("COMMIT")
        except StorageError as error:
            if connection.sqlite.in_transaction:
                connection.execute("ROLLBACK")
            if isinstance(error, TemporaryStorageError):
                raise
            raise damaged_error(self.path, error, has_cluster=self._has_cluster) from error
        self._is_pristine = False

    def _write(self, statements: list[Statement], optional: Collection[int]) -> None:
        must_check = self.is_edited and self._fault() is None  # an edit may be unfinished
        for sql, values in statements:
            self.connection.execute(sql, values)
        if self.is_edited:
            for inode in sorted(optional):
                self.connection.execute(DELETE_ORPHAN, (signed(inode),))
        if must_check and (fault := self._fault()):
            raise StorageError(f"the last changes do not fit another program's edit: {fault}")

    def _store_mark(self, mark: int) -> None:
        raise NotImplementedError

    def _notice_edits(self, version: Row) -> None:
        """Compare the rows with the fingerprint, if this ``data_version`` is a new one."""
        if version == self._data_version or self.fingerprint is None or self.is_edited:
            return
        self._data_version = version
        with suppress(StorageError):
            if fingerprint_of(tree_of(self.connection.sqlite).entries()) == self.fingerprint:
                return
        self.is_edited = True
        log.warning("another program has edited the database: restart pmxcfs to serve the edit")

    def _fault(self) -> StorageError | None:
        """Return why no daemon would start with the rows; None if they are valid."""
        try:
            Memdb(tree_of(self.connection.sqlite), 0)
        except StorageError as error:
            return error
        return None


class Database(Table):
    """An open connection to ``config.db``. Open it only after the process has forked.

    Attributes:
        mark: the number of the last transaction; 0 in a new or cleanly closed database.
    """

    def __init__(self, connection: Connection, now_s: int, *, has_cluster: bool) -> None:
        super().__init__(connection, now_s, has_cluster=has_cluster)
        self.mark = int(connection.sqlite.pragma("user_version"))
        self._is_abandoned = False
        self._files = OpenFiles(self.path)
        self.checkpoints = Checkpoints(connection, self._files, self.check)

    @classmethod
    def open(cls, path: Path, now_s: int, *, has_cluster: bool = False) -> "Database":
        """Open the database, and create it if it is missing.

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
                return cls._open(path, now_s, has_cluster, connect)
            except FullDiskError:
                if is_new:
                    raise
                return cls._open(path, now_s, has_cluster, connect_without_writing)
        except DamagedDatabaseError as error:
            raise damaged_error(path, error, has_cluster=has_cluster) from error
        except StorageError as error:
            raise type(error)(f"cannot use {path}: {error}") from error

    @classmethod
    def _open(
        cls, path: Path, now_s: int, has_cluster: bool, how: Callable[[Path], apsw.Connection]
    ) -> "Database":
        with connecting(path, how) as sqlite:
            sqlite.set_busy_timeout(schema.BUSY_TIMEOUT_MS)
            schema.harden(sqlite)
            data_version = sqlite.pragma("data_version")  # before the rows are read
            found = examine(sqlite, partial(connect_beside, path, is_writable=how is connect))
            if how is connect:
                prepare(sqlite)
            connection = Connection(sqlite, path)
            database = cls(connection, now_s, has_cluster=has_cluster)
            database._preloaded = found
            database._data_version = (connection.is_writable, data_version)
        return database

    @property
    def log_bytes(self) -> int:
        """The size of the pages that await a checkpoint, as of the last commit."""
        return self.connection.log_bytes

    @property
    def written_bytes(self) -> int:
        """The size of all pages that were written to the write-ahead log."""
        return self.connection.written_bytes

    @property
    def _is_of_daemon(self) -> bool:
        return self.fingerprint is not None

    # Writing.

    def commit(
        self, changes: Sequence[Change], mark: int | None = None, optional: Collection[int] = ()
    ) -> None:
        """Write all changes in one transaction, or none if it fails. It is not synced.

        Args:
            changes: in the order in which they were made; an inode may occur several times.
            mark: the number of this transaction; None keeps the stored one.
            optional: the inodes to leave out if another program has deleted their directory.

        Raises:
            TemporaryStorageError: the database is locked or the disk full; nothing was written.
            StorageError: it is damaged, or the changes don't fit an edit; nothing was written.
        """
        size_bytes = log_bytes_for(changes)
        statements = statements_for(changes)
        is_prepared = False
        if size_bytes > self.checkpoints.room_bytes:
            with suppress(TemporaryStorageError):  # the commit may fit nevertheless
                is_prepared = self.checkpoints.make_room(size_bytes)
        try:
            if not is_prepared:  # on btrfs, this costs as much as the transaction
                self.connection.prepare_write(size_bytes)
            self._store(statements, optional, mark)
        except FullDiskError:
            if not self._try_to_free_log():
                raise
            try:
                self.connection.prepare_write(size_bytes)
                self._store(statements, optional, mark)
            except FullDiskError:
                self._try_to_free_log()  # the attempt has taken the disk's last blocks
                raise
        if mark is not None:
            self.mark = mark
        if self._files.has_lost_log:
            with suppress(TemporaryStorageError):  # a retry would repeat the transaction
                self._save_lost_log()

    def mark_as_closed(self) -> None:
        """Commit the mark 0. The last mark stays beside it, so that the log fits no other file."""
        self.check()
        self.connection.prepare_write(PAGE_BYTES)
        self._store(
            [(f"PRAGMA application_id = {self.mark}; PRAGMA user_version = 0", ())], (), None
        )
        self.mark = 0

    def _store_mark(self, mark: int) -> None:
        # The file's own mark lets the next start check that a log belongs to this file.
        try:
            in_file = wal.mark_in_open(self._files.main) if mark else 0
        except OSError as error:
            raise self.connection.error_of(error) from error
        self.connection.execute_once(
            f"PRAGMA application_id = {in_file}; PRAGMA user_version = {mark}"
        )

    def _store(
        self, statements: list[Statement], optional: Collection[int], mark: int | None
    ) -> None:
        """Run a transaction, right after ``Connection.prepare_write``."""
        try:
            # An empty log has no old frames that a torn header could bring back.
            if self._is_of_daemon and self._files.is_log_empty:
                with self.connection.without_syncs():
                    self._transact(statements, optional, mark)
            else:
                self._transact(statements, optional, mark)
        except FullDiskError:
            self._note_write()  # or each retry would parse the log for another program's writes
            raise
        self.checkpoints.note_commit()
        self._note_write()

    def _note_write(self) -> None:
        try:
            if self._is_of_daemon and not self.checkpoints.keeps_blocks:
                self.checkpoints.keep_blocks()
            self._files.note_write()
        except OSError as cause:
            error = self.connection.error_of(cause)
            if not isinstance(error, TemporaryStorageError):  # or the next one makes up for it
                raise error from cause

    def _try_to_free_log(self) -> bool:
        with suppress(StorageError):
            self.checkpoint()
            return True
        return False

    def _save_lost_log(self) -> None:
        if self._files.has_lost_log and self.log_bytes:
            self.checkpoint()

    def sync(self) -> None:
        """Make all commits survive a power failure. Any thread may call this, at any time."""
        self._files.sync()

    def checkpoint(self) -> None:
        """Make the main file complete without the write-ahead log, or raise StorageError."""
        self.checkpoints.run()

    # Other programs.

    def check(self) -> None:
        """Check that the database's files are still in place, and were not overwritten.

        Raises:
            TemporaryStorageError: the file cannot be read now.
            ReplacedDatabaseError: another database has replaced the file.
            StorageError: the file was removed.
        """
        if self._is_abandoned:
            return
        try:
            self._files.check(self.mark, self._check_pages)
        except OSError as error:
            raise self.connection.error_of(error) from error

    def follow_others(self) -> None:
        """Like ``check``, and catch up with what other programs have done to the files."""
        self.check()
        if self.connection.is_writable and not self._is_abandoned:
            self.connection.prepare_write()
            if not self._is_pristine:
                self._notice_edits(self.connection.data_version())
            if not wal_bytes(self.path):  # its truncation has freed its blocks
                self.checkpoints.keep_blocks()
            self._save_lost_log()

    def _check_pages(self) -> None:
        how = connect if self.connection.is_writable else connect_without_writing
        try:
            # Use a new connection: the open one does not notice that its file was overwritten.
            with closing(how(self.path)) as other:
                examine(other, partial(connect_beside, self.path, is_writable=how is connect))
        except _SIGNS_OF_ANOTHER_FILE as error:
            reason = f"{self.path} was overwritten while in use: {error}"
            raise ReplacedDatabaseError(reason) from error
        except apsw.Error as error:
            raise TemporaryStorageError(f"cannot read {self.path}: {error}") from error

    # Closing.

    def abandon_file(self) -> None:
        """Make ``close`` skip the checkpoint, e.g. because another program replaced the file."""
        self._is_abandoned = True
        if self.connection.is_writable:
            self.connection.sqlite.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)

    def close(self) -> None:
        """Close the database. SQLite removes its WAL files unless another process is reading it."""
        if self.connection.is_writable and not self._is_abandoned:
            try:
                self.checkpoints.run_before_close()
            except StorageError:
                self.abandon_file()
        self._is_abandoned = True
        self.checkpoints.close()
        super().close()
        self._files.close()


def damaged_error(path: Path, reason: Exception, *, has_cluster: bool) -> DamagedDatabaseError:
    """Return the error for an unusable database, which says how to check and repair it."""
    advice = repair_advice(path, has_cluster=has_cluster)
    return DamagedDatabaseError(
        f"cannot use {path}: {reason}. Run {advice.checks[0]}, and {'; '.join(advice.directions)}"
    )


def write_database(path: Path, entries: Iterable[Entry]) -> None:
    """Write all entries of a valid tree to a new database, as a single synced file.

    It is written once, and synced once. So a crash may leave it damaged: use a temporary name.
    """
    changes = [Change(each if each.inode == ROOT_INODE else None, each) for each in entries]
    try:
        make_private(path)
        with connecting(path, connect) as sqlite:
            sqlite.pragma("page_size", PAGE_BYTES)
            sqlite.pragma("synchronous", "off")
            sqlite.pragma("journal_mode", "memory")
            Table(Connection(sqlite, path), now_s=0).commit(changes)
            sqlite.pragma("journal_mode", "wal")
        sqlite.close()
        sync(path)
    except (OSError, StorageError) as error:
        raise storage_error_class(error)(f"cannot write {path}: {error}") from error


def read_database(path: Path) -> tuple[Entry, ...]:
    """Return the entries of a database that no daemon uses; raise StorageError if that fails."""
    database = Database.open(path, now_s=0)
    try:
        entries = tuple(database.load().entries())
        if wal_bytes(path):
            database.checkpoint()
        return entries
    finally:
        # apsw holds the GIL while it closes a connection, so SQLite must have nothing to do then.
        database.abandon_file()
        database.close()
        if not wal_bytes(path):
            for suffix in ("-wal", "-shm"):
                with suppress(OSError):
                    Path(f"{path}{suffix}").unlink()
