"""Records which kept trees are merged, and saves conflicts as files for the operator."""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from pmxcfs.core.history.author_lookup import MERGE_NAME
from pmxcfs.core.host.files import make_private_directories
from pmxcfs.core.three_way.results import Conflict
from pmxcfs.core.tree.paths import MERGED_TREES
from pmxcfs.tools.executor.run import Job, execute
from pmxcfs.tools.planner.plan import FileChange, Plan
from pmxcfs.tools.system.mount import Mount

RECORDED_TREES_MAX: Final = 100

SIDES: Final = ("before", "this-node", "cluster")


def save_conflicts(conflicts: Iterable[Conflict], directory: Path) -> None:
    """Save the three versions of each conflicting file below ``directory``.

    The subdirectories are ``before`` (the merge base), ``this-node`` and ``cluster``.
    """
    for side in SIDES:
        make_private_directories(directory / side)
    for versions in {conflict.versions for conflict in conflicts}:
        for side, file in zip(SIDES, (versions.base, versions.kept, versions.current), strict=True):
            if file is None:
                continue
            place = _path_in(file.path, directory / side)
            if file is versions.current or not place.exists():  # keep the operator's edits
                make_private_directories(place.parent)
                place.touch(0o600)
                place.write_bytes(file.content)


def merged_trees(mountpoint: Path) -> dict[str, list[str]]:
    """Read which kept trees have already been merged, from /etc/pve/priv/merged-trees.

    A node saves its database when its changes are overwritten after a split brain. The result maps
    the checksum of each merged database to a list such as ``["branch=ID", "105"]``. The optional
    ``branch=ID`` names the side of the partition that the database came from. The numbers are VMIDs
    that the merge suggested for renumbering guests.
    """
    lines = Mount(mountpoint).text(MERGED_TREES).decode(errors="replace")
    return {words[0]: words[1:] for line in lines.splitlines() if (words := line.split())}


def proposed_vmids(mountpoint: Path) -> set[str]:
    """Return the VMIDs that earlier merges have suggested for guests that need a new one."""
    return {number for numbers in merged_trees(mountpoint).values() for number in numbers}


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
    """
    mount = Mount(mountpoint)
    before = mount.read(MERGED_TREES)
    known = {**merged_trees(mountpoint), checksum: [*filter(None, [branch]), *map(str, numbers)]}
    lines = [" ".join([each, *proposed]) + "\n" for each, proposed in known.items()]
    change = FileChange(MERGED_TREES, before, "".join(lines[-RECORDED_TREES_MAX:]).encode())
    execute(Plan([change]), Job(MERGE_NAME), mount)


def _path_in(path: bytes, directory: Path) -> Path:
    return directory / os.fsdecode(path)
