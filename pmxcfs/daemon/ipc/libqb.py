"""Runs libqb's IPC server, and handles all that its inner loop (``relay.c``) hands over.

It limits the number of connections and the size of their buffers. It also disconnects a client
that is too slow to authenticate, or whose response buffer stays full.

While a response does not fit into a client's buffer, its further requests stay
unread. If the process runs out of file descriptors, new clients have to wait.
"""

# A client puts each request into shared memory, and announces it with one byte on its socket.
# The proxy must never block on that byte. So libqb is only called when the socket is readable,
# and is set to process one request per call (QB_IPCS_RATE_SLOW).

import math
import mmap
import os
import select
import socket
import time
from contextlib import suppress
from errno import EACCES, EAGAIN, EINVAL, EMFILE
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, NamedTuple

from pmxcfs.daemon._corosync import ffi, lib
from pmxcfs.daemon.ipc.channel import PREPARED_AT
from pmxcfs.daemon.ipc.chunks import Chunks
from pmxcfs.daemon.ipc.protocol import Client, may_connect

if TYPE_CHECKING:
    from pmxcfs.daemon._corosync import CData

SERVICE_ID = 1
CONNECTIONS_MAX = 1024
RESERVED_CONNECTIONS = 128
"""How many of the connections are reserved for root."""

UNAUTHENTICATED_MAX = 128
"""How many connections may wait for authentication at a time."""
AUTHENTICATION_S_MAX = 5.0

DESCRIPTORS = lib.PMXCFS_DESCRIPTORS
"""The size of the relay's table. It has room for both kinds of connection."""

BUFFER_BYTES_MAX = 4 * 1024 * 1024
RESPONSE_WAIT_S_MAX = 10.0
RESPONSE_PAUSE_MS = 50
REQUEST_HEADER_BYTES = 16

ACCEPT_PAUSE_S = 0.1
"""How long to stop accepting clients after running out of file descriptors."""

_relay = lib.pmxcfs_relay


class _Watch(NamedTuple):
    """How a descriptor is polled for libqb, and what to call when it is ready."""

    events: int
    context: "CData"
    function: "CData"


class LibqbServer:
    """A libqb IPC server that accepts clients under one service name.

    libqb's poll handlers have no context argument, so there can be only one server per process.

    Args:
        gid: the group whose processes may connect besides root; normally www-data.
        channel: the descriptor of the connection to the daemon.
        page: the memory that is shared with the daemon.
    """

    def __init__(self, name: str, gid: int, channel: int, page: mmap.mmap) -> None:
        self._poll = select.epoll()
        self._poll.register(channel, select.EPOLLIN)
        self._page = ffi.from_buffer("char[]", page)  # keeps it mapped
        _relay.channel = channel
        _relay.page = ffi.cast("struct pmxcfs_page *", self._page)
        _relay.prepared = ffi.cast("struct pmxcfs_prepared *", self._page + PREPARED_AT)
        room_bytes = len(page) - PREPARED_AT - ffi.sizeof("struct pmxcfs_prepared")
        _relay.prepared_bytes_max = max(room_bytes, 0)
        self._name = name.encode()
        self._gid = gid
        self._watches: dict[int, _Watch] = {}
        self._admitted: dict[CData, Client] = {}
        self._unauthenticated: dict[int, float] = {}
        self._unsent: dict[int, tuple[bytes, float]] = {}  # with its deadline
        self._chunks = Chunks()
        self._jobs: list[tuple[CData, CData]] = []
        self._failure: BaseException | None = None
        self._service: CData | None = None
        self._listener = -1
        self._has_accepted = True
        self._accept_at_s = 0.0

    def open(self) -> None:
        """Start accepting IPC clients; raise OSError on failure, e.g. if the name is in use."""
        callback = partial(ffi.def_extern, onerror=self._store_failure)
        callback(name="pmxcfs_ipc_job_add", error=-EINVAL)(self._call_later)
        callback(name="pmxcfs_ipc_dispatch_set", error=-EINVAL)(self._watch)
        callback(name="pmxcfs_ipc_dispatch_del", error=-EINVAL)(self._unwatch)
        callback(name="pmxcfs_ipc_connection_accept", error=-EACCES)(self._admit)
        callback(name="pmxcfs_ipc_connection_destroyed")(self._forget)
        service = lib.qb_ipcs_create(self._name, SERVICE_ID, lib.QB_IPC_SHM, _SERVICE_HANDLERS)
        lib.qb_ipcs_poll_handlers_set(service, _POLL_HANDLERS)
        code = lib.qb_ipcs_run(service)
        if code < 0:
            raise OSError(-code, os.strerror(-code))
        lib.qb_ipcs_request_rate_limit(service, lib.QB_IPCS_RATE_SLOW)
        self._service = service

    def close(self) -> None:
        """Disconnect all clients, and remove the shared memory."""
        for fd in list(self._unauthenticated):
            self._call(fd, select.EPOLLHUP)
        if self._service is not None:
            lib.qb_ipcs_destroy(self._service)

    def serve(self) -> None:
        """Tell the daemon that clients can connect, and serve them until it is gone."""
        lib.pmxcfs_relay_heartbeat()
        while True:
            turn = lib.pmxcfs_relay_run(self._poll.fileno(), self._wait_ms())
            if turn == lib.PMXCFS_CHUNK_REQUEST:
                turn = self._continue_transfer(_relay.fd)
            match turn:
                case lib.PMXCFS_UNSENT_RESPONSE:
                    self._begin_transfer(_relay.fd)
                case lib.PMXCFS_OTHER_EVENT:
                    self._handle_event(_relay.fd, _relay.events)
                case lib.PMXCFS_CLIENT_GONE:
                    self._unwatch(_relay.fd)
                case lib.PMXCFS_DAEMON_GONE:
                    return
            self._run_timers()
            while self._jobs:
                function, context = self._jobs.pop(0)
                function(context)
            if self._failure is not None:
                raise self._failure

    def _handle_event(self, fd: int, events: int) -> None:
        """Let libqb accept or authenticate a client."""
        self._has_accepted = fd != self._listener
        self._call(fd, events)
        if not self._has_accepted:  # no descriptors are left
            self._accept_at_s = time.monotonic() + ACCEPT_PAUSE_S
            self._poll.modify(self._listener, 0)

    def _begin_transfer(self, fd: int) -> None:
        """Send a response that needs several chunks, or has not fitted into the client's buffer."""
        client = _relay.clients[fd]
        response = ffi.unpack(_relay.data, _relay.size)
        client.has_chunks = True
        self._respond(fd, self._chunks.first(fd, response, client.caller.buffer_bytes))

    def _continue_transfer(self, fd: int) -> int:
        """Answer a request that may be for the next chunk; return the relay's next turn."""
        client = _relay.clients[fd]
        request = ffi.unpack(_relay.data, _relay.size)
        chunk = self._chunks.answer(fd, request, client.caller.buffer_bytes)
        if chunk is None:
            client.has_chunks = False
            return lib.pmxcfs_relay_answer()
        self._respond(fd, chunk)
        return lib.PMXCFS_SERVED

    def _respond(self, fd: int, response: bytes) -> None:
        self._unsent[fd] = response, time.monotonic() + RESPONSE_WAIT_S_MAX
        self._poll.modify(fd, 0)  # hang-ups are still reported

    def _try_to_send(self, fd: int, response: bytes, until_s: float) -> None:
        connection = _relay.clients[fd].connection
        code = lib.qb_ipcs_response_send(connection, response, len(response))
        if code == -EAGAIN and time.monotonic() < until_s:
            return
        self._unsent.pop(fd, None)
        if code < 0:
            lib.qb_ipcs_disconnect(connection)
        elif fd in self._watches:
            self._poll.modify(fd, self._watches[fd].events)

    def _wait_ms(self) -> int:
        """Return how long the relay may sleep before a timer is due; -1 if none is pending."""
        if self._unsent:
            return RESPONSE_PAUSE_MS
        due_s = [*self._unauthenticated.values(), *filter(None, [self._accept_at_s])]
        return math.ceil(1000 * max(min(due_s) - time.monotonic(), 0)) if due_s else -1

    def _run_timers(self) -> None:
        """Send the responses that are waiting, and drop the clients that have timed out."""
        for fd, unsent in list(self._unsent.items()):
            self._try_to_send(fd, *unsent)
        now_s = time.monotonic()
        for fd in [fd for fd, until_s in self._unauthenticated.items() if until_s < now_s]:
            self._call(fd, select.EPOLLIN)  # the time may have passed in a wait for the daemon
            if fd in self._unauthenticated:
                self._call(fd, select.EPOLLHUP)
        if self._accept_at_s and self._accept_at_s < now_s:
            self._accept_at_s = 0.0
            self._poll.modify(self._listener, self._watches[self._listener].events)

    def _call(self, fd: int, events: int) -> None:
        watch = self._watches[fd]
        if watch.function(fd, events, watch.context) < 0 and self._watches.get(fd) is watch:
            self._unwatch(fd)

    # The callbacks of libqb.

    def _watch(
        self, priority: int, fd: int, events: int, context: "CData", function: "CData"
    ) -> int:
        """Add a descriptor to the poll set, or update its events; a callback for libqb.

        When ``fd`` is ready, the loop calls libqb's ``function`` with ``context``. ``priority`` is
        ignored. Return 0 on success. Return -EMFILE to reject a new client if the limit on
        unauthenticated connections is reached.
        """
        watch = _Watch(events & ~select.POLLNVAL, context, function)
        if fd in self._watches:
            self._poll.modify(fd, watch.events)
            self._watches[fd] = watch
            return 0
        if context in self._admitted:
            _relay.clients[fd] = context, function, self._admitted[context], False
            _set_oob_inline(fd)
        elif self._listener < 0:
            self._listener = fd
        else:
            self._has_accepted = True
            if len(self._unauthenticated) >= UNAUTHENTICATED_MAX:
                return -EMFILE
            self._unauthenticated[fd] = time.monotonic() + AUTHENTICATION_S_MAX
        self._watches[fd] = watch
        self._poll.register(fd, watch.events)
        return 0

    def _unwatch(self, fd: int) -> int:
        """Remove a descriptor from the poll set; a callback for libqb."""
        self._unauthenticated.pop(fd, None)
        if self._watches.pop(fd, None) is not None:
            _relay.clients[fd].connection = ffi.NULL
            self._unsent.pop(fd, None)
            self._chunks.drop(fd)
            with suppress(OSError):
                self._poll.unregister(fd)
        return 0

    def _call_later(self, priority: int, context: "CData", function: "CData") -> int:
        """Queue a job for libqb: ``function(context)`` runs once the current event is processed."""
        self._jobs.append((function, context))
        return 0

    def _admit(self, pointer: "CData", uid: int, gid: int) -> int:
        """Return 0 if a client may connect, or the negative errno to refuse the client with."""
        if not may_connect(uid, gid, self._gid):
            return -EACCES
        limit = CONNECTIONS_MAX - (0 if uid == 0 else RESERVED_CONNECTIONS)
        if len(self._admitted) >= limit:
            return -EAGAIN
        buffer_bytes = lib.qb_ipcs_connection_get_buffer_size(pointer)
        if not REQUEST_HEADER_BYTES <= buffer_bytes <= BUFFER_BYTES_MAX:
            return -EINVAL
        stats = ffi.new("struct qb_ipcs_connection_stats *")
        lib.qb_ipcs_connection_stats_get(pointer, stats, 0)
        self._admitted[pointer] = Client(int(stats.client_pid), uid, gid, buffer_bytes)
        return 0

    def _forget(self, pointer: "CData") -> None:
        """Remove a closed connection from the server's tables; libqb frees the C structure."""
        self._admitted.pop(pointer, None)

    def _store_failure(
        self, kind: type[BaseException], failure: BaseException, trace: TracebackType
    ) -> None:
        """Store a callback's exception until libqb returns, as exceptions can't pass through C."""
        self._failure = failure


def _set_oob_inline(fd: int) -> None:
    """Set SO_OOBINLINE, so that a socket that polls as readable always has a byte to read."""
    client_socket = socket.socket(fileno=fd)
    try:
        client_socket.setsockopt(socket.SOL_SOCKET, socket.SO_OOBINLINE, 1)
    finally:
        client_socket.detach()  # libqb still owns the descriptor


_SERVICE_HANDLERS = ffi.new(
    "struct qb_ipcs_service_handlers *",
    {
        "connection_accept": lib.pmxcfs_ipc_connection_accept,
        "msg_process": ffi.addressof(lib, "pmxcfs_relay_take"),
        "connection_destroyed": lib.pmxcfs_ipc_connection_destroyed,
    },
)
_POLL_HANDLERS = ffi.new(
    "struct qb_ipcs_poll_handlers *",
    {
        "job_add": lib.pmxcfs_ipc_job_add,
        "dispatch_add": lib.pmxcfs_ipc_dispatch_set,
        "dispatch_mod": lib.pmxcfs_ipc_dispatch_set,
        "dispatch_del": lib.pmxcfs_ipc_dispatch_del,
    },
)
