"""Decides which archives stay after a backup, and removes the others.

Source: docs/formats.md, "Rotation".
"""

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from pathlib import Path

from pmxcfs.core.errors import StorageError
from pmxcfs.core.terminal.output import notes
from pmxcfs.tools.backup import host_archive, host_files
from pmxcfs.tools.backup.host_files import FileType, HostFiles
from pmxcfs.tools.offline.catalog import (
    Archive,
)
from pmxcfs.tools.offline.contents import Contents


def rotate(
    earlier: Sequence[Archive],
    keep: int,
    present: Contents,
    needed: AbstractSet[str],
    new: HostFiles,
) -> tuple[list[Path], list[Path]]:
    """Remove the outdated archives, except those with a name in ``needed``.

    Return the removed archives, and those that only stay for a file that newer ones have skipped.
    """
    outdated = [each for each in _outdated(earlier, keep, present) if each.name not in needed]
    kept = _with_skipped_files(earlier, outdated, new)
    removed = _remove([each.path for each in outdated if each not in kept])
    return removed, [each.path for each in kept]


def _outdated(earlier: Sequence[Archive], keep: int, present: Contents) -> list[Archive]:
    """Return the archives that /etc/pve no longer needs, now that there is a new one of it."""
    newest_first = [each for each in reversed(earlier) if each.is_managed]
    staying = newest_first[: keep - 1]
    with_guests = [each for each in newest_first if each.guests]
    if with_guests and not present.guests:  # even if they seem to be removed on purpose
        staying.append(with_guests[0])
    return [each for each in newest_first if each not in staying]


def _with_skipped_files(
    earlier: Sequence[Archive], outdated: Sequence[Archive], new: HostFiles
) -> list[Archive]:
    """Return the outdated archives that are the last to have a file that a newer one has skipped.

    Such an archive stands in for the newer ones, so it stays for as long as one of those does.
    """
    if not outdated or not (new.skipped or any(each.skipped for each in earlier)):
        return []
    skipped = {_without_pattern(each.path) for each in new.skipped}
    in_newer = _names_of(new)
    kept = []
    for archive in reversed([each for each in earlier if each.is_own]):
        try:
            names = _names_of(host_archive.read_host_files(archive.path))
            is_last = any(host_files.is_below_any(path, skipped) for path, _ in names - in_newer)
        except StorageError:  # its readable part may have such a file
            names, is_last = set(), bool(skipped)
        if archive in outdated and is_last:
            kept.append(archive)
        if archive not in outdated or is_last:
            in_newer |= names
            skipped.update(map(_without_pattern, archive.skipped))
    return kept


def _names_of(found: HostFiles) -> set[tuple[str, FileType]]:
    """Return the files and links. A link is no copy of the file that it has replaced."""
    files = found.files.items()
    return {(path, file.type) for path, file in files if file.type is not FileType.DIRECTORY}


def _without_pattern(path: str) -> str:
    """Return a skipped path, or for a default pattern the directory that could not be listed."""
    is_pattern = "*" in path and path in host_files.DEFAULT_PATHS
    return path.rpartition("/")[0] if is_pattern else path


def _remove(archives: Sequence[Path]) -> list[Path]:
    """Remove archives, and return those that are gone."""
    removed = []
    for path in archives:
        try:
            path.unlink()
        except OSError as error:
            notes.print(f"warning: cannot remove the old archive {path}: {error.strerror}")
        else:
            removed.append(path)
    return removed
