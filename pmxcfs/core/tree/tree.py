"""The configuration tree: all entries by inode and by name.

Source: docs/formats.md, "Operations".
"""

from collections.abc import Iterable, Iterator, Sequence

from pmxcfs.core.errors import StorageError
from pmxcfs.core.tree.entry import ROOT_INODE, Change, Entry, EntryType, Inode, combine_changes

_VERSION_MAX = 2**63 - 1  # SQLite's largest integer; leaves no room for the counter to wrap


class Tree:
    """All entries of the configuration tree, the root included.

    Methods take constant time, unless their docstring says that they walk the tree. ``put`` and
    ``remove`` do no validation, and don't update versions.

    Attributes:
        root: the root entry, with the version, writer and mtime of the last change to the tree.
        content_size_bytes: the sum of the sizes of all files.
        digests: the inode and digest of every entry as of the last call of ``index_of``, which
            caches them here.
        stale_digests: the inodes that have changed since that call, and have to be hashed again.
        checksum: the checksum of the whole tree, cached by ``tree_checksum`` until the next change.
        changed_names: if an observer sets this, it gets the old and new name of each changed entry.
    """

    def __init__(self, root: Entry) -> None:
        self.root = root
        self._entries: dict[Inode, Entry] = {ROOT_INODE: root}
        self._children: dict[Inode, dict[bytes, Entry]] = {}
        self.content_size_bytes = 0
        self.digests = b""
        self.stale_digests: set[Inode] = set()
        self.checksum: bytes | None = None
        self.changed_names: set[bytes] | None = None

    @classmethod
    def new(cls) -> "Tree":
        """Return the tree of a new database: version 1, only the root, with mtime 0.

        Source: docs/formats.md, "Database".
        """
        return cls(Entry(ROOT_INODE, ROOT_INODE, 1, 0, 0, EntryType.DIRECTORY, b""))

    @classmethod
    def from_entries(cls, entries: Iterable[Entry]) -> "Tree":
        """Build a tree from its entries, in any order; raise StorageError if they are not a tree.

        Source: docs/formats.md, "Database".
        """
        by_inode: dict[Inode, Entry] = {}
        for entry in entries:
            if entry.inode in by_inode:
                raise StorageError(f"inode {entry.inode} appears twice")
            by_inode[entry.inode] = entry
        root = by_inode.pop(ROOT_INODE, None)
        if root is None:
            raise StorageError("the root (inode 0) is missing")
        _check_root(root)
        tree = cls(root)
        for entry in by_inode.values():
            _check_entry(entry, root)
            if (twin := tree.child(entry.parent, entry.name)) is not None:
                raise StorageError(f"{_label(twin)} and {_label(entry)} have the same path")
            tree.put(entry)
        tree._check_parents()
        return tree

    def __len__(self) -> int:
        """Return the number of entries, the root included."""
        return len(self._entries)

    def get(self, inode: Inode) -> Entry | None:
        """Return the entry with this inode number."""
        return self._entries.get(inode)

    def child(self, parent: Inode, name: bytes) -> Entry | None:
        """Return the entry of this name in a directory."""
        names = self._children.get(parent)
        return None if names is None else names.get(name)

    def children(self, inode: Inode) -> list[Entry]:
        """Return a new list of a directory's entries, in no particular order."""
        return list(self._children.get(inode, {}).values())

    def has_children(self, inode: Inode) -> bool:
        """Whether the directory with this inode contains any entries."""
        return inode in self._children

    def find(self, path: bytes) -> Entry | None:
        """Return the entry at a path; None if there is none. Redundant slashes are ignored."""
        entry = self.root
        if path != b".":
            for name in filter(None, path.split(b"/")):
                names = self._children.get(entry.inode)
                child = None if names is None else names.get(name)
                if child is None:
                    return None
                entry = child
        return entry

    def path_of(self, inode: Inode) -> bytes:
        """Return the path of an entry without a leading slash; KeyError for an unknown inode."""
        entry = self._entries[inode]
        path = entry.name
        while entry.parent != ROOT_INODE:
            entry = self._entries[entry.parent]
            path = entry.name + b"/" + path
        return path

    def entries(self) -> Iterator[Entry]:
        """Yield every entry in inode order, the root first. Walks the tree."""
        for inode in sorted(self._entries):
            yield self._entries[inode]

    def put(self, entry: Entry) -> Entry | None:
        """Add an entry, or replace the entry with the same inode; return the replaced entry.

        The caller ensures that no other entry has the same path.
        """
        inode = entry.inode
        before = self._entries.get(inode)
        self._entries[inode] = entry
        self.checksum = None
        self.content_size_bytes += entry.size
        if self.digests:
            self.stale_digests.add(inode)
        if before is not None:
            self.content_size_bytes -= before.size
            if inode == ROOT_INODE:
                self.root = entry
                return before
            if before.parent != entry.parent or before.name != entry.name:
                self._unlink(before)
        names = self._children.get(entry.parent)
        if names is None:
            names = self._children[entry.parent] = {}
        names[entry.name] = entry
        self._note_name(entry)
        return before

    def remove(self, inode: Inode) -> Entry:
        """Remove an entry that has no children, and return it; KeyError for an unknown inode."""
        entry = self._entries[inode]
        self.content_size_bytes -= entry.size
        self.stale_digests.discard(inode)
        self._unlink(entry)
        del self._entries[inode]
        self.checksum = None
        return entry

    def redo(self, changes: Sequence[Change]) -> None:
        """Apply recorded changes, given in the order in which they were made."""
        # Remove all old entries before adding any new one: two entries may have exchanged their
        # names in a synchronisation.
        net = combine_changes(changes)
        for change in net:
            if change.before is not None and change.inode != ROOT_INODE:
                self.remove(change.inode)
        for change in net:
            if change.after is not None:
                self.put(change.after)

    def _note_name(self, entry: Entry) -> None:
        if self.changed_names is not None:
            self.changed_names.add(entry.name)

    def _unlink(self, entry: Entry) -> None:
        self._note_name(entry)
        siblings = self._children[entry.parent]
        del siblings[entry.name]
        if not siblings:
            del self._children[entry.parent]

    def _check_parents(self) -> None:
        """Raise StorageError unless every entry is below the root. Walks the tree."""
        for parent, names in self._children.items():
            holder = self._entries.get(parent)
            if holder is not None and holder.is_directory:
                continue
            child = next(iter(names.values()))
            what = "is missing" if holder is None else f"is a file: {_label(holder)}"
            raise StorageError(f"the parent of {_label(child)}, inode {parent}, {what}")
        reached = {ROOT_INODE}
        waiting = [ROOT_INODE]
        while waiting:
            below = [child.inode for child in self.children(waiting.pop())]
            reached.update(below)
            waiting.extend(below)
        if unreached := self._entries.keys() - reached:
            raise StorageError(f"{_label(self._entries[min(unreached)])} is its own ancestor")


def _check_root(root: Entry) -> None:
    if not root.is_directory or root.parent != ROOT_INODE or root.name:
        raise StorageError(
            f"the root (inode 0) must be a directory with no name and no parent, but is: {root}"
        )
    if not 0 < root.version <= _VERSION_MAX:
        raise StorageError(
            f"the database version (stored in inode 0) is out of range: {root.version}"
        )


def _check_entry(entry: Entry, root: Entry) -> None:
    if not entry.name:
        raise StorageError(f"inode {entry.inode} has no name")
    if b"/" in entry.name or b"\0" in entry.name:
        raise StorageError(f"{_label(entry)} has a slash or a NUL in its name")
    if entry.is_directory and (entry.data or entry.size):
        raise StorageError(f"{_label(entry)} is a directory but has file content")
    if entry.inode > root.version:
        raise StorageError(
            f"{_label(entry)} has an inode number higher than the database version "
            f"({root.version}), which is the maximum"
        )


def _label(entry: Entry) -> str:
    """Return the description of an entry for error messages."""
    return f"inode {entry.inode} ({entry.name.decode(errors='backslashreplace')!r})"
