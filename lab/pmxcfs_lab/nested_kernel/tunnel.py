"""Carries any number of connections, opened from either side, over the nested kernel's serial line.

Each has its own flow control, so a client that does not read delays no other.
"""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from queue import SimpleQueue

from pmxcfs_lab.nested_kernel.frames import CHUNK_BYTES, Kind, Line
from pmxcfs_lab.node.forward import RESET_ON_CLOSE

SERVICE = 0
"""In place of a TCP port: the function that serves requests at the other end."""

CHUNKS_IN_FLIGHT = 2

TO_KERNEL_BYTES = 3584
"""User-mode Linux stops reading a serial line for good once about 4 KiB are waiting in it."""


def in_thread(work: Callable[..., object], *arguments: object) -> threading.Thread:
    """Call a function in a thread that does not keep the process alive."""
    thread = threading.Thread(target=work, args=arguments, daemon=True)
    thread.start()
    return thread


class _SerialLine(Line):
    """Has at most one message under way in each direction, so that no buffer ever fills."""

    def __init__(self, fd: int, chunk_bytes: int) -> None:
        super().__init__(fd)
        self.chunk_bytes = chunk_bytes
        self._is_free = threading.Semaphore()

    def send(self, kind: Kind, number: int = 0, data: bytes = b"") -> None:
        self._is_free.acquire()
        try:
            super().send(kind, number, data)
        except OSError:
            self._is_free.release()
            raise

    def receive(self) -> Iterator[tuple[Kind, int, bytes]]:
        for kind, number, data in super().receive():
            if kind is Kind.TAKEN:
                self._is_free.release()
            else:
                with suppress(OSError):
                    super().send(Kind.TAKEN)
                yield kind, number, data
        self._is_free.release()


class Tunnel:
    """One end. `serve` gets each connection that the other end opens to SERVICE."""

    def __init__(self, fd: int, serve: Callable[[socket.socket], None], *, is_host: bool) -> None:
        self._line = _SerialLine(fd, TO_KERNEL_BYTES if is_host else CHUNK_BYTES)
        self._serve = serve
        self._numbers = count(1 if is_host else 2, 2)
        self._streams: dict[int, _Stream] = {}

    def forward(self, listener: socket.socket, port: int = SERVICE) -> None:
        """Connect a listener's clients to a port of the other end, until it stops listening."""
        with suppress(OSError):
            while True:
                connection, _ = listener.accept()
                number = next(self._numbers)
                self._streams[number] = _Stream(self._line, number)
                self._line.send(Kind.OPEN, number, b"%d" % port)
                in_thread(self._carry, number, connection)

    def run(self) -> None:
        """Receive until the other end is gone."""
        for kind, number, data in self._line.receive():
            if kind is Kind.OPEN:
                self._streams[number] = _Stream(self._line, number)
                in_thread(self._connect, number, int(data))
            elif stream := self._streams.get(number):
                stream.receive(kind, data)

    def _connect(self, number: int, port: int) -> None:
        if port == SERVICE:
            connection, served = socket.socketpair()
            in_thread(self._serve, served)
        else:
            connection = socket.socket()
            connection.connect_ex(("127.0.0.1", port))  # if not, reading fails, which is a reset
        self._carry(number, connection)

    def _carry(self, number: int, connection: socket.socket) -> None:
        with connection, suppress(OSError):  # the line is gone, so `run` ends too
            if connection.family == socket.AF_INET:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._streams[number].carry(connection)
        del self._streams[number]


class _Stream:
    """One connection. Its end of file and its reset reach the other side after all its data."""

    def __init__(self, line: _SerialLine, number: int) -> None:
        self._line = line
        self._number = number
        self._events: SimpleQueue[tuple[Kind | None, bytes]] = SimpleQueue()  # None: all is sent
        self._credit = threading.Semaphore(CHUNKS_IN_FLIGHT)
        self._is_broken = False

    def receive(self, kind: Kind, data: bytes) -> None:
        if kind is Kind.DELIVERED:
            self._credit.release()
        else:
            self._events.put((kind, data))

    def carry(self, connection: socket.socket) -> None:
        was_reset = threading.Event()
        sender = in_thread(self._send, connection, was_reset)
        is_sending = is_receiving = True
        while is_sending or (is_receiving and not self._is_broken):
            match self._events.get():
                case Kind.DATA, data:
                    self._deliver(connection, data)
                case Kind.END, _:
                    is_receiving = False
                    with suppress(OSError):
                        connection.shutdown(socket.SHUT_WR)
                case Kind.RESET, _:
                    is_receiving = False
                    was_reset.set()
                    self._credit.release()
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
                    with suppress(OSError):
                        connection.shutdown(socket.SHUT_RD)  # wakes the sender
                case _:
                    is_sending = False
        sender.join()
        if self._is_broken:
            self._line.send(Kind.RESET, self._number)

    def _deliver(self, connection: socket.socket, data: bytes) -> None:
        try:
            connection.sendall(data)
        except OSError:
            self._is_broken = True
        self._line.send(Kind.DELIVERED, self._number)

    def _send(self, connection: socket.socket, was_reset: threading.Event) -> None:
        try:
            while not was_reset.is_set() and (data := connection.recv(self._line.chunk_bytes)):
                self._credit.acquire()
                self._line.send(Kind.DATA, self._number, data)
            if not self._is_broken:
                self._line.send(Kind.END, self._number)
        except OSError:
            self._is_broken = True
        self._events.put((None, b""))
