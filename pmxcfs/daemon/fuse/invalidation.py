"""Follows the changes of the tree: decides which file keeps an id, and what the kernel must drop.

The docstring of ``pmxcfs.daemon.fuse`` explains the caching rule that this module implements.
"""

from collections.abc import Sequence

from pmxcfs.core.storage.effects import Ticket
from pmxcfs.core.tree.entry import ROOT_INODE, Change, Entry
from pmxcfs.daemon.fuse.inode_table import InodeTable
from pmxcfs.daemon.fuse.inodes import Draft, File


class Invalidator:
    """Updates the inode table after each change of the tree, before any caller is answered.

    Attributes:
        expected: the pending changes that came through this mount, with the file of each write or
            create. The kernel's cache for that file needs no invalidation.
    """

    def __init__(self, table: InodeTable) -> None:
        self.expected: dict[Ticket, File | None] = {}
        self._table = table
        self._tree = table.tree

    def invalidate(
        self, changes: Sequence[Change], ticket: Ticket | None, is_replacement: bool = False
    ) -> None:
        """Invalidate cached attributes and listings after an operation on the file tree.

        ``ticket`` is the id of the local request that caused the changes; None if there was none.
        With ``is_replacement``, the written file is removed, and a new one takes its place.
        """
        table = self._table
        arrivals: list[Entry] = []
        is_own = ticket is not None and ticket in self.expected
        writer = None if ticket is None else self.expected.pop(ticket, None)
        for change in changes:
            if change.inode == ROOT_INODE:  # every change updates the root, but not visibly
                continue
            after = change.after
            has_moved = _has_moved(change)
            is_displaced = False
            if not is_own and (has_moved or is_replacement):  # the ids stay with their paths
                is_displaced = table.displace(change.inode)
                if after is not None:
                    arrivals.append(after)
            elif after is None or is_replacement:  # the ids stay with the removed file
                for inode in table.inodes_of(change.inode):
                    if isinstance(inode, File):
                        inode.is_removed_here = True
            if after is None:
                table.drop_st_ino(change.inode)
            elif is_replacement or is_displaced:
                for inode in table.inodes_of(change.inode):
                    table.apply_external_change(inode, None)
                table.renew_st_ino(after)
            self._update(change, writer, has_moved)
        for entry in arrivals:  # last, since a rename also removes its target
            table.note_arrival(entry)

    def _update(self, change: Change, writer: File | None, has_moved: bool) -> None:
        """Give the new entry to its inodes. The kernel knows of a change through ``writer``."""
        table = self._table
        after = change.after
        if after is not None and isinstance(writer, Draft) and writer.is_local:
            table.adopt_draft(writer, after)
        elif after is not None and writer is not None and change.before is None:
            table.add_new_file(writer, after)
        if has_moved:
            table.drop_listing(change.before)
            table.drop_listing(after)
        for inode in table.inodes_of(change.inode):
            if after is not None and writer is not None and inode is writer:
                writer.update(after)
                continue
            if after is not None and has_moved and isinstance(inode, File):
                inode.path = table.path_of(after)
            table.apply_external_change(inode, after)

    def invalidate_all(self) -> None:
        """Invalidate the kernel's cached attributes of all files and directories.

        Call this when the permissions have changed, or when the whole file tree was replaced, as by
        another node's copy. Files that are not in the new tree are treated as deleted.
        """
        table = self._table
        is_replaced = table.tree is not self._tree
        self._tree = table.tree
        for draft in table.drafts.values():
            table.invalidate(draft)
        for inode in table.inodes_in_tree():
            if not isinstance(inode, File):
                table.apply_external_change(inode, None)
            elif is_replaced and inode.virtual is None:
                table.apply_external_change(inode, self._entry_in_new_tree(inode))
            else:
                table.invalidate(inode)
        if is_replaced:
            table.renumber()

    def _entry_in_new_tree(self, file: File) -> Entry | None:
        """Return a file's entry in a tree that has replaced ours, or else note the file's home.

        It is only the same file if both path and inode number match: nodes in different network
        partitions assign the same inode numbers to different entries.
        """
        table = self._table
        entry = self._tree.find(file.path)
        if entry is None or entry.inode != file.entry.inode or entry.is_directory:
            table.set_home(file, file.path)
            return None
        if file.opens and table.on_replacing is not None:
            table.on_replacing(file, entry)
        return entry


def _has_moved(change: Change) -> bool:
    """Whether an entry was created, removed or renamed."""
    before, after = change.before, change.after
    if before is None or after is None:
        return True
    return before.parent != after.parent or before.name != after.name
