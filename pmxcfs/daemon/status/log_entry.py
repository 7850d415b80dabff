"""An entry of the cluster log, and its encoding.

Its text is printable ASCII, with all other characters escaped.

Source: docs/formats.md, "Cluster log".
"""

import struct
from collections.abc import Iterable

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import value

ENTRY_BYTES_MAX = 4096

_HEADER = struct.Struct("<4I2QI4BI")
# prev, next, uid, time, node digest, ident digest, pid, priority, lengths of the four strings

_SLACK_BYTES = 4
"""The C daemon counts the 44-byte header as 48 bytes, so every entry ends in four unused bytes."""

_OVERHEAD_BYTES = _HEADER.size + _SLACK_BYTES
_NAME_BYTES_MAX = 255  # including the final NUL
_RESERVED_BYTES = 7  # reserved after the text of a truncated message

_FNV_BASIS = 0xCBF29CE484222325
_FNV_PRIME = 0x100000001B3
_U64 = 2**64 - 1

Key = tuple[int, int, int]
"""Identifies an entry: its time, the digest of the node's name, and its uid."""

OVERHANG_MAX = 2
"""By how many bytes a final escape sequence may exceed the length limit of a log message."""

_QUOTE = 0x22
_FIRST_PRINTABLE = 32
_DELETE = 127
_BEYOND_BMP = 0x10000


@value(frozen=True, slots=True)
class LogEntry:
    """An entry of the cluster log. Strings have no final NUL, and the message is escaped.

    Attributes:
        uid: a sequence number, not a user id. It orders a node's entries that have the same time.
        time_s: when it was logged, by the clock of that node.
        node_digest: the hash of the node's name.
        ident_digest: the hash of the user's name, to find a user's entries.
        pid: the process that logged it.
        priority: 0 to 7, as in syslog.
        ident: the name of the user.
        tag: the name of the program that logged it.
    """

    uid: int
    time_s: int
    node_digest: int
    ident_digest: int
    pid: int
    priority: int
    node: bytes
    ident: bytes
    tag: bytes
    message: bytes

    @property
    def key(self) -> Key:
        """The tuple that identifies this entry: its time, node name hash, and sequence number."""
        return self.time_s, self.node_digest, self.uid

    @property
    def size_bytes(self) -> int:
        """The size of the encoded entry."""
        return _OVERHEAD_BYTES + sum(len(text) + 1 for text in self._texts)

    @property
    def _texts(self) -> tuple[bytes, bytes, bytes, bytes]:
        return self.node, self.ident, self.tag, self.message

    def encode(self, previous: int = 0, following: int = 0) -> bytes:
        """Encode the entry for the log's ring buffer, or for a message to other nodes.

        In the ring buffer, ``previous`` is the offset of the next older entry, and ``following`` is
        the offset at which this entry ends. In a message, both are 0.
        """
        lengths = [len(text) + 1 for text in self._texts]
        numbers = (self.uid, self.time_s, self.node_digest, self.ident_digest)
        header = _HEADER.pack(previous, following, *numbers, self.pid, self.priority, *lengths)
        return b"\0".join([header + self.node, *self._texts[1:], bytes(_SLACK_BYTES)])


def new_entry(
    *,
    uid: int,
    time_s: int,
    pid: int,
    priority: int,
    node: bytes,
    ident: bytes,
    tag: bytes,
    text: bytes,
) -> LogEntry:
    """Create a cluster log entry for a message logged on this node; long strings are truncated.

    ``uid`` is the entry's sequence number, ``ident`` the user's name, and ``tag`` the program's.
    """
    names = [name.partition(b"\0")[0][: _NAME_BYTES_MAX - 1] for name in (node, ident, tag)]
    message_offset = _HEADER.size + sum(len(name) + 1 for name in names)
    return LogEntry(
        uid=uid,
        time_s=time_s,
        node_digest=digest(node),
        ident_digest=digest(ident),
        pid=pid,
        priority=priority,
        node=names[0],
        ident=names[1],
        tag=names[2],
        message=escape_message(text, ENTRY_BYTES_MAX - message_offset - _RESERVED_BYTES),
    )


def decode_entry(data: bytes) -> LogEntry:
    """Decode an entry that fills ``data`` exactly; raise ProtocolError otherwise."""
    if not _OVERHEAD_BYTES <= len(data) <= ENTRY_BYTES_MAX:
        raise ProtocolError(f"invalid log entry of {len(data)} bytes: too short or too long")
    _, _, uid, time_s, node, ident, pid, priority, *lengths = _HEADER.unpack_from(data)
    if _OVERHEAD_BYTES + sum(lengths) != len(data):
        raise ProtocolError(
            f"the header of a log entry does not match its size of {len(data)} bytes"
        )
    return LogEntry(uid, time_s, node, ident, pid, priority, *_strings(data, lengths))


def size_at(data: bytes, offset: int) -> int:
    """Return the size of the log entry at ``offset`` of a ring buffer.

    Raise ProtocolError if the entry is truncated or too large.
    """
    if offset + _HEADER.size > len(data):
        raise ProtocolError(f"truncated log entry at offset {offset}")
    size: int = _OVERHEAD_BYTES + sum(_HEADER.unpack_from(data, offset)[8:])
    if size > ENTRY_BYTES_MAX or offset + size > len(data):
        raise ProtocolError(f"a log entry of {size} bytes at offset {offset} is too large")
    return size


def digest(name: bytes) -> int:
    """Return the 64-bit FNV-1a hash of a node or user name.

    A NUL is appended to the name, and the first 255 bytes of the result are hashed.
    """
    value = _FNV_BASIS
    for byte in (name.partition(b"\0")[0] + b"\0")[:_NAME_BYTES_MAX]:
        value = ((value ^ byte) * _FNV_PRIME) & _U64
    return value


def _strings(data: bytes, lengths: Iterable[int]) -> tuple[bytes, bytes, bytes, bytes]:
    strings: list[bytes] = []
    offset = _HEADER.size
    for length in lengths:
        text = data[offset : offset + length]
        if text[-1:] != b"\0":
            raise ProtocolError("a string in a log entry is not terminated")
        strings.append(text[:-1])
        offset += length
    node, ident, tag, message = strings
    return node, ident, tag, message


def escape_message(text: bytes, limit: int) -> bytes:
    """Return a message in the escaped form that the log uses.

    Quotes and everything outside printable ASCII are escaped, backslashes are not. Characters above
    U+FFFF are left out. If the text is not valid UTF-8, each non-ASCII byte becomes "?".

    Args:
        text: the client's message; it ends at its first NUL.
        limit: where to truncate. Escape sequences are never split, so the result can be up to
            ``OVERHANG_MAX`` bytes longer than this.
    """
    text = text.partition(b"\0")[0]
    try:
        characters = text.decode()
    except UnicodeDecodeError:
        characters = "".join(chr(code) if code < _DELETE else "?" for code in text)
    message = ""
    for piece in map(_escape, characters):
        # Other nodes would reject an entry with a longer overhang.
        if len(message) >= limit or len(message) + len(piece) > limit + OVERHANG_MAX:
            break
        message += piece
    return message.encode("ascii")


def _escape(character: str) -> str:
    code = ord(character)
    if code == _QUOTE:
        return '\\"'
    if code < _FIRST_PRINTABLE or code == _DELETE:
        return f"#{code:03}"
    if code < _DELETE:
        return character
    return f"\\u{code:04x}" if code < _BEYOND_BMP else ""
