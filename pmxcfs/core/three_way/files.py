"""Matches up the files of three copies of /etc/pve, for a merge after a split brain.

The copies are the merge base, the tree of the side whose changes were discarded (``kept``), and
the cluster's present files (``current``).

Guest configurations are matched by VMID, and all other files by path. A file that has a new name in
the kept tree is recognised by its inode number.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from pmxcfs.core.tree.comparison import contradicts, last_proven
from pmxcfs.core.tree.entry import ROOT_INODE, Entry, is_lock_path
from pmxcfs.core.tree.guests import GuestPath, parse_guest_path
from pmxcfs.core.tree.paths import is_merged
from pmxcfs.core.tree.tree import Tree


@dataclass(frozen=True)
class File:
    """The path and content of a file that is an input or a result of a merge."""

    path: bytes
    content: bytes = field(repr=False)

    @cached_property
    def guest(self) -> GuestPath | None:
        """The guest that this file configures; None if it is not a guest's configuration."""
        return parse_guest_path(self.path)

    @property
    def key(self) -> int | bytes:
        """The key that matches this file across trees: the VMID for a guest, otherwise the path."""
        guest = self.guest
        return self.path if guest is None else guest.vmid


@dataclass(frozen=True, slots=True)
class Versions:
    """The three versions of one file, for a merge after a split brain.

    A version is None if the file does not exist there.

    Attributes:
        base: the file in the merge base.
        kept: the file in the tree of the side whose changes were discarded.
        current: the file in the cluster.
        is_base_known: false if ``base`` may be out of date, because the file may have changed again
            before the cluster split.
    """

    base: File | None
    kept: File | None
    current: File | None
    is_base_known: bool = True

    @property
    def path(self) -> bytes:
        """The file's path in the cluster; if absent there, the kept tree, then the merge base."""
        file = self.current or self.kept or self.base
        assert file is not None, "a file must be in one of the three trees"
        return file.path


class IndexedTree:
    """One input tree of a merge, indexed into files and directories. Cluster locks are left out."""

    def __init__(self, tree: Tree) -> None:
        self.tree = tree
        self.files: dict[int | bytes, File] = {}
        self.entries: dict[int | bytes, Entry] = {}
        self.directories: dict[bytes, Entry] = {}
        for entry in tree.entries():
            if entry.inode == ROOT_INODE or is_lock_path(path := tree.path_of(entry.inode)):
                continue
            if entry.is_directory:
                self.directories[path] = entry
            else:
                file = File(path, entry.data.ljust(entry.size, b"\0"))
                self.files[file.key] = file
                self.entries[file.key] = entry


class ThreeTrees:
    """The inputs of a three-way merge: the kept (losing) tree, the current tree and their base.

    The merge base is usually known exactly. Sometimes it is only known to lie between an earlier
    and a later snapshot. Then files that changed between those snapshots may have no known base.

    Args:
        bases: the exact merge base alone, or the later and the earlier snapshot, or nothing.
        kept: the kept tree of the side that lost the synchronisation.
        current: the cluster's tree.

    Attributes:
        has_base: whether ``bases`` has a usable ancestor of both ``kept`` and ``current``.
        base_directories: the directories that certainly existed when the two sides diverged.
        possible_base_directories: ``base_directories``, plus those that may have existed then.
    """

    def __init__(self, bases: Sequence[Tree], kept: Tree, current: Tree) -> None:
        self.kept = IndexedTree(kept)
        self.current = IndexedTree(current)
        # Without a usable ancestor, an empty tree stands in for the earlier snapshot.
        self.has_base = bool(bases) and all(_is_ancestor(bases[-1], to) for to in (kept, current))
        earliest, latest = (bases[-1], bases[0]) if self.has_base else (Tree.new(), kept)
        self._shared = max(earliest.root.version, last_proven(latest, current, latest.root.version))
        if last_proven(kept, current, kept.root.version) > latest.root.version:
            latest = kept  # earlier releases could choose a base from before the partition
        elif self._shared == latest.root.version:
            earliest = latest
        self._earliest = IndexedTree(earliest)
        self._latest = IndexedTree(latest)
        self.base_directories = self._earliest.directories.keys() | {
            path for path, entry in self._latest.directories.items() if entry.inode <= self._shared
        }
        self.possible_base_directories = self.base_directories.union(
            self._latest.directories if self.has_base else ()
        )

    def differences(self) -> Iterator[Versions]:
        """Yield the versions of each file that differs between the two sides of a split brain.

        One side is the cluster's /etc/pve. The other is the tree of the side whose changes were
        discarded.
        """
        kept, current = self.kept.files, self.current.files
        renamed = self._renamed()
        for key in (kept.keys() | current.keys()) - set(renamed.values()):
            if kept.get(key) != current.get(key):
                side = self._tree_with_base(key)
                base = (side or self._earliest).files.get(key)
                yield Versions(
                    base, kept.get(renamed.get(key, key)), current.get(key), side is not None
                )
        for old, new in renamed.items():
            if old not in current:
                yield Versions(self._latest.files[old], kept[new], None)

    def _tree_with_base(self, key: int | bytes) -> IndexedTree | None:
        """Return the snapshot that has a file's merge base; None if that cannot be decided.

        There are two candidates: an earlier and a later snapshot of /etc/pve. The cluster split at
        some time between them. ``key`` is the file's path, or the VMID for a guest.
        """
        earliest = self._earliest
        latest = self._latest
        early, late, now = (side.entries.get(key) for side in (earliest, latest, self.current))
        if late is not None and late.version <= self._shared:
            return latest
        if early is not None:
            return earliest if early == now else None
        return None if late or not self.has_base or self._may_predate(key) else latest

    def _may_predate(self, key: int | bytes) -> bool:
        """Whether a file missing from the merge base may have existed when the cluster split.

        The exact moment of the split may be unknown. The base is then only known to lie between two
        snapshots of /etc/pve, and a short-lived file can be missing from both. ``key`` is the
        file's path, or the VMID for a guest.
        """
        # Both snapshots miss a file that was created after the first, and renamed or removed before
        # the second.
        first, last = self._earliest.tree.root.version, self._latest.tree.root.version
        if first == last:
            return False
        own, now = self.kept.entries.get(key), self.current.entries.get(key)
        is_renamed = own is not None and own.inode <= last
        was_received = now is not None and first < now.inode <= last
        # Saving by a rename hides the age of a file. Two guests with one VMID conflict anyway.
        may_be_replaced = own is not None and now is not None and isinstance(key, bytes)
        return is_renamed or was_received or may_be_replaced

    def _renamed(self) -> dict[int | bytes, int | bytes]:
        """Map the old path or VMID to the new one, for each file that the losing side renamed.

        Only renames to a previously unused name are included. A temporary file that was renamed to
        its final name counts as a new file.
        """
        taken = self._latest.files.keys() | self.current.files.keys()
        new = {
            entry.inode: key
            for key, entry in self.kept.entries.items()
            if key not in taken and is_merged(self.kept.files[key].path)
        }
        return {
            key: new[entry.inode]
            for key, entry in self._latest.entries.items()
            if entry.inode in new and entry.version <= self._shared and key not in self.kept.files
            if is_merged(self._latest.files[key].path)
        }


def _is_ancestor(base: Tree, later: Tree) -> bool:
    return base.root.version <= later.root.version and not contradicts(base, later)
