"""The transactions that the database lacks, which the spool mirrors."""

from collections.abc import Sequence

from pmxcfs.core.storage.backlog import Backlog
from pmxcfs.core.storage.effects import Commit, Effect
from pmxcfs.core.storage.spool import Mark, Spool
from pmxcfs.core.tree.entry import Change, inverse_of
from pmxcfs.core.tree.state import Memdb

QUEUE_MAX, QUEUE_BYTES_MAX = 256, 48 * 1024 * 1024
"""With this many transactions waiting, all further changes share one."""


class _Ahead:
    """A running transaction with changes that the tree and the spool do not have yet.

    Attributes:
        base: the open backlog, whose changes so far it includes. New ones still go there.
        is_spooled: whether the spool fits the database both before and after it.
        is_passed: whether other changes were made meanwhile.
    """

    def __init__(self, base: Backlog, transaction: Backlog, successor: Backlog) -> None:
        self.base = base
        self.transaction = transaction
        self.successor = successor
        self.is_spooled = self.is_passed = False

    def reversal(self) -> Commit:
        """Return what takes the transaction back."""
        return Commit(inverse_of(self.transaction.changes))


class Pending:
    """A queue of backlogs, each of which is one transaction. New changes go to the last one.

    A *chain* is a list of backlogs to commit, followed by their successor.

    Args:
        recovered: what the database lacks at startup.
        last_mark: the mark after which to continue; 0 for any.

    Attributes:
        sealed: how many transactions are being committed, or have to be retried.
    """

    def __init__(self, memdb: Memdb, spool: Spool, recovered: Backlog, last_mark: int) -> None:
        self.spool = spool
        self.sealed = 0
        self._memdb = memdb
        self._last_mark = last_mark
        self._queue = [recovered]
        self._ahead: _Ahead | None = None
        self._lacks_mark = False
        self._rewrite_spool()

    @property
    def size_bytes(self) -> int:
        """Roughly how much has yet to be committed."""
        size_bytes = 0
        for backlog in self._queue:
            size_bytes += backlog.size_bytes
        return size_bytes

    @property
    def has_saves(self) -> bool:
        """Whether more than locks and HA's status has yet to be committed."""
        return any(each.has_saves(self._memdb.tree) for each in self._queue)

    @property
    def chain(self) -> list[Backlog]:
        """The chain of the sealed transactions."""
        return self._queue[: self.sealed + 1]

    def add(self, effects: Sequence[Effect]) -> None:
        """Add effects to the last transaction, and to the spool."""
        ahead = self._ahead
        if ahead is not None:
            ahead.is_passed = True
            if not ahead.is_spooled:
                self._rewrite_spool()
        self._spool_mark()
        self.spool.append(effects)
        self._queue[-1].add(effects)

    def may_defer(self, effects: Sequence[Effect]) -> bool:
        """Whether the effects that were just added may wait for a later commit."""
        return self._queue[-1].may_defer(effects, self._memdb.tree)

    def begin_transaction(self) -> None:
        """Keep the next changes from sharing a transaction with the earlier ones."""
        has_room = len(self._queue) <= QUEUE_MAX and self.size_bytes < QUEUE_BYTES_MAX
        if has_room and self._queue[-1].has_changes:
            self._append_backlog()

    def seal(self) -> None:
        """Seal all transactions."""
        self.sealed = len(self._queue)
        self._append_backlog()

    def note_committed(self, count: int) -> None:
        """Drop the first transactions. After the last sealed one, the spool drops them too."""
        del self._queue[:count]
        self._ahead = None
        self.sealed -= count
        if self.sealed:
            return
        if len(self._queue) == 1 and not self._queue[0].coalesced() and self.spool.try_to_clear():
            self._lacks_mark = True
            self._spool_mark()  # it tells a recovery that a stop's copy of the spool is outdated
            return
        if all(each.mark != self.spool.last_mark for each in self._queue):
            self.spool.close(is_needed=False)  # it is full, and no longer needed
        self._rewrite_spool()

    def chain_ahead(self, changes: tuple[Change, ...]) -> list[Backlog]:
        """Return a chain of all that is pending, and of changes that bypass the spool.

        Pending locks share the transaction of those changes. If that fails, they stay pending.
        """
        tree = self._memdb.tree
        if len(self._queue) > self.sealed + 1 or not self._queue[-1].has_only_status(tree):
            self.seal()
        base = self._queue[-1]
        base.note_optional(tree)
        transaction = base.extended_by(changes)
        self._ahead = ahead = _Ahead(base, transaction, self._successor_of(transaction))
        return [*self._queue[:-1], transaction, ahead.successor]

    def note_committed_ahead(self) -> bool:
        """Record that the result of ``chain_ahead`` is committed; return whether nothing follows.

        What was added meanwhile continues the tree without its changes, so these are reverted.
        """
        ahead = self._ahead
        assert ahead is not None
        if ahead.is_passed:
            later = [effect for each in self._queue[self.sealed :] for effect in each.coalesced()]
            ahead.successor.add([ahead.reversal(), *later])
        self._queue = [ahead.successor]
        self._ahead = None
        self.sealed = 0
        if not ahead.is_passed and self.spool.try_to_clear():
            self._lacks_mark = True  # most likely the next change is stored ahead too
        else:
            self.note_committed(0)
        return not ahead.is_passed

    def check_spool(self) -> None:
        """Rewrite the spool if it has grown too much, or was removed."""
        if self.spool.needs_rewrite():
            self._rewrite_spool()

    def _successor_of(self, backlog: Backlog) -> Backlog:
        successor = backlog.successor(self._last_mark)
        self._last_mark = successor.mark
        return successor

    def _append_backlog(self) -> None:
        last = self._queue[-1]
        last.note_optional(self._memdb.tree)
        self._spool_mark()
        self._queue.append(self._successor_of(last))
        self.spool.append_mark(_mark_of(self._queue[-1]))

    def _spool_mark(self) -> None:
        """Begin an emptied spool with the mark of the database."""
        if self._lacks_mark:
            self._lacks_mark = False
            self.spool.append_mark(_mark_of(self._queue[0]))

    def _rewrite_spool(self) -> None:
        ahead = self._ahead
        effects: list[Effect] = []
        for backlog in self._queue:
            if ahead is not None and ahead.base is backlog:
                # The database may get those changes at any moment. The spool must fit either way.
                effects += [_mark_of(backlog), *ahead.transaction.coalesced()]
                effects += [_mark_of(ahead.successor), ahead.reversal()]
                ahead.is_spooled = True
            effects += [_mark_of(backlog), *backlog.coalesced()]
        self._spool_mark()  # the old file stays in use if this fails
        self.spool.rewrite(effects)


def _mark_of(backlog: Backlog) -> Mark:
    return Mark(backlog.mark, backlog.root, backlog.fingerprint)
