"""The daemon's records of the kernel's inodes, and the memory limit for what only they refer to."""

import math
from collections import OrderedDict
from collections.abc import Callable, Sequence
from errno import ESTALE
from stat import S_IFDIR, S_IFLNK, S_IFREG
from typing import Final, Generic, TypeVar

from pmxcfs.core.errors import OperationError
from pmxcfs.core.tree.entry import ROOT_INODE, Entry, EntryType, Inode
from pmxcfs.daemon.fuse.attributes import InodeId, Stat, link_permissions, permissions_of
from pmxcfs.daemon.virtual_files import VirtualFile, VirtualLink, VirtualObject

CACHE_S: Final = 1
"""How long the kernel may cache attributes, and the names of directories and links."""

Item = TypeVar("Item")


class KernelInode:
    """The daemon's record of a FUSE node id that it has given to the kernel.

    Attributes:
        count: the FUSE lookup count: replies with this id that the kernel has not forgotten yet.
        is_reachable: whether cache invalidations for this id are known to take effect in the
            kernel. The kernel is only allowed to cache the attributes while this is true.
        was_reachable: whether ``is_reachable`` was ever set. If not, the kernel has no cached
            attributes to invalidate.
        attributes: the last reported attributes, as long as they are up to date.
    """

    def __init__(self, number: InodeId, path: bytes) -> None:
        self.number = number
        self.path = path
        self.count = 0
        # GETATTR and CREATE set these. LOOKUP does not: the kernel sets up its inode some time
        # after the reply, and ignores invalidations until then. FORGET clears ``is_reachable``.
        self.is_reachable = self.was_reachable = False
        self.attributes: Stat | None = None


class File(KernelInode):
    """The kernel inode of a file in the tree, or of a virtual file or link.

    Attributes:
        entry: the file's current tree entry. For a deleted file that may still be open (an orphan),
            and for a virtual file or link, this is an entry that is not in the tree.
        st_ino: the inode number that programs see.
        home: the path from which another node has moved or removed the file, or empty. The next
            file at that path gets this id.
        is_removed_here: whether it has become an orphan through this mount.
        opens: how often the file is open through this id.
        edits: how often it was written or truncated through this id.
        is_temporary_file: whether the file was created with mode 0600 or 0700, as ``install`` and
            rsync do while they copy. A chmod to these modes, normally refused, is then accepted
            until the file is next looked up by name.
        is_refused: whether the last write or truncate failed. The next ``fsync`` then fails too,
            and resets this.
        is_write_refused: whether that was a write. It is forgotten when the file is last closed.
        untruncated_for: the process whose truncation was refused since the last OPEN, or None.
            vim ignores that error, and its writes would leave the end of the old content.
    """

    def __init__(self, number: InodeId, path: bytes, entry: Entry, st_ino: int) -> None:
        super().__init__(number, path)
        self.st_ino = st_ino
        self.entry = entry
        self.virtual: VirtualObject | None = None
        self.home = b""
        self.opens = self.edits = 0
        self.is_orphan = self.is_removed_here = False
        self.is_temporary_file = False
        self.is_refused = self.is_write_refused = False
        self.untruncated_for: int | None = None

    def stat(self, gid: int, is_quorate: bool) -> Stat:
        """Return the current attributes."""
        item = self.virtual
        if item is None:
            mode = S_IFREG | permissions_of(self.path, EntryType.FILE, is_quorate=is_quorate)
        elif isinstance(item, VirtualFile):
            mode = S_IFREG | item.mode
        else:
            mode = S_IFLNK | link_permissions(is_quorate=is_quorate)
        attributes = Stat(self.number, self.entry, mode, gid)
        attributes.st_ino = self.st_ino
        attributes.st_nlink = 0 if self.is_orphan else 1
        attributes.timeout_s = CACHE_S if self.is_reachable else 0
        if isinstance(item, VirtualLink):  # virtual links never change
            attributes.name_timeout_s = CACHE_S
        return attributes


class Draft(File):
    """A file that was created as the temporary file of a save; see ``drafts``.

    Attributes:
        target: the path that it is meant to replace.
        creator: the process that has created it.
        is_local: whether only this mount has it. Afterwards it is an ordinary file.
        is_saving: whether its rename is under way.
        is_old: whether the timer has seen it.
        errno: why it could not be published, or 0.
    """

    def __init__(
        self, number: InodeId, path: bytes, entry: Entry, st_ino: int, target: bytes, creator: int
    ) -> None:
        super().__init__(number, path, entry, st_ino)
        self.target = target
        self.creator = creator
        self.is_local = True
        self.is_saving = self.is_old = False
        self.errno = 0


class Directory(KernelInode):
    """The kernel inode of a directory, identified by its parent and its name.

    Attributes:
        entry: the cached tree entry of the directory; None if it has to be looked up again.
        children: the kernel inodes of its subdirectories, by name.
        contested: names that the kernel must no longer cache, because it once used a cached
            subdirectory of that name after a file had replaced it.
    """

    def __init__(self, number: InodeId, parent: "Directory | None", name: bytes) -> None:
        super().__init__(number, name)
        self.parent = parent
        self.name = name
        self.is_name_cached = parent is None or name not in parent.contested
        self.entry: Entry | None = None
        self.listing: Snapshot | None = None
        self.children: dict[bytes, Directory] = {}
        self.contested: set[bytes] = set()

    def below(self, name: bytes) -> bytes:
        """Return the full path of the entry ``name`` in this directory."""
        return self.path + b"/" + name if self.path else name

    def stat(self, gid: int, is_quorate: bool) -> Stat:
        """Return the current attributes. Resolve ``entry`` first."""
        entry, kind = self.entry, EntryType.DIRECTORY
        bits = permissions_of(self.path, kind, is_quorate=is_quorate)
        shown = entry if entry is not None and self.path else synthetic_entry(ROOT_INODE, kind)
        attributes = Stat(self.number, shown, S_IFDIR | bits, gid)
        attributes.st_nlink = 2
        if entry is not None:  # else it was removed before this reply: allow no caching
            attributes.timeout_s = CACHE_S if self.is_reachable else 0
            attributes.name_timeout_s = CACHE_S if self.is_name_cached else 0
        return attributes


def synthetic_entry(inode: Inode, kind: EntryType, text: bytes = b"") -> Entry:
    """Return an entry that is not in the tree."""
    return Entry(inode, ROOT_INODE, 0, 0, 0, kind, b"", len(text), text)


class RetiredIds:
    """The ids whose records were dropped before the kernel forgot them, in constant memory.

    They must not be reused. Ids share the bits, so a free one may count as retired too.
    """

    def __init__(self) -> None:
        self._bits = bytearray(2**17)

    def add(self, number: InodeId) -> None:
        """Retire an id for good."""
        self._bits[number // 8 % len(self._bits)] |= 1 << number % 8

    def may_have(self, number: InodeId) -> bool:
        """Whether the id may have been retired."""
        return bool(self._bits[number // 8 % len(self._bits)] & 1 << number % 8)


class Retained(Generic[Item]):
    """Limits the memory of items that are kept for programs, by evicting the oldest ones."""

    def __init__(
        self, bytes_max: int, evict: Callable[[Item], None], count_max: float = math.inf
    ) -> None:
        self.sizes: OrderedDict[Item, int] = OrderedDict()
        self._free_bytes = bytes_max
        self._count_max = count_max
        self._evict = evict

    def add(self, item: Item, size_bytes: int) -> None:
        """Count an item as the newest one, with this size."""
        self._free_bytes += self.sizes.pop(item, 0) - size_bytes
        self.sizes[item] = size_bytes
        while self._free_bytes < 0 or len(self.sizes) > self._count_max:
            oldest = next(iter(self.sizes))
            self.discard(oldest)
            self._evict(oldest)

    def discard(self, item: Item) -> None:
        """Stop counting an item, if it is counted."""
        self._free_bytes += self.sizes.pop(item, 0)


SNAPSHOTS_BYTES_MAX = 64 * 2**20
"""The limit for each kind of outdated content: of files, and of listings."""


class Snapshot:
    """One version of a file or a listing, which the handles that are reading it share.

    Attributes:
        text: None once it was dropped to save memory.
        starts: in a listing, where each entry begins in ``text``.
    """

    def __init__(self, text: bytes, starts: Sequence[int] = ()) -> None:
        self.text: bytes | None = text
        self.starts = starts
        self.readers = 0

    def drop(self) -> None:
        """Free the content."""
        self.text, self.starts = None, ()

    def content(self) -> bytes:
        """Return the content; ESTALE if it was dropped."""
        if self.text is None:
            raise OperationError(ESTALE)
        return self.text


class Snapshots:
    """The snapshots that open handles hold, within ``SNAPSHOTS_BYTES_MAX``."""

    def __init__(self) -> None:
        self._retained: Retained[Snapshot] = Retained(SNAPSHOTS_BYTES_MAX, Snapshot.drop)

    def exchange(self, old: Snapshot | None, new: Snapshot | None) -> None:
        """Record that a handle has stopped reading ``old``, and reads ``new`` instead."""
        if old is not None:
            old.readers -= 1
            if not old.readers:
                self._retained.discard(old)
        if new is not None:
            new.readers += 1
            self._retained.add(new, len(new.text or b""))
