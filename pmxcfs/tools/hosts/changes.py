"""A plan of changes to /etc/pve, and how it is applied through the mount or to a tree."""

import os
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from pmxcfs.admin.node_report import NodeReport
from pmxcfs.errors import CommandError
from pmxcfs.history.author_lookup import OWN_PROGRAMS
from pmxcfs.ids import LOCAL_NODE_ID
from pmxcfs.process.files import save_in_mount, sync
from pmxcfs.tools.database.guests import add
from pmxcfs.tools.database.import_extract import VIRTUAL_FILES
from pmxcfs.tools.output import printable
from pmxcfs.tools.proxmox import cluster_lock, lock_name
from pmxcfs.tree.entry import is_lock_path
from pmxcfs.tree.operations import Delete
from pmxcfs.tree.state import Memdb
from pmxcfs.tree.tree import Tree

Files = Mapping[bytes, bytes]
"""The content of each file of /etc/pve, by its path."""


class Change(NamedTuple):
    """Moves a file to ``target``, or writes its ``content``. With neither, it removes the file."""

    path: bytes
    content: bytes | None = None
    target: bytes | None = None
    detail: str = ""

    def __str__(self) -> str:
        if self.target:
            return f"move {printable(self.path)} to {printable(self.target)}"
        if self.detail:
            return f"edit {printable(self.path)}: {self.detail}"
        return f"{'remove' if self.content is None else 'write'} {printable(self.path)}"


@dataclass(slots=True)
class Plan:
    """Changes in their order, and a sentence for each thing that is ``left`` to the operator.

    ``vacated`` is a directory in which all empty directories are removed at the end.
    """

    changes: list[Change] = field(default_factory=list)
    left: list[str] = field(default_factory=list)
    vacated: bytes | None = None


def files_of_tree(tree: Tree) -> dict[bytes, bytes]:
    """Return the files of a tree."""
    files = (entry for entry in tree.entries() if not entry.is_directory)
    return {tree.path_of(each.inode): each.data.ljust(each.size, b"\0") for each in files}


def files_of_mount(mountpoint: Path) -> dict[bytes, bytes]:
    """Return the files of a mount, without those that the daemon generates."""
    files, waiting = {}, [*mountpoint.iterdir()]
    for place in waiting:  # the list grows
        path = bytes(place.relative_to(mountpoint))
        if path in VIRTUAL_FILES or is_lock_path(path) or place.is_symlink():
            continue
        with suppress(FileNotFoundError):  # another program's temporary file
            if place.is_dir():
                waiting += place.iterdir()
            else:
                files[path] = place.read_bytes()
    return files


def apply_to_tree(plan: Plan, tree: Tree) -> None:
    """Change a tree that no daemon serves, and drop its locks, whose holders are gone."""
    now_s, files = int(time.time()), files_of_tree(tree)
    memdb = Memdb(tree, now_s)
    for path, content, target, _ in plan.changes:
        if path in files:
            memdb.apply(Delete(path), LOCAL_NODE_ID, now_s, now_s)
        if target or content is not None:
            add(memdb, target or path, files[path] if target else content, now_s)
    tops = (b"priv/lock/", *([plan.vacated + b"/"] if plan.vacated else []))
    directories = {tree.path_of(each.inode): each for each in tree.entries() if each.is_directory}
    for path in sorted(directories.keys() - {b"priv/lock"}, reverse=True):
        if (path + b"/").startswith(tops) and not tree.has_children(directories[path].inode):
            memdb.apply(Delete(path), LOCAL_NODE_ID, now_s, now_s)


def apply_to_mount(plan: Plan, replan: Callable[[], Plan], status: NodeReport) -> None:
    """Apply a plan under Proxmox's locks, provided that ``replan`` then gives the same one."""
    mountpoint = Path(status["mountpoint"])
    shared = (each.path for each in plan.changes if not each.path.startswith(b"nodes/"))
    # Proxmox VE takes the lock of vzdump.cron before that of jobs.cfg. HA's is held the shortest.
    locks = sorted({lock_name(b"ha/"), *map(lock_name, shared)}, reverse=True)
    try:
        (mountpoint / "priv/lock").mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack:
            for lock in locks:
                stack.enter_context(cluster_lock(lock, mountpoint))
            if replan().changes != plan.changes:
                raise CommandError("the files have changed since the plan: run the command again")
            for change in plan.changes:
                _apply(change, mountpoint)
        if plan.vacated:
            for directory, _, _ in os.walk(mountpoint / os.fsdecode(plan.vacated), topdown=False):
                if not any(Path(directory).iterdir()):
                    Path(directory).rmdir()
        sync(mountpoint)
    except OSError as error:
        raise CommandError(
            f"not finished: {error}. Check pmxcfs-ctl status, and run the same command again"
        ) from error


def begin(name: str, status: NodeReport) -> None:
    """Take the process name that the history knows, and free the locks of a killed run.

    A lock that is about to expire stays, since another program could take it meanwhile.
    """
    Path("/proc/self/comm").write_text(name)
    for lock in status["locks"]["held"]:
        holder, is_young = lock.get("process"), lock["age_s"] < status["locks"]["lifetime_s"] - 10
        is_own = holder and holder["program"] in (name, OWN_PROGRAMS[name])
        if holder and is_own and is_young and not holder["is_running"]:
            Path(status["mountpoint"], lock["path"]).rmdir()


def _apply(change: Change, mountpoint: Path) -> None:
    place = mountpoint / os.fsdecode(change.target or change.path)
    if not place.parent.is_dir():
        place.parent.mkdir(parents=True)
    if change.target:
        (mountpoint / os.fsdecode(change.path)).rename(place)
    elif change.content is None:
        place.unlink()
    else:  # with a fixed name, the next run reuses the temporary file of a killed one
        save_in_mount(place, change.content, f"{place.name[:50]}.tmp.0")
