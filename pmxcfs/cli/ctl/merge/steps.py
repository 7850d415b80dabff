"""Carries out a merge through the mount, and lays out what is left to people."""

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from pmxcfs.merge.comparison import Conflict, File, MergeChange, MergePlan
from pmxcfs.process.files import write_whole
from pmxcfs.storage.kept.common_trees import MERGED_TREES

REMEMBERED_MAX: Final = 100

SIDES: Final = ("before", "this-node", "cluster")


class ChangedMeanwhileError(Exception):
    """Somebody has changed a file since it was compared."""


def carry_out(
    plan: MergePlan, mountpoint: Path, *, with_removals: bool
) -> list[tuple[MergeChange, str]]:
    """Make the changes; return those that were not possible, with the reason.

    Each is tried by itself: what has gone well stays, and a second merge only does the rest.
    """
    failed = []
    for change in (*plan.changes, *(plan.removals if with_removals else ())):
        try:
            _make(change, mountpoint)
        except ChangedMeanwhileError:
            failed.append((change, "somebody has changed it in the meantime"))
        except OSError as error:
            failed.append((change, error.strerror or str(error)))
    for path in plan.directories:
        _place(path, mountpoint).mkdir(parents=True, exist_ok=True)
    for path in (*plan.vacated, *(plan.emptied if with_removals else ())):
        with suppress(OSError):  # there may be something new in it
            _place(path, mountpoint).rmdir()
    return failed


def _make(change: MergeChange, mountpoint: Path) -> None:
    before, after = change.before, change.after
    _check_unchanged(before, after, mountpoint)
    if after is None:
        assert before is not None, "a change has at least one side"
        _place(before.path, mountpoint).unlink()
        return
    place = _place(after.path, mountpoint)
    place.parent.mkdir(parents=True, exist_ok=True)
    if before is not None and before.path != after.path:
        _place(before.path, mountpoint).rename(place)
    if before is None or before.content != after.content:
        draft = place.with_name(f"{place.name}.merge.{os.getpid()}")
        try:
            draft.write_bytes(after.content)
            draft.rename(place)
        finally:
            draft.unlink(missing_ok=True)


def _check_unchanged(before: File | None, after: File | None, mountpoint: Path) -> None:
    if before is not None and _content_at(_place(before.path, mountpoint)) != before.content:
        raise ChangedMeanwhileError
    is_new_place = after is not None and (before is None or before.path != after.path)
    if after is not None and is_new_place and os.path.lexists(_place(after.path, mountpoint)):
        raise ChangedMeanwhileError


def _content_at(place: Path) -> bytes | None:
    try:
        return place.read_bytes()
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return None


def lay_out(conflicts: Iterable[Conflict], directory: Path) -> None:
    """Write each version of the files in conflict below a directory of its side.

    Raises:
        OSError: it cannot be written.
    """
    directory.mkdir(mode=0o700)  # nobody else gets further, whatever the modes below are
    for side in SIDES:
        (directory / side).mkdir()
    for conflict in conflicts:
        versions = conflict.versions
        for side, file in zip(SIDES, (versions.base, versions.kept, versions.current), strict=True):
            if file is not None:
                place = _place(file.path, directory / side)
                place.parent.mkdir(parents=True, exist_ok=True)
                write_whole(place, file.content, is_synced=False)


def merged_checksums(mountpoint: Path) -> Sequence[str]:
    """Return the checksums of the trees that some node has merged."""
    content = _content_at(_place(MERGED_TREES, mountpoint))
    return [
        line.split()[0] for line in (content or b"").decode(errors="replace").splitlines() if line
    ]


def remember(checksum: str, mountpoint: Path) -> None:
    """Tell all nodes that a tree was merged.

    Raises:
        OSError: the node is read-only.
    """
    place = _place(MERGED_TREES, mountpoint)
    known = [each for each in merged_checksums(mountpoint) if each != checksum]
    place.parent.mkdir(exist_ok=True)
    draft = place.with_name(f"{place.name}.merge.{os.getpid()}")
    draft.write_text("".join(f"{each}\n" for each in [*known, checksum][-REMEMBERED_MAX:]))
    draft.rename(place)


def _place(path: bytes, directory: Path) -> Path:
    return directory / os.fsdecode(path)
