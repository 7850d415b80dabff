"""The operations on the tree, as objects and as payloads of messages.

Paths are bytes relative to the root, without a leading slash; the empty path is the root. The
entries that the leader sends in a synchronisation are encoded here too.

Source: docs/formats.md, "Operations".
"""

import struct
from typing import Final

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import value
from pmxcfs.core.tree.entry import ROOT_INODE, Entry, EntryType, Inode


@value(slots=True, unsafe_hash=True)
class Create:
    """Make an empty file, which must not exist yet."""

    path: Final[bytes]

    def __init__(self, path: bytes) -> None:
        self.path = path


@value(slots=True, unsafe_hash=True)
class Mkdir:
    """Make an empty directory, which must not exist yet."""

    path: Final[bytes]

    def __init__(self, path: bytes) -> None:
        self.path = path


@value(slots=True, unsafe_hash=True)
class Write:
    """Write ``data`` at ``offset`` (bytes) of an existing file.

    With ``truncate`` the file ends after the data, so truncating to N bytes is an empty write at
    offset N. With ``creates``, a missing file is created first. No message can say that, so only a
    standalone node has such writes.
    """

    path: Final[bytes]
    offset: Final[int]
    data: Final[bytes]
    truncate: Final[bool]
    creates: Final[bool]

    def __init__(
        self, path: bytes, offset: int, data: bytes, truncate: bool = False, creates: bool = False
    ) -> None:
        self.path = path
        self.offset = offset
        self.data = data
        self.truncate = truncate
        self.creates = creates


@value(slots=True, unsafe_hash=True)
class SetMtime:
    """Set the modification time (seconds, unsigned 32-bit); on a lock this is a refresh."""

    path: Final[bytes]
    mtime: Final[int]

    def __init__(self, path: bytes, mtime: int) -> None:
        self.path = path
        self.mtime = mtime


@value(slots=True, unsafe_hash=True)
class Delete:
    """Remove a file or an empty directory."""

    path: Final[bytes]

    def __init__(self, path: bytes) -> None:
        self.path = path


@value(slots=True, unsafe_hash=True)
class Rename:
    """Move a file or an empty directory, replacing any existing target."""

    path: Final[bytes]
    target: Final[bytes]

    def __init__(self, path: bytes, target: bytes) -> None:
        self.path = path
        self.target = target


@value(frozen=True, slots=True)
class UnlockRequest:
    """An operation that asks the node with the lowest id to release a lock if it has expired."""

    path: bytes
    checksum: bytes


@value(frozen=True, slots=True)
class Unlock:
    """An operation that releases a lock, if its entry still has ``checksum`` (32 bytes)."""

    path: bytes
    checksum: bytes


Operation = Create | Mkdir | Write | SetMtime | Delete | Rename | UnlockRequest | Unlock


def is_replacement(operation: Operation) -> bool:
    """Whether an operation stands for the rename of a new file over its path.

    No write or truncation of a program has this form. Zeros alone extend an empty file.
    """
    if not isinstance(operation, Write) or operation.offset or not operation.truncate:
        return False
    return bool(operation.data.lstrip(b"\0"))


class TreeSubtype:
    """The message subtypes that identify the operations on the tree in corosync messages."""

    WRITE: Final = 1
    MKDIR: Final = 2
    DELETE: Final = 3
    RENAME: Final = 4
    CREATE: Final = 5
    MTIME: Final = 6
    UNLOCK_REQUEST: Final = 7
    UNLOCK: Final = 8


_FILE_OPERATION: Final = struct.Struct("<5I")
"""The header of a file operation: size of the data, offset, sizes of path and target, flags."""

_FILE_OPERATION_BYTES: Final = 20
_TRUNCATE = 1
_CHECKSUM_BYTES = 32
_UPDATE = struct.Struct("<3Q4IB")  # parent, inode, version, writer, mtime, size, name bytes, type


def encode_operation(operation: Operation) -> tuple[int, bytes]:
    """Encode an operation; return subtype and payload.

    Raises:
        ValueError: a number does not fit in 32 bits, or a path contains a NUL.
    """
    if isinstance(operation, Write):
        flags = _TRUNCATE if operation.truncate else 0
        return TreeSubtype.WRITE, _pack_file_operation(
            operation.path, operation.offset, flags, data=operation.data
        )
    if isinstance(operation, SetMtime):
        return TreeSubtype.MTIME, _pack_file_operation(operation.path, operation.mtime)
    if isinstance(operation, Create):
        return TreeSubtype.CREATE, _pack_file_operation(operation.path)
    if isinstance(operation, Mkdir):
        return TreeSubtype.MKDIR, _pack_file_operation(operation.path)
    if isinstance(operation, Delete):
        return TreeSubtype.DELETE, _pack_file_operation(operation.path)
    if isinstance(operation, Rename):
        return TreeSubtype.RENAME, _pack_file_operation(
            operation.path, target=_c_string(operation.target)
        )
    subtype = TreeSubtype.UNLOCK if isinstance(operation, Unlock) else TreeSubtype.UNLOCK_REQUEST
    return subtype, _pack_lock(operation.path, operation.checksum)


def decode_operation(subtype: int, payload: bytes) -> Operation:
    """Decode an operation; raise ProtocolError if it is unknown or malformed."""
    if subtype in (TreeSubtype.UNLOCK, TreeSubtype.UNLOCK_REQUEST):
        path = _text(payload[_CHECKSUM_BYTES:])
        checksum = payload[:_CHECKSUM_BYTES]
        if subtype == TreeSubtype.UNLOCK:
            return Unlock(path, checksum)
        return UnlockRequest(path, checksum)
    if len(payload) < _FILE_OPERATION_BYTES:
        raise ProtocolError(f"a file operation message of {len(payload)} bytes is too short")
    size: int
    offset: int
    path_size: int
    target_size: int
    flags: int
    size, offset, path_size, target_size, flags = _FILE_OPERATION.unpack_from(payload)
    path_end = _FILE_OPERATION_BYTES + path_size
    target_end = path_end + target_size
    if len(payload) != target_end + size:
        raise ProtocolError(
            f"a file operation message of {len(payload)} bytes declares sizes that do not match "
            f"its length: path {path_size}, target {target_size}, data {size}"
        )
    path = payload[_FILE_OPERATION_BYTES : path_end - 1]
    if not path_size or payload[path_end - 1] or 0 in path:
        path = _text(payload[_FILE_OPERATION_BYTES:path_end])
    if subtype == TreeSubtype.WRITE:
        return Write(path, offset, payload[target_end:], truncate=flags != 0)
    if subtype == TreeSubtype.MTIME:
        return SetMtime(path, offset)
    if subtype == TreeSubtype.CREATE:
        return Create(path)
    if subtype == TreeSubtype.MKDIR:
        return Mkdir(path)
    if subtype == TreeSubtype.DELETE:
        return Delete(path)
    if subtype == TreeSubtype.RENAME:
        return Rename(path, _text(payload[path_end:target_end]))
    raise ProtocolError(f"a file operation message has the unknown subtype {subtype}")


def encode_update(entry: Entry) -> bytes:
    """Encode a tree entry for a synchronisation, to send it to the nodes that lack it.

    Raises:
        ValueError: a number does not fit in its field, or the name contains a NUL.
    """
    name = _c_string(entry.name)
    try:
        fields = _UPDATE.pack(
            entry.parent,
            entry.inode,
            entry.version,
            entry.writer,
            entry.mtime,
            entry.size,
            len(name),
            entry.type,
        )
    except struct.error as error:
        raise ValueError(
            f"cannot encode {entry}: a number does not fit in its field: {error}"
        ) from error
    # An empty file that was extended by truncation has a size but no ``data``: send zeros.
    return fields + name + entry.data.ljust(entry.size, b"\0")


def decode_update(payload: bytes) -> Entry:
    """Decode an entry received in a synchronisation; raise ProtocolError if it is malformed."""
    if len(payload) < _UPDATE.size:
        raise ProtocolError(f"a received tree entry of {len(payload)} bytes is too short")
    fields = _UPDATE.unpack_from(payload)
    parent, inode, version, writer, mtime, size, name_size, type_number = fields
    if len(payload) != _UPDATE.size + name_size + size:
        raise ProtocolError(
            f"a received tree entry of {len(payload)} bytes declares sizes that do not match its "
            f"length: name {name_size}, data {size}"
        )
    name_end = _UPDATE.size + name_size
    name = _text(payload[_UPDATE.size : name_end])
    try:
        entry_type = EntryType(type_number)
    except ValueError:
        raise ProtocolError(f"a received tree entry has the unknown type {type_number}") from None
    if entry_type is EntryType.DIRECTORY and size:
        raise ProtocolError(f"a received tree entry (inode {inode}) is a directory but has content")
    if (inode == ROOT_INODE) != (not name) or (not name and entry_type is EntryType.FILE):
        raise ProtocolError(f"a received tree entry (inode {inode}) has the invalid name {name!r}")
    return Entry(
        Inode(inode),
        Inode(parent),
        version,
        writer,
        mtime,
        entry_type,
        name,
        size,
        payload[name_end:],
    )


def _pack_file_operation(
    path: bytes, offset: int = 0, flags: int = 0, *, target: bytes = b"", data: bytes = b""
) -> bytes:
    """Encode the message payload of a file operation.

    ``target`` is the NUL-terminated destination of a rename, and empty for other operations.
    """
    if 0 in path:
        raise ValueError(f"{path!r} contains a NUL byte")
    try:
        fields: bytes = _FILE_OPERATION.pack(len(data), offset, len(path) + 1, len(target), flags)
    except struct.error as error:
        raise ValueError(
            f"cannot encode a file operation: a number does not fit in 32 bits: {error}"
        ) from error
    return fields + path + b"\0" + target + data


def _pack_lock(path: bytes, checksum: bytes) -> bytes:
    if len(checksum) != _CHECKSUM_BYTES:
        raise ValueError(f"a checksum has {_CHECKSUM_BYTES} bytes, not {len(checksum)}")
    return checksum + _c_string(path)


def _c_string(text: bytes) -> bytes:
    if 0 in text:
        raise ValueError(f"{text!r} contains a NUL byte")
    return text + b"\0"


def _text(c_string: bytes) -> bytes:
    """Return the text of a C string, up to its first NUL."""
    if not c_string.endswith(b"\0"):
        raise ProtocolError(f"a C string is empty or not NUL-terminated: {c_string!r}")
    text = c_string[:-1]
    return text.partition(b"\0")[0] if 0 in text else text
