"""The daemon's end of the connection to the IPC proxy: answers the forwarded requests."""

import socket
from collections.abc import Callable
from typing import Final

import trio

from pmxcfs.daemon.ipc.channel import CLIENT, HASHED_REQUEST, REQUEST, RESPONSE
from pmxcfs.daemon.ipc.chunks import as_only_chunk
from pmxcfs.daemon.ipc.freshness import SharedPage, topic_of
from pmxcfs.daemon.ipc.protocol import Client
from pmxcfs.daemon.loop.event_loop import serve_readable

READ_BYTES: Final = 64 * 1024
_HEADER_BYTES: Final[int] = REQUEST.size

Responder = Callable[[Client, bytes], bytes | None]


class DaemonChannel:
    """Answers the requests of one proxy process, one in each turn of the loop. It never blocks.

    Args:
        answer: returns the response to a request without blocking. It returns None if it is not
            finished yet, and is then called again after other tasks have run.
        on_heartbeat: called when the proxy has returned a heartbeat.
    """

    def __init__(
        self,
        end: socket.socket,
        page: SharedPage,
        answer: Responder,
        on_heartbeat: Callable[[], None],
    ) -> None:
        end.setblocking(False)
        self._socket = end
        self._page = page
        self._answer = answer
        self._on_heartbeat = on_heartbeat
        self._received = b""
        self._unsent = bytearray()
        self._packed_client = b""
        self._client = Client(0, 0, 0, 0)
        self._is_open = True
        self._has_unsent = trio.Event()
        self._is_flushed = trio.Event()

    async def serve(self) -> None:
        """Answer client requests until the proxy closes the connection."""
        while self._is_open:
            await serve_readable(self._socket.fileno(), self._receive)
            while self._is_open and not self._answer_next():
                await trio.lowlevel.checkpoint()
                if self._unsent:
                    await self._is_flushed.wait()

    async def run_sender(self) -> None:
        """Send what the socket has not accepted at once, until cancelled."""
        while True:
            await self._has_unsent.wait()
            while self._unsent:
                await trio.lowlevel.wait_writable(self._socket)
                del self._unsent[: self._try_to_send(self._unsent)]
            self._is_flushed.set()
            self._has_unsent = trio.Event()
            self._is_flushed = trio.Event()

    def send(self, frame: bytes) -> None:
        """Send a frame, and buffer the part that the socket does not accept."""
        sent_bytes = 0 if self._unsent else self._try_to_send(frame)
        if sent_bytes < len(frame):
            self._unsent.extend(memoryview(frame)[sent_bytes:])
            self._has_unsent.set()

    def close(self) -> None:
        """Close this end of the connection."""
        self._socket.close()

    def _try_to_send(self, data: bytes | bytearray) -> int:
        try:
            return self._socket.send(data)
        except BlockingIOError:
            return 0
        except ConnectionError:
            return len(data)  # ``_receive`` notices that the other end is closed

    def _receive(self) -> bool:
        """Read from the socket, and answer a request; return whether to keep reading."""
        try:
            data = self._socket.recv(READ_BYTES)
        except BlockingIOError:
            return True
        except ConnectionError:
            data = b""
        self._received += data
        self._is_open = bool(data)
        return self._is_open and self._answer_next()

    def _answer_next(self) -> bool:
        """Work on the first frame; return true if there is nothing to do until more is read."""
        if len(self._received) < _HEADER_BYTES:
            return True
        size_bytes, kind, client = REQUEST.unpack_from(self._received)
        end: int = _HEADER_BYTES + size_bytes
        if len(self._received) < end:
            return True
        if not kind:
            self._on_heartbeat()
        elif self._unsent or not self._respond(kind, client, self._received[_HEADER_BYTES:end]):
            return False
        self._received = self._received[end:]
        return not self._received

    def _respond(self, kind: int, packed_client: bytes, request: bytes) -> bool:
        if packed_client != self._packed_client:
            self._packed_client, self._client = packed_client, Client(*CLIENT.unpack(packed_client))
        response = self._answer(self._client, request)
        if response is None:
            return False
        topic = topic_of(request, response, is_hashed=kind == HASHED_REQUEST)
        response = as_only_chunk(response, self._client.buffer_bytes)
        self.send(RESPONSE.pack(len(response), topic, self._page.versions[topic]) + response)
        return True
