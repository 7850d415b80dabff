"""Maps FUSE node ids to files and directories, and keeps each record until the kernel forgets it.

The docstring of ``pmxcfs.daemon.fuse`` explains the caching rule. ``invalidation`` updates this
table when the tree changes.
"""

from collections.abc import Callable, Sequence
from errno import ENOENT, ESTALE
from time import time
from typing import Final

from pmxcfs.core.errors import OperationError
from pmxcfs.core.log import get_logger
from pmxcfs.core.tree.entry import ROOT_INODE, Entry, EntryType, Inode, is_lock_path, split
from pmxcfs.core.tree.paths import CLUSTER_ID
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.fuse.attributes import ROOT_ID, InodeId, Stat
from pmxcfs.daemon.fuse.inodes import (
    CACHE_S,
    Directory,
    Draft,
    File,
    KernelInode,
    is_draft,
    synthetic_entry,
)
from pmxcfs.daemon.fuse.retention import Retained, RetiredIds
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.virtual_files import VirtualFile, VirtualLink, VirtualObject

log = get_logger("main")

ORPHANS_BYTES_MAX = 64 * 2**20
"""The memory limit for the content of deleted files, which programs may still have open."""

CLOSED_ORPHANS_BYTES_MAX: Final = 4 * 2**20
"""The limit for deleted files that are not open. A program may be between its LOOKUP and OPEN."""

ORPHANS_MAX: Final = 16_384
REMOVED_MAX: Final = 1024
"""The limit for the number of closed orphans, and of removed directories. The kernel only forgets
a name that another node has removed when it is looked up again, or when memory is short."""


_BUSY_LOOKUPS: Final = 8
"""From how many lookups on a file's attributes are kept. A walk of the tree makes a few of each."""

_FIRST_LOCAL_INO: Final = 2**48
_FIRST_VIRTUAL_INODE: Final = 2**61
_FIRST_SPARE_ID: Final = _FIRST_VIRTUAL_INODE + 2**32


class InodeTable:
    """The inodes that the kernel knows.

    Attributes:
        notify: invalidates the attributes of an inode in the kernel; None while unmounted.
        on_replacing: called before an open file gets the content of another file.
        virtual: the virtual files and links by name, with their inode numbers.
        drafts: the files that only this mount has, by path.
        leftovers: the drafts whose failed publication may have left a part in the tree, by path.
            Programs do not see those paths.
        notifications: the number of invalidations sent.
    """

    def __init__(self, replica: Replica, virtual: Sequence[VirtualObject], gid: int) -> None:
        self.notify: Callable[[InodeId], None] | None = None
        self.on_replacing: Callable[[File, Entry], None] | None = None
        self.drafts: dict[bytes, Draft] = {}
        self.leftovers: dict[bytes, Draft] = {}
        self.notifications = 0
        # A replacement keeps the tree's inode, but programs must see that it is another file.
        self._local_inos: dict[Inode, int] = {}
        self._last_local_ino = _FIRST_LOCAL_INO
        self._replica = replica
        self._gid = gid
        self.virtual = {
            item.name: (Inode(_FIRST_VIRTUAL_INODE + index), item)
            for index, item in enumerate(virtual)
        }
        self._last_spare = InodeId(_FIRST_SPARE_ID)
        self.root = Directory(ROOT_ID, None, b"")
        self._known: dict[InodeId, KernelInode] = {ROOT_ID: self.root}
        # The newest is last. Most files have just one, and a list would be twice as large.
        self._by_tree_inode: dict[Inode, tuple[KernelInode, ...]] = {}
        self._by_home: dict[bytes, File] = {}
        self._orphans: Retained[File] = Retained(ORPHANS_BYTES_MAX, self._evict, ORPHANS_MAX)
        self._closed_orphans: Retained[File] = Retained(
            CLOSED_ORPHANS_BYTES_MAX, self._evict, REMOVED_MAX
        )
        self._unresolved: Retained[Directory] = Retained(0, self._evict_if_removed, REMOVED_MAX)
        self._retired = RetiredIds()

    @property
    def tree(self) -> Tree:
        """The in-memory tree of all files. A cluster synchronisation can replace this object."""
        return self._replica.memdb.tree

    # Resolving ids

    def get(self, number: InodeId) -> KernelInode:
        """Return the inode with this FUSE node id.

        Fail with ESTALE if the id belongs to a deleted file whose content was dropped to save
        memory.
        """
        inode = self._known.get(number)
        if isinstance(inode, File):
            return inode
        if not isinstance(inode, Directory):
            raise OperationError(ESTALE)
        if self.resolve(inode) is None:
            raise OperationError(self._errno_for_missing(inode))
        return inode

    def file(self, number: InodeId) -> File:
        """Return the kernel inode of the file with this FUSE node id."""
        file = self.get(number)
        assert isinstance(file, File), "the kernel only sends this request for files"
        return file

    def directory(self, number: InodeId) -> Directory:
        """Return the directory with this FUSE node id.

        If no directory exists at its path any more, fail with ENOENT. The error can be ESTALE
        instead if a file has replaced the directory.
        """
        directory = self.get(number)
        assert isinstance(directory, Directory), "this request is only valid for directories"
        return directory

    def is_virtual(self, parent: Directory, name: bytes) -> bool:
        """Whether the name is that of a virtual file or link, which the daemon generates.

        A virtual file or link hides a stored entry with the same name.
        """
        return parent is self.root and name in self.virtual

    def find(self, parent: Directory, name: bytes) -> Entry | None:
        """Return the tree entry with this name in ``parent``; None if there is none."""
        parent_entry = self.resolve(parent)
        return None if parent_entry is None else self.tree.child(parent_entry.inode, name)

    def resolve(self, directory: Directory) -> Entry | None:
        """Return the tree entry at a directory inode's path; cached until that entry changes."""
        if directory.entry is None:
            parent = directory.parent
            entry = self.tree.get(ROOT_INODE)
            if parent is not None:
                entry = self.find(parent, directory.name)
                directory.path = parent.below(directory.name)
            if entry is not None and entry.is_directory:
                directory.entry = entry
                directory.attributes = None
                self._track(directory, entry)
                self._unresolved.discard(directory)
        return directory.entry

    def _errno_for_missing(self, directory: Directory) -> int:
        """Return the errno for a request to a directory that no longer exists: normally ENOENT.

        If a file has replaced the directory, and the kernel was allowed to cache the name, it may
        have followed a stale dentry. Then return ESTALE, which makes it look up the path again.
        """
        parent, name = directory.parent, directory.name
        if parent is None or not directory.is_name_cached or self.find(parent, name) is None:
            return ENOENT
        # The kernel retries only once after ESTALE. If the name kept switching between file and
        # directory, a newly cached name could make the retry fail too. So from now on, do not let
        # the kernel cache this name.
        parent.contested.add(name)
        parent.children.pop(name, None)
        return ESTALE

    # Names

    def lookup(self, parent: Directory, name: bytes) -> Stat | None:
        """Return the LOOKUP reply and increment the lookup count; None if the name is missing."""
        if self.is_virtual(parent, name):
            return self._reference(self._virtual_file(name))
        draft = self.drafts.get(parent.below(name)) if self.drafts else None
        if draft is not None:
            draft.is_temporary_file = False
            self._known[draft.number] = draft
            return self._reference(draft)
        entry = self.find(parent, name)
        if entry is None or (self.leftovers and parent.below(name) in self.leftovers):
            return None
        if entry.is_directory:
            return self.reference_directory(parent, name)
        file = self._newest(entry.inode)
        if file is None:
            file = self._add(self._file_for(parent.below(name), entry))
            file.is_reachable = file.was_reachable = self._only_kernel_changes(file)
        elif file.is_temporary_file:
            file.is_temporary_file = False
            file.attributes = None
        return self._reference(file)

    def reference_directory(self, parent: Directory, name: bytes) -> Stat:
        """Return a subdirectory's FUSE node id and attributes for a reply to the kernel.

        This increments its lookup count.
        """
        directory = parent.children.get(name)
        if directory is None:
            entry = self.find(parent, name)
            number = self._free_id(ROOT_ID if entry is None else entry.inode + 1)
            directory = Directory(number, parent, name)
            parent.children[name] = self._known[directory.number] = directory
        # The directory may have been deleted between a mkdir and its reply. The reply then has
        # placeholder attributes.
        self.resolve(directory)
        return self._reference(directory)

    def new_file(self, path: bytes) -> File:
        """Return the record of a file that is about to be created.

        The record has a placeholder id and attributes until the creation has succeeded.
        """
        file = self._file_for(path, synthetic_entry(ROOT_INODE, EntryType.FILE))
        file.count = 1
        # Let the kernel cache the attributes at once, which saves a GETATTR. The kernel misses an
        # invalidation if another node writes to the new file before the CREATE reply is processed.
        # But then only the creating program's descriptor sees stale data.
        file.is_reachable = file.was_reachable = True
        return file

    def add_new_file(self, file: File, entry: Entry) -> None:
        """Give the record from ``new_file`` its id, since the tree now has the file."""
        file.st_ino = self.st_ino(entry)
        file.number = self._free_id(file.st_ino)
        file.entry = entry
        self._add(file)

    def created(self, file: File) -> File:
        """Return the record for the reply to CREATE: ``file``, or one whose home is its path."""
        earlier = self._by_home.get(file.path)
        if earlier is None or file.is_orphan:
            return file
        self._drop(file)
        self._bring_home(earlier, file.entry)
        earlier.count += file.count
        earlier.opens += file.opens
        earlier.untruncated_for = None
        return earlier

    def add_draft(self, path: bytes, target: bytes, parent: Inode, creator: int) -> Draft:
        """Return a new, empty and open file that only this mount has."""
        st_ino = self._new_local_ino()
        entry = Entry(ROOT_INODE, parent, 0, 0, int(time()), EntryType.FILE, b"", 0, b"")
        draft = Draft(self._free_id(st_ino), path, entry, st_ino, target, creator)
        draft.count = draft.opens = 1
        draft.is_reachable = draft.was_reachable = True
        self._known[draft.number] = self.drafts[path] = draft
        self.drop_listing(entry)
        return draft

    def remove_draft(self, draft: Draft, errno: int = 0) -> None:
        """Remove a draft. Its descriptors can read it. With an ``errno``, their changes fail."""
        self._end_draft(draft)
        directory = self.tree.find(split(draft.path)[0])  # it may have been made anew
        if directory is not None:
            self._drop_listing_of(directory.inode)
        draft.is_orphan = draft.is_removed_here = True
        draft.errno = errno
        if errno:  # the kernel does not know that the file is gone
            self.invalidate(draft)
        if draft.number in self._known:
            self._orphans_like(draft).add(draft, draft.entry.size)

    def _end_draft(self, draft: Draft) -> None:
        del self.drafts[draft.path]
        draft.is_local = False

    def adopt_draft(self, draft: Draft, entry: Entry) -> None:
        """Make a draft the kernel inode of the tree entry that now has its content."""
        self._end_draft(draft)
        self._local_inos[entry.inode] = draft.st_ino
        self.drop_listing(entry)
        draft.path = self.path_of(entry)
        draft.entry = entry
        if draft.number in self._known:
            self._track(draft, entry)
            self.invalidate(draft)

    def note_renamed(self, old: Directory, name: bytes, new: Directory, new_name: bytes) -> None:
        """Record a rename made through this mount: a renamed directory keeps its FUSE node id."""
        new.children.pop(new_name, None)
        moved = old.children.pop(name, None)
        if moved is not None:
            self._unresolve(moved)
            self._unresolved.discard(moved)
            moved.parent, moved.name, new.children[new_name] = new, new_name, moved

    def forget(self, number: InodeId, count: int) -> None:
        """Handle FORGET: decrease the lookup count, and drop the inode when it reaches 0."""
        inode = self._known.get(number)
        if inode is None or inode is self.root:
            return
        inode.count -= count
        inode.is_reachable = False
        inode.attributes = None
        if inode.count <= 0:
            self._drop(inode)

    def _newest(self, inode: Inode) -> File | None:
        """Return the record of the FUSE node id most recently given to a file, for LOOKUP to reuse.

        ``inode`` is the file's inode number in the database. Return None if it has no id.
        """
        kernel_inodes = self._by_tree_inode.get(inode)
        file = None if kernel_inodes is None else kernel_inodes[-1]
        return file if isinstance(file, File) else None

    def _virtual_file(self, name: bytes) -> File:
        """Return the kernel inode of a virtual file or link, with its current size."""
        inode, item = self.virtual[name]
        file = self._newest(inode)
        if file is None:
            target = item.target if isinstance(item, VirtualLink) else b""
            entry = synthetic_entry(inode, EntryType.FILE, target)
            file = self._add(self._file_for(name, entry))
            file.virtual = item
        self.regenerate(file)
        return file

    def status_file(self, name: bytes) -> File | None:
        """Return the kernel inode of the virtual file or link with this name, if it has one."""
        return self._newest(self.virtual[name][0]) if name in self.virtual else None

    def regenerate(self, file: File) -> None:
        """Bring the content of a virtual file up to date. It keeps its id."""
        item, before = file.virtual, file.entry
        if isinstance(item, VirtualFile):
            text = item.read()
            if text is not before.data:
                file.entry = synthetic_entry(before.inode, EntryType.FILE, text)
            if len(text) != before.size:
                self.invalidate(file)

    def _file_for(self, path: bytes, entry: Entry) -> File:
        st_ino = self.st_ino(entry)
        return File(self._free_id(st_ino), path, entry, st_ino)

    def st_ino(self, entry: Entry) -> int:
        """Return the inode number that programs see for an entry."""
        return self._local_inos.get(entry.inode) or entry.inode + 1

    def _new_local_ino(self) -> int:
        self._last_local_ino += 1
        return self._last_local_ino

    def _free_id(self, st_ino: int) -> InodeId:
        """Return an id that the kernel does not know: if possible, ``st_ino``.

        pyfuse3 has one field for both, so any other id costs a GETATTR after each LOOKUP.
        """
        number = InodeId(st_ino)
        if number in self._known or number > _FIRST_SPARE_ID or self._retired.may_have(number):
            number = self._last_spare = InodeId(self._last_spare + 1)
        return number

    def _reference(self, inode: KernelInode) -> Stat:
        inode.count += 1
        return self.attributes(inode)

    def _add(self, file: File) -> File:
        self._known[file.number] = file
        self._track(file, file.entry)
        return file

    def _drop(self, inode: KernelInode) -> None:
        del self._known[inode.number]
        if isinstance(inode, Directory):
            self._unresolve(inode)
            self._unresolved.discard(inode)
            if inode.parent is not None and inode.parent.children.get(inode.name) is inode:
                del inode.parent.children[inode.name]
        elif isinstance(inode, File):
            self.set_home(inode, b"")
            if inode.is_orphan:
                self._orphans_like(inode).discard(inode)
            elif not is_draft(inode):
                self._untrack(inode, inode.entry)

    def _unresolve(self, directory: Directory) -> None:
        if directory.entry is not None:
            self._untrack(directory, directory.entry)
        directory.entry = directory.listing = directory.attributes = None

    def _track(self, inode: KernelInode, entry: Entry) -> None:
        self._by_tree_inode[entry.inode] = (*self._by_tree_inode.get(entry.inode, ()), inode)

    def _untrack(self, inode: KernelInode, entry: Entry) -> None:
        others = [other for other in self._by_tree_inode[entry.inode] if other is not inode]
        if others:
            self._by_tree_inode[entry.inode] = tuple(others)
        else:
            del self._by_tree_inode[entry.inode]

    # Steps of a change, for ``invalidation``

    def inodes_of(self, inode: Inode) -> tuple[KernelInode, ...]:
        """Return the kernel inodes of a tree entry."""
        return self._by_tree_inode.get(inode, ())

    def inodes_in_tree(self) -> list[KernelInode]:
        """Return all kernel inodes except orphans and drafts."""
        return [inode for inodes in self._by_tree_inode.values() for inode in inodes]

    def renew_st_ino(self, entry: Entry) -> None:
        """Let programs see another file, although the entry has kept its inode in the tree."""
        self._local_inos[entry.inode] = self._new_local_ino()
        self.drop_listing(entry)

    def drop_st_ino(self, inode: Inode) -> None:
        """Forget the number that programs saw for a removed entry."""
        self._local_inos.pop(inode, None)

    def displace(self, inode: Inode) -> bool:
        """Note the path of a file that another node moves, removes or replaces, if it has an id."""
        file = self._newest(inode)
        if file is not None:
            self.set_home(file, file.path)
        return file is not None

    def note_arrival(self, entry: Entry) -> None:
        """If an id has its home where another node has put a file, give the file that id."""
        file = None if entry.is_directory else self._by_home.get(self.path_of(entry))
        if file is not None:
            self._bring_home(file, entry)

    def set_home(self, file: File, home: bytes) -> None:
        """Let the next file at the path ``home`` get this id; with an empty path, none does."""
        if file.home:
            del self._by_home[file.home]
        file.home = home
        if home:
            if home in self._by_home:
                self._by_home[home].home = b""
            self._by_home[home] = file

    def _bring_home(self, file: File, entry: Entry) -> None:
        """Give the file that is now at a path the id of the earlier file at that path."""
        if file.opens and self.on_replacing is not None:
            self.on_replacing(file, entry)
        self._orphans_like(file).discard(file)
        # cp refuses a file whose st_ino changes between its stat and its open.
        self._local_inos[entry.inode] = file.st_ino
        self.drop_listing(entry)
        file.path, file.entry = file.home, entry
        file.is_orphan = file.is_removed_here = False
        self.set_home(file, b"")
        self._track(file, entry)
        self.invalidate(file)

    def renumber(self) -> None:
        """Give files their earlier ids, and their ``st_ino`` in a tree that has replaced ours.

        An earlier ``st_ino`` may belong to another file of this tree.
        """
        self._local_inos = {
            inode: st_ino
            for inode, st_ino in self._local_inos.items()
            if st_ino > _FIRST_LOCAL_INO and self.tree.get(inode)
        }
        for home, file in list(self._by_home.items()):
            entry = self.tree.find(home)
            if entry is not None and not entry.is_directory and not self._newest(entry.inode):
                file.st_ino = self.st_ino(entry)
                self._bring_home(file, entry)
        for inode in self._known.values():
            if isinstance(inode, File) and not inode.is_orphan and not is_draft(inode):
                inode.st_ino = self.st_ino(inode.entry)

    def apply_external_change(self, inode: KernelInode, after: Entry | None) -> None:
        """Update an inode after a change that was not written through its FUSE node id.

        An example is a write on another cluster node. The attributes in the kernel's cache are
        invalidated. ``after`` is a file's new state, or None if the file was deleted. It is ignored
        for directories.
        """
        if isinstance(inode, Directory):
            self._unresolve(inode)
            self._unresolved.add(inode, 0)
        elif isinstance(inode, File) and after is None:
            self._untrack(inode, inode.entry)
            inode.is_orphan = True
            self._orphans_like(inode).add(inode, inode.entry.size)
        elif isinstance(inode, File) and after is not None:
            inode.entry = after
        self.invalidate(inode)

    def drop_listing(self, entry: Entry | None) -> None:
        """Drop the cached listing of the directory that contains an entry."""
        if entry is not None:
            self._drop_listing_of(entry.parent)

    def _drop_listing_of(self, inode: Inode) -> None:
        for directory in self._by_tree_inode.get(inode, ()):
            if isinstance(directory, Directory):
                directory.listing = None

    def path_of(self, entry: Entry) -> bytes:
        """Return the path of a tree entry, or only its name if its parent directory is gone."""
        # The tree can be ahead of the change that is being processed, so a later change
        # may have removed the parent. Processing that later change then corrects the path.
        directory = self.tree.get(entry.parent) and self.tree.path_of(entry.parent)
        return directory + b"/" + entry.name if directory else entry.name

    def invalidate(self, inode: KernelInode) -> None:
        """Invalidate the attributes of an inode, here and in the kernel."""
        inode.attributes = None
        if self.notify is None or not inode.was_reachable:
            return
        self.notifications += 1
        try:
            self.notify(inode.number)
        except FileNotFoundError:  # the kernel does not have the inode, so it has cached nothing
            pass
        except OSError as error:
            log.warning("cannot invalidate the kernel's cache", error=str(error))

    # Open files

    def release(self, number: InodeId) -> None:
        """Handle RELEASE."""
        file = self._known.get(number)
        if isinstance(file, File):
            self.count_opens(file, -1)

    def has_open_orphan(self, directory: bytes) -> bool:
        """Whether a deleted file below a directory is still open."""
        return any(file.path.startswith(directory + b"/") for file in self._orphans.sizes)

    def replace_orphan(self, file: File, entry: Entry) -> None:
        """Update a file that is deleted but still open; ``entry`` has its new content and mtime.

        The change is made in memory only, and is not replicated. Fail with ENOENT if another node
        has moved or removed the file, since the caller cannot know that its change would be lost.
        """
        if not file.is_removed_here:
            raise OperationError(ENOENT)
        if self._known.get(file.number) is file:
            file.update(entry)
            self._orphans_like(file).add(file, entry.size)

    def count_opens(self, file: File, step: int) -> None:
        """Record an OPEN (1) or a RELEASE (-1). An open file is kept, even if it is deleted."""
        if file.is_orphan:
            self._orphans_like(file).discard(file)
        file.opens += step
        if not file.opens and file.is_write_refused:
            file.is_refused = file.is_write_refused = False
        if file.is_orphan:
            self._orphans_like(file).add(file, file.entry.size)

    def _orphans_like(self, file: File) -> Retained[File]:
        return self._orphans if file.opens else self._closed_orphans

    def _evict(self, inode: KernelInode) -> None:
        self._drop(inode)
        if inode.number <= _FIRST_SPARE_ID:  # spare ids are never reused
            self._retired.add(inode.number)

    def _evict_if_removed(self, directory: Directory) -> None:
        if self._known.get(directory.number) is directory and not self.tree.find(directory.path):
            self._evict(directory)

    # Attributes

    def attributes(self, inode: KernelInode) -> Stat:
        """Return the attributes of an inode; cached unless it is a file that is hardly used."""
        attributes = inode.attributes or self._build_attributes(inode)
        if inode.count >= _BUSY_LOOKUPS or isinstance(inode, Directory):
            inode.attributes = attributes
        return attributes

    def attributes_for_getattr(self, inode: KernelInode) -> Stat:
        """Return the reply to GETATTR, which allows the kernel to cache the attributes.

        From then on LOOKUP replies allow that too, until the kernel sends a FORGET for the inode.
        A file created through this mount starts in that state, without a GETATTR.
        """
        # GETATTR proves that the kernel has created its inode, so invalidations will reach it.
        if not inode.is_reachable:
            inode.is_reachable = inode.was_reachable = True
            inode.attributes = None
        return self.attributes(inode)

    def attributes_for_setattr(self, inode: KernelInode) -> Stat:
        """Return the attributes for the reply to SETATTR, with a cache timeout of 0."""
        attributes = self._build_attributes(inode)
        # The kernel would cache this reply even if an invalidation had overtaken it.
        attributes.timeout_s = 0
        return attributes

    def _build_attributes(self, inode: KernelInode) -> Stat:
        is_quorate = self._replica.is_quorate_and_ready
        if isinstance(inode, File):
            attributes = inode.stat(self._gid, is_quorate)
            # A LOOKUP must end ``is_temporary_file``.
            if self._only_kernel_changes(inode) and not inode.is_temporary_file:
                attributes.name_timeout_s = CACHE_S
            return attributes
        assert isinstance(inode, Directory)
        self.resolve(inode)
        return inode.stat(self._gid, is_quorate)

    def _only_kernel_changes(self, file: File) -> bool:
        """Whether only this kernel's requests change a file, so that its cache stays valid."""
        if not self._replica.is_standalone or file.virtual is not None or is_draft(file):
            return False
        return not (file.is_orphan or file.path == CLUSTER_ID or is_lock_path(file.path))
