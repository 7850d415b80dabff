"""Does a C daemon's work for the changes that ``replication.gate`` counts as outstanding.

The cost of a change for a C daemon depends on the file's size, the disk and the other writers, and
no formula fits all of them. So this node does the same work. It does so for a few changes at a
time, since handing each one to the database's thread would cost more than the transaction.

A local change is outstanding from when it is sent until its *round* ends:

1. Each change, of this node and of the others, becomes a transaction of its own. Another node gets
   at most two transactions for each outstanding change, so that a faster one does not starve this
   one.
2. The transactions are committed after the usual delay, or as soon as a change is held. If the
   database is locked or full, or the disk has been silent for 3 s, this step ends after a second.
3. The database rests until it has been idle half as long as it has worked, which leaves room for C
   daemons with slower disks, and for their own changes. The rest lasts at most a second, or as long
   as step 2 took.

A C daemon only writes as fast as it stores. So two thirds of what the average one writes are
*credit*, which can end that wait early. Otherwise their changes, which keep the database busy,
would starve this node's.

- Steps 2 and 3 end early once the credit earned during them exceeds the changes that they wait for.
  The next round's changes then share their transaction.
- After each round, held changes up to its credit pass together, even if they exceed the window.
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from math import inf
from time import monotonic

import trio

from pmxcfs.core.errors import StorageError
from pmxcfs.core.ids import Member
from pmxcfs.core.storage.effects import Commit, Effect, Ticket
from pmxcfs.daemon.replication.events import Answer
from pmxcfs.daemon.replication.gate import CHANGES_MIN, ROW_BYTES, Pace
from pmxcfs.daemon.storage.writer import Writer

WAIT_S_MAX = 1.0
"""The longest wait for a stalled or failing disk, and the longest rest after a shorter commit."""

COLLECT_S = 0.05
"""How long a round collects changes, unless one is held."""

ROUND_S = 1.0
"""A round takes as many changes as the one before has released in this time."""


class Pacer:
    """Releases outstanding changes once they are stored, while ``run`` is active.

    Attributes:
        released_s: when it last did.
    """

    def __init__(
        self, pace: Pace, storage: Writer, fsync_members: Callable[[], Collection[Member]]
    ) -> None:
        pace.fsync_members = fsync_members
        # After a power failure the highest stored version wins, and a C daemon stores each change.
        storage.may_defer = lambda: not pace.c_members
        self.released_s = -inf
        self._pace = pace
        self._storage = storage
        self._answered: set[Ticket] = set()
        self._has_answered = trio.Event()
        self._is_awaited = trio.Event()
        self._waiting = trio.CancelScope()
        self._follows_c = False
        self._counted_s = 0.0
        self._awaited_bytes = self._credit_bytes = 0
        self._transactions: Counter[int] = Counter()  # by node id, since the awaited commit

    def commit(
        self, effects: list[Effect], commit: Callable[[list[Effect]], list[Effect]]
    ) -> list[Effect]:
        """Pass effects to ``commit`` in parts, one for each transaction; return those now due."""
        c_nodes = {member.node_id for member in self._pace.c_members}
        due: list[Effect] = []
        start = 0
        for end, effect in enumerate(effects, 1):
            if not isinstance(effect, Commit) or effect.message is None:
                continue
            writer = effect.message.writer
            if writer in c_nodes:
                self._note_c_change(effect, len(c_nodes))
            if self._needs_transaction(writer):
                self._transactions[writer] += 1
                self._storage.begin_transaction()
                due += commit(effects[start:end])
                start = end
        return due + commit(effects[start:])

    def note_answers(self, effects: Sequence[Effect]) -> None:
        """Record which outstanding changes have been applied, or have failed."""
        for effect in effects:
            if isinstance(effect, Answer) and effect.ticket in self._pace.outstanding:
                self._answered.add(effect.ticket)
                self._has_answered.set()
        if self._pace.held:
            self._is_awaited.set()

    async def run(self, release: Callable[[Collection[Ticket]], None]) -> None:
        """Pass the answered changes to ``release`` after each commit and rest, until cancelled."""
        while True:
            await self._wait_for_answer()
            began_s = monotonic()
            with trio.move_on_after(COLLECT_S):
                await self._is_awaited.wait()
            tickets, self._answered, self._has_answered = self._answered, set(), trio.Event()
            self._pace.is_storing = True
            self._awaited_bytes = sum([self._pace.outstanding[each][1] for each in tickets])
            self._waiting = trio.CancelScope()
            with self._waiting:
                await self._commit_and_rest()
            self._follows_c = self._waiting.cancelled_caught
            self._pace.credit_bytes, self._credit_bytes = self._credit_bytes, 0
            self.released_s = monotonic()
            self._is_awaited = trio.Event()
            rounds = ROUND_S / max(self.released_s - began_s, COLLECT_S)
            self._pace.changes_max = max(CHANGES_MIN, int(len(tickets) * rounds))
            release(tickets)

    async def _wait_for_answer(self) -> None:
        with trio.move_on_after(ROUND_S):
            return await self._has_answered.wait()
        self._pace.changes_max = CHANGES_MIN  # the disks can become slow during a pause
        return await self._has_answered.wait()

    def _needs_transaction(self, writer: int) -> bool:
        """Not while others set the pace: repeating all their work would starve this node."""
        return not self._follows_c and self._transactions[writer] < 2 * len(self._pace.outstanding)

    def _note_c_change(self, effect: Commit, c_nodes: int) -> None:
        self._pace.is_storing = False  # the loop is busy anyway
        sizes = [each.after.size for each in effect.changes if each.after is not None]
        credit_bytes = 2 * (ROW_BYTES + sum(sizes)) // (3 * c_nodes)
        self._credit_bytes += credit_bytes
        self._awaited_bytes -= credit_bytes
        if self._awaited_bytes < 0:
            self._waiting.cancel()

    async def _commit_and_rest(self) -> None:
        began_s = monotonic()
        await self._wait_for_commit()
        self._transactions.clear()
        passed_s = monotonic() - self.released_s
        busy_s = self._storage.progress.busy_s
        worked_s = min(busy_s - self._counted_s, passed_s)
        self._counted_s = busy_s
        rest_s = 0.5 * worked_s - (passed_s - worked_s)
        if rest_s > 0:
            await trio.sleep(min(rest_s, max(WAIT_S_MAX, monotonic() - began_s)))

    async def _wait_for_commit(self) -> None:
        storage = self._storage
        batch = storage.request_commit()
        with suppress(StorageError):  # the gate refuses changes then
            while storage.progress.stored < batch:
                with trio.move_on_after(WAIT_S_MAX):
                    await storage.wait_for(batch)
                if storage.progress.is_stalled:
                    return
