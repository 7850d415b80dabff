"""Asks the other daemons whether they still respond, for the status report and the metrics.

The messages travel in the fsync group; see ``pmxcfs.daemon.replication.fsync.ping``.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import trio

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import NodeId
from pmxcfs.core.storage.effects import Effect
from pmxcfs.daemon.replication.events import Delivered, GroupEvent, SendFailed
from pmxcfs.daemon.replication.fsync.messages import FsyncMessageType, decode
from pmxcfs.daemon.replication.fsync.protocol import FsyncProtocol

PING_WAIT_S_MAX = 1.0
"""The timeout for replies to a ping, which normally take milliseconds. It is also the minimum
interval between pings, since all members have to answer each one.
"""

STALL_S = 3.0
"""corosync counts as stalled if it delivers nothing for this long after a ping."""

_ROUNDING_S = 0.001


class Pinger:
    """Sends pings, and waits for their replies.

    Attributes:
        on_ping: an optional callback, run when a daemon pings the group to see who still responds.
            It is used to send this node's time, so that the nodes can compare their clocks. It runs
            before the ping is answered.
    """

    def __init__(self, node: FsyncProtocol, perform: Callable[[Sequence[Effect]], None]) -> None:
        self._node = node
        self._perform = perform
        self._pinged_at_s = -PING_WAIT_S_MAX
        self._ping_changed = trio.Event()
        self._silent = 0
        self._undelivered_since_s: float | None = None
        self.on_ping: Callable[[], None] | None = None

    @property
    def stalled_s(self) -> float | None:
        """How many seconds corosync has been hanging; None if it is not known to hang.

        This node tests corosync by sending a ping to the process group. Corosync counts as hanging
        if it then delivers nothing for at least ``STALL_S`` seconds.
        """
        if self._undelivered_since_s is None:
            return None
        waited_s = trio.current_time() - self._undelivered_since_s
        return waited_s if waited_s >= STALL_S else None

    def note(self, event: GroupEvent) -> None:
        """Observe an event of the group, before the protocol processes it."""
        if not isinstance(event, SendFailed):
            self._undelivered_since_s = None
        if self.on_ping is not None and _is_ping(event):
            self.on_ping()
        self._ping_changed.set()
        self._ping_changed = trio.Event()

    async def ping_members(self) -> Mapping[NodeId, bool]:
        """Ping the daemons in the fsync process group; return for each node whether it replied.

        The result is empty if this node is not in the group, or if corosync does not deliver the
        ping within ``STALL_S`` seconds.
        """
        if self._has_ping_expired:
            self._send_ping()
        await self._wait_for_answers()
        if (since_s := self._undelivered_since_s) is not None:
            # Wait long enough that ``stalled_s`` reports the stall when this call returns.
            with trio.move_on_at(since_s + STALL_S + _ROUNDING_S):
                while self._undelivered_since_s is not None:
                    await self._ping_changed.wait()
            if self._undelivered_since_s is None:  # other nodes have only just received the ping
                self._pinged_at_s = trio.current_time()
                await self._wait_for_answers()
        return self._node.ping.answers

    async def _wait_for_answers(self) -> None:
        with trio.move_on_at(self._pinged_at_s + PING_WAIT_S_MAX):
            while not self._node.ping.is_complete:
                await self._ping_changed.wait()

    def count_silent(self) -> int:
        """Return how many daemons in the group did not answer the last ping; never waits.

        This also sends a new ping, at most once a second, whose replies a later call counts. So the
        first call returns 0. It is meant for metrics, which are polled.
        """
        if self._has_ping_expired or self._node.ping.is_complete:
            self._silent = sum(
                not has_answered for has_answered in self._node.ping.answers.values()
            )
        if self._has_ping_expired:
            self._send_ping()
        return self._silent

    @property
    def _has_ping_expired(self) -> bool:
        return trio.current_time() - self._pinged_at_s >= PING_WAIT_S_MAX

    def _send_ping(self) -> None:
        self._pinged_at_s = trio.current_time()
        effects = self._node.ping_members()
        if effects and self._undelivered_since_s is None:
            self._undelivered_since_s = self._pinged_at_s
        self._perform(effects)


def _is_ping(event: GroupEvent) -> bool:
    with suppress(ProtocolError):  # FsyncProtocol logs malformed messages
        return isinstance(event, Delivered) and decode(event.data).type is FsyncMessageType.CALL
    return False
