"""Encodes and decodes requests and responses of the IPC service.

All decoders raise OperationError with EINVAL for a malformed request.

Source: docs/formats.md, "IPC".
"""

import struct
from collections.abc import Sequence
from enum import IntEnum
from errno import EINVAL
from typing import Final, NamedTuple

from pmxcfs.core.errors import OperationError

_REQUEST_HEADER_BYTES: Final = 16
_SIZE_AT: Final = 8
_ERROR_AT: Final = 16
RESPONSE_HEADER: Final = struct.Struct("<i4xi4xi4x")
RESPONSE_HEADER_BYTES: Final[int] = RESPONSE_HEADER.size

CHUNKED: Final = 1 << 30
"""The bit in a request's id by which a client asks for the response in chunks (``chunks.py``)."""

RESPONSE_BYTES_MAX = 32 * 1024 * 1024
"""The limit of a response in chunks."""

TOKENS: Final = b"priv/token.cfg"
"""The file that has a line for each valid API token."""

NAME_BYTES: Final = 256
_U32 = struct.Struct("<I")
_LOG_HEADER = struct.Struct("<BBB")
_LOG_QUERY = struct.Struct("<I12x")


class RequestId(IntEnum):
    """The request types of the IPC protocol. The number 9 was never used."""

    GET_VERSION = 1
    GET_MEMBERS = 2
    GET_GUESTS = 3
    SET_STATUS = 4
    GET_STATUS = 5
    GET_FILE = 6
    LOG = 7
    GET_LOG = 8
    GET_METRICS = 10
    GET_GUEST_PROPERTY = 11
    VERIFY_TOKEN = 12
    GET_GUEST_PROPERTIES = 13


class Client(NamedTuple):
    """A process that is connected to the IPC service, with its credentials from the kernel.

    ``buffer_bytes`` limits the size of its requests and of each response or chunk.
    """

    pid: int
    uid: int
    gid: int
    buffer_bytes: int


def may_connect(uid: int, gid: int, group_gid: int) -> bool:
    """Whether a process may connect: with uid and gid 0, or with gid ``group_gid`` (www-data)."""
    return (uid, gid) == (0, 0) or gid == group_gid


def is_read_only(client: Client, group_gid: int) -> bool:
    """Whether an IPC client is restricted: it may change nothing, and not read private files.

    This applies to every client whose gid is ``group_gid`` (www-data), even if its uid is 0.
    """
    return client.gid == group_gid


def decode_request(request: bytes) -> bytes:
    """Return the payload of an IPC request; EINVAL if the header's size field is wrong."""
    if len(request) < _REQUEST_HEADER_BYTES or _i32_at(request, _SIZE_AT) != len(request):
        raise OperationError(EINVAL)
    return request[_REQUEST_HEADER_BYTES:]


def request_number(request: bytes) -> int:
    """Return the request type (see ``RequestId``) from a request's header, without validation.

    Return 0 if the request is too short to contain it.
    """
    return _i32_at(request, 0) if len(request) >= 4 else 0


def errno_in(response: bytes) -> int:
    """Return the positive errno of a response; 0 for a success."""
    return -_i32_at(response, _ERROR_AT)


def _i32_at(data: bytes, at: int) -> int:
    """Decode a little-endian number. Unlike ``struct``, this compiles to a few instructions."""
    number = data[at] | data[at + 1] << 8 | data[at + 2] << 16 | data[at + 3] << 24
    return number - (number >> 31 << 32)


def encode_response(number: int, payload: bytes = b"", errno: int = 0) -> bytes:
    """Return the encoded response to an IPC request.

    ``number`` is the request's type (see ``RequestId``). For a failure, pass a positive ``errno``.
    """
    return RESPONSE_HEADER.pack(number, RESPONSE_HEADER_BYTES + len(payload), -errno) + payload


def check_empty(payload: bytes) -> None:
    """Raise OperationError with EINVAL unless the payload of a request is empty."""
    if payload:
        raise OperationError(EINVAL)


def decode_status(payload: bytes) -> tuple[bytes, bytes]:
    """Decode a request to publish a status value; return the key and the value."""
    if len(payload) < NAME_BYTES:
        raise OperationError(EINVAL)
    return c_string(payload[: NAME_BYTES - 1]), payload[NAME_BYTES:]


def decode_status_query(payload: bytes) -> tuple[bytes, bytes]:
    """Decode a request to read a status value; return the key and the node name."""
    if len(payload) < 2 * NAME_BYTES:
        raise OperationError(EINVAL)
    key, node = payload[: NAME_BYTES - 1], payload[NAME_BYTES : 2 * NAME_BYTES - 1]
    return c_string(key), c_string(node)


def decode_text(payload: bytes) -> bytes:
    """Decode a payload that is one C string; its last byte is treated as the terminating NUL."""
    if not payload:
        raise OperationError(EINVAL)
    return c_string(payload[:-1])


def decode_log(payload: bytes) -> tuple[int, bytes, bytes, bytes]:
    """Decode a request to add a cluster log entry; return priority, user, program and message."""
    if len(payload) < _LOG_HEADER.size:
        raise OperationError(EINVAL)
    priority, ident_bytes, tag_bytes = _LOG_HEADER.unpack_from(payload)
    texts = payload[_LOG_HEADER.size :]
    ident, tag = texts[:ident_bytes], texts[ident_bytes:][:tag_bytes]
    text = texts[ident_bytes + tag_bytes :]  # the end of the request ends it too
    if not (ident.endswith(b"\0") and tag.endswith(b"\0") and text):
        raise OperationError(EINVAL)
    return priority, c_string(ident), c_string(tag), c_string(text)


def decode_log_query(payload: bytes) -> tuple[int, bytes]:
    """Decode a request to read the cluster log.

    Return the number of entries wanted (0 means the default), and the user to filter by, if any.
    """
    if len(payload) <= _LOG_QUERY.size:
        raise OperationError(EINVAL)
    (entries_max,) = _LOG_QUERY.unpack_from(payload)
    return entries_max, decode_text(payload[_LOG_QUERY.size :])


def decode_vmid(payload: bytes, rest_bytes_min: int) -> tuple[int, bytes]:
    """Split a request's payload into the VMID at its beginning and the remaining bytes."""
    if len(payload) < _U32.size + rest_bytes_min:
        raise OperationError(EINVAL)
    (vmid,) = _U32.unpack_from(payload)
    return vmid, payload[_U32.size :]


def decode_names(payload: bytes) -> Sequence[bytes]:
    """Return the requested property names: at least one, each starting with a lowercase letter."""
    count = payload[:1]
    names = payload[1:].split(b"\0")
    if len(names) - 1 != int.from_bytes(count) or names.pop() or not names:
        raise OperationError(EINVAL)
    if not all(b"a" <= name[:1] <= b"z" for name in names):
        raise OperationError(EINVAL)
    return names


def decode_token(payload: bytes) -> bytes:
    """Decode a request to verify an API token, and return the token.

    The token must be one non-empty line, with a NUL at its end and nowhere else.
    """
    token = payload[:-1]
    if not token or payload[-1:] != b"\0" or b"\n" in token or b"\0" in token:
        raise OperationError(EINVAL)
    return token


def c_string(field: bytes) -> bytes:
    """Return the text before the first NUL."""
    return field.partition(b"\0")[0]
