"""Encodes and decodes the messages that nodes exchange for a cluster-wide ``fsync``.

Source: docs/formats.md, "Fsync group".
"""

from enum import IntEnum
from struct import Struct
from zlib import crc32

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import value
from pmxcfs.daemon.replication.core import DIGEST_BYTES, Point

MAGIC = b"pmxD"
DURABILITY_PROTOCOL_VERSION = 1

_HEAD = Struct("<4sHH")  # magic, protocol version, type: the same in every version
_MESSAGE = Struct(f"<4sHHQ{DIGEST_BYTES}s")
_CHECKSUM = Struct("<I")

MESSAGE_BYTES = _MESSAGE.size + _CHECKSUM.size


class FsyncMessageType(IntEnum):
    """The type of an fsync message."""

    ASK = 1
    """A request to report when the receiver's disk has all changes up to the given point."""
    DURABLE = 2
    """A report: the sender's disk has all changes up to the given point."""
    CALL = 3
    """A ping, to be answered at once. The point field holds the sender and a sequence number."""
    HERE = 4
    """The reply to a ping (CALL), which repeats its point field."""


class NewerProtocolError(ProtocolError):
    """An fsync message has a newer protocol version, which this daemon cannot decode."""


@value(frozen=True, slots=True)
class Message:
    """An fsync protocol message. It has no sender field, since corosync reports the sender."""

    type: FsyncMessageType
    point: Point

    def encode(self) -> bytes:
        """Return the encoded message (36 bytes)."""
        body = _MESSAGE.pack(
            MAGIC, DURABILITY_PROTOCOL_VERSION, self.type, self.point.position, self.point.digest
        )
        return body + _CHECKSUM.pack(crc32(body))


def decode(data: bytes) -> Message:
    """Decode an fsync protocol message.

    Raises:
        NewerProtocolError: the message has a newer protocol version.
        ProtocolError: these bytes are not a message, or were corrupted in transit.
    """
    if len(data) < _HEAD.size:
        raise ProtocolError(
            f"a member of the fsync group sent a message that is too short ({len(data)} bytes)"
        )
    magic, version, kind = _HEAD.unpack_from(data)
    if magic != MAGIC:
        raise ProtocolError(
            f"a member of the fsync group sent a message with an invalid magic number: {magic!r}"
        )
    if version > DURABILITY_PROTOCOL_VERSION:
        raise NewerProtocolError(f"unsupported version {version} of the fsync protocol")
    if version != DURABILITY_PROTOCOL_VERSION or len(data) != MESSAGE_BYTES:
        raise ProtocolError(
            f"an fsync message has an invalid size ({len(data)}) or version ({version})"
        )
    if _CHECKSUM.pack(crc32(data[: _MESSAGE.size])) != data[_MESSAGE.size :]:
        raise ProtocolError("a member of the fsync group sent a message with an incorrect checksum")
    if kind not in FsyncMessageType.__members__.values():
        raise ProtocolError(f"a member of the fsync group sent a message of unknown type {kind}")
    *_, position, digest = _MESSAGE.unpack_from(data)
    return Message(FsyncMessageType(kind), Point(position, digest))
