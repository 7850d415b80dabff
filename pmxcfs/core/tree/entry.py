"""Entries (files and directories) of the tree, changes to entries, and path helpers.

Paths are bytes relative to the root. Lookups ignore leading, trailing and doubled slashes, and so
does ``is_private``. Other tests for special paths compare the exact bytes: ``is_lock_path`` is
false for ``priv//lock/a``.
"""

from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import Final, NewType

from pmxcfs.core.ids import value

Inode = NewType("Inode", int)
"""An inode number (u64), which is the tree's version when the entry was created. The root has 0."""

ROOT_INODE: Final = Inode(0)


class EntryType(IntEnum):
    """The type of an entry, with the numbers stored and sent for it (Linux ``d_type``)."""

    DIRECTORY = 4
    FILE = 8


@value(slots=True, unsafe_hash=True)
class Entry:
    """A file or a directory. The root has inode 0, parent 0 and an empty name.

    ``size`` is the length of ``data`` in bytes, with one exception: if the C daemon extends an
    empty file by truncation, the file has a size but no data, and reads as zeros. Directories have
    size 0 and no data. ``mtime`` is in seconds. ``mtime`` and ``writer`` are unsigned 32-bit,
    ``version`` is unsigned 64-bit.

    Source: docs/formats.md, "Entries".
    """

    inode: Final[Inode]
    parent: Final[Inode]
    version: Final[int]
    writer: Final[int]
    mtime: Final[int]
    type: Final[EntryType]
    name: Final[bytes]
    size: Final[int]
    data: Final[bytes]

    def __init__(
        self,
        inode: Inode,
        parent: Inode,
        version: int,
        writer: int,
        mtime: int,
        type: EntryType,  # noqa: A002
        name: bytes,
        size: int = 0,
        data: bytes = b"",
    ) -> None:
        self.inode = inode
        self.parent = parent
        self.version = version
        self.writer = writer
        self.mtime = mtime
        self.type = type
        self.name = name
        self.size = size
        self.data = data

    @property
    def is_directory(self) -> bool:
        """Whether the entry is a directory."""
        return self.type is EntryType.DIRECTORY

    def stamped(self, version: int, writer: int, mtime: int) -> "Entry":
        """Return a copy of this entry with the given version, writer and mtime.

        This is faster than ``dataclasses.replace``, which mypyc does not compile.
        """
        return Entry(
            self.inode,
            self.parent,
            version,
            writer,
            mtime,
            self.type,
            self.name,
            self.size,
            self.data,
        )

    def touched(self, mtime: int) -> "Entry":
        """Return a copy of this entry with the given modification time."""
        return self.stamped(self.version, self.writer, mtime)


@value(slots=True, unsafe_hash=True)
class Change:
    """A change to one inode: ``before`` is None for a new entry, ``after`` for a removed one.

    The root is included like any other entry, because every change updates it.
    """

    before: Final[Entry | None]
    after: Final[Entry | None]

    def __init__(self, before: Entry | None, after: Entry | None) -> None:
        self.before = before
        self.after = after

    @property
    def inode(self) -> Inode:
        """The inode that changed."""
        if self.after is not None:
            return self.after.inode
        assert self.before is not None, "a change needs an old or a new entry"
        return self.before.inode


def inverse_of(changes: Sequence[Change]) -> tuple[Change, ...]:
    """Return the changes that take these back."""
    return tuple([Change(each.after, each.before) for each in reversed(changes)])


def combine_changes(changes: Iterable[Change]) -> list[Change]:
    """Combine changes: return at most one per inode, from its first state to its last."""
    net: dict[Inode, Change] = {}
    for change in changes:
        inode = change.inode
        earlier = net.get(inode)
        net[inode] = change if earlier is None else Change(earlier.before, change.after)
    return [
        change for change in net.values() if change.before is not None or change.after is not None
    ]


LOCK_DIRECTORY: Final = b"priv/lock"
_LOCK_PREFIX: Final = b"priv/lock/"


def components(path: bytes) -> list[bytes]:
    """Split a path into names; the root has none.

    ``.`` alone means the root; within a path ``.`` and ``..`` are ordinary names.

    Source: docs/formats.md, "Operations".
    """
    if path == b".":
        return []
    return list(filter(None, path.split(b"/")))


def split(path: bytes) -> tuple[bytes, bytes]:
    """Return the path of the directory and the last component, which is empty for the root."""
    if path.endswith(b"/"):
        path = path.rstrip(b"/")
    directory, _, base = path.rpartition(b"/")
    if directory.endswith(b"/"):
        directory = directory.rstrip(b"/")
    return directory, base


def is_private(path: bytes) -> bool:
    """Whether only root may access this path, ignoring redundant slashes.

    The private paths are ``priv`` and ``nodes/NAME/priv``, and everything below them.

    Source: docs/formats.md, "Mount".
    """
    names = components(path)
    if not names:
        return False
    is_in_node = names[0] == b"nodes" and len(names) > 2
    return names[0] == b"priv" or (is_in_node and names[2] == b"priv")


def is_lock_path(path: bytes) -> bool:
    """Whether a directory at this path is a lock: it can expire, and cannot be renamed.

    Source: docs/formats.md, "Locks".
    """
    return len(path) > len(_LOCK_PREFIX) and path.startswith(_LOCK_PREFIX)
