"""The daemon's records of the kernel's inodes: files, drafts and directories."""

from stat import S_IFDIR, S_IFLNK, S_IFREG
from typing import Final

from pmxcfs.core.tree.entry import ROOT_INODE, Entry, EntryType, Inode
from pmxcfs.daemon.fuse.attributes import InodeId, Stat, link_permissions, permissions_of
from pmxcfs.daemon.fuse.retention import HeldContent
from pmxcfs.daemon.virtual_files import VirtualFile, VirtualLink, VirtualObject

CACHE_S: Final = 1
"""How long the kernel may cache attributes, and names: see ``pmxcfs.daemon.fuse``."""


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
        # after the reply, and ignores invalidations until then. That is harmless if only this
        # kernel changes the file, since it needs the inode for that. FORGET clears the first.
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

    def update(self, entry: Entry) -> None:
        """Record a change that was made through this id, and so is known to the kernel."""
        self.entry = entry
        self.attributes = None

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
        errno: why it could not be saved or published, and so was removed; otherwise 0.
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
        self.listing: HeldContent | None = None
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


def is_draft(inode: KernelInode) -> bool:
    """Whether this is a file that only this mount has."""
    return isinstance(inode, Draft) and inode.is_local
