"""The spool: a redo log in the run directory, with everything that the database lacks.

The run directory is in memory, so the event loop can write to it. The spool survives a crash of the
daemon, but not a reboot. Most records are the messages that made the changes.

The spool names a fingerprint of the rows that it continues. A version or a counter would not notice
an edit by ``sqlite3``.

A transaction that leaves nothing pending empties the spool in place. It is rewritten with coalesced
changes after any other transaction, when it has doubled and grown by another 16 MiB, and when it
was removed. A clean stop removes it.

Source: docs/formats.md, "Spool".
"""

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from errno import ENOSPC
from hashlib import sha256
from pathlib import Path
from struct import Struct
from typing import Final
from zlib import crc32

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import value
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.disk_space import allocate
from pmxcfs.core.storage.effects import Commit, Effect, KeepTree, StorePast
from pmxcfs.core.storage.kept.encoding import decode_keeping, encode_keeping
from pmxcfs.core.tree.entry import ROOT_INODE, Change, Entry, Inode
from pmxcfs.core.tree.operations import decode_update, encode_update
from pmxcfs.core.tree.state import AppliedMessage, Memdb

log = get_logger("database")

NAME: Final = "config.db-spool"
"""The beginning of each spool's name."""

MAGIC: Final = b"pmxspol2"

SLACK_BYTES = 16 * 1024 * 1024
"""The spool is compacted when it exceeds twice its last compacted size by this much."""

_ALLOCATION_BYTES: Final = 16 * 1024
_BLOCK_BYTES: Final = 4096
"""What a file system in memory has allocated for the header."""

_OVERHEAD_BYTES: Final = 1024
"""What a message's record needs beside its paths and data, with room for the next marks."""

# The subtypes of records that are not messages. A message's subtype has only 16 bits.
MARK: Final = 0x10000
PAST: Final = 0x10001
KEEP: Final = 0x10002
ENTRIES: Final = 0x10003
COPY: Final = 0x10004
OWNER: Final = 0x10005

RECORD: Final = Struct("<IQ5I")
"""A record's header: the payload size, then the other fields of ``AppliedMessage`` in order."""

_CHECKED_HEADER_BYTES: Final = RECORD.size + 4
_WRITER_BYTES: Final = 8

_ENTRY: Final = Struct("<QI")
"""An inode, and the size of the encoded entry that follows; 0 if it was removed."""

_ROW = Struct("<QQQIIBII")  # inode, parent, version, writer, mtime, type, size and CRC of the data


@value(slots=True, unsafe_hash=True)
class Mark(Effect):
    """The place at which replay begins for a database with this fingerprint."""

    number: Final[int]
    root: Final[Entry]
    fingerprint: Final[int]

    def __init__(self, number: int, root: Entry, fingerprint: int) -> None:
        self.number = number
        self.root = root
        self.fingerprint = fingerprint


class Spool:
    """Writes the spool. It takes no records before the first ``rewrite``.

    Args:
        writer: the id of the log that this spool continues; empty for a new id.

    Attributes:
        is_intact: whether it has every record. After an error, only ``rewrite`` restores that.
        error: why it is not intact; None if no write has failed.
        last_mark: the number of the last ``Mark`` that it has taken; None if there is none.
    """

    def __init__(self, path: Path, database: Path, writer: bytes = b"") -> None:
        self.is_intact = False
        self.error: str | None = None
        self.last_mark: int | None = None
        self._path = path
        self._name = os.fspath(path)
        self._temporary = f"{path}.new"
        owner = [writer or os.urandom(_WRITER_BYTES), bytes(database)]
        self._header = b"".join([MAGIC, *_record(OWNER, owner)])
        self._descriptor = self._inode = -1
        self._size_bytes = self._size_bytes_max = self._allocated_bytes = 0

    def needs_rewrite(self) -> bool:
        """Whether it has grown too much, or was removed: a recovery would then not find it."""
        if not self.is_intact:
            return False
        # This runs for each change, and ``stat`` would take much longer. If another file has taken
        # the name, ``try_to_clear`` notices that after the next transaction.
        if os.access(self._name, os.F_OK):
            return self._size_bytes > self._size_bytes_max
        log.warning("the spool was removed: creating a new one", path=self._name)
        self.is_intact = False
        return True

    def try_to_allocate(self, size_bytes: int) -> bool:
        """Allocate room for a message; return whether the spool will take it."""
        size_bytes += _OVERHEAD_BYTES
        if self.is_intact and self._size_bytes + size_bytes > self._allocated_bytes:
            size_bytes += _ALLOCATION_BYTES
            if allocate(self._descriptor, self._size_bytes, size_bytes) == ENOSPC:
                self.is_intact = False
                self._warn(OSError(ENOSPC, os.strerror(ENOSPC)))
            self._allocated_bytes = self._size_bytes + size_bytes
        return self.is_intact

    def append(self, effects: Sequence[Effect]) -> None:
        """Append effects. They survive a crash of the daemon if ``is_intact`` afterwards."""
        if self.is_intact:
            try:
                self._size_bytes += _write(self._descriptor, _encode(effects))
            except OSError as error:
                self.is_intact = False
                self._warn(error)

    def append_mark(self, mark: Mark) -> None:
        """Begin the records of the next database transaction."""
        self.append([mark])
        if self.is_intact:
            self.last_mark = mark.number

    def try_to_clear(self) -> bool:
        """Drop all records, which the database has; return false if that needs ``rewrite``."""
        size_bytes = len(self._header)
        if not self.is_intact or self._size_bytes == size_bytes:
            return self.is_intact
        try:
            if os.stat(self._name).st_ino != self._inode:  # noqa: PTH116
                return False
            os.ftruncate(self._descriptor, size_bytes)
            os.lseek(self._descriptor, size_bytes, os.SEEK_SET)
        except OSError:
            return False
        self._size_bytes, self._size_bytes_max = size_bytes, SLACK_BYTES
        self._allocated_bytes = _BLOCK_BYTES
        return True

    def rewrite(self, effects: Sequence[Effect]) -> None:
        """Replace all records atomically. After an error, the old file stays in use."""
        temporary = self._temporary
        descriptor = -1
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
        try:
            self._path.parent.mkdir(0o750, exist_ok=True)
            descriptor = os.open(temporary, flags, 0o600)
            size_bytes = _write(descriptor, [self._header, *_encode(effects)])
            inode = os.fstat(descriptor).st_ino
            os.rename(temporary, self._name)  # noqa: PTH104
        except OSError as error:
            with suppress(OSError):
                Path(temporary).unlink()
            self._warn(error)
        else:
            descriptor, self._descriptor = self._descriptor, descriptor
            self._inode = inode
            self._allocated_bytes = 0
            self._size_bytes = size_bytes
            self.is_intact = True
            self.error = None
            self.last_mark = [each.number for each in effects if isinstance(each, Mark)][-1]
        if descriptor >= 0:
            os.close(descriptor)
        self._size_bytes_max = 2 * self._size_bytes + SLACK_BYTES

    def close(self, *, is_needed: bool) -> None:
        """Close the file, and delete it unless the next start has to replay it."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = -1
        self.is_intact = False
        if not is_needed:
            with suppress(OSError):
                self._path.unlink()

    def _warn(self, error: OSError) -> None:
        if not (self.is_intact or self.error):
            self.error = f"{self._path}: {error.strerror}"
            log.warning(
                "cannot write the spool: each change of this node waits for the disk until the run "
                "directory has free space",
                path=str(self._path),
                error=error.strerror,
            )


def _write(descriptor: int, parts: list[bytes]) -> int:
    content = b"".join(parts)
    written_bytes = os.write(descriptor, content)
    while written_bytes < len(content):
        written_bytes += os.write(descriptor, content[written_bytes:])
    return written_bytes


def _encode(effects: Sequence[Effect]) -> list[bytes]:
    parts: list[bytes] = []
    for effect in effects:
        if isinstance(effect, Commit):
            message = effect.message
            if message is not None:
                parts += _checksummed(message)
            else:
                parts += _record(COPY if effect.is_copy else ENTRIES, _encode_changes(effect))
        elif isinstance(effect, StorePast):
            parts += _record(PAST, [effect.record])
        elif isinstance(effect, KeepTree):
            parts += _record(KEEP, [encode_keeping(effect)])
        elif isinstance(effect, Mark):
            root = effect.root
            number = effect.number.to_bytes(4, "little", signed=True)
            high, low = divmod(effect.fingerprint, 2**32)
            mark = AppliedMessage(root.version, root.writer, root.mtime, low, high, MARK, number)
            parts += _checksummed(mark)
    return parts


def _record(subtype: int, payload: list[bytes]) -> list[bytes]:
    return _checksummed(AppliedMessage(0, 0, 0, 0, 0, subtype, b"".join(payload)))


def _checksummed(record: AppliedMessage) -> list[bytes]:
    header = RECORD.pack(
        len(record.payload),
        record.version,
        record.root_writer,
        record.root_mtime,
        record.writer,
        record.time,
        record.subtype,
    )
    return [header, crc32(record.payload, crc32(header)).to_bytes(4, "little"), record.payload]


def _encode_changes(commit: Commit) -> list[bytes]:
    parts: list[bytes] = []
    for inode, entry in {change.inode: change.after for change in commit.changes}.items():
        encoded = b"" if entry is None else encode_update(entry)
        parts += (_ENTRY.pack(inode, len(encoded)), encoded)
    return parts


def _records_in(content: memoryview) -> Iterator[AppliedMessage]:
    """Yield the records up to the first one that is incomplete or damaged."""
    at = 0
    while at + _CHECKED_HEADER_BYTES <= len(content):
        size_bytes, *fields = RECORD.unpack_from(content, at)
        header_end = at + RECORD.size
        at = at + _CHECKED_HEADER_BYTES
        payload = bytes(content[at : at + size_bytes])
        checksum = crc32(payload, crc32(content[header_end - RECORD.size : header_end]))
        if len(payload) < size_bytes or content[header_end:at] != checksum.to_bytes(4, "little"):
            return
        yield AppliedMessage(*fields, *[payload])
        at += size_bytes


def parse(content: bytes) -> tuple[bytes, Path | None, list[AppliedMessage], bool]:
    """Return a spool's writer, its database, its valid records, and whether it is damaged.

    A last record that a crash has left incomplete is no damage.
    """
    records = list(_records_in(memoryview(content)[len(MAGIC) :]))
    end = len(MAGIC) + sum(_CHECKED_HEADER_BYTES + len(each.payload) for each in records)
    next_bytes = _CHECKED_HEADER_BYTES + int.from_bytes(content[end : end + 4], "little")
    is_damaged = end + next_bytes <= len(content)
    if not records or records[0].subtype != OWNER:
        return b"", None, [], True
    owner = records[0].payload
    size_bytes = _WRITER_BYTES
    return owner[:size_bytes], Path(os.fsdecode(owner[size_bytes:])), records[1:], is_damaged


def replays_of(records: Sequence[AppliedMessage]) -> dict[int, list[AppliedMessage]]:
    """Return for each mark the records to replay on a database that has it."""
    replays: dict[int, list[AppliedMessage]] = {}
    lineage: list[AppliedMessage] = []
    for index, record in enumerate(records):
        if record.subtype == PAST:
            lineage = [record]
        elif record.subtype == MARK:
            # The last transaction may have been committed, but not the lineage that follows it.
            mark = int.from_bytes(record.payload, "little", signed=True)
            replays.setdefault(mark, [record, *lineage, *records[index + 1 :]])
    return replays


def fingerprint_of(entries: Iterable[Entry | None]) -> int:
    """Return the XOR of a 64-bit hash of each entry's row in the database.

    To update a tree's fingerprint, XOR it with that of the old and the new entries.
    """
    total = 0
    for each in entries:
        if each is not None:
            # The root of a new database has another mtime in memory than in its row.
            mtime = 0 if each.inode == ROOT_INODE and each.version == 1 else each.mtime
            size = len(each.data)
            crc = crc32(each.data)
            row = _ROW.pack(
                each.inode, each.parent, each.version, each.writer, mtime, each.type, size, crc
            )
            total ^= int.from_bytes(sha256(row + each.name).digest()[:8], "little")
    return total


def fingerprint_in(replay: Sequence[AppliedMessage]) -> int:
    """Return the fingerprint of the tree that these records continue; 0 if they name none."""
    if not replay:
        return 0
    first = replay[0]
    return first.time << 32 | first.writer if first.subtype == MARK else 0


def is_change(record: AppliedMessage) -> bool:
    """Whether a record changes the tree."""
    return record.subtype not in (MARK, PAST, KEEP)


def is_message(record: AppliedMessage) -> bool:
    """Whether a record is the message that made a change."""
    return record.subtype < MARK


def entries_in(record: AppliedMessage) -> list[tuple[Inode, Entry | None]]:
    """Return coalesced changes, with None for a removal; raise ProtocolError if malformed."""
    at = 0
    payload = record.payload
    entries: list[tuple[Inode, Entry | None]] = []
    while at + _ENTRY.size <= len(payload):
        inode, size_bytes = _ENTRY.unpack_from(payload, at)
        at += _ENTRY.size + size_bytes
        after = decode_update(payload[at - size_bytes : at]) if size_bytes else None
        entries.append((Inode(inode), after))
    if at != len(payload) or record.subtype not in (ENTRIES, COPY):
        raise ProtocolError(f"a spool record of type {record.subtype} is malformed")
    return entries


def replay_record(record: AppliedMessage, memdb: Memdb, now_s: int) -> Effect:
    """Replay a record that is neither a message nor a mark; raise ProtocolError if malformed."""
    tree = memdb.tree
    if record.subtype == PAST:
        return StorePast(record.payload)
    if record.subtype == KEEP:
        return decode_keeping(record.payload, tuple(tree.entries()))
    pairs = [(tree.get(inode), after) for inode, after in entries_in(record)]
    changes = [Change(before, after) for before, after in pairs if before or after]
    memdb.redo(changes, now_s)
    return Commit(tuple(changes), is_copy=record.subtype == COPY)
