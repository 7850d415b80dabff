"""The changes that wait in memory for one database transaction."""

from collections.abc import Sequence

from pmxcfs.replication.events import Commit, Effect, KeepTree, StorePast
from pmxcfs.storage import journal
from pmxcfs.storage.database import Database
from pmxcfs.storage.kept.past_file import PastFile
from pmxcfs.tree.entry import ROOT_INODE, Change, Entry, Inode
from pmxcfs.tree.index import fingerprint_of
from pmxcfs.tree.state import AppliedMessage


class Backlog:
    """Everything that the database lacks at the journal mark ``mark``, where its root is ``root``.

    Changes are coalesced by inode, so they need no more memory than the tree itself.

    Attributes:
        messages: the messages that have yet to be appended to the journal.
        journal_bytes: the size of all its journal records, appended or not.
        has_gap: whether the journal lacks a change, such as a copied tree. It then cannot take
            later ones either, and only the transaction stores them.
        kept: the trees that must be on disk before the transaction replaces them.
        past_before: the record for ``config.db.past`` that must precede the changes; empty if none.
        past_after: the record of a copied tree, which must follow them. Otherwise a crash could
            leave a lineage with changes that the stored tree never had.
    """

    def __init__(self, mark: int, root: Entry, fingerprint: int) -> None:
        self.fingerprint = fingerprint
        self.mark = mark
        self.root = root
        self.messages: list[AppliedMessage] = []
        self.journal_bytes = journal.HALF_HEADER_BYTES
        self.has_gap = False
        self.kept: list[KeepTree] = []
        self.past_before = self.past_after = b""
        self._has_copy = False
        # Each kept tree ends a stage, so that replaying the stages can reproduce it.
        self._stages: list[dict[Inode, Change]] = [{}]

    def add(self, effects: Sequence[Effect]) -> None:
        """Add the ``Commit``, ``StorePast`` and ``KeepTree`` effects, in order."""
        for effect in effects:
            if isinstance(effect, Commit):
                self._has_copy |= effect.is_copy
                self._coalesce(effect.changes)
                self._queue_for_journal(effect.message)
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

    @property
    def is_urgent(self) -> bool:
        """Whether the journal cannot take further changes, or soon will not."""
        return self.has_gap or self.journal_bytes > journal.HALF_BYTES // 2

    def successor(self, mark: int) -> "Backlog":
        """Return an empty backlog for the changes after this one."""
        root, fingerprint = self.root, self.fingerprint
        for stage in self._stages:
            fingerprint ^= fingerprint_of([each.before for each in stage.values()])
            fingerprint ^= fingerprint_of([each.after for each in stage.values()])
            change = stage.get(ROOT_INODE)
            if change is not None and change.after is not None:
                root = change.after
        return Backlog(mark, root, fingerprint)

    def coalesced(self) -> list[Effect]:
        """Return the shortest list of effects that has the same result as all added ones."""
        effects: list[Effect] = [StorePast(self.past_before)] if self.past_before else []
        for index, stage in enumerate(self._stages):
            if stage:
                effects.append(Commit(tuple(stage.values()), is_copy=self._has_copy))
            effects += self.kept[index : index + 1]
        return [*effects, StorePast(self.past_after)] if self.past_after else effects

    def write(self, database: Database, past: PastFile, mark: int) -> None:
        """Run the transaction, which sets ``mark``. This blocks. Save the ``kept`` trees first."""
        past.store(self.past_before)
        database.commit([change for stage in self._stages for change in stage.values()], mark)
        past.store(self.past_after)

    def _coalesce(self, changes: Sequence[Change]) -> None:
        stage = self._stages[-1]
        for change in changes:
            inode = change.inode
            earlier = stage.get(inode)
            if earlier is None:
                stage[inode] = change
            elif earlier.before is None and change.after is None:  # created, and removed again
                del stage[inode]
            else:
                stage[inode] = Change(earlier.before, change.after)

    def _queue_for_journal(self, message: AppliedMessage | None) -> None:
        if message is not None and not self.has_gap:
            size_bytes = self.journal_bytes + journal.RECORD_HEADER_BYTES + len(message.payload)
            if size_bytes <= journal.HALF_BYTES:
                self.journal_bytes = size_bytes
                self.messages.append(message)
                return
        self.has_gap = True
