"""Protects the saves that a stopping daemon has not committed, since a reboot deletes the spool.

A commit can wait for a slow sync or for another program's lock. So the spool is copied beside the
database, without a sync: an orderly shutdown flushes the page cache. The next start replays that
copy. If even the copy fails, an empty marker file reports the loss after the reboot.

Source: docs/formats.md, "Crash recovery".
"""

import os
from contextlib import suppress
from pathlib import Path

from pmxcfs.core.host.files import write_atomically
from pmxcfs.core.storage.logs import redo_of

MARKER_NAME = ".pmxcfs.unstored"


def marker_of(database: Path) -> Path:
    """Return the file that says that the last stop has left saves only in the spool."""
    return database.with_name(MARKER_NAME)


def remove_marker(database: Path) -> None:
    """Remove that file, if it exists."""
    with suppress(OSError):  # a false alarm is no reason to fail
        marker_of(database).unlink()


class SpoolCopy:
    """The copy of a spool beside its database. Its methods block.

    Attributes:
        is_in_use: whether ``write`` was called since the last ``remove``.
    """

    def __init__(self, spool: Path, database: Path) -> None:
        self.path = redo_of(database)
        self.is_in_use = False
        self._spool = spool
        self._database = database
        self._is_own = False

    def write(self) -> bool:
        """Update the copy; return whether it has all that the spool has."""
        self.is_in_use = True
        try:
            content = self._spool.read_bytes()
            if not self.path.exists() or self.path.read_bytes() != content:
                write_atomically(self.path, content, is_synced=False)
                self._is_own = True
        except OSError:
            with suppress(OSError):  # an empty file usually fits on a full disk
                os.close(os.open(marker_of(self._database), os.O_CREAT | os.O_CLOEXEC, 0o600))
            return False
        remove_marker(self._database)
        return True

    def remove(self) -> None:
        """Remove the copy and the marker, once the database has the saves."""
        if self._is_own:
            with suppress(OSError):  # the next recovery judges a leftover again
                self.path.unlink()
        remove_marker(self._database)
        self.is_in_use = self._is_own = False
