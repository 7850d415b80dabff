"""Reads the files that some names select, from backups and from the mount.

The directory of the backups may be on a share that hangs, and so may the mount. Both are read by a
child process, which is given up after ``STALL_S``.
"""

import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, TypeVar

from pmxcfs.core.errors import CommandError, StorageError
from pmxcfs.core.host.files import mount_on
from pmxcfs.core.options import STATE_DIR
from pmxcfs.core.tree.entry import LOCK_DIRECTORY
from pmxcfs.core.tree.guests import KIND_OF_DIRECTORY, parse_guest_path
from pmxcfs.tools.backup import backup_lookup
from pmxcfs.tools.offline.backup_reader import open_backup
from pmxcfs.tools.offline.catalog import Archive
from pmxcfs.tools.offline.contents import entries_by_path
from pmxcfs.tools.system.last_backup import LastBackup
from pmxcfs.tools.system.mount import read_all
from pmxcfs.tools.system.worker import Worker
from pmxcfs.tools.timeline.names import Name

T = TypeVar("T")

STALL_S: Final = 10.0

Files = Mapping[bytes, bytes | None]
"""The content of each path; None for a directory."""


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
            raise CommandError(f"the backups cannot be read: {_reason(error)}") from error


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
    return _selected(files, (), names), [f"{path} is damaged: {each}" for each in problems]


def read_present(mountpoint: Path, names: Sequence[Name]) -> Files:
    """Return the selected files of the mount, or raise CommandError."""
    if mount_on(mountpoint) is None:
        raise CommandError(f"the present files are unknown: nothing is mounted on {mountpoint}")
    worker = Worker(mountpoint, STALL_S)
    try:
        return worker.call(_read_mount, mountpoint, names)
    except OSError as error:
        raise CommandError(f"the present files cannot be read: {_reason(error)}") from error
    finally:
        worker.close()


def _reason(error: OSError) -> str:
    return (
        f"{os.fsdecode(error.filename)}: {error.strerror}"
        if error.filename
        else error.strerror or ""
    )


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
    return _selected(contents.files, contents.directories, names)


def _read_mount(root: Path, names: Sequence[Name]) -> Files:
    """Read only the named guests and files if that is all, since the tree may be large."""
    paths = []
    for name in names:
        if name.vmid is not None:
            with suppress(FileNotFoundError):
                paths += _places_of(name.vmid, os.listdir(bytes(root / "nodes")))  # noqa: PTH208
        elif (root / os.fsdecode(name.scope)).is_file():
            paths.append(name.scope)
        else:
            tree = read_all(root)
            return _selected(tree.files, tree.directories, names)
    files = {}
    for path in paths:
        with suppress(FileNotFoundError, NotADirectoryError):
            files[path] = (root / os.fsdecode(path)).read_bytes()
    return files


def _places_of(vmid: int, nodes: Iterable[bytes]) -> list[bytes]:
    return [b"nodes/%b/%b/%d.conf" % (x, kind, vmid) for x in nodes for kind in KIND_OF_DIRECTORY]


def _selected(files: Files, directories: Iterable[bytes], names: Sequence[Name]) -> Files:
    """A name below ``nodes`` keeps all guests, since one may have moved to another node."""
    has_guests = any(x.vmid is None and x.scope.startswith(b"nodes/") for x in names)
    everything = {**files, **dict.fromkeys(directories)}
    everything.pop(LOCK_DIRECTORY, None)  # it is not read from the mount
    return {
        path: content
        for path, content in everything.items()
        if (has_guests and parse_guest_path(path)) or any(name.covers(path) for name in names)
    }
