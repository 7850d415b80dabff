"""The socket connection between the IPC proxy and the daemon, and its framing.

Frames consist of a header and a request or response. Both processes run on the same host from the
same release, so numbers are in native byte order. Neither end ever blocks.

Source: docs/design.md, "IPC".
"""

import socket
import struct

NO_CONNECTION = 0
"""The connection number that marks a heartbeat: an empty frame that the proxy echoes back."""

REQUEST = struct.Struct("=IIiIII")
"""The header of a request to the daemon: size of the body, connection, and the client's pid, uid,
gid and buffer size."""

RESPONSE = struct.Struct("=II")
"""The header of a response to the proxy: size of the body, connection."""

PING = RESPONSE.pack(0, NO_CONNECTION)
PONG = REQUEST.pack(0, NO_CONNECTION, 0, 0, 0, 0)

BUFFER_BYTES = 16 * 1024
"""The initial size of the receive buffer, which grows to fit the largest frame."""

Frame = tuple[list[int], bytes]
"""A frame: the fields of its header apart from the size, and its body."""


class Channel:
    """One end of the socket connection between the daemon and the IPC proxy process.

    ``incoming_header`` is the header format of the frames that the other end sends.

    Attributes:
        unsent: the send buffer. Call ``flush_unsent`` when the socket is writable.
    """

    def __init__(self, end: socket.socket, incoming_header: struct.Struct) -> None:
        end.setblocking(False)
        self.socket = end
        self.unsent = bytearray()
        self._incoming_header = incoming_header
        self._buffer = bytearray(BUFFER_BYTES)  # reused: allocating costs more than reading
        self._filled = 0

    def receive(self) -> list[Frame] | None:
        """Return all frames that have arrived completely; None if the other end is closed."""
        buffer, header = self._buffer, self._incoming_header
        if self._filled == len(buffer):
            buffer += bytes(len(buffer))
        try:
            count = self.socket.recv_into(memoryview(buffer)[self._filled :])
        except BlockingIOError:
            return []
        except ConnectionError:
            count = 0
        if not count:
            return None
        end = self._filled + count
        begin, frames = 0, []
        while begin + header.size <= end:
            size_bytes, *fields = header.unpack_from(buffer, begin)
            body = begin + header.size
            if body + size_bytes > end:
                break
            begin = body + size_bytes
            frames.append((fields, bytes(memoryview(buffer)[body:begin])))
        self._filled = end - begin
        if begin and self._filled:
            buffer[: self._filled] = buffer[begin:end]
        return frames

    def send(self, header: bytes, body: bytes = b"") -> None:
        """Send a frame, and buffer the part that the socket does not accept."""
        sent = 0 if self.unsent else self._send(header, body)
        if sent < len(header) + len(body):
            self.unsent += header[sent:]
            self.unsent += memoryview(body)[max(sent - len(header), 0) :]

    def flush_unsent(self) -> None:
        """Send as much of the send buffer as the socket accepts."""
        del self.unsent[: self._send(self.unsent)]

    def close(self) -> None:
        """Close this end of the socket connection."""
        self.socket.close()

    def _send(self, *parts: bytes | bytearray) -> int:
        try:
            return self.socket.sendmsg(parts)
        except BlockingIOError:
            return 0
        except ConnectionError:
            return sum(map(len, parts))  # ``receive`` reports that the other end is closed
