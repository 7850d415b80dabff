"""The threads in which the writer calls the disk."""

from collections.abc import Callable

from pmxcfs.core.errors import StorageError
from pmxcfs.daemon.loop.coroutines import FairLock
from pmxcfs.daemon.loop.threads import ReserveThread, in_thread
from pmxcfs.daemon.storage.disk_health import DiskCall, DiskProgress


class Lane:
    """A thread for calls that can block on the disk. Its users share it by ``lock``."""

    def __init__(self, progress: DiskProgress) -> None:
        self.lock = FairLock()
        self._worker = ReserveThread()
        self._progress = progress
        self._running: DiskCall | None = None

    @property
    def silent_s(self) -> float:
        """For how long the running call has made no progress; 0 if there is none."""
        return 0.0 if self._running is None else self._running.silent_s

    def note_response(self) -> None:
        """Record that the running call makes progress. Its thread calls this."""
        if self._running is not None:
            self._running.checks = 0

    async def call_with_lock(self, call: Callable[[], None]) -> None:
        """Wait for the lane, and make a call."""
        async with self.lock:
            await self.call(call)

    async def call(self, call: Callable[[], None]) -> None:
        """Make a call. Once it has begun, it cannot be cancelled."""
        self._running = running = self._progress.begin_call(self._worker.native_id)
        try:
            await in_thread(call, thread=self._worker)
        except OSError as error:  # after XFS has shut down, even fstat fails
            raise StorageError(f"the database's disk has failed: {error}") from error
        finally:
            self._running = None
            self._progress.end_call(running)

    def close(self) -> None:
        """End the thread once it has finished its call."""
        self._worker.close()
