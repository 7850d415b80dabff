"""Splits IPC responses into chunks, for the clients that ask for that.

The daemon sends each response to the proxy in one piece. The proxy keeps what does not fit into the
client's buffer, and the client fetches it with one request per chunk. So nobody waits for a client.

Source: docs/formats.md, "IPC".
"""

import struct
from errno import EINVAL
from typing import Final

from pmxcfs.daemon.ipc.protocol import CHUNKED, RESPONSE_BYTES_MAX, RESPONSE_HEADER, request_number

GET_CHUNK: Final = 1 << 16

KEPT_BYTES_MAX: Final = 2 * RESPONSE_BYTES_MAX
"""The limit for all clients together. Beyond it, those that have been idle for longest lose the
rest of their responses."""

_MORE: Final = 2
_LAST: Final = 4
_HEADER: Final = struct.Struct("<i4xi4xi4xI4xI4x")  # id, size, error, flags, index
_REQUEST: Final = struct.Struct("<16xI")  # index


def as_only_chunk(response: bytes, buffer_bytes: int) -> bytes:
    """Turn a response into a chunk if the client wants chunks, and one is enough."""
    if not request_number(response) & CHUNKED:
        return response
    fits = len(response) - RESPONSE_HEADER.size + _HEADER.size <= buffer_bytes
    return Chunks().first(0, response, buffer_bytes) if fits else response


class Chunks:
    """The responses that clients have only fetched in part, by the number of their socket."""

    def __init__(self) -> None:
        self._kept: dict[int, tuple[bytes, int]] = {}  # with the index of the next chunk
        self._size_bytes = 0

    def first(self, number: int, response: bytes, buffer_bytes: int) -> bytes:
        """Return what a client gets first: a chunk if it has asked for chunks, else everything."""
        if not request_number(response) & CHUNKED:
            return response
        return self._cut(number, response, 0, buffer_bytes)

    def answer(self, number: int, request: bytes, buffer_bytes: int) -> bytes | None:
        """Answer a request for the next chunk. Any other ends the transfer, and returns None."""
        response, index = self.drop(number)
        if request_number(request) != GET_CHUNK | CHUNKED:
            return None
        if not response or len(request) != _REQUEST.size or _REQUEST.unpack(request) != (index,):
            return _HEADER.pack(GET_CHUNK, _HEADER.size, -EINVAL, _LAST, 0)
        return self._cut(number, response, index, buffer_bytes)

    def drop(self, number: int) -> tuple[bytes, int]:
        """End a client's transfer; return its response, or an empty one, and the next index."""
        response, index = self._kept.pop(number, (b"", 0))
        self._size_bytes -= len(response)
        return response, index

    def _cut(self, number: int, response: bytes, index: int, buffer_bytes: int) -> bytes:
        request_id, _, error = RESPONSE_HEADER.unpack_from(response)
        room_bytes = max(1, buffer_bytes - _HEADER.size)
        start = RESPONSE_HEADER.size + index * room_bytes
        body = response[start : start + room_bytes]
        flags = _LAST
        if start + room_bytes < len(response):
            flags = _MORE
            self._kept[number] = response, index + 1
            self._size_bytes += len(response)
            while self._size_bytes > KEPT_BYTES_MAX:
                self.drop(next(iter(self._kept)))
        request_id = GET_CHUNK if index else request_id & ~CHUNKED
        return _HEADER.pack(request_id, _HEADER.size + len(body), error, flags, index) + body
