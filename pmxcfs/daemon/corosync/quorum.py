"""Tracks whether corosync has quorum, and which nodes are in its membership (ring).

Source: docs/formats.md, "Replication".
"""

import select
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

import trio

from pmxcfs.core.ids import NodeId, value
from pmxcfs.core.log import get_logger
from pmxcfs.daemon._corosync import ffi, lib
from pmxcfs.daemon.corosync.handle import (
    Code,
    CorosyncError,
    Handle,
    callback_failed,
    callbacks,
    check,
)
from pmxcfs.daemon.corosync.reconnecting import ServiceClient

if TYPE_CHECKING:
    from pmxcfs.daemon._corosync import CData


@value(frozen=True, slots=True)
class QuorumNotification:
    """A notification from corosync: whether this node has quorum, and which nodes it can reach."""

    is_quorate: bool
    ring: frozenset[NodeId]


class QuorumHandle(Handle[QuorumNotification]):
    """A connection to the quorum service; dispatch returns one notification per change."""

    def __init__(self) -> None:
        super().__init__("quorum")
        self._has_provider = False

    def _initialize(self) -> int:
        handle, kind = ffi.new("quorum_handle_t *"), ffi.new("uint32_t *")
        functions = ffi.new("quorum_callbacks_t *", (lib.pmxcfs_quorum_notified,))
        check(lib.quorum_initialize(handle, functions, kind), "quorum_initialize")
        self._has_provider = kind[0] == lib.QUORUM_SET
        return int(handle[0])

    def _set_up(self, handle_id: int) -> None:
        """Subscribe to notifications of the current quorum state and of every later change."""
        if not self._has_provider:
            raise CorosyncError(Code.NOT_SUPPORTED, "quorum_initialize")
        check(lib.quorum_trackstart(handle_id, lib.CS_TRACK_CHANGES), "quorum_trackstart")


class QuorumWatch(ServiceClient):
    """Watches corosync's quorum service, and reports when this node gains or loses quorum.

    Args:
        sink: called with the new quorum state whenever it changes. The initial state is False (no
            quorum), and is not reported.
        on_ring: called with the ids of the nodes that corosync can reach (the ring) after each
            notification, and with an empty set when the connection is lost. It is called before
            ``sink``.
    """

    def __init__(
        self,
        sink: Callable[[bool], None],
        *,
        on_ring: Callable[[frozenset[NodeId]], None] = lambda ring: None,
    ) -> None:
        super().__init__("quorum")
        self._sink = sink
        self._on_ring = on_ring
        self._is_quorate = False
        self._handle: QuorumHandle | None = None
        self._poller = select.poll()

    def process_pending(self) -> None:
        """Process pending quorum notifications, without blocking."""
        if self._handle is not None and self._poller.poll(0):
            with suppress(CorosyncError):  # the ``run`` task gets the same error, and handles it
                self._dispatch_notifications(self._handle)

    async def run(self) -> None:
        """Receive quorum notifications, reconnecting when necessary, until cancelled."""
        while True:
            await self.wait_for_next_attempt()
            await self.attempt(QuorumHandle(), self._listen)

    async def _listen(self, handle: QuorumHandle) -> None:
        self.note_success()
        descriptor = handle.fd
        self._handle = handle
        self._poller.register(descriptor, select.POLLIN)
        try:
            while True:
                await trio.lowlevel.wait_readable(descriptor)
                self._dispatch_notifications(handle)
        finally:
            self._handle = None
            self._poller.unregister(descriptor)

    def _dispatch_notifications(self, handle: QuorumHandle) -> None:
        for notice in handle.dispatch():
            self._on_ring(notice.ring)
            self._report(notice.is_quorate)

    def note_failure(self, error: CorosyncError) -> None:
        """Record the loss of the corosync connection; report no reachable nodes and no quorum."""
        super().note_failure(error)
        self._on_ring(frozenset())
        self._report(is_quorate=False)

    def _report(self, is_quorate: bool) -> None:
        if is_quorate != self._is_quorate:
            self._is_quorate = is_quorate
            get_logger("status").notice("node has quorum" if is_quorate else "node lost quorum")
            self._sink(is_quorate)


@ffi.def_extern(onerror=callback_failed)
def pmxcfs_quorum_notified(
    handle: int, quorate: int, ring: int, view_size: int, view: "CData"
) -> None:
    """Store a quorum notification, so that ``dispatch`` can return it; a callback for libquorum."""
    nodes = frozenset(NodeId(int(view[index])) for index in range(view_size))
    callbacks.received.append(QuorumNotification(bool(quorate), nodes))
