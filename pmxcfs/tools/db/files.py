"""Classifies the files in the database's directory by purpose, and by whether they are needed.

A file is never removed because of its age. It is classed as ``spare`` (safe to remove) only if the
current database contains all its data, or if its changes were merged.
"""

import re
import shlex
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from pathlib import Path

from pmxcfs.core.errors import StorageError
from pmxcfs.core.host.instance import daemon_of
from pmxcfs.core.host.mountpoint import FOUND_PREFIX, abbreviate_names
from pmxcfs.core.options import (
    BACKUP_STAMP_NAME,
    DAMAGE_RECORD_NAME,
    DATABASE_NAME,
    HISTORY_NAME,
    LOCK_NAME,
    resolve_link,
)
from pmxcfs.core.storage import spool
from pmxcfs.core.storage.crash_recovery import PATHS_LOGGED_MAX, extract_command
from pmxcfs.core.storage.kept.merge_bases import read_metadata
from pmxcfs.core.storage.logs import POINTER_NAME, left_out_logs, read_logs
from pmxcfs.core.terminal.output import plural, printable
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.db.left_out import LogContent
from pmxcfs.tools.db.repair import LOST_AND_FOUND_SUFFIX
from pmxcfs.tools.db.report import DifferenceKind, compare
from pmxcfs.tools.offline.check import load_undamaged_tree
from pmxcfs.tools.system.state_names import (
    BEFORE_JOIN_PREFIX,
    BEFORE_RESTORE_PREFIX,
    GUESTS_TO_JOIN,
    WAY_BACK_PREFIX,
)

_SIDECAR = re.compile(
    r"(.+)(-wal|-shm|-journal|-redo|-base|-certain|-fork|-note|(?<=Z)\.(?:unshared|past))"
)
"""Matches a sidecar file, such as a write-ahead log. Group 1 is the name of its main file."""


class Retention(StrEnum):
    """Whether a file in the database's directory is still needed, or can be removed.

    ``NEEDED`` files are in use, and ``FOREIGN`` files belong to another program; neither is ever
    removed. ``REVIEW`` files may hold the only copy of some data, and are removed only by name.
    ``SPARE`` files are safe to remove.
    """

    NEEDED = "needed"
    REVIEW = "review"
    SPARE = "spare"
    FOREIGN = "foreign"


@dataclass(frozen=True, slots=True)
class StateFile:
    """A file or directory in the database's directory, as listed by ``pmxcfs-db files``.

    ``paths`` holds the main path, followed by its sidecar files such as a write-ahead log. ``kind``
    is a machine-readable category, and ``purpose`` is a description for the operator.
    """

    paths: tuple[Path, ...]
    size_bytes: int
    kind: str
    need: Retention
    purpose: str


_Classification = tuple[Retention, str]


def list_state_files(database: Path) -> list[StateFile]:
    """List and classify all files in the directory of a database.

    If the database is a symbolic link, the directory of the link's target is included.
    """
    target = resolve_link(database)
    classifier = _Classifier(database, target)
    directories = {directory.resolve(): directory for directory in (target.parent, database.parent)}
    groups: dict[Path, list[Path]] = {}
    beside = sorted(path for each in directories.values() for path in each.iterdir())
    in_memory = [path for path in left_out_logs(target) if path.parent.resolve() not in directories]
    for path in (*beside, *in_memory):
        sidecar = _SIDECAR.fullmatch(path.name)
        owner = path.with_name(sidecar[1]) if sidecar else path
        groups.setdefault(owner if owner in groups else path, []).append(path)
    return [classifier.item_of(tuple(paths)) for paths in groups.values()]


def removable_item(name: str, items: list[StateFile]) -> StateFile:
    """Return the file in ``items`` that the user named with ``pmxcfs-db files --remove``.

    Raise StorageError if the file is not listed, or must not be removed.
    """
    for item in items:
        if Path(name) in (item.paths[0], Path(item.paths[0].name)):
            if item.need in (Retention.NEEDED, Retention.FOREIGN):
                way = "If you are sure, remove it yourself"
                if item.need is Retention.NEEDED:
                    way = (
                        "To remove only the files that are no longer needed, run pmxcfs-db files "
                        "--clean"
                    )
                raise StorageError(
                    f"{name} is {item.need}, so nothing was removed. {item.purpose} {way}"
                )
            return item
        if any(Path(name) in (path, Path(path.name)) for path in item.paths):
            owner = item.paths[0].name
            raise StorageError(
                f"{name} belongs to {owner}, so nothing was removed. To remove both: pmxcfs-db "
                f"files --remove {shlex.quote(owner)}"
            )
    raise StorageError(
        f"{name} is not one of the files beside the database, so nothing was removed. To list "
        "those files, run pmxcfs-db files"
    )


def old_contents(items: list[StateFile], database: Path) -> list[StateFile]:
    """Return the files that ``pmxcfs-db files --purge`` removes: the history and all old copies.

    Raise StorageError if old contents would remain, or if a copy may be needed for a recovery.
    """
    database = resolve_link(database)
    log = Path(f"{database}-wal")
    if daemon_of(database) is not None:
        obstacle = "the daemon is running. Stop it first"
    elif read_logs(database) or (log.exists() and log.stat().st_size):
        obstacle = "the daemon has not stopped cleanly. Run pmxcfs-db settle first"
    elif _load_tree_or_none(database) is None:
        obstacle = "the database is missing or damaged. Run pmxcfs-ctl explain"
    elif any(item.kind == "common-tree" for item in items):
        obstacle = "a copy of /etc/pve is needed until all nodes are back. Start them first"
    elif any(item.kind == "kept-tree" and item.need is Retention.REVIEW for item in items):
        obstacle = "a kept tree has changes that /etc/pve lacks. Merge or remove it first"
    else:
        copies = (Retention.REVIEW, Retention.SPARE)
        return [item for item in items if item.kind == "history" or item.need in copies]
    raise StorageError(f"nothing was removed, because {obstacle}")


def remove(item: StateFile) -> None:
    """Delete a file or directory that ``pmxcfs-db files`` lists, with its sidecar files.

    The main file is deleted first, so that an interruption cannot leave a database without its
    write-ahead log or journal. Such a database would look valid, but lack changes.
    """
    for path in item.paths:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


class _Classifier:
    """Decides what each file beside a database is for, and whether it is still needed."""

    def __init__(self, link: Path, database: Path) -> None:
        self._link = link
        self._database = database

    def item_of(self, paths: tuple[Path, ...]) -> StateFile:
        path = paths[0]
        size_bytes = sum(map(_size_bytes, paths))
        for kind, pattern, verdict in self._kinds():
            if re.fullmatch(pattern, path.name):
                need, purpose = verdict if isinstance(verdict, tuple) else verdict(path)
                return StateFile(paths, size_bytes, kind, need, purpose)
        return StateFile(
            paths, size_bytes, "unknown", Retention.FOREIGN, "This file does not belong to pmxcfs."
        )

    def _kinds(
        self,
    ) -> Iterator[tuple[str, str, _Classification | Callable[[Path], _Classification]]]:
        """Yield (kind, file name regex, classification) for each kind of file next to config.db.

        The classification says whether the file is still needed, and what it is for. It is either a
        pair (``Retention``, description), or a function that returns that pair for a path.
        """
        name, history = re.escape(self._database.name), re.escape(HISTORY_NAME)
        needed = {
            "database": (
                f"{name}|{re.escape(self._link.name)}",
                "The database that stores /etc/pve.",
            ),
            "log": (
                f"{name}-(wal|shm|journal|redo|base)",
                "A write-ahead log or journal whose database file is missing.",
            ),
            "lock": (
                re.escape(LOCK_NAME),
                "The lock file that prevents a second daemon from starting.",
            ),
            "last-backup": (
                BACKUP_STAMP_NAME,
                "The time of the last backup, which pmxcfs-ctl status shows.",
            ),
            "last-damage": (
                DAMAGE_RECORD_NAME,
                "The damage that the last backup found in /etc/pve, which pmxcfs-ctl status shows.",
            ),
            "spool-pointer": (
                re.escape(POINTER_NAME),
                "The location of the run directory, where pmxcfs-db finds the latest changes.",
            ),
            "history": (
                history,
                "The history of changes to /etc/pve, used to undo them. Its size is limited "
                "automatically.",
            ),
            "unshared": (
                rf"{name}\.unshared",
                "A marker file: this node has changes that may not have reached any other node.",
            ),
            "past": (
                rf"{name}\.past",
                "The version history of /etc/pve, used to detect changes that other nodes lack.",
            ),
            "common-tree": (
                rf"{name}\.common-\d+[-.].+",
                "A snapshot of /etc/pve from when other nodes went offline, used to merge any "
                "changes that they make meanwhile. It is removed automatically when those nodes "
                "return.",
            ),
        }
        for kind, (pattern, purpose) in needed.items():
            yield kind, pattern, (Retention.NEEDED, purpose)
        temporary_files = rf"{name}\.(lost|common)-new.*|({name}|{re.escape(LOCK_NAME)}).*\.new"
        yield "draft", temporary_files, self._classify_temporary_file
        yield "kept-tree", rf"{name}\.lost-\d+T\d+", self._classify_kept_tree
        yield "left-out-journal", rf"({name}-redo|{spool.NAME}-\w+)\.\d+", self._classify_log
        yield "left-out-log", rf"{name}-wal\.\d+", self._classify_log
        yield "found-below-mount", f"{FOUND_PREFIX}.+", self._classify_found_below_mount
        yield "before-join", f"{BEFORE_JOIN_PREFIX}.+", _classify_before_join
        to_review = {
            "guests-to-join": (
                GUESTS_TO_JOIN,
                "Guest configurations that were not copied into the cluster when this host "
                "joined it: either the join was interrupted, or the cluster has different files "
                "with the same names.",
            ),
            "before-restore": (
                f"{BEFORE_RESTORE_PREFIX}.+",
                "corosync's key and configuration from before a restore.",
            ),
            "way-back": (
                f"{WAY_BACK_PREFIX}.+",
                "A restore point created by restore or move-node, for pmxcfs-ctl restore --revert.",
            ),
            "lost-and-found": (
                f".+{re.escape(LOST_AND_FOUND_SUFFIX)}",
                "Files and directories that could not be included in a repaired database.",
            ),
            "conflicts": (
                rf"{name}\.merge-.+",
                "Files that could not be merged after a network partition: this node's version "
                "and the cluster's version of each.",
            ),
            "replaced-database": (
                rf"{name}\.\d+T\d+Z",
                "A snapshot of the database, or the previous database from before a restore.",
            ),
            "unusable-history": (
                rf"{history}\..+",
                "An unusable change history that was moved aside.",
            ),
            "workshop": (
                r"\.pmxcfs-db-.+",
                "Temporary files of a pmxcfs-db process that is still running or was killed.",
            ),
        }
        for kind, (pattern, purpose) in to_review.items():
            yield kind, pattern, (Retention.REVIEW, purpose)
        yield (
            "backup",
            "backup",
            (
                Retention.FOREIGN,
                "Database backups that pvecm creates before joining a cluster.",
            ),
        )

    def _classify_temporary_file(self, path: Path) -> _Classification:
        if daemon_of(self._database) is not None:
            return Retention.NEEDED, "A temporary file that the daemon may be writing."
        return (
            Retention.SPARE,
            "A temporary file that an earlier daemon process did not finish writing.",
        )

    def _classify_kept_tree(self, path: Path) -> _Classification:
        what = (
            "A backup of this node's /etc/pve from before its contents were replaced or lost (a "
            "kept tree)."
        )
        note = read_metadata(path)
        kept = _load_tree_or_none(path)
        if self._tree is None or kept is None:
            return (
                Retention.REVIEW,
                f"{what} It cannot be compared with the current database, because one of the two "
                "is damaged or unreadable. For details, check both with pmxcfs-db check",
            )
        if note is not None and note.is_merged:
            return Retention.SPARE, f"{what} Its changes have been merged."
        lacking = [
            difference.path
            for difference in compare(kept, self._tree)
            if difference.kind in (DifferenceKind.REMOVED, DifferenceKind.CHANGED)
        ]
        if not lacking:
            return Retention.SPARE, f"{what} All its files are also in the current database."
        command = shlex.join(["pmxcfs-db", "diff", str(path), str(self._database)])
        if note is not None and not note.is_rescued:
            command = "pmxcfs-ctl merge"
        return (
            Retention.REVIEW,
            f"{what} It differs from the current database in {_abbreviate_paths(lacking)}. For "
            f"details, run: {command}",
        )

    def _classify_log(self, path: Path) -> _Classification:
        what = "A log from a crash or a backup, which is damaged or did not match the database."
        if path.parent.resolve() != self._database.parent.resolve():
            what += f" The disk was full, so it is in {path.parent}, and a reboot removes it."
        content = LogContent(path, self._tree)
        if not content.count:
            return Retention.REVIEW, f"{what} It contains no readable changes."
        lacking = content.differences()
        if content.is_exact and self._tree is not None and not (lacking or content.patched):
            return Retention.SPARE, f"{what} All its changes are also in the current database."
        return (
            Retention.REVIEW,
            f"{what} It contains {plural(content.count, 'change')} to "
            f"{_abbreviate_paths(lacking or [*content.files])}, which the current database may "
            f"lack. To extract these files, run: {extract_command(path)}",
        )

    def _classify_found_below_mount(self, directory: Path) -> _Classification:
        what = "Files that were written to /etc/pve while pmxcfs was not mounted there."
        files = [
            path for path in sorted(directory.rglob("*")) if path.is_symlink() or not path.is_dir()
        ]
        names = {bytes(path.relative_to(directory)): path for path in files}
        lacking = [name for name, path in names.items() if not self._tree_has_copy(name, path)]
        if not lacking:
            return (
                Retention.SPARE,
                f"{what} The current /etc/pve has identical copies of all of them.",
            )
        return (
            Retention.REVIEW,
            f"{what} The current /etc/pve has no identical copy of {_abbreviate_paths(lacking)}.",
        )

    def _tree_has_copy(self, name: bytes, file: Path) -> bool:
        entry = None if self._tree is None else self._tree.find(name)
        if entry is None or entry.is_directory or file.is_symlink() or not file.is_file():
            return False
        return file.stat().st_size == entry.size and file.read_bytes() == entry.data

    @cached_property
    def _tree(self) -> Tree | None:
        return _load_tree_or_none(self._database)


def _classify_before_join(directory: Path) -> _Classification:
    command = shlex.join(
        ["pmxcfs-db", "extract", str(directory / DATABASE_NAME), "/root/before-join"]
    )
    what = (
        "The contents of /etc/pve from before this host joined the cluster. This may be the only "
        "copy."
    )
    return Retention.REVIEW, f"{what} To extract the files, run: {command}"


def _load_tree_or_none(database: Path) -> Tree | None:
    """Load the file tree from a database; return None if the database is damaged or unreadable."""
    try:
        return load_undamaged_tree(database)
    except StorageError:
        return None


def _abbreviate_paths(paths: list[bytes]) -> str:
    return abbreviate_names([printable(path) for path in paths], PATHS_LOGGED_MAX)


def _size_bytes(path: Path) -> int:
    """Return the disk space allocated to a file or directory, as ``du`` counts it.

    The apparent size would be misleading, because a log can be a sparse file.
    """
    try:
        below = list(path.rglob("*")) if path.is_dir() and not path.is_symlink() else []
        return sum(each.lstat().st_blocks * 512 for each in (path, *below))
    except OSError:  # the daemon has just removed it, or its inode is damaged
        return 0
