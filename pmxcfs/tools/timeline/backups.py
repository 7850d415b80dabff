"""Lists this installation's archives, and reads the files that some names select from a backup.

Their directory may be on a share that hangs, so a child process reads it. The other modules import
this one late, because the readers of archives would slow down the start of every command.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.core.options import STATE_DIR
from pmxcfs.tools.backup import backup_lookup
from pmxcfs.tools.offline.backup_reader import open_backup
from pmxcfs.tools.offline.catalog import Archive
from pmxcfs.tools.offline.contents import entries_by_path
from pmxcfs.tools.system.last_backup import LastBackup
from pmxcfs.tools.system.worker import Worker
from pmxcfs.tools.timeline.names import Name
from pmxcfs.tools.timeline.present import STALL_S, Files, reason_of, selected

T = TypeVar("T")


class Backups:
    """This installation's archives. Each method raises CommandError with a whole sentence."""

    def __init__(self, state_dir: Path) -> None:
        self._state_dir = state_dir
        self._worker: Worker | None = None

    def close(self) -> None:
        """End the child process."""
        if self._worker:
            self._worker.close()

    def archives(self) -> tuple[list[Archive], str | None]:
        """Return the archives oldest first, and a sentence if the newest one is missing."""
        # Any other directory may have the copy of another host's history.
        if self._state_dir != STATE_DIR and LastBackup.load(self._state_dir) is None:
            return [], None
        return self._call(_own_archives, self._state_dir)

    def latest(self) -> Archive:
        """Return the archive that ``latest`` means."""
        return self._call(backup_lookup.latest, self._state_dir)

    def read(self, archive: Archive, names: Sequence[Name]) -> Files:
        """Return the selected files of an archive."""
        return self._call(_read_archive, archive, names)

    def _call(self, function: Callable[..., T], *arguments: object) -> T:
        self._worker = self._worker or Worker("the directory of the backups", STALL_S)
        try:
            return self._worker.call(function, *arguments)
        except StorageError as error:
            raise CommandError(str(error)) from error
        except OSError as error:
            raise CommandError(f"the backups cannot be read: {reason_of(error)}") from error


def read_any_backup(path: Path, names: Sequence[Name]) -> tuple[Files, list[str]]:
    """Return the selected files of a backup in any form, and what is wrong with the backup."""
    try:
        with open_backup(path) as backup:
            found = backup.examine()
        entries = entries_by_path(found.tree, skips_long_paths=True)
    except StorageError as error:
        raise CommandError(str(error)) from error
    problems = [] if found.is_sound else [*dict.fromkeys(x.sentence for x in found.problems)][:3]
    if not found.is_readable:
        raise CommandError(f"{path} cannot be read: {'; '.join(problems)}")
    files = {path: None if x.is_directory else x.data for path, x in entries.items() if path}
    return selected(files, (), names), [f"{path} is damaged: {each}" for each in problems]


def _own_archives(state_dir: Path) -> tuple[list[Archive], str | None]:
    archives = backup_lookup.host_archives(state_dir)
    # An archive whose manifest is unreadable cannot say whose it is. It is read, to report that.
    own = [each for each in archives if not each.has_manifest]
    latest_s = int(time.time())
    for archive in reversed([each for each in archives if each.is_own]):
        latest_s = min(latest_s, archive.time_s)  # its number is right, even if its clock was not
        own.insert(0, replace(archive, time_s=latest_s))
    own.sort(key=lambda each: each.time_s)
    return own, backup_lookup.problem_of_last(archives, state_dir)


def _read_archive(archive: Archive, names: Sequence[Name]) -> Files:
    contents = archive.read()
    return selected(contents.files, contents.directories, names)
