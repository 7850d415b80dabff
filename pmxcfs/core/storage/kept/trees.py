"""Saves copies of /etc/pve that would otherwise be lost, as files beside the database.

A kept tree is a complete database with a date (UTC) in its name, such as
``config.db.lost-20261122T203000``. Its tree was replaced by a synchronisation, or only existed in
memory when the database failed. The newest ten are retained, plus all that are still unmerged.

See ``__init__.py`` for the overview.
"""

import shlex
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from pmxcfs.core.errors import StorageError
from pmxcfs.core.host.files import rename_durably, sync
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.database import read_database, write_database
from pmxcfs.core.storage.effects import KeepTree, Loss
from pmxcfs.core.storage.kept.merge_bases import (
    CommonTreeFiles,
    mark_lost,
    mark_rescued,
    read_metadata,
    remove_tree,
)
from pmxcfs.core.storage.kept.past_file import PastFile
from pmxcfs.core.storage.schema import storage_error_class
from pmxcfs.core.tree.entry import Entry

log = get_logger("database")

KEPT_MAX = 10
_DATE = "%Y%m%dT%H%M%S"
_ANY_DATE = "[0-9]" * 8 + "T" + "[0-9]" * 6


class KeptTrees:
    """Manages the *kept trees*: this node's replaced trees, named ``config.db.lost-DATE``.

    One is saved before the cluster's /etc/pve overwrites local changes, before the node discards
    its files to join a different cluster, or when the database fails.

    Attributes:
        rescued: the path of the tree that was kept after the database failed.
        was_new_beside_kept: whether the database was new at startup, but had kept trees beside it.
            This suggests that the previous database was lost.
        common: snapshots of the state that this node last had in common with nodes that left. Merge
            bases are built from them.
        past: ``config.db.past``, used to find where this node diverged from the cluster.
    """

    def __init__(self, database: Path) -> None:
        self.rescued: Path | None = None
        self.was_new_beside_kept = False
        self._database = database
        self._prefix = f"{database.name}.lost-"
        self._directory = database.parent
        self.common = CommonTreeFiles(database)
        self.past = PastFile(database)

    def keep(self, to_keep: KeepTree) -> None:
        """Save a tree as ``config.db.lost-DATE``.

        Raises:
            TemporaryStorageError: the disk is full.
            StorageError: the copy cannot be written.
        """
        path = self._keep(to_keep.entries, to_keep.now_s, to_keep.loss)
        log.warning(
            "saved a copy of this node's /etc/pve before replacing it with the cluster's",
            path=str(path),
        )

    def is_saved(self, to_keep: KeepTree) -> bool:
        """Whether a daemon has saved this tree before it crashed.

        A second copy could displace an older kept tree.
        """
        for path in self.kept():
            if path >= self._path_at(to_keep.now_s):
                with suppress(OSError, StorageError):
                    has_metadata = to_keep.loss is None or read_metadata(path) is not None
                    if has_metadata and read_database(path) == to_keep.entries:
                        sync(self._directory)
                        return True
        return False

    def unmerged(self) -> list[str]:
        """Return the checksums of the kept trees (``config.db.lost-DATE``) that need a merge."""
        return [
            note.checksum for note in map(read_metadata, self.kept()) if note and note.is_unmerged
        ]

    def rescue(self, entries: Sequence[Entry], now_s: int) -> None:
        """Save the in-memory tree after the database has failed, and log how to restore it.

        This method may run in a thread.
        """
        try:
            self.rescued = path = self._keep(entries, now_s)
        except StorageError as error:
            log.critical(
                "a restart may lose the tree (the contents of /etc/pve), which exists only in "
                "memory: copy /etc/pve to another disk before restarting",
                error=str(error),
            )
            return
        with suppress(OSError):
            mark_rescued(path, now_s)
        restore = shlex.join(["pmxcfs-db", "restore", str(path), str(self._database)])
        log.critical(
            "kept the tree that is in memory (the contents of /etc/pve) by saving it to a file: "
            "if the database is missing or damaged, stop the daemon and restore this copy",
            path=str(path),
            command=restore,
        )

    def warn_if_any(self) -> None:
        """Warn if saved copies of an earlier /etc/pve (``config.db.lost-DATE``) exist.

        Call this when the database is new and empty. The copies then suggest that the node had a
        database before, and has lost it.
        """
        if kept := self.kept():
            self.was_new_beside_kept = True
            log.warning(
                "the database is new and empty, but its directory contains saved copies of a "
                "previous database",
                newest=str(kept[-1]),
                count=len(kept),
            )

    def _keep(self, entries: Sequence[Entry], now_s: int, loss: Loss | None = None) -> Path:
        path = self._path_at(now_s)
        temporary = self._directory / f"{self._prefix}new"  # fixed name: no leftovers pile up
        try:
            path = self._free_path(now_s)  # on a dead disk, even a lookup fails
            self._directory.mkdir(0o750, exist_ok=True)  # it may have been removed as well
            remove_tree(temporary)
            write_database(temporary, entries)
            if loss is not None:  # metadata first: without it, the tree is not reported as unmerged
                mark_lost(path, entries, loss)
                self.common.complete(path, entries, loss)
            rename_durably(temporary, path)
            self._drop_old(path)
        except (OSError, StorageError) as error:
            with suppress(OSError):
                remove_tree(temporary)
            raise storage_error_class(error)(
                f"cannot save a copy of /etc/pve as {path}: {error}"
            ) from error
        return path

    def kept(self) -> list[Path]:
        """Return the paths of the ``config.db.lost-DATE`` files, the oldest first."""
        return sorted(self._directory.glob(self._prefix + _ANY_DATE))

    def _path_at(self, time_s: int) -> Path:
        return self._directory / (self._prefix + time.strftime(_DATE, time.gmtime(time_s)))

    def _free_path(self, now_s: int) -> Path:
        while self._path_at(now_s).exists():
            now_s += 1
        return self._path_at(now_s)

    def _drop_old(self, newest: Path) -> None:
        """Delete the oldest kept trees (``config.db.lost-DATE``), so that ``KEPT_MAX`` remain.

        Trees that still need a merge are kept in addition. ``newest`` is the file that was just
        saved, and is always kept.
        """
        # If the clock is wrong, ``newest`` may not have the latest date in its name.
        notes = {path: read_metadata(path) for path in self.kept() if path != newest}
        others = [path for path, note in notes.items() if not (note and note.is_unmerged)]
        for path in others[: 1 - KEPT_MAX]:
            remove_tree(path)
