"""Applies a merge through the mount, and saves conflicts as files for the operator."""

import os
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import count
from pathlib import Path
from typing import Final

from pmxcfs.merge.files import File
from pmxcfs.merge.plan import Conflict, MergeChange, MergePlan
from pmxcfs.process.files import save_in_mount
from pmxcfs.tools.proxmox import GuestActivity, cluster_lock, lock_name
from pmxcfs.tree.paths import MERGED_TREES

RECORDED_TREES_MAX: Final = 100
VMID_MIN: Final = 100

SIDES: Final = ("before", "this-node", "cluster")


def apply_plan(plan: MergePlan, mountpoint: Path) -> list[tuple[MergeChange, str]]:
    """Apply the changes of a merge plan through the mount; return the failed ones, with reasons.

    Successful changes are not reverted after a failure, so running the merge again applies only the
    rest. Guest configurations are applied first, because other files may refer to guests.
    """
    failed: list[tuple[MergeChange, str]] = []
    for change in sorted(plan.changes, key=lambda change: change.file.guest is None):
        if change.file.guest is None and failed and failed[0][0].file.guest is not None:
            failed.append(
                (
                    change,
                    "a guest configuration could not be merged, and this file may refer to that "
                    "guest",
                )
            )
            continue
        try:
            with _lock_of(change, mountpoint):
                _apply_change(change.before, change.after, mountpoint)
        except OSError as error:
            failed.append((change, error.strerror or str(error)))
    for path in plan.directories:
        _path_in(path, mountpoint).mkdir(parents=True, exist_ok=True)
    for path in plan.emptied:
        with suppress(OSError):  # the directory may not be empty
            _path_in(path, mountpoint).rmdir()
    return failed


def _lock_of(change: MergeChange, mountpoint: Path) -> AbstractContextManager[None]:
    """Return the cluster lock that Proxmox VE tools take before they modify ``change.file``."""
    if not change.labels or not (mountpoint / "priv/lock").is_dir():
        return nullcontext()
    return cluster_lock(lock_name(change.file.path), mountpoint)


def _apply_change(before: File | None, after: File | None, mountpoint: Path) -> None:
    """Create, change, move or remove a file; raise OSError if it was modified after planning."""
    expected = {} if after is None else dict.fromkeys([after.path])
    expected |= {} if before is None else {before.path: before.content}
    if any(_content_at(_path_in(path, mountpoint)) != text for path, text in expected.items()):
        raise OSError("the file was changed after the merge was planned")
    kinds = {file.guest.kind for file in (before, after) if file and file.guest}
    if before is not None and (after is None or len(kinds) > 1):
        _path_in(before.path, mountpoint).unlink()
        before = None
    if after is not None:
        place = _path_in(after.path, mountpoint)
        place.parent.mkdir(parents=True, exist_ok=True)
        if before is not None and before.path != after.path:
            _path_in(before.path, mountpoint).rename(place)
        if before is None or before.content != after.content:
            _replace(place, after.content)


def _replace(place: Path, content: bytes) -> None:
    save_in_mount(place, content, f"{place.name[:60]}.merge.{os.getpid()}")


def _content_at(place: Path) -> bytes | None:
    try:
        return place.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return None


def save_conflicts(conflicts: Iterable[Conflict], directory: Path) -> None:
    """Save the three versions of each conflicting file below ``directory``.

    The subdirectories are ``before`` (the merge base), ``this-node`` and ``cluster``.
    """
    directory.mkdir(mode=0o700, exist_ok=True)  # this protects all files below it
    for side in SIDES:
        (directory / side).mkdir(exist_ok=True)
    for versions in {conflict.versions for conflict in conflicts}:
        for side, file in zip(SIDES, (versions.base, versions.kept, versions.current), strict=True):
            if file is None:
                continue
            place = _path_in(file.path, directory / side)
            if file is versions.current or not place.exists():  # keep the operator's edits
                place.parent.mkdir(parents=True, exist_ok=True)
                place.write_bytes(file.content)


def guest_activity(mountpoint: Path) -> GuestActivity:
    """Read from the mount which guests are in use now."""
    return GuestActivity(lambda path: _content_at(_path_in(path, mountpoint)) or b"")


def merged_trees(mountpoint: Path) -> dict[str, list[str]]:
    """Read which kept trees have already been merged, from /etc/pve/priv/merged-trees.

    A node saves its database when its changes are overwritten after a split brain. The result maps
    the checksum of each merged database to a list such as ``["branch=ID", "105"]``. The optional
    ``branch=ID`` names the side of the partition that the database came from. The numbers are VMIDs
    that the merge suggested for renumbering guests.
    """
    lines = (_content_at(_path_in(MERGED_TREES, mountpoint)) or b"").decode(errors="replace")
    return {words[0]: words[1:] for line in lines.splitlines() if (words := line.split())}


def free_vmids(guests: set[int], mountpoint: Path) -> Iterator[int]:
    """Yield unused VMIDs in ascending order. ``guests`` are the VMIDs in use.

    If both sides of a network partition created a guest with the same VMID, ``pmxcfs-ctl merge``
    suggests one of these as a replacement. VMIDs that earlier runs of that command suggested are
    skipped.
    """
    proposed = {number for numbers in merged_trees(mountpoint).values() for number in numbers}
    return (each for each in count(VMID_MIN) if each not in guests and str(each) not in proposed)


def record_merged(
    checksum: str, branch: str | None, numbers: Iterable[int], mountpoint: Path
) -> None:
    """Record in /etc/pve, for all nodes to see, that a kept tree was merged.

    Args:
        checksum: the checksum that identifies the copy.
        branch: an id shared by all copies from the same side of a network partition; None if
            unknown.
        numbers: the VMIDs that this merge suggested for renumbering guests. They are recorded so
            that no later merge suggests them again.
        mountpoint: where pmxcfs is mounted.

    Raises:
        OSError: the node is read-only.
    """
    place = _path_in(MERGED_TREES, mountpoint)
    known = {**merged_trees(mountpoint), checksum: [*filter(None, [branch]), *map(str, numbers)]}
    lines = [" ".join([each, *proposed]) + "\n" for each, proposed in known.items()]
    place.parent.mkdir(exist_ok=True)
    _replace(place, "".join(lines[-RECORDED_TREES_MAX:]).encode())
    with suppress(OSError), place.open("rb") as file:  # fsync fails without a majority
        os.fsync(file.fileno())  # make the merge durable before it is marked as done locally


def _path_in(path: bytes, directory: Path) -> Path:
    return directory / os.fsdecode(path)
