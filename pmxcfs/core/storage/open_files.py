"""The files of an open database, beside SQLite: syncs them, and notices if they are replaced."""

import os
import stat
from collections.abc import Callable
from contextlib import suppress
from io import FileIO
from pathlib import Path

from pmxcfs.core.errors import FullDiskError, ReplacedDatabaseError, StorageError
from pmxcfs.core.host.files import sync
from pmxcfs.core.storage import wal
from pmxcfs.core.storage.disk_space import allocate, free_bytes, may_crash_when_full
from pmxcfs.core.storage.schema import storage_error_class


class OpenFiles:
    """``config.db`` and its ``-wal``. Close it after the connection, whose locks it would drop.

    Attributes:
        has_lost_log: whether the write-ahead log was removed, so that a crash would lose it.
        sync_error: why a sync has failed. The kernel may have dropped those pages, so it is final.
    """

    def __init__(self, path: Path) -> None:
        self.has_lost_log = False
        self.sync_error: str | None = None
        self.main = FileIO(path)
        self._path = path
        self._name = os.fspath(path)  # each commit checks both, and pathlib would double that time
        self._log_name = f"{path}-wal"
        self._main_id = _id_of(os.fstat(self.main.fileno()))
        self._log_id = (0, 0)
        self._log: FileIO | None = None
        self._checkpoint_log: FileIO | None = None  # a descriptor reports a failed write only once
        self._has_synced_name = False
        self._stamps = [_stamp(self.main), None]
        self.note_write()

    def note_write(self, *, is_checkpoint: bool = False) -> None:
        """Record that this process has written the log, and in a checkpoint the main file too."""
        if self._log is None:
            with suppress(FileNotFoundError):  # a read-only connection creates none
                self._log = FileIO(self._log_name, "r+")
                self._log_id = _id_of(os.fstat(self._log.fileno()))
                self._checkpoint_log = FileIO(self._log_name)
        if is_checkpoint:
            self._stamps[0] = _stamp(self.main)
        self._stamps[1] = _stamp(self._log)

    def check(self, mark: int, check_pages: Callable[[], None]) -> None:
        """Raise StorageError unless the files are in place, and still lead to this mark.

        ``check_pages`` is called if another program has written the main file.
        """
        try:
            found = os.stat(self._name)  # noqa: PTH116
        except OSError as error:
            sentence = f"{self._path} disappeared while in use ({error.strerror})"
            raise StorageError(sentence) from error
        if _id_of(found) != self._main_id:
            raise ReplacedDatabaseError(f"{self._path} was replaced while in use")
        stamps = [_stamp_of(found), None if self._log is None else self._check_log()]
        if stamps != self._stamps and not self._leads_to(mark):
            raise ReplacedDatabaseError(
                f"{self._path} was overwritten while in use: it contains another tree"
            )
        if stamps[0] != self._stamps[0]:
            check_pages()
        self._stamps = stamps  # not newer ones: that program may still be writing

    def _check_log(self) -> tuple[int, int] | None:
        """Find out whether the open log still has its name, and return its stamp."""
        try:
            found = os.stat(self._log_name)  # noqa: PTH116
        except FileNotFoundError:
            self.has_lost_log = True
            return _stamp(self._log)
        self.has_lost_log = _id_of(found) != self._log_id
        if self.has_lost_log and found.st_size:
            raise ReplacedDatabaseError(f"{self._log_name} was replaced while in use")
        return _stamp(self._log) if self.has_lost_log else _stamp_of(found)

    def _leads_to(self, mark: int) -> bool:
        marks = []
        if self._log is not None:
            self._log.seek(0)
            marks = list(wal.marks_in(self._log.readall()))
        in_file = wal.mark_in_open(self.main)  # afterwards, since another program may checkpoint
        return in_file == mark or (in_file in marks and marks[-1] == mark)

    def allocate_log(self, size_bytes: int) -> bool:
        """Try to allocate the beginning of the log; return whether it has that many blocks."""
        if self._log is None or may_crash_when_full(self._name):  # a full disk is not written then
            return False
        descriptor = self._log.fileno()
        if free_bytes(self._path.parent) >= 2 * size_bytes:
            allocate(descriptor, 0, size_bytes)
        return 512 * os.fstat(descriptor).st_blocks >= size_bytes

    @property
    def is_log_empty(self) -> bool:
        """Whether the log had no bytes at the last ``check`` or write, even if it was removed."""
        stamp = self._stamps[1]
        return stamp is not None and not stamp[0]

    def sync(self, *, is_checkpoint: bool = False) -> None:
        """Sync the log, and the first time its name; raise StorageError."""
        log = self._checkpoint_log if is_checkpoint else self._log
        if log is not None:
            self._sync(log)
            if not self._has_synced_name:
                with suppress(OSError):  # as SQLite does: some file systems cannot sync a directory
                    sync(self._path.parent)
                self._has_synced_name = True

    def sync_main(self) -> None:
        """Sync the main file, or raise StorageError."""
        if self.sync_error is not None:
            raise StorageError(self.sync_error)
        self._sync(self.main)

    def _sync(self, file: FileIO) -> None:
        try:
            os.fdatasync(file.fileno())
        except OSError as error:
            self.sync_error = f"cannot sync {file.name}: {error.strerror}"
            raise StorageError(self.sync_error) from error

    def close(self) -> None:
        """Close all files."""
        for file in (self.main, self._log, self._checkpoint_log):
            if file is not None:
                file.close()


def make_private(path: Path) -> None:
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


def wal_bytes(path: Path) -> int:
    """Return the size of the write-ahead log beside a database."""
    try:
        return Path(f"{path}-wal").stat().st_size
    except OSError:
        return 0


def _stamp(file: FileIO | None) -> tuple[int, int] | None:
    return None if file is None else _stamp_of(os.fstat(file.fileno()))


def _stamp_of(found: os.stat_result) -> tuple[int, int]:
    return found.st_size, found.st_mtime_ns


def _id_of(found: os.stat_result) -> tuple[int, int]:
    return found.st_dev, found.st_ino
