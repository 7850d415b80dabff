"""The encoding of group messages: headers, epochs and message types.

Every message starts with the base header, 16 bytes, little-endian: type u16, subtype u16, protocol
version u32, time u32 (UNIX seconds at the sender), reserved u32. A NORMAL message continues with
its sender's message count (u64), any other with an epoch (16 bytes); then comes the payload.

An *extension message* is one that only this daemon understands. Its epoch is all zeros, which no
synchronisation uses, so the C daemon and earlier releases drop it silently.

Decoders raise ProtocolError if a header is truncated, or a payload has the wrong size.

Source: docs/formats.md, "Group messages".
"""

from enum import IntEnum
from struct import Struct
from typing import Final

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import Member, value

_TYPE = Struct("<H")
_BASE: Final = Struct("<HHII4x")
_BASE_BYTES: Final = 16
_NORMAL: Final = Struct("<HHII4xQ")
NORMAL_BYTES: Final = 24
_STATE = Struct("<HHII4xIIII")
_EPOCH = Struct("<IIII")
_NO_EPOCH: Final = bytes(16)
_VERIFY_REQUEST = Struct("<Q")
_VERIFY = Struct("<Q32s")

_ECHO: Final = Struct("<QQ")

_U32_MAX: Final = 2**32 - 1

LEVEL: Final = 1
"""The subtype of our extension messages: we know replacements. Up to release 0.8.0 it was 0."""


class MessageType(IntEnum):
    """The type of a group message. NORMAL carries application data; the others are for control."""

    NORMAL = 0
    SYNC_START = 1
    STATE = 2
    UPDATE = 3
    UPDATE_COMPLETE = 4
    VERIFY_REQUEST = 5
    VERIFY = 6
    ECHO = 7
    LINEAGE = 8
    WAITING = 9
    PROBE = 10  # only release 0.4.0 sends it
    COMMIT_REQUEST = 11  # only release 0.9.0 sends it, and gets no reply
    COMMITTED = 12  # its members reply to each other


@value(frozen=True, slots=True)
class Epoch:
    """The identifier of a synchronisation.

    It names the member that created it (``owner``), and how many membership changes that member has
    seen (``counter``).

    It is encoded as four u32 fields: counter, time, node id and process id. Two identifiers are
    equal only if all four fields are.
    """

    counter: int
    time_s: int
    owner: Member

    def encode(self) -> bytes:
        """Return the encoded epoch (16 bytes)."""
        return _EPOCH.pack(self.counter, self.time_s, self.owner.node_id, self.owner.pid)

    def __str__(self) -> str:
        return f"{self.owner.node_id}/{self.owner.pid}/{self.counter}"


@value(frozen=True, slots=True)
class StateHeader:
    """The header of a control message (any type but NORMAL); ``type`` may be an unknown number."""

    type: int
    protocol_version: int
    time_s: int
    epoch: Epoch

    def encode(self) -> bytes:
        """Return the encoded header (32 bytes)."""
        time_s = self.time_s & _U32_MAX
        epoch = self.epoch
        owner = self.epoch.owner
        base = (self.type, 0, self.protocol_version, time_s)
        return _STATE.pack(*base, epoch.counter, epoch.time_s, owner.node_id, owner.pid)


def is_normal(data: bytes) -> bool:
    """Whether a message has the type NORMAL (application data); the rest is not validated."""
    return data[:2] == _TYPE.pack(MessageType.NORMAL)


def is_synchronisation(data: bytes) -> bool:
    """Whether a message is a step of a synchronisation, which a membership change makes void."""
    kind = int.from_bytes(data[:2], "little")
    return MessageType.SYNC_START <= kind <= MessageType.UPDATE_COMPLETE


def encode_normal(subtype: int, protocol_version: int, time_s: int, count: int) -> bytes:
    """Encode the header of an application message; ``count`` is the sender's sequence number."""
    return _NORMAL.pack(0, subtype, protocol_version, time_s & _U32_MAX, count)


def encode_extension(
    kind: MessageType, protocol_version: int, time_s: int, payload: bytes
) -> bytes:
    """Encode a message that C daemons must ignore; its synchronisation id is all zeros."""
    header = _STATE.pack(int(kind), LEVEL, protocol_version, time_s & _U32_MAX, 0, 0, 0, 0)
    return header + payload


def extension_payload(data: bytes) -> bytes | None:
    """Return the payload if this is an extension message (unknown to the C daemon), else None."""
    return data[_STATE.size :] if data.startswith(_NO_EPOCH, _BASE_BYTES) else None


def encode_echo(era: int, version: int) -> bytes:
    """Encode the payload of an ECHO message (16 bytes).

    A node sends ECHO to confirm its changes: once corosync delivers it back, the other nodes have
    them too. ``era`` counts the sender's synchronisations, and ``version`` is its tree version.
    """
    # Only the sender interprets the payload.
    return _ECHO.pack(era, version)


def decode_echo(payload: bytes) -> tuple[int, int]:
    """Return the sender's synchronisation count and tree version from an ECHO message's payload."""
    _require(len(payload) == _ECHO.size, payload, "echo")
    era, version = _ECHO.unpack(payload)
    return era, version


def header_of(data: bytes) -> tuple[int, int, int, int, int]:
    """Return a message's type, subtype, protocol version, time and sequence number.

    The sequence number is only meaningful for an application message. It is -1 if the message is
    too short to have one.
    """
    if len(data) >= NORMAL_BYTES:
        return _NORMAL.unpack_from(data)
    _require(len(data) >= _BASE_BYTES, data, "base header")
    return *_BASE.unpack_from(data), -1


def decode_state(data: bytes) -> tuple[StateHeader, bytes]:
    """Decode a control message; return its header (32 bytes) and its payload.

    Control messages, also called state messages, are all types but NORMAL: SYNC_START, STATE,
    UPDATE and so on.
    """
    _require(len(data) >= _STATE.size, data, "header of a state message")
    kind, _, version, time_s, counter, epoch_time_s, node_id, pid = _STATE.unpack_from(data)
    epoch = Epoch(counter, epoch_time_s, Member(node_id, pid))
    return StateHeader(kind, version, time_s, epoch), data[_STATE.size :]


def encode_verify_request(request_id: int) -> bytes:
    """Encode the payload of VERIFY_REQUEST (8 bytes)."""
    return _VERIFY_REQUEST.pack(request_id)


def decode_verify_request(payload: bytes) -> int:
    """Return the id in a VERIFY_REQUEST (8 bytes)."""
    _require(len(payload) == _VERIFY_REQUEST.size, payload, "verify request")
    (request_id,) = _VERIFY_REQUEST.unpack(payload)
    assert isinstance(request_id, int)
    return request_id


def encode_verify(request_id: int, checksum: bytes) -> bytes:
    """Encode the payload of VERIFY (40 bytes): the request id, and the 32-byte checksum."""
    return _VERIFY.pack(request_id, checksum)


def decode_verify(payload: bytes) -> tuple[int, bytes]:
    """Return the request id and the checksum in a VERIFY (40 bytes)."""
    _require(len(payload) == _VERIFY.size, payload, "verification")
    request_id, checksum = _VERIFY.unpack(payload)
    return request_id, checksum


def _require(is_valid: bool, data: bytes, what: str) -> None:
    if not is_valid:
        raise ProtocolError(f"malformed {what}: {len(data)} bytes")
