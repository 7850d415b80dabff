"""Runs checkpoints on two threads, so that commits go on while the files are synced.

``core/storage/checkpoints.py`` has the steps, and ``schedule.py`` the deadlines.
"""

from collections.abc import Callable
from time import perf_counter_ns

from pmxcfs.core.errors import TemporaryStorageError
from pmxcfs.core.storage.checkpoints import InterruptedCheckpointError
from pmxcfs.core.storage.database import Database
from pmxcfs.daemon.process.counters import Durations
from pmxcfs.daemon.storage.lane import Lane
from pmxcfs.daemon.storage.pending import Pending
from pmxcfs.daemon.storage.schedule import Schedule


class Checkpointer:
    """The checkpoints of a running daemon.

    Args:
        lanes: that of the commits, and that of the syncs.

    Attributes:
        durations: how long each one took.
    """

    def __init__(
        self,
        database: Database,
        pending: Pending,
        schedule: Schedule,
        lanes: tuple[Lane, Lane],
        clock: Callable[[], float],
    ) -> None:
        self.durations = Durations()
        self._database = database
        self._pending = pending
        self._schedule = schedule
        self._database_lane, self._sync_lane = lanes
        self._clock = clock

    @property
    def is_urgent(self) -> bool:
        """Whether the log is so long that commits wait for a checkpoint."""
        return self._schedule.is_checkpoint_urgent(self._database.log_bytes)

    @property
    def due_s(self) -> float | None:
        """When the next checkpoint is due; None if none is."""
        return self._schedule.checkpoint_due_s(self._database.log_bytes)

    async def attempt(self, on_emptied: Callable[[], None]) -> None:
        """Make a checkpoint, or else schedule another attempt. Raise a permanent StorageError."""
        began_ns = perf_counter_ns()
        try:
            await self.empty_log()
            if self._pending.sealed:  # a commit has yet to be retried
                self._schedule.postpone_checkpoint(self._clock(), is_interrupted=True)
                return
            self._schedule.note_checkpoint()
            on_emptied()
            await self._sync_lane.call(self._database.checkpoints.sync)
        except TemporaryStorageError as error:  # the log has the changes
            is_interrupted = isinstance(error, InterruptedCheckpointError)
            self._schedule.postpone_checkpoint(self._clock(), is_interrupted=is_interrupted)
        else:
            self.durations.note(perf_counter_ns() - began_ns)

    async def empty_log(self) -> None:
        """Copy the log into ``config.db``, and truncate it. The truncation is not synced."""
        checkpoints = self._database.checkpoints
        await self._database_lane.call_with_lock(checkpoints.begin)
        await self._sync_lane.call(checkpoints.sync)
        await self._database_lane.call_with_lock(checkpoints.copy_log)
        await self._sync_lane.call(checkpoints.sync)
        await self._database_lane.call_with_lock(checkpoints.end)
