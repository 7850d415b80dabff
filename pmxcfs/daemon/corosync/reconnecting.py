"""Reconnects to a corosync service, with backoff and without flooding the log."""

import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

import trio

from pmxcfs.core.ids import value
from pmxcfs.core.log import get_logger
from pmxcfs.daemon.corosync.handle import (
    ANSWER_S_MAX,
    CLOSE_S_MAX,
    Code,
    CorosyncError,
    Handle,
    call_with_late_warning,
    close_with_timeout,
    in_worker,
)
from pmxcfs.daemon.loop.cleanup import with_cleanup

ABSENT_S = 0.5
"""How long to wait before connecting again if corosync was not running."""

TICK_S = 1.0
"""The minimum delay from the end of one connection to corosync to the next attempt."""
GAP_S = 6.0
"""The delay from the start of one connection, or from a repeated leave, to the next attempt.

Each join makes all members synchronise, so a node that keeps failing must leave them time to work.
The delay never grows: partitions and the faults of other nodes also make a healthy node leave, and
HA fences a node that stays away.
"""

BACKOFF_RESET_S = 300.0
"""The backoff is reset if this much time has passed since the node last left the group."""


ABSENCE_S_NORMAL = 15.0
"""How long corosync may be down without a warning: systemd starts it after this daemon, and stops
it first.
"""


@value(frozen=True, slots=True)
class Outage:
    """Why a corosync service is unavailable, and since when (UNIX seconds)."""

    sentence: str
    since_s: int


AnyHandle = TypeVar("AnyHandle", bound=Handle[Any])


class ServiceClient:
    """The base class of clients that stay connected to a corosync service.

    A subclass loops over ``wait_for_next_attempt`` and ``attempt``, which opens and uses one
    connection. This class schedules reconnections, and warns once per outage.

    Attributes:
        trouble: why the service is unavailable; None while it is available.

    Source: docs/formats.md, "Replication".
    """

    def __init__(self, log_domain: str) -> None:
        self._log = get_logger(log_domain)
        self._gap_began_s: float | None = None
        self._failing_since_s: float | None = None
        self._has_warned = False
        self._has_connected = False
        self.trouble: Outage | None = None
        self._left_at_s: float | None = None
        self._leaves = 0
        self._is_urgent = trio.Event()

    async def wait_for_next_attempt(self) -> None:
        """Wait until the next connection attempt is due; the first attempt is due at once.

        A refused connection is retried quickly, to find a restarted corosync soon. Repeated
        attempts to join a process group wait longer, because each join makes all members
        synchronise.
        """
        if self._gap_began_s is not None and not self._has_connected:
            await trio.sleep(ABSENT_S)
        elif self._gap_began_s is not None:
            await trio.sleep(TICK_S)
            with trio.move_on_at(self._gap_began_s + GAP_S):
                await self._is_urgent.wait()
        self._gap_began_s = trio.current_time()
        self._has_connected = False
        self._is_urgent = trio.Event()

    def shorten_pause(self) -> None:
        """Limit the current or the next pause between two connections to ``TICK_S``."""
        self._is_urgent.set()

    async def attempt(self, handle: AnyHandle, use: Callable[[AnyHandle], Awaitable[None]]) -> None:
        """Open a connection, use it until it fails, and close it, even if this task is cancelled.

        Opening the connection blocks until corosync responds or dies. A timeout would not help:
        there is no connection to abort yet, and another attempt would block just as long.
        """
        await with_cleanup(partial(self._open_and_use, handle, use), partial(self._close, handle))

    async def _open_and_use(
        self, handle: AnyHandle, use: Callable[[AnyHandle], Awaitable[None]]
    ) -> None:
        try:
            await in_worker(
                call_with_late_warning, handle.open, ANSWER_S_MAX, self.note_slow_connect
            )
            self._has_connected = True
            await use(handle)
        except CorosyncError as error:
            self.note_failure(error)
        except BaseExceptionGroup as failures:  # from several tasks, all with the same cause
            ours, others = failures.split(CorosyncError)
            if ours is not None:
                self.note_failure(_first(ours))
            if others is not None:
                raise others from None

    async def _close(self, handle: Handle[Any]) -> None:
        if not await close_with_timeout(handle, CLOSE_S_MAX):
            self._log.warning("corosync is not responding, aborting the connection")

    def note_left(self) -> None:
        """Record that this node is leaving the process group.

        If it leaves again within ``BACKOFF_RESET_S`` seconds, it waits longer before it rejoins.
        """
        now_s = trio.current_time()
        is_repeated = self._left_at_s is not None and now_s - self._left_at_s < BACKOFF_RESET_S
        self._leaves = self._leaves + 1 if is_repeated else 1
        self._left_at_s = now_s
        if self._leaves > 1 and not self._is_urgent.is_set():
            self._gap_began_s = now_s
            self._log.warning(
                "left the process group repeatedly, backing off before rejoining",
                times=self._leaves,
                pause_s=GAP_S,
            )

    def note_failure(self, error: CorosyncError) -> None:
        """Record the failure of a connection attempt or of an established connection."""
        now_s = trio.current_time()
        if self._failing_since_s is None:
            self._failing_since_s = now_s
        is_normal = error.code == Code.LIBRARY and now_s - self._failing_since_s < ABSENCE_S_NORMAL
        if not (is_normal or self._has_warned):
            self._log.warning("corosync is unavailable, retrying", error=str(error))
            self._has_warned = True
        self._note_trouble(str(error))

    def note_slow_connect(self) -> None:
        """Record and log that corosync is slow to answer a connection request.

        This may be called from any thread.
        """
        self._note_trouble("corosync is not responding to the connection request")
        self._log.warning(
            "corosync is not responding to the connection request, still waiting",
            waited_s=ANSWER_S_MAX,
        )

    def note_success(self) -> None:
        """Record that the corosync service is available, which ends any outage."""
        if self._has_warned:
            self._log.info("corosync is available again")
        self._failing_since_s = None
        self._has_warned = False
        self.trouble = None

    def _note_trouble(self, sentence: str) -> None:
        since_s = int(time.time()) if self.trouble is None else self.trouble.since_s
        self.trouble = Outage(sentence, since_s)


def _first(failures: BaseExceptionGroup[CorosyncError]) -> CorosyncError:
    """Return the first error of a possibly nested exception group."""
    first = failures.exceptions[0]
    return first if isinstance(first, CorosyncError) else _first(first)
