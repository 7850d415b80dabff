"""Keeps this node in a corosync closed process group (CPG) for as long as the daemon runs.

Each group has one task that receives events, and one that sends messages. Events are received in
small batches, so that the daemon's other work is not delayed.
"""

import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial

import trio

from pmxcfs.core.ids import Member
from pmxcfs.daemon.corosync.cpg import CpgHandle
from pmxcfs.daemon.corosync.guard_supervisor import MembershipGuard
from pmxcfs.daemon.corosync.handle import (
    ANSWER_S_MAX,
    CLOSE_S_MAX,
    CorosyncError,
    request_with_timeout,
)
from pmxcfs.daemon.corosync.quorum import QuorumWatch
from pmxcfs.daemon.corosync.reconnecting import ServiceClient
from pmxcfs.daemon.corosync.sender import RETRY_S_MAX, Sender
from pmxcfs.daemon.loop.event_loop import (
    CallbackScheduler,
    Rank,
    callback_scheduler,
    serve_readable,
)
from pmxcfs.daemon.replication.events import (
    ConfigurationChange,
    Connected,
    Delivered,
    Disconnected,
    GroupEvent,
    SendFailed,
)

DCDB_GROUP = b"pve_dcdb_v1\0"
"""The process group that replicates the configuration tree. The NUL is part of its name."""

KVSTORE_GROUP = b"pve_kvstore_v1\0"
"""The group that replicates the status: published values, metrics and the cluster log."""

DURABLE_GROUP = b"pmxcfs_durable_v1\0"
"""The group in which nodes ask each other which changes are on disk."""


class CpgGroup(ServiceClient):
    """A membership in a corosync process group: sends messages and receives the group's events.

    ``Connected`` is emitted just before each attempt to join. ``Disconnected`` is emitted when the
    attempt fails, when the connection is lost, and when we have left. All other events occur
    between the two. Messages sent while we are not a member are reported as ``SendFailed``. A
    message that was sent but not delivered before ``Disconnected`` may or may not reach the other
    members.

    Args:
        sink: receives events in batches. It may call ``multicast`` and ``leave``. It is only called
            from the tasks started by ``run``, never from within those two methods.
        quorum: the quorum watcher, which is polled before any event is passed to ``sink``.
            Otherwise a loss of quorum, which arrives on a separate connection, could be noticed
            late. An isolated node would then apply messages that no other node receives.
        admission: returns when this node may join, or fails the attempt with CorosyncError. It is
            awaited after connecting, so that the join fails if corosync has restarted since,
            perhaps in another cluster.
        on_change: called on every membership change. The sink receives an event too.
        guard: ends the membership if this process dies, but cannot exit.
        is_void_after_change: tells which outgoing messages a membership change makes useless. They
            are dropped without an event, and so is the rest of a ``multicast_all``.
        rank: the precedence of the events in the event loop. Only FIRST raises its priority.

    Attributes:
        members: the current members.
        delivered: how many messages corosync has delivered, including ours.

    Source: docs/formats.md, "Replication".
    """

    def __init__(
        self,
        name: bytes,
        sink: Callable[[Sequence[GroupEvent]], None],
        *,
        quorum: QuorumWatch | None = None,
        log_domain: str = "dcdb",
        admission: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
        on_change: Callable[[], None] = lambda: None,
        guard: MembershipGuard | None = None,
        is_void_after_change: Callable[[bytes], bool] = lambda data: False,
        rank: Rank = Rank.FIRST,
    ) -> None:
        super().__init__(log_domain)
        self._name = name
        self._sink = sink
        self._rank = rank
        self._is_void_after_change = is_void_after_change
        self._is_change_next = False
        self._admission = admission
        self._on_change = on_change
        self._guard = guard or MembershipGuard()
        self.sender = Sender(lambda failed: sink([SendFailed(data) for data in failed]), self._log)
        self._quorum = quorum
        self.delivered = 0
        self.members: tuple[Member, ...] = ()
        self._handle: CpgHandle | None = None
        self._is_member = self._is_alone = False
        self._leave_requested = trio.Event()
        self._has_left_permanently = False

    @property
    def has_unread(self) -> bool:
        """Whether events are waiting to be received."""
        return self._handle is not None and self._handle.has_unread()

    def multicast(self, data: bytes) -> None:
        """Send a message to all members, including this one, without blocking.

        If sending fails, the group's event callback receives a ``SendFailed`` event.
        """
        if not (self._is_change_next and self._is_void_after_change(data)):
            self.sender.put(data)

    def multicast_all(self, messages: Iterator[bytes]) -> None:
        """Send an iterator's messages to the group, generating each one just before it is sent.

        If sending is aborted, the rest of the iterator is dropped without a ``SendFailed`` event.
        """
        if not self._is_change_next:
            self.sender.put_all(messages)

    def leave(self, *, permanently: bool) -> None:
        """Leave the process group, and join it again unless ``permanently`` is set. Never blocks.

        Messages that are still queued are reported as failed.
        """
        self._has_left_permanently |= permanently
        affects_others = not (permanently or self._is_alone)
        if affects_others and not self._leave_requested.is_set():
            self.note_left()
        self.sender.close()
        self._leave_requested.set()

    async def run(self) -> None:
        """Stay in the group, and rejoin it whenever necessary. Leave it when cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.sender.report_refusals)
            while not self._has_left_permanently:
                await self.wait_for_next_attempt()
                if not self._has_left_permanently:  # it may have been set while we waited
                    await self.attempt(CpgHandle(), self._run_membership)

    async def _run_membership(self, handle: CpgHandle) -> None:
        """Join the process group, and stay a member until we leave or lose the connection.

        ``handle`` must be a new connection: once a client has left a group, corosync rejects any
        further join on that connection.
        """
        await self._admission()
        if self._has_left_permanently:
            return
        self._leave_requested = trio.Event()
        self._sink([Connected(handle.me)])
        self._on_change()
        self._guard.add(handle.fd)
        self._handle = handle
        try:
            # On a reused connection, corosync 3.1.7 to 3.1.10 answers EXIST (notify_lib_joinlist).
            await self._request(handle, handle.join, ANSWER_S_MAX)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.sender.run, handle)
                nursery.start_soon(self._leave_on_request, handle, nursery.cancel_scope)
                nursery.start_soon(self._receive, handle, nursery.cancel_scope)
        finally:
            self._guard.remove(handle.fd)
            self._handle = None
            self._is_member = False
            self.members = ()
            self._on_change()
            self._sink([*map(SendFailed, self.sender.take_refused()), Disconnected()])

    async def _receive(self, handle: CpgHandle, membership: trio.CancelScope) -> None:
        """Pass corosync's events to the ``sink`` callback until this process has left the group.

        Then cancel ``membership``, the scope of the tasks that send and receive on this connection.
        Raise CorosyncError if the connection is lost.
        """
        take = partial(self._dispatch_events, handle, membership, callback_scheduler())
        await serve_readable(handle.fd, take, rank=self._rank)

    def _dispatch_events(
        self, handle: CpgHandle, membership: trio.CancelScope, loop: CallbackScheduler
    ) -> bool:
        """Pass new corosync events to the ``sink`` callback; return whether to keep receiving.

        If an event shows that this process has left the group, cancel ``membership`` (the scope of
        this connection's tasks) and return false.
        """
        events = handle.dispatch()
        if events and self._rank is Rank.FIRST:
            loop.raise_priority()  # a program on some node may be waiting for this daemon
        if self._quorum is not None:
            # Quorum notifications that precede these events have arrived by now.
            self._quorum.process_pending()
        last_change = -1
        for index, event in enumerate(events):
            if isinstance(event, Delivered):
                self.delivered += 1
                if event.sender == handle.me:
                    self.sender.note_delivered()
            elif self._handle_membership_change(event, handle):
                last_change = index
            else:
                # Corosync continues to deliver messages after it has confirmed the leave. Those
                # messages must not be applied.
                self._sink(events[: index + 1])
                membership.cancel()  # at once, so that no other task requests a second leave
                return False
        if last_change >= 0:
            self.sender.discard(self._is_void_after_change)
        if last_change > 0:
            self._is_change_next = True
            self._sink(events[:last_change])
            self._is_change_next, events = False, events[last_change:]
        if events:
            self._sink(events)
        return True

    def _handle_membership_change(self, change: ConfigurationChange, handle: CpgHandle) -> bool:
        """Process a membership change; return false if it shows that this process has left.

        While the join is still in progress, a member list without this process does not mean that
        the process has left.
        """
        self._on_change()
        self.members = change.members
        self._is_alone = change.members == (handle.me,)
        if handle.me not in change.members:
            return not self._is_member
        if not self._is_member:
            self._is_member = True
            self._on_joined()
        return True

    def _on_joined(self) -> None:
        self.note_success()
        self._log.info("joined the group", group=self._name.rstrip(b"\0").decode(), pid=os.getpid())
        if not self._leave_requested.is_set():
            self.sender.open()

    async def _leave_on_request(self, handle: CpgHandle, membership: trio.CancelScope) -> None:
        await self._leave_requested.wait()
        self._log.info("leaving the group", for_good=self._has_left_permanently)
        await self._request(handle, handle.leave, CLOSE_S_MAX)
        await trio.sleep(CLOSE_S_MAX)
        if handle.has_unread():  # the confirmation is behind a backlog, which is of no use now
            membership.cancel()

    async def _request(
        self, handle: CpgHandle, request: Callable[[bytes], None], within_s: float
    ) -> None:
        """Send a join or leave request, and retry it while corosync is busy.

        Raises:
            CorosyncError: TIMEOUT if corosync does not respond. The connection is then aborted.
        """
        began_s = trio.current_time()
        is_logged = False
        while True:
            try:
                return await request_with_timeout(handle, request, self._name, within_s=within_s)
            except CorosyncError as error:
                if not error.is_temporary:
                    raise
            waited_s = trio.current_time() - began_s
            if waited_s >= ANSWER_S_MAX and not is_logged:
                is_logged = True
                self._log.warning(
                    "waiting for corosync to form a new membership",
                    request=request.__name__,
                    waited_s=round(waited_s),
                )
            await trio.sleep(RETRY_S_MAX)
