"""Reads and writes files through the mount."""

import os
from collections.abc import Callable
from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import TypeVar

from pmxcfs.core.host.files import save_in_mount, sync
from pmxcfs.core.options import DATABASE_NAME, MOUNTPOINT, RUN_DIR, STATE_DIR
from pmxcfs.core.tree.entry import LOCK_DIRECTORY
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.core.tree.paths import DEBUG_FILE
from pmxcfs.tools.paths import VIRTUAL_FILES
from pmxcfs.tools.planner.plan import DIRECTORY, Content, FileChange, Snapshot
from pmxcfs.tools.system.c_daemon import process
from pmxcfs.tools.system.worker import Worker

T = TypeVar("T")

STALL_S = 30.0
"""How long a call may wait for the C daemon. Ours has timeouts of its own."""

REREADS_MAX = 10


class Mount:
    """The mounted /etc/pve. Its methods raise OSError."""

    def __init__(self, root: Path, run_dir: Path | None = None) -> None:
        self.root = root
        self.run_dir = run_dir or Path(os.environ.get("PMXCFS_RUN", RUN_DIR))
        can_hang = root == MOUNTPOINT and process.running_pid(self.run_dir)
        self._worker = Worker(root, STALL_S) if can_hang else None

    def call(self, function: Callable[..., T], *arguments: object) -> T:
        """Call a function that accesses the mount. It may run in another process."""
        return self._worker.call(function, *arguments) if self._worker else function(*arguments)

    def read(self, path: bytes) -> Content:
        """Return what is at a path."""
        try:
            return self.call(_read, bytes(self.root) + b"/" + path)
        except IsADirectoryError:
            return DIRECTORY
        except (FileNotFoundError, NotADirectoryError):
            return None

    def text(self, path: bytes) -> bytes:
        """Return a file's content; empty if there is no file."""
        content = self.read(path)
        return content if isinstance(content, bytes) else b""

    def snapshot(self) -> Snapshot:
        """Read all files."""
        return self.call(read_all, self.root)

    def write(self, change: FileChange) -> None:
        """Make a change. A file is replaced atomically."""
        self.call(_write, self.root, change)

    def sync(self) -> None:
        """Wait until all changes are on disk."""
        self.call(_sync_all, self.root)
        if self._worker:  # the C daemon ignores fsync, and only syncs its log at a checkpoint
            database = (STATE_DIR / DATABASE_NAME).resolve()
            self.call(sync, process.deleted_log(database) or Path(f"{database}-wal"))


def _sync_all(root: Path) -> None:
    """Call fsync where it may wait for a slow disk, because it blocks no other program."""
    try:
        sync(root / os.fsdecode(DEBUG_FILE))
    except FileNotFoundError:
        sync(root)


def _read(place: bytes) -> bytes:
    """Read a file. The C daemon also answers ENOENT if a rename replaces it during the read."""
    rereads = 0
    while True:
        try:
            with FileIO(place) as file:
                return file.readall()
        except FileNotFoundError:
            rereads += 1
            if rereads > REREADS_MAX or not os.path.lexists(place):
                raise


def read_all(root: Path) -> Snapshot:
    """Read all files of a mount in this process, which blocks if the mount hangs."""
    files = {}
    directories = set()
    top = bytes(root) + b"/"
    waiting = [*os.scandir(top)]
    for entry in waiting:  # the list grows
        path = entry.path.removeprefix(top)
        if path in VIRTUAL_FILES or path == LOCK_DIRECTORY or entry.is_symlink():
            continue
        with suppress(FileNotFoundError):  # another program's temporary file
            if entry.is_dir():
                waiting += os.scandir(entry)
                directories.add(path)
            else:
                files[path] = _read(entry.path)
    return Snapshot(files, frozenset(directories))


def _write(root: Path, change: FileChange) -> None:
    place, origin = (root / os.fsdecode(x) for x in (change.path, change.source or change.path))
    before = change.before
    after = change.after
    guests = filter(None, map(parse_guest_path, (change.path, change.source or b"")))
    changes_type = DIRECTORY in (before, after) or len({each.kind for each in guests}) > 1
    if before is not None and (after is None or changes_type):
        (origin.rmdir if before is DIRECTORY else origin.unlink)()
        before = None
    if after is DIRECTORY:
        place.mkdir(parents=True)
    elif after is not None:
        if not place.parent.is_dir():
            place.parent.mkdir(parents=True)
        if change.source and before is not None:
            origin.rename(place)
        if after != before:  # with a fixed name, the next run reuses a killed one's file
            save_in_mount(place, after, f"{place.name[:50]}.tmp.0")
