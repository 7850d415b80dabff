"""Messages on a byte stream: between the ends of the tunnel, and between client and server."""

import os
import select
import struct
import threading
from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum, auto

CHUNK_BYTES = 1 << 15
HEADER = struct.Struct("!BII")


class Kind(IntEnum):
    """What a message means."""

    # In the tunnel. The number names a connection.
    OPEN = auto()
    DATA = auto()
    DELIVERED = auto()
    END = auto()
    RESET = auto()
    TAKEN = auto()  # the last message has left the serial line

    # For a command.
    START = auto()
    INPUT = auto()  # empty at the end of the input
    CONSUMED = auto()  # the number of bytes of the last INPUT that the command has read
    RESIZE = auto()
    OUTPUT = auto()  # the number is the descriptor
    EXIT = auto()  # the number is the status


class Line:
    """Any thread can send messages, and one receives them."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._sending = threading.Lock()
        self._has_ended = False

    def send(self, kind: Kind, number: int = 0, data: bytes = b"") -> None:
        """Send a message, or raise OSError."""
        with self._sending:
            if self._has_ended:
                raise BrokenPipeError
            write_all(self._fd, HEADER.pack(kind, number, len(data)) + data)

    def receive(self) -> Iterator[tuple[Kind, int, bytes]]:
        """Yield all messages, until the other side is gone."""
        with suppress(OSError, EOFError):
            while True:
                kind, number, size = HEADER.unpack(self._read(HEADER.size))
                yield Kind(kind), number, self._read(size)
        with self._sending:  # the caller may now close the descriptor
            self._has_ended = True

    def _read(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            part = os.read(self._fd, size - len(data))
            if not part:
                raise EOFError
            data += part
        return data


def write_all(fd: int, data: bytes) -> None:
    """Write all bytes, even to a descriptor that does not block."""
    while data:
        try:
            data = data[os.write(fd, data) :]
        except BlockingIOError:
            select.select([], [fd], [])
