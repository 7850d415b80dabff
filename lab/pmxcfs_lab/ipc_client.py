"""A client for the daemon's IPC service, as management tools use it. It only needs libqb."""

import ctypes
import struct

SERVICE = b"pve2"
MESSAGE_BYTES_MAX = 1 << 20
WAIT_MS = 10_000

SET_STATUS = 4

HEADER = struct.Struct("<i4xi4x")
RESPONSE_BYTES = 24

qb = ctypes.CDLL("libqb.so.100", use_errno=True)
qb.qb_ipcc_connect.restype = ctypes.c_void_p
qb.qb_ipcc_sendv_recv.restype = ctypes.c_ssize_t
qb.qb_ipcc_sendv.restype = ctypes.c_ssize_t
qb.qb_ipcc_recv.restype = ctypes.c_ssize_t


class Iovec(ctypes.Structure):
    """A buffer to send: C's struct iovec."""

    _fields_ = (("base", ctypes.c_char_p), ("length", ctypes.c_size_t))


class IpcConnection:
    """A connection to a libqb IPC service. ``buffer_bytes`` limits the size of messages."""

    def __init__(self, service: bytes = SERVICE, buffer_bytes: int = MESSAGE_BYTES_MAX) -> None:
        connection = qb.qb_ipcc_connect(service, ctypes.c_size_t(buffer_bytes))
        if not connection:
            raise OSError(ctypes.get_errno(), "cannot connect to the IPC service")
        self._connection = ctypes.c_void_p(connection)
        self._buffer = ctypes.create_string_buffer(max(buffer_bytes, MESSAGE_BYTES_MAX))

    def ask(self, number: int, payload: bytes = b"", size: int | None = None) -> tuple[int, bytes]:
        """Send a request, and return the response's errno (0 or positive) and payload.

        ``size`` overrides the size in the header, to test malformed requests.
        """
        iovec = ctypes.byref(self._request_iovec(number, payload, size))
        capacity = ctypes.c_size_t(len(self._buffer))
        received = qb.qb_ipcc_sendv_recv(
            self._connection, iovec, 1, self._buffer, capacity, WAIT_MS
        )
        return self._response(received)

    def send(self, number: int, payload: bytes = b"") -> None:
        """Send a request and do not wait for its response."""
        iovec = self._request_iovec(number, payload, None)
        sent = qb.qb_ipcc_sendv(self._connection, ctypes.byref(iovec), 1)
        if sent < 0:
            raise OSError(-sent, "cannot send the IPC request")

    def receive(self) -> tuple[int, bytes]:
        """Wait for the response to a request made with `send`; return its errno and payload."""
        received = qb.qb_ipcc_recv(
            self._connection, self._buffer, ctypes.c_size_t(len(self._buffer)), WAIT_MS
        )
        return self._response(received)

    def close(self) -> None:
        """Disconnect from the IPC service."""
        qb.qb_ipcc_disconnect(self._connection)

    def _request_iovec(self, number: int, payload: bytes, size: int | None) -> Iovec:
        message = HEADER.pack(number, HEADER.size + len(payload) if size is None else size)
        return Iovec(message + payload, HEADER.size + len(payload))

    def _response(self, received: int) -> tuple[int, bytes]:
        if received < 0:
            raise OSError(-received, "no response from the IPC service")
        response = ctypes.string_at(self._buffer, received)
        size, error = struct.unpack_from("<i4xi", response, 8)
        assert size == received
        return -error, response[RESPONSE_BYTES:]
