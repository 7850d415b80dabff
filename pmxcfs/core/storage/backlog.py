"""The changes that wait in memory for one database transaction."""

from collections.abc import Sequence
from random import randrange
from typing import Final

from pmxcfs.core.storage.database import Database
from pmxcfs.core.storage.effects import Commit, Effect, KeepTree, StorePast
from pmxcfs.core.storage.kept.past_file import PastFile
from pmxcfs.core.storage.spool import fingerprint_of
from pmxcfs.core.tree.entry import ROOT_INODE, Change, Entry, Inode
from pmxcfs.core.tree.paths import is_lock_or_ha_state
from pmxcfs.core.tree.tree import Tree

ROW_BYTES: Final = 2048
"""Half of a page. A change counts it for its old row and for its new one."""


def may_wait(entry: Entry | None, tree: Tree) -> bool:
    """Whether an entry is nothing that a person has saved: the root, a lock, or HA's status."""
    if entry is None or entry.inode == ROOT_INODE:
        return True
    if tree.get(entry.parent) is None:
        return False
    return is_lock_or_ha_state(tree.path_of(entry.parent) + b"/" + entry.name)


def is_status(change: Change, tree: Tree) -> bool:
    """Whether a change only concerns such entries."""
    return may_wait(change.before, tree) and may_wait(change.after, tree)


def _has_commands(entry: Entry | None) -> bool:
    """Whether an entry has a person's requests to HA, which otherwise rewrites that file empty."""
    return entry is not None and entry.size > 0 and entry.name == b"crm_commands"


def _size_bytes(entry: Entry | None) -> int:
    return 0 if entry is None else ROW_BYTES + entry.size


class Backlog:
    """Everything that the database lacks while it has this ``mark``, ``root`` and ``fingerprint``.

    Changes are coalesced by inode, so they need no more memory than the tree itself.

    Attributes:
        size_bytes: roughly what the transaction writes.
        kept: the trees that must be on disk before the transaction replaces them.
        past_before: the record for ``config.db.past`` that must precede the changes; empty if none.
        past_after: the record of a copied tree, which must follow them. Otherwise a crash could
            leave a lineage with changes that the stored tree never had.
    """

    def __init__(self, mark: int, root: Entry, fingerprint: int) -> None:
        self.fingerprint = fingerprint
        self.mark = mark
        self.root = root
        self.size_bytes = 0
        self.kept: list[KeepTree] = []
        self.past_before = self.past_after = b""
        self._has_copy = False
        self._optional: set[Inode] = set()
        # Each kept tree ends a stage, so that replaying the stages can reproduce it.
        self._stages: list[dict[Inode, Change]] = [{}]

    def add(self, effects: Sequence[Effect]) -> None:
        """Add the ``Commit``, ``StorePast`` and ``KeepTree`` effects, in order."""
        for effect in effects:
            if isinstance(effect, Commit):
                self._has_copy |= effect.is_copy
                self._coalesce(effect.changes)
            elif isinstance(effect, StorePast):
                if self._has_copy:
                    self.past_after = effect.record
                else:
                    self.past_before = effect.record
            elif isinstance(effect, KeepTree):
                self.kept.append(effect)
                self._stages.append({})

    @property
    def has_changes(self) -> bool:
        """Whether any entry differs from the database."""
        return any(self._stages)

    def has_saves(self, tree: Tree) -> bool:
        """Whether more than locks and HA's status differs from the database."""
        return not all(is_status(change, tree) for change in self.changes)

    def has_only_status(self, tree: Tree) -> bool:
        """Whether it has nothing but changes of locks and HA's status."""
        if self.kept or self.past_before or self.past_after or self._has_copy:
            return False
        return not (self._stages[0] and self.has_saves(tree))

    @property
    def changes(self) -> list[Change]:
        """What the transaction writes."""
        return [change for stage in self._stages for change in stage.values()]

    def extended_by(self, changes: Sequence[Change]) -> "Backlog":
        """Return a copy with further changes. It must have nothing but changes itself."""
        extended = Backlog(self.mark, self.root, self.fingerprint)
        extended._optional = self._optional.copy()
        extended._stages = [self._stages[0].copy()]
        extended._coalesce(changes)
        return extended

    def may_defer(self, effects: Sequence[Effect], tree: Tree) -> bool:
        """Whether the effects that were just added may wait for a later commit."""
        for effect in effects:
            if isinstance(effect, StorePast) or (isinstance(effect, Commit) and effect.is_copy):
                return False
            if isinstance(effect, Commit):
                for change in effect.changes:
                    if not is_status(change, tree) or self._releases_stored_lock(change):
                        return False
                    if _has_commands(change.before) or _has_commands(change.after):
                        return False
        return True

    def _releases_stored_lock(self, change: Change) -> bool:
        """Whether a power failure would bring back a lock that this change of status removes."""
        lock = change.before
        is_release = change.after is None and lock is not None and lock.is_directory
        return is_release and change.inode in self._stages[-1]

    def successor(self, last_mark: int) -> "Backlog":
        """Return an empty backlog for later changes. After the mark 0 comes a random one."""
        mark = last_mark + 1 if 0 < last_mark < 2**31 - 1 else randrange(1, 2**30)
        root = self.root
        fingerprint = self.fingerprint
        for stage in self._stages:
            fingerprint ^= fingerprint_of([each.before for each in stage.values()])
            fingerprint ^= fingerprint_of([each.after for each in stage.values()])
            change = stage.get(ROOT_INODE)
            if change is not None and change.after is not None:
                root = change.after
        return Backlog(mark, root, fingerprint)

    def note_optional(self, tree: Tree) -> None:
        """Find the locks and HA status, which are dropped if an edit removes their directory."""
        for inode, change in self._stages[-1].items():
            if may_wait(change.after, tree):
                self._optional.add(inode)

    def coalesced(self) -> list[Effect]:
        """Return the shortest list of effects that has the same result as all added ones."""
        effects: list[Effect] = [StorePast(self.past_before)] if self.past_before else []
        for index, stage in enumerate(self._stages):
            if stage:
                effects.append(Commit(tuple(stage.values()), is_copy=self._has_copy))
            if index < len(self.kept):
                effects.append(self.kept[index])
        if self.past_after:
            effects.append(StorePast(self.past_after))
        return effects

    def write(self, database: Database, past: PastFile, successor: "Backlog") -> None:
        """Run the transaction. This blocks. Save the ``kept`` trees first."""
        database.check()
        past.store(self.past_before)
        database.commit(self.changes, successor.mark, self._optional)
        database.fingerprint = successor.fingerprint
        if self._has_copy:
            past.sync_log()
        past.store(self.past_after)

    def _coalesce(self, changes: Sequence[Change]) -> None:
        stage = self._stages[-1]
        for change in changes:
            inode = change.inode
            earlier = stage.get(inode)
            self.size_bytes += _size_bytes(change.after)
            if earlier is None:
                self.size_bytes += _size_bytes(change.before)
                stage[inode] = change
                continue
            self.size_bytes -= _size_bytes(earlier.after)
            if earlier.before is None and change.after is None:  # created, and removed again
                del stage[inode]
            else:
                stage[inode] = Change(earlier.before, change.after)
