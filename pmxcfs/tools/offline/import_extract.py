"""Converts between ordinary files and a pmxcfs file tree, for ``import`` and ``extract``.

Extracted files get mode 0600 and directories 0700, since there are private keys among them.
"""

import json
import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from pmxcfs.core.errors import StorageError
from pmxcfs.core.host.files import make_private_directories
from pmxcfs.core.pve.files import Role, kind_of
from pmxcfs.core.pve.secrets import masked_copy
from pmxcfs.core.terminal.output import printable
from pmxcfs.core.tree.entry import Entry
from pmxcfs.core.tree.limits import CONTENT_BYTES_MAX, ENTRIES_MAX, FILE_SIZE_BYTES_MAX
from pmxcfs.core.tree.paths import is_recorded, is_temporary_file
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.tools.offline.archive_reader import Kind, LimitError, Member
from pmxcfs.tools.offline.contents import entries_by_path
from pmxcfs.tools.offline.findings import Examination, ProblemKind, Severity
from pmxcfs.tools.offline.guests import VIRTUAL_LINKS, add, is_node_name
from pmxcfs.tools.paths import VIRTUAL_FILES

REPOSITORIES = (b".git", b".hg", b".svn", b".bzr")

DEPTH_MAX = 100

_MACOS_MAGICS = {b"._": b"\0\5\x16\7", b".DS_Store": b"\0\0\0\1Bud1"}
"""How the name and the content begin in the files that macOS adds to archives and foreign disks."""


class FileCopy:
    """Collects the files of a copy of /etc/pve, and builds a tree of them.

    Attributes:
        generated: the paths that are skipped, because the daemon generates them.
        repositories: the directories of version control, which are skipped too.
        attribute_files: how many files are skipped because macOS has added them.
        node: the node on which the copy was made, if ``local`` or ``.members`` shows it.
    """

    def __init__(self) -> None:
        self.generated: list[bytes] = []
        self.repositories: set[bytes] = set()
        self.attribute_files = 0
        self.node: bytes | None = None
        self._contents: dict[bytes, bytes | None] = {}  # None for a directory
        self._faults: dict[bytes, str] = {}
        self._size_bytes = 0

    def add(self, member: Member, paths: Sequence[bytes]) -> None:
        """Add a member under these paths: its own, and those of the links to it.

        Raises:
            LimitError: the files exceed the limits of a tree.
        """
        if not paths:
            return
        content = member.content.read(FILE_SIZE_BYTES_MAX + 1) if member.content else None
        for path in paths:
            names = path.split(b"/")
            if member.kind is not Kind.DIRECTORY and path in (*VIRTUAL_FILES, *VIRTUAL_LINKS):
                self.generated.append(path)
                self._note_node(path, content or member.target)
            elif names[0] in REPOSITORIES:
                self.repositories.add(names[0])
            elif content and _is_of_macos(names[-1], content):
                self.attribute_files += 1
            elif b".." in names or b"\0" in path or names[0] in VIRTUAL_FILES:
                self._faults[path] = "is not a valid path"
            elif len(names) > DEPTH_MAX:
                self._faults[path] = f"is nested more than {DEPTH_MAX} directories deep"
            elif member.kind is Kind.HARD_LINK:
                if path not in self._contents:
                    self._faults[path] = "is a hard link to a file that is not in the backup"
            elif member.kind is Kind.SYMBOLIC_LINK:
                self._faults[path] = (
                    f"is a link to '{printable(member.target)}', which is not a file inside this "
                    "backup. If the target is stored next to the backup, pass the archive or "
                    "directory that contains both"
                )
            elif content is None and member.kind is not Kind.DIRECTORY:
                self._faults[path] = "is neither a regular file nor a directory"
            elif len(content or b"") > FILE_SIZE_BYTES_MAX:
                self._faults[path] = f"is larger than {FILE_SIZE_BYTES_MAX} bytes"
            elif not (member.content and member.content.is_cut_off):
                self._size_bytes += len(content or b"") - len(self._contents.get(path) or b"")
                self._contents[path] = content
            else:
                self._faults[path] = "cannot be read completely"
        if self._size_bytes > CONTENT_BYTES_MAX:
            raise LimitError(
                f"has files that total more than the limit of {CONTENT_BYTES_MAX} bytes"
            )
        _refuse_too_many(len(self._contents) + len(self._faults))

    def build_tree(self, found: Examination, now_s: int) -> None:
        """Build the tree of ``found``, with a problem for each file that pmxcfs cannot store.

        All entries get the same mtime, and node id 0 as their writer. Names are added in sorted
        order, so that equal copies give equal trees.

        Source: docs/formats.md, "Operations".
        """
        memdb = Memdb(Tree.new(), now_s=0)
        for path in sorted(self._contents, key=lambda path: path.split(b"/")):
            try:
                add(memdb, path, self._contents.pop(path), now_s)
            except OSError as error:
                self._faults[path] = str(error.strerror)
            _refuse_too_many(len(memdb.tree))
        found.tree = memdb.tree
        for path, fault in sorted(self._faults.items()):
            found.add_problem(ProblemKind.BACKUP, f"'{printable(path)}': {fault}", Severity.WRONG)
            found.unused_paths.append(path)

    def _note_node(self, path: bytes, content: bytes) -> None:
        name = b""
        if path == b"local":
            name = content.rstrip(b"/").rpartition(b"nodes/")[2]
        elif path == b".members":
            with suppress(ValueError, LookupError, TypeError, RecursionError):
                name = os.fsencode(json.loads(content)["nodename"])
        self.node = name if is_node_name(name) else self.node


def _is_of_macos(name: bytes, content: bytes) -> bool:
    return any(name.startswith(a) and content.startswith(b) for a, b in _MACOS_MAGICS.items())


def _refuse_too_many(entries: int) -> None:
    if entries > ENTRIES_MAX:
        raise LimitError(f"has more than the limit of {ENTRIES_MAX} files and directories")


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
    _, *below = entries_by_path(tree, path).items()
    try:
        prepare_directory(target, must_be_empty=top.is_directory)
        if not top.is_directory:
            yield write_file(top, target / os.fsdecode(top.name))
            return
        directories = []
        for inner, entry in below:
            place = target / os.fsdecode(inner[len(path) :].lstrip(b"/"))
            if entry.is_directory:
                place.mkdir(mode=DIRECTORY_MODE)
                directories.append((place, entry.mtime))
            else:
                yield write_file(entry, place)
        for place, mtime in directories:
            os.utime(place, (mtime, mtime))
    except OSError as error:
        raise StorageError(f"cannot write {error.filename}: {error.strerror}") from error


def masked(tree: Tree) -> tuple[Tree, int]:
    """Return the settings in a tree without their secrets, and how many files are left out."""
    memdb = Memdb(Tree.new(), now_s=0)
    left_out = 0
    for path, entry in entries_by_path(tree).items():
        if entry.is_directory:
            continue
        is_setting = is_recorded(path) and not is_temporary_file(path)
        is_setting = is_setting and kind_of(path).role not in (Role.SECRET, Role.RUNTIME)
        content = masked_copy(path, entry.data) if is_setting else None
        if content is None or len(content) > FILE_SIZE_BYTES_MAX:
            left_out += 1
        else:
            add(memdb, path, content, entry.mtime)
    return memdb.tree, left_out


def prepare_directory(target: Path, *, must_be_empty: bool) -> None:
    """Create the directory for an extraction; raise StorageError if an existing one is unsafe."""
    make_private_directories(target)
    if not _is_private(target):
        raise StorageError(f"other users can write to {target}; specify a new directory")
    if must_be_empty and any(target.iterdir()):
        raise StorageError(
            f"{target} is not empty, and existing files are never overwritten. Specify a new "
            "directory"
        )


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
