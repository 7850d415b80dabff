"""The database's one table: loads the tree from its rows, and changes them in transactions.

Operators edit the rows with ``sqlite3``, also under a running daemon. A transaction that would turn
such an edit into an invalid tree is refused.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from pmxcfs.core.errors import DamagedDatabaseError, StorageError, TemporaryStorageError
from pmxcfs.core.host.start_checks import repair_advice
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage import schema
from pmxcfs.core.storage.connection import Connection
from pmxcfs.core.storage.schema import ROOT_NAME, Row, tree_of
from pmxcfs.core.tree.entry import ROOT_INODE, Change, EntryType
from pmxcfs.core.tree.index import fingerprint_of
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree

log = get_logger("database")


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
            connection.execute(schema.INSERT, self._first_row)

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

    def commit(self, changes: Iterable[Change]) -> None:
        """Write all changes in one transaction, or none if it fails."""
        self._transact(list(schema.statements_for(changes)))

    def close(self) -> None:
        """Close the connection."""
        self.connection.sqlite.close(True)

    def _transact(
        self, statements: Iterable[tuple[str, Row]], optional: Iterable[int] = ()
    ) -> None:
        self._preloaded = None
        try:
            self.connection.execute("BEGIN IMMEDIATE")
            self._write(statements, optional)
            self.connection.execute("COMMIT")
        except StorageError as error:
            if self.connection.sqlite.in_transaction:
                self.connection.execute("ROLLBACK")
            if isinstance(error, TemporaryStorageError):
                raise
            raise damaged_error(self.path, error, has_cluster=self._has_cluster) from error
        self._is_pristine = False

    def _write(self, statements: Iterable[tuple[str, Row]], optional: Iterable[int]) -> None:
        execute = self.connection.execute
        if self._is_pristine:  # a full disk may have refused the first row
            execute(f"{schema.INSERT} ON CONFLICT DO NOTHING", self._first_row)
        self._notice_edits()
        must_check = self.is_edited and self._fault() is None  # an edit may be unfinished
        for statement, values in statements:
            execute(statement, values)
        if self.is_edited:
            for inode in sorted(optional):
                execute(schema.DELETE_ORPHAN, (schema.signed(inode),))
        if must_check and (fault := self._fault()):
            raise StorageError(f"the last changes do not fit another program's edit: {fault}")

    def _notice_edits(self) -> None:
        if self.fingerprint is None or self.is_edited:
            return
        version = self.connection.data_version()
        if version == self._data_version:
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


def damaged_error(path: Path, reason: Exception, *, has_cluster: bool) -> DamagedDatabaseError:
    """Return the error for an unusable database, which says how to check and repair it."""
    advice = repair_advice(path, has_cluster=has_cluster)
    return DamagedDatabaseError(
        f"cannot use {path}: {reason}. Run {advice.checks[0]}, and {'; '.join(advice.directions)}"
    )
