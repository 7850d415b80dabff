"""The write path to disk: changes go to the journal first, and to the database later.

Each change is appended to the journal. Some seconds later a thread writes it to the database, in
one transaction with others. Only changes that do not fit into the journal wait for the database,
such as a whole tree from a synchronisation.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from time import monotonic, perf_counter_ns

import trio

from pmxcfs.errors import FullDiskError, StorageError, TemporaryStorageError
from pmxcfs.log import get_logger
from pmxcfs.loop.threads import in_thread
from pmxcfs.process.counters import Durations
from pmxcfs.replication.events import KeepTree
from pmxcfs.storage.database import Database
from pmxcfs.storage.journal import Journal
from pmxcfs.storage.kept.trees import KeptTrees
from pmxcfs.tree.entry import Change, Inode
from pmxcfs.tree.state import AppliedMessage

log = get_logger("database")

QUIET_S = 8.0
"""The idle time after the last change before the database is updated. Each transaction writes
several pages and syncs the disk several times, so it should batch many changes.
"""

WRITE_DELAY_S_MAX = 60.0
"""The longest delay until a change reaches the database, even if changes never pause."""

RETRY_S = 1.0

FAILURES_UNLOGGED_MAX = 10


@dataclass(slots=True)
class _Transaction:
    """One write to the database.

    It contains the changes that are already in the journal (``journalled``), followed by those that
    could not be journalled and whose callers wait for the database (``waiting``).
    """

    journalled: dict[Inode, Change]
    mark: int
    is_done: bool
    waiting: Sequence[Change] | None = None


class Writer:
    """Writes changes to the journal at once, and to the database later.

    ``run`` performs the database writes, in a worker thread.

    Attributes:
        durations: how long each attempt to write to the database took.
        trouble: the error from the last database write; None if that write succeeded.
    """

    def __init__(self, database: Database, journal: Journal, kept_trees: KeptTrees) -> None:
        self.durations = Durations()
        self.trouble: TemporaryStorageError | None = None
        self.journal = journal
        self._database = database
        self._kept_trees = kept_trees
        # Changes that are in the journal, but not yet in the database, combined by inode.
        self._journalled: dict[Inode, Change] = {}
        self._first_s = self._last_s = 0.0
        self._transaction: _Transaction | None = None
        # A batch that is not in the journal and waits for the database. Once written it moves to
        # ``_stored``, where the caller's retry of ``commit`` finds it.
        self._waiting: Sequence[Change] | None = None
        self._stored: Sequence[Change] | None = None
        self._to_keep: KeepTree | None = None
        self._failures = 0
        self._has_given_up = False
        self._wanted = trio.Event()
        self._urgent = trio.Event()

    def commit(self, changes: list[Change], messages: Sequence[AppliedMessage | None]) -> None:
        """Append changes to the journal, or queue them for the database if that is not possible.

        If this returns without an error, the changes survive at least a crash of this process.

        Args:
            changes: in the order in which they were made.
            messages: the messages that made the changes, for the journal. None stands for changes
                that no message can replay, such as those of a synchronisation.

        Raises:
            TemporaryStorageError: the changes are only queued. Retry after the next database write,
                and pass the same ``changes`` object so that they are not queued twice.
            StorageError: the changes were not stored, and never will be.
        """
        if changes is self._stored:
            self._stored = None
            return
        if self._waiting is None and self.journal.append(messages):
            self.note(changes)
            if self.journal.is_filling:
                self._urgent.set()
            return
        self._waiting = changes
        self._wanted.set()
        self._urgent.set()
        raise self.trouble or TemporaryStorageError(
            "the changes are waiting for the next database write"
        )

    @property
    def persistent_error(self) -> str | None:
        """The error, if database writes have been failing for a while; otherwise None."""
        return (
            str(self.trouble) if self.trouble and self._failures > FAILURES_UNLOGGED_MAX else None
        )

    def withdraw(self) -> None:
        """Cancel the changes that are waiting to be written directly to the database.

        ``commit`` queues changes that way if it cannot append them to the journal. Call this to
        give up instead of retrying ``commit``.
        """
        self._waiting = self._stored = self._to_keep = None

    def probe(self) -> None:
        """Raise an error if the last attempt to write to the database failed."""
        if self.trouble is not None:
            raise self.trouble

    def keep(self, to_keep: KeepTree) -> None:
        """Schedule saving a copy of this node's tree, before a synchronisation overwrites it."""
        self._to_keep = to_keep

    def store_past(self, record: bytes) -> None:
        """Write ``record``, the encoded version history of /etc/pve, to ``config.db.past``.

        It is used to find where this node diverged from others in a split brain. The file is not
        synced now, but before the next sync of the journal or the database.
        """
        self._kept_trees.past.store(record)

    def sync(self) -> None:
        """Fsync the journal, so that all committed changes survive a power failure.

        This may be called from a worker thread.
        """
        self._kept_trees.past.sync()
        self.journal.sync()

    def schedule_check(self) -> None:
        """Schedule a check that the database and journal files were not removed or replaced."""
        self._wanted.set()
        self._urgent.set()

    def note(self, changes: Sequence[Change]) -> None:
        """Queue changes for the next database transaction."""
        journalled, self._last_s = self._journalled, monotonic()
        if not journalled:
            self._first_s = self._last_s
            self._wanted.set()
        for change in changes:
            inode = change.inode
            earlier = journalled.get(inode)
            if earlier is not None:
                change = Change(earlier.before, change.after)
            journalled[inode] = change

    async def run(
        self, on_attempt: Callable[[], None], on_failure: Callable[[StorageError], None]
    ) -> None:
        """Write the queued changes to the database in batches, until cancelled.

        ``on_attempt`` is called after a write has succeeded or failed temporarily, so that a
        waiting ``commit`` can be retried. It is skipped after a successful write that did not yet
        include the waiting changes. ``on_failure`` is called if the database has failed
        permanently.
        """
        while True:
            await self._wait_until_due()
            try:
                transaction, began_ns = self._begin(), perf_counter_ns()
                try:
                    await in_thread(self._write, transaction)
                finally:
                    self.durations.note(perf_counter_ns() - began_ns)
                    self._finish_waiting(transaction)
                self._end()
            except TemporaryStorageError as error:
                self._record_failure(error)
                on_attempt()
                await trio.sleep(RETRY_S if isinstance(error, FullDiskError) else RETRY_S / 10)
            except StorageError as error:
                on_failure(error)
                return
            else:
                if self._waiting is None:  # otherwise the waiting changes are written first
                    on_attempt()

    def write_all(self) -> None:
        """Write all journalled changes to the database now; raise StorageError if that fails.

        Only call this while ``run`` is not active.
        """
        while True:
            transaction = self._begin()
            self._write(transaction)
            self._end()
            if not self._journalled:
                return

    def abandon_file(self) -> None:
        """Stop writing to a database file that was removed or replaced, even at shutdown.

        Call this only after the in-memory tree has been saved to another file.
        """
        self._has_given_up = True
        self._database.abandon_file()

    def close(self) -> None:
        """Write all changes to the database, and remove the journal.

        If the database cannot be written, the journal is left for the next start to replay.
        """
        self.withdraw()
        is_needed = False
        try:
            if not self._has_given_up:
                self._write_last()
        except StorageError as error:
            is_needed = True
            log.warning(
                "cannot write the last changes to the database: they will be recovered from the "
                "journal at the next start",
                error=str(error),
            )
        self.journal.close(is_needed=is_needed)

    def _write_last(self) -> None:
        """At shutdown, write all changes to the database, and try to mark it as cleanly closed."""
        can_clear = True
        try:
            self.write_all()
        except TemporaryStorageError:
            transaction = self._transaction
            if self._journalled or transaction is None or not transaction.is_done:
                raise
            can_clear = False  # another process is reading, which only delays the checkpoint
        self.journal.sync()  # or a power failure could bring back records that the database has
        # Journal position 0 in the database header means "cleanly closed". Do not write it while
        # rows remain in the WAL. The next start matches the WAL to the database by that position,
        # and 0 would prove nothing, because every cleanly closed database has it.
        if can_clear:
            self._database.commit((), mark=0)

    async def _wait_until_due(self) -> None:
        """Wait until the next database write is due: changes have paused, or a write is urgent."""
        if self.trouble is not None or self._transaction is not None:
            return
        await self._wanted.wait()
        while self._journalled and not self._urgent.is_set():
            due_s = min(self._last_s + QUIET_S, self._first_s + WRITE_DELAY_S_MAX) - monotonic()
            if due_s <= 0:
                return
            with trio.move_on_after(due_s):
                await self._urgent.wait()

    def _begin(self) -> _Transaction:
        """Return the next database transaction: an unfinished one to retry, or a new one."""
        transaction, is_waited_for = self._transaction, self._waiting is not None
        if transaction is None or (transaction.is_done and is_waited_for):
            has_changes = bool(self._journalled) or is_waited_for or not self.journal.is_open
            mark = self.journal.turn() if has_changes else 0
            transaction = self._transaction = _Transaction(self._journalled, mark, not has_changes)
            self._journalled = {}
            self._wanted, self._urgent = trio.Event(), trio.Event()
        if not transaction.is_done:  # waiting changes must follow all journalled ones
            transaction.waiting = None if self._journalled else self._waiting
        return transaction

    def _write(self, transaction: _Transaction) -> None:
        """Commit a transaction, checkpoint the database, and create the journal if missing.

        This blocks, so ``run`` calls it in a worker thread.
        """
        database = self._database
        database.check()
        self._kept_trees.past.sync()
        if not transaction.is_done:
            if transaction.waiting is not None and self._to_keep is not None:
                self._kept_trees.keep(self._to_keep)
            changes = chain(transaction.journalled.values(), transaction.waiting or ())
            database.commit(changes, transaction.mark)
            transaction.is_done = True
        database.checkpoint()
        self.journal.prepare()

    def _finish_waiting(self, transaction: _Transaction) -> None:
        """If ``transaction`` wrote changes that a caller is waiting for, mark them as written.

        A caller has to wait for the database if its changes could not be appended to the journal.

        Raises:
            TemporaryStorageError: the caller gave up (``withdraw``) during the write. Another
                transaction is scheduled to undo the changes.
        """
        stored = transaction.waiting
        if stored is None or not transaction.is_done:
            return
        transaction.waiting = None
        if stored is self._waiting:
            self._waiting, self._stored, self._to_keep = None, stored, None
            return
        # ``withdraw`` cancelled the changes during the write, and they were rolled back in memory.
        # Accept no changes until another transaction has removed them, or the journal would not
        # match the database.
        self._transaction = None
        self.note([Change(change.after, change.before) for change in reversed(stored)])
        raise TemporaryStorageError(
            "the database contains changes whose requests were cancelled: they must be removed "
            "before new changes are accepted"
        )

    def _end(self) -> None:
        """Finish a transaction: let the journal drop the changes that the database now has."""
        self._transaction = None
        if self._failures > FAILURES_UNLOGGED_MAX:
            log.warning("the database can be written again, and has all changes")
        self._failures, self.trouble = 0, None
        if self.journal.is_open and not self.journal.was_in_place:
            log.warning("the journal was removed: creating a new one")
            self.journal.is_open = False
            self.schedule_check()
        else:
            self.journal.release()

    def _record_failure(self, error: TemporaryStorageError) -> None:
        self.trouble = error
        self._failures += 1
        if self._failures == FAILURES_UNLOGGED_MAX + 1:
            log.warning(
                "cannot write to the database: changes stay in the journal until the database is "
                "writable again",
                error=str(error),
            )
