"""Converts between a local directory and a pmxcfs file tree, for ``import`` and ``extract``.

Extracted files get mode 0600 and directories 0700, since there are private keys among them.
"""

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from pmxcfs.errors import StorageError
from pmxcfs.ids import LOCAL_NODE_ID
from pmxcfs.tools.output import printable
from pmxcfs.tree.entry import Entry
from pmxcfs.tree.limits import CONTENT_BYTES_MAX, FILE_SIZE_BYTES_MAX
from pmxcfs.tree.operations import Create, Mkdir, Operation, Write
from pmxcfs.tree.state import Memdb
from pmxcfs.tree.tree import Tree

VIRTUAL_FILES = frozenset(
    {b".clusterlog", b".debug", b".members", b".rrd", b".version", b".vmlist"}
)
VIRTUAL_LINKS = frozenset({b"local", b"lxc", b"openvz", b"qemu-server"})


def read_directory(source: Path, now_s: int) -> tuple[Tree, list[bytes]]:
    """Build a pmxcfs file tree from a local directory; return the tree and the skipped paths.

    Paths that the daemon generates itself, such as .members, are skipped. All entries get the same
    mtime, and node id 0 as their writer. Names are imported in sorted order, so that equal
    directories give equal trees.

    Raises StorageError, with a list of the files, if pmxcfs cannot store some of them.

    Source: docs/protocol/filesystem.md, "Operations".
    """
    memdb = Memdb(Tree.new(), now_s=0)
    left_out: list[bytes] = []
    faults: list[str] = []
    for place in _walk(source, faults):
        path = os.fsencode(place.relative_to(source))
        if path in (VIRTUAL_LINKS if place.is_symlink() else VIRTUAL_FILES):
            left_out.append(path)
            continue
        try:
            _import(memdb, place, path, now_s)
        except OSError as error:
            faults.append(f"'{printable(path)}': {error.strerror}")
    if memdb.tree.content_size_bytes > CONTENT_BYTES_MAX:
        faults.append(f"the files total more than the limit of {CONTENT_BYTES_MAX} bytes")
    if faults:
        raise StorageError(f"cannot import {source}:\n  " + "\n  ".join(faults))
    return memdb.tree, left_out


def _walk(directory: Path, faults: list[str]) -> Iterator[Path]:
    """Yield everything in a directory, each directory before its content.

    For each directory that cannot be read, an error message is appended to ``faults``.
    """
    try:
        places = sorted(directory.iterdir(), key=os.fsencode)
    except OSError as error:
        faults.append(f"{directory}: {error.strerror}")
        return
    for place in places:
        yield place
        if place.is_dir() and not place.is_symlink():
            yield from _walk(place, faults)


def _import(memdb: Memdb, place: Path, path: bytes, now_s: int) -> None:
    """Copy the local file or directory ``place`` to ``path`` in ``memdb``, or raise OSError."""
    status = place.lstat()
    operations: list[Operation]
    if stat.S_ISDIR(status.st_mode):
        operations = [Mkdir(path)]
    elif not stat.S_ISREG(status.st_mode):
        raise OSError(errno.EINVAL, "is neither a regular file nor a directory")
    elif status.st_size > FILE_SIZE_BYTES_MAX:
        raise OSError(errno.EFBIG, f"has more than {FILE_SIZE_BYTES_MAX} bytes")
    else:
        content = place.read_bytes()
        operations = [Create(path), Write(path, 0, content)] if content else [Create(path)]
    for operation in operations:
        if (result := memdb.apply(operation, LOCAL_NODE_ID, now_s, now_s).result) < 0:
            raise OSError(-result, os.strerror(-result))


DIRECTORY_MODE = 0o700
FILE_MODE = 0o600


def extract(tree: Tree, path: bytes, target: Path) -> Iterator[Path]:
    """Write a part of a pmxcfs file tree to a local directory, and yield each written file's path.

    Args:
        path: the directory or file in ``tree`` to extract; empty for the whole tree.
        target: the local directory, which is created if missing. It must be empty, unless ``path``
            is a single file.

    Raises:
        StorageError: ``path`` does not exist, writing fails, or other users can write to
            ``target``.
    """
    top = tree.find(path)
    if top is None:
        raise StorageError(f"there is no {os.fsdecode(path)!r} in the database")
    try:
        target.mkdir(mode=DIRECTORY_MODE, parents=True, exist_ok=True)
        if not _is_private(target):
            raise StorageError(f"other users can write to {target}; specify a new directory")
        if not top.is_directory:
            yield write_file(top, target / os.fsdecode(top.name))
            return
        if any(target.iterdir()):
            raise StorageError(
                f"{target} is not empty, and existing files are never overwritten. Specify a new "
                "directory"
            )
        yield from _write_below(tree, top, target)
    except OSError as error:
        raise StorageError(f"cannot write {error.filename}: {error.strerror}") from error


def _is_private(directory: Path) -> bool:
    """Whether this user owns a directory, and other users cannot replace files in it."""
    state = directory.stat()
    is_open = state.st_mode & 0o022 and not state.st_mode & stat.S_ISVTX
    return state.st_uid == os.geteuid() and not is_open


def write_file(entry: Entry, path: Path) -> Path:
    """Write an entry's content to a new local file, preserving its mtime; return the path."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    with os.fdopen(os.open(path, flags, FILE_MODE), "wb") as file:
        file.write(entry.data)
        file.write(bytes(entry.size - len(entry.data)))
    os.utime(path, (entry.mtime, entry.mtime))
    return path


def _write_below(tree: Tree, directory: Entry, target: Path) -> Iterator[Path]:
    for entry in sorted(tree.children(directory.inode), key=lambda entry: entry.name):
        path = target / os.fsdecode(entry.name)
        if entry.is_directory:
            path.mkdir(mode=DIRECTORY_MODE)
            yield from _write_below(tree, entry, path)
            os.utime(path, (entry.mtime, entry.mtime))
        else:
            yield write_file(entry, path)
