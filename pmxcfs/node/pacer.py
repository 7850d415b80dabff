"""Does a C daemon's work for the changes that ``pmxcfs.replication.pace`` counts as outstanding.

Each becomes a transaction of its own. So does each change of another paced node in the meantime,
since a C daemon has to store them all. The database then rests half as long as it has worked,
which leaves room for C daemons with slower disks, and for their own changes.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from math import inf
from time import monotonic

import trio

from pmxcfs.errors import StorageError
from pmxcfs.ids import Member
from pmxcfs.replication.events import Answer, Commit, Effect, Ticket
from pmxcfs.replication.pace import Pace
from pmxcfs.storage.writer import COMMIT_DELAY_S, Writer

WAIT_S_MAX = 1.0
"""The longest rest, and the longest wait for a disk that is known to be stalled or failing."""


class Pacer:
    """Releases outstanding changes once they are stored, while ``run`` is active.

    Attributes:
        released_s: when it last did.
    """

    def __init__(
        self, pace: Pace, storage: Writer, fsync_members: Callable[[], Collection[Member]]
    ) -> None:
        pace.fsync_members = fsync_members
        self.released_s = -inf
        self._pace, self._storage = pace, storage
        self._answered: set[Ticket] = set()
        self._has_answered, self._is_awaited = trio.Event(), trio.Event()

    def commit(
        self, effects: list[Effect], commit: Callable[[list[Effect]], list[Effect]]
    ) -> list[Effect]:
        """Pass effects to ``commit`` in parts, one for each transaction; return those now due."""
        c_nodes = {member.node_id for member in self._pace.c_members}
        due: list[Effect] = []
        start = 0
        for end, effect in enumerate(effects, 1):
            message = effect.message if isinstance(effect, Commit) else None
            if message is not None and message.writer in c_nodes:  # those pace themselves
                self._pace.is_storing = False  # the loop is busy anyway
            elif message is not None:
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
        progress, counted_s = self._storage.progress, 0.0
        while True:
            await self._has_answered.wait()
            with trio.move_on_after(COMMIT_DELAY_S):
                await self._is_awaited.wait()
            tickets, self._answered, self._has_answered = self._answered, set(), trio.Event()
            self._pace.is_storing = True
            await self._wait_for_commit()
            passed_s = monotonic() - self.released_s
            worked_s, counted_s = min(progress.busy_s - counted_s, passed_s), progress.busy_s
            rest_s = 0.5 * worked_s - (passed_s - worked_s)
            if rest_s > 0:
                await trio.sleep(min(rest_s, WAIT_S_MAX))
            self.released_s, self._is_awaited = monotonic(), trio.Event()
            release(tickets)

    async def _wait_for_commit(self) -> None:
        storage = self._storage
        batch = storage.request_commit()
        with suppress(StorageError):  # the gate refuses changes then
            while storage.progress.stored < batch:
                with trio.move_on_after(WAIT_S_MAX):
                    await storage.wait_for(batch)
                if storage.progress.is_stalled:
                    return
