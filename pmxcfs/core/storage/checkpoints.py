"""Copies the write-ahead log into ``config.db``, and manages the log's space on the disk.

**A commit does not queue behind a sync.** A reboot flushes the page cache, but deletes the spool.
So a second thread syncs for the checkpoint, whose steps run with SQLite's own syncs off:

1. Sync the write-ahead log, and copy it into ``config.db``.
2. Sync ``config.db``. Meanwhile a read transaction keeps every program from overwriting the log.
3. Truncate the log, and sync that. The next commit need not sync the log's new header, since a
   truncated log has no old frames that could become valid again.

A commit between two steps makes the checkpoint begin again. With over 4 MiB of log, commits wait
for it instead, as the C daemon's do, unless the daemon is stopping. A checkpoint waits for no
reader, and does not lock other programs out while it syncs.

**The log keeps its blocks,** like the C daemon's, which is never truncated. So small changes and HA
go on when the disk fills. Nothing is acknowledged because of those blocks. Beyond them, the log
takes at most half of a disk's last blocks, since other programs and ``config.db`` need some too.
Only a commit that fits in no other way gets more.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import apsw

from pmxcfs.core.errors import FullDiskError, TemporaryStorageError
from pmxcfs.core.storage.connection import Connection
from pmxcfs.core.storage.disk_space import check_free_space, free_bytes, free_bytes_for_root
from pmxcfs.core.storage.open_files import OpenFiles, wal_bytes
from pmxcfs.core.storage.statements import Row

KEPT_BYTES = 4 * 1024 * 1024
"""The size that the C daemon's log reaches, and keeps."""

SHORT_LOG_BYTES = 128 * 1024
"""How far the log grows on a disk that reports no free space. It may still have a little."""


class InterruptedCheckpointError(TemporaryStorageError):
    """A commit of this process has come between two steps of a checkpoint."""


class Checkpoints:
    """The checkpoints of an open database.

    Args:
        check: raises StorageError if the files were removed or replaced.
    """

    def __init__(self, connection: Connection, files: OpenFiles, check: Callable[[], None]) -> None:
        self.path = connection.path
        self._connection = connection
        self._files = files
        self._check = check
        self._reader: apsw.Connection | None = None
        self._commits = 0
        self._version_at_begin: Row = ()
        self._has_unsynced_copy = False
        self._kept_bytes: int | None = None

    def note_commit(self) -> None:
        """Record that this process has added to the log."""
        self._commits += 1

    # The log's space.

    @property
    def keeps_blocks(self) -> bool:
        """Whether ``keep_blocks`` was called."""
        return self._kept_bytes is not None

    def keep_blocks(self) -> None:
        """Try to allocate the beginning of the log, now and after each checkpoint."""
        self._kept_bytes = KEPT_BYTES if self._files.allocate_log(KEPT_BYTES) else 0

    @property
    def room_bytes(self) -> int:
        """How much of the log's kept blocks is unused."""
        used_bytes = self._connection.log_bytes * 33 // 32  # each page has a header
        return max(0, (self._kept_bytes or 0) - used_bytes)

    def make_room(self, size_bytes: int) -> bool:
        """Checkpoint if the log should not grow by this much. Raise what ``run`` does.

        Returns:
            Whether ``Connection.prepare_write`` has just succeeded for at least this size.
        """
        log_bytes = self._connection.log_bytes
        if not log_bytes or size_bytes <= self.room_bytes:
            return False
        if self._is_free(log_bytes + 2 * size_bytes):  # the commit, and a copy of the log
            return True
        self.run()
        return False

    def require_room(self, size_bytes: int) -> None:
        """Raise FullDiskError if the log can neither grow by this much, nor be emptied."""
        try:
            self.make_room(size_bytes)
        except TemporaryStorageError:  # the main file cannot grow, or has a reader
            if size_bytes > self.room_bytes:
                check_free_space(self.path.parent, size_bytes - self.room_bytes)

    def try_to_allocate(self, size_bytes: int) -> None:
        """Raise FullDiskError unless the log and a trial allocation have this much room."""
        with suppress(TemporaryStorageError):  # the log may be able to grow instead
            self.make_room(size_bytes)
        if size_bytes > self.room_bytes:
            check_free_space(self.path.parent, size_bytes - self.room_bytes)

    def _is_free(self, size_bytes: int) -> bool:
        if size_bytes > (free_bytes_for_root(self.path.parent) or SHORT_LOG_BYTES):
            return False
        try:
            self._connection.prepare_write(size_bytes)
        except FullDiskError:
            return False
        return True

    # A checkpoint in one call.

    def run(self) -> None:
        """Copy the write-ahead log into the main file, and empty it.

        Raises:
            TemporaryStorageError: another process is reading, or the disk is full.
            StorageError: the disk has failed, or the file was removed or replaced.
        """
        connection = self._connection
        self._prepare_copy()
        # On a disk that is nearly full, the log would not get its blocks back after a truncation.
        is_kept = free_bytes(self.path.parent) < (self._kept_bytes or 0)
        is_kept &= wal_bytes(self.path) <= 2 * KEPT_BYTES
        mode = apsw.SQLITE_CHECKPOINT_RESTART if is_kept else apsw.SQLITE_CHECKPOINT_TRUNCATE
        try:
            with connection.storage_errors():
                connection.sqlite.wal_checkpoint()  # the slow part, which locks nobody out
                with connection.without_waiting():  # a reader must not delay the next commit
                    connection.sqlite.wal_checkpoint(mode=mode)
            connection.log_bytes = 0
        finally:
            self._note_copy()

    def run_before_close(self) -> None:
        """Copy what readers allow. apsw would hold the GIL if SQLite did that while it closes."""
        self._prepare_copy()
        with suppress(apsw.Error):  # the log remains, and is checkpointed at the next start
            self._connection.sqlite.wal_checkpoint()

    def close(self) -> None:
        """Close the second connection."""
        if self._reader is not None:
            self._reader.close(True)

    # The same checkpoint in three steps that never sync. ``sync`` must follow each, in another
    # thread, so that commits can go on. They raise what ``run`` does.

    def begin(self) -> None:
        """Note which commits the log has before it is synced."""
        self._version_at_begin = self._version()
        self._sync_copy()  # that of a checkpoint which a stop has cancelled

    def copy_log(self) -> None:
        """Copy the synced log into the main file."""
        connection = self._connection
        self._check_uninterrupted()
        if self._files.has_lost_log:
            return
        self._prepare_copy()
        try:
            with connection.storage_errors(), connection.without_syncs():
                # Until the main file is synced, a reader keeps everyone from overwriting the log.
                self._reader = self._reader or _connect_reader(self.path)
                self._reader.execute("BEGIN; PRAGMA schema_version").fetchall()
                frames, copied = connection.sqlite.wal_checkpoint()
                self._has_unsynced_copy = copied == frames
        finally:
            if not self._has_unsynced_copy:
                self._release_log()
            self._note_copy()
        if copied < frames:
            raise TemporaryStorageError("another process is reading the database")

    def end(self) -> None:
        """Empty the log, now that the main file is synced."""
        self._release_log()
        self._check_uninterrupted()
        self.run()

    def sync(self) -> None:
        """Sync the file that the last step has left unsynced."""
        if self._has_unsynced_copy:
            self._files.sync_main()
        else:
            self._files.sync(is_checkpoint=True)

    def _version(self) -> Row:
        self._check()
        self._connection.prepare_write()
        return self._commits, self._connection.data_version()

    def _check_uninterrupted(self) -> None:
        version = self._version()
        if version != self._version_at_begin:
            is_own = version[1:] == self._version_at_begin[1:]
            kind = InterruptedCheckpointError if is_own else TemporaryStorageError
            raise kind("the database has changed during a checkpoint")

    def _prepare_copy(self) -> None:
        """Raise FullDiskError if the main file cannot grow, since half a copy would damage it."""
        connection = self._connection
        self._check()
        self._sync_copy()
        connection.prepare_write()
        with connection.storage_errors():
            size_bytes = connection.sqlite.pragma("page_count") * connection.page_bytes
            growth_bytes = size_bytes - os.fstat(self._files.main.fileno()).st_size
        connection.prepare_write(min(size_bytes, wal_bytes(self.path)))
        if growth_bytes > free_bytes(self.path.parent):  # root may use more than that
            check_free_space(self.path.parent, growth_bytes)

    def _note_copy(self) -> None:
        if self.keeps_blocks:
            self.keep_blocks()
        with self._connection.storage_errors():
            self._files.note_write(is_checkpoint=True)

    def _sync_copy(self) -> None:
        """Finish what ``copy_log`` has begun: SQLite takes that copy for durable."""
        if self._has_unsynced_copy:
            self._files.sync_main()
            self._release_log()

    def _release_log(self) -> None:
        self._has_unsynced_copy = False
        if self._reader is not None and self._reader.in_transaction:
            with self._connection.storage_errors():
                self._reader.execute("ROLLBACK")


def _connect_reader(path: Path) -> apsw.Connection:
    return apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)
