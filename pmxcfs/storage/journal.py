"""The journal: a redo log beside the database, with the changes not yet written to it.

These changes survive a crash of this process and, once the journal is synced, a power failure. Each
record is the message that made a change. The file is double-buffered: one *half* is appended to
while the changes of the other are on their way to the database. Each use of a half gets the next
sequence number. The database's ``user_version``, its *mark*, is the number of the first half that
it does not contain.

Source: docs/protocol/filesystem.md, "Journal".
"""

import os
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from errno import EDQUOT, ENOSPC
from pathlib import Path
from random import randrange
from typing import Final
from zlib import crc32

from pmxcfs.errors import StorageError
from pmxcfs.ids import value
from pmxcfs.log import get_logger
from pmxcfs.process.files import sync
from pmxcfs.storage.disk_space import can_reserve, try_to_reserve
from pmxcfs.tree.state import AppliedMessage

log = get_logger("database")

SUFFIX = "-redo"

HALF_BYTES: Final = 8 * 1024 * 1024

RESERVED_BYTES: Final = 512 * 1024
"""The disk space that is reserved for each half, so that small changes work on a full disk."""

MAGIC: Final = b"pmxjrnl1"
_NUMBER_MAX: Final = 2**31 - 1
AHEAD_MAX: Final = 2**20
"""The maximum number of transactions by which the database can be ahead of an unused journal."""

WRITER_BYTES: Final = 8
_HALF: Final = struct.Struct("<8sIIQ8s16x")
"""A half's header: magic, sequence number, the previous half's checksum, ``is_first``, writer."""

RECORD: Final = struct.Struct("<IQ5I")
"""A record's header: the payload size, then the other fields of ``AppliedMessage`` in order."""

_CHECKSUM_BYTES: Final = 4
HALF_HEADER_BYTES: Final = _HALF.size + _CHECKSUM_BYTES
RECORD_HEADER_BYTES: Final = RECORD.size + _CHECKSUM_BYTES
_MODE = 0o600


@value(frozen=True, slots=True)
class Half:
    """One of the journal's two alternating buffers (halves), as read from the file.

    Attributes:
        is_first: whether crash recovery can start with this buffer, because all older changes are
            already synced to the database.
        writer: the id of the daemon's run that wrote it; empty for earlier releases.
    """

    number: int
    follows: int
    is_first: bool
    writer: bytes
    messages: list[AppliedMessage]
    checksum: int


def halves_in(content: bytes) -> list[Half]:
    """Parse a journal file; return its valid buffers (halves), sorted by sequence number."""
    found = [_half_in(memoryview(content)[at : at + HALF_BYTES]) for at in (0, HALF_BYTES)]
    return sorted((half for half in found if half is not None), key=lambda half: half.number)


def marks_of(halves: Sequence[Half]) -> list[int]:
    """Return the marks from which a journal can bring a database up to date, oldest first.

    A database with a lower mark is an old copy, such as a restored backup.
    """
    last = halves[-1]
    if last.is_first:
        return [last.number]
    # A power failure can lose the previous half.
    return sorted({halves[0].number, last.number - 1, last.number})


def messages_after(halves: Sequence[Half], mark: int) -> list[AppliedMessage]:
    """Return the journal's messages that a database at journal position ``mark`` lacks."""
    messages: list[AppliedMessage] = []
    before: Half | None = None
    for half in halves:
        if half.number < mark or not mark:
            continue
        if half.number != mark and (before is None or half.follows != before.checksum):
            break  # a power failure has lost the end of the previous half
        messages += half.messages
        before = half
    return messages


def _half_in(content: memoryview) -> Half | None:
    if len(content) < HALF_HEADER_BYTES:
        return None
    header, checksum = content[: _HALF.size], content[_HALF.size : HALF_HEADER_BYTES]
    magic, number, follows, is_first, writer = _HALF.unpack(header)
    if magic != MAGIC or _bytes_of(crc32(header)) != checksum:
        return None
    found = list(records_in(content[HALF_HEADER_BYTES:], number))
    end = found[-1][1] if found else number
    messages = [message for message, _ in found]
    return Half(number, follows, bool(is_first), writer if any(writer) else b"", messages, end)


def records_in(
    content: memoryview, chain: int | None = None
) -> Iterator[tuple[AppliedMessage, int]]:
    """Yield a journal's messages with their checksums, up to the first invalid record.

    The checksums are chained: each is seeded with the previous one, and the first with ``chain``.
    Without ``chain`` they are independent, as in the spool.
    """
    at = 0
    while at + RECORD_HEADER_BYTES <= len(content):
        size_bytes, *fields = RECORD.unpack_from(content, at)
        header_end, at = at + RECORD.size, at + RECORD_HEADER_BYTES
        payload = bytes(content[at : at + size_bytes])
        checksum = crc32(payload, crc32(content[header_end - RECORD.size : header_end], chain or 0))
        if len(payload) < size_bytes or content[header_end:at] != _bytes_of(checksum):
            return  # the record is incomplete, or left over from an earlier use of the file
        yield AppliedMessage(*fields, *[payload]), checksum
        chain, at = None if chain is None else checksum, at + size_bytes


def _bytes_of(checksum: int) -> bytes:
    return checksum.to_bytes(_CHECKSUM_BYTES, "little")


def header_of(message: AppliedMessage) -> bytes:
    """Return the header of a message's record, without the checksum."""
    return RECORD.pack(
        len(message.payload),
        message.version,
        message.root_writer,
        message.root_mtime,
        message.writer,
        message.time,
        message.subtype,
    )


class Journal:
    """Appends changes to the journal, a redo log with two alternating buffers (halves).

    A new journal accepts no changes. ``prepare`` creates its file, and ``release`` then makes a
    buffer available for ``append``. All methods can block on the disk.

    Attributes:
        writer: a random id, which shows that a spool is of the same run of the daemon.
        number: the sequence number of the current half.
        reserved_bytes: how much of each half has disk space allocated.
        size_bytes: the size of all records that the database may lack.
        written_bytes: the total size of all records appended so far.
        was_in_place: whether the open file was still at its path at the last ``check``. If it was
            deleted or replaced, crash recovery would not find its records.
        is_open: whether ``append`` accepts changes. If not, they have to be written directly to the
            database.
    """

    def __init__(self, path: Path, last: int = 0) -> None:
        self.writer = os.urandom(WRITER_BYTES)
        self.was_in_place = False
        self.reserved_bytes = 0
        self.size_bytes = 0
        self.written_bytes = 0
        self._path = path
        self.number = last if 0 < last < _NUMBER_MAX - AHEAD_MAX else randrange(1, 2**30)
        self._descriptor = -1
        self.is_open = False
        self._is_other_free = True
        self._start = self._end = 0
        self._checksum = 0
        self._follows = 0

    def append(self, messages: Sequence[AppliedMessage]) -> bool:
        """Append messages; return false if the journal is closed, or it or the disk is full."""
        if not self.is_open:
            return False
        parts, checksum = list[bytes](), self._checksum
        for message in messages:
            header, payload = header_of(message), message.payload
            checksum = crc32(payload, crc32(header, checksum))
            parts += (header, checksum.to_bytes(_CHECKSUM_BYTES, "little"), payload)
        records = b"".join(parts)
        if self._end + len(records) > self._start + HALF_BYTES:
            return False
        if not self._write(records, self._end):
            return False
        self._checksum = checksum
        before_bytes = self._end - self._start
        self._end += len(records)
        self.size_bytes += len(records)
        self.written_bytes += len(records)
        is_burst = before_bytes <= RESERVED_BYTES // 2 < self._end - self._start
        if is_burst and try_to_reserve(self._descriptor, 2 * HALF_BYTES):
            self.reserved_bytes = HALF_BYTES
        return True

    def turn(self) -> int:
        """Switch to the other of the journal's two buffers, and return its new sequence number.

        The caller must write that number to the database, together with all changes so far. If the
        other buffer still holds changes that the database lacks, ``append`` refuses new changes
        until ``release`` is called.
        """
        self.number += 1
        can_go_on = self.is_open and self._is_other_free
        self.is_open = self._is_other_free = False  # also if the disk fails now
        self.is_open = can_go_on and self._begin(is_first=False)
        return self.number

    def release(self) -> None:
        """Allow the journal's inactive buffer (it has two) to be overwritten.

        Call this once the database has synced all changes from before the last buffer switch.
        """
        if self._descriptor < 0:
            return
        if self.is_open:
            self._write_header(is_first=True)
        else:
            self.is_open = self._begin(is_first=True)
        self.size_bytes = self._end - self._start - HALF_HEADER_BYTES
        self._is_other_free = True

    def prepare(self) -> None:
        """Create the journal file and reserve disk space for it.

        A failure is only logged, and the next call tries again. Without a file, the journal refuses
        changes. After a success, further calls check that the file is still in place. A deleted or
        replaced file is recreated, but not while the journal is accepting changes (``is_open``).
        """
        self.check()
        if self.was_in_place or self.is_open:
            return
        try:
            descriptor = os.open(self._path, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, _MODE)
            try:
                os.fchmod(descriptor, _MODE)
                os.ftruncate(descriptor, 0)
                for at in (0, HALF_BYTES):
                    os.pwrite(descriptor, bytes(RESERVED_BYTES), at)
                sync(self._path.parent)
            except OSError:
                os.close(descriptor)
                raise
        except OSError as error:
            log.warning(
                "cannot create the journal: each change needs a database transaction",
                error=error.strerror,
            )
            return
        # A deleted file stays open: another thread may be syncing it.
        self._descriptor, self.was_in_place = descriptor, True
        self.reserved_bytes = RESERVED_BYTES if can_reserve(descriptor) else 0

    def check(self) -> None:
        """Update ``was_in_place``."""
        try:
            self.was_in_place = os.path.samestat(self._path.stat(), os.fstat(self._descriptor))
        except OSError:
            self.was_in_place = False

    def sync(self) -> None:
        """Sync the journal, so that it survives a power failure, or raise StorageError."""
        if self._descriptor < 0:
            return
        try:
            os.fdatasync(self._descriptor)
        except OSError as error:
            raise StorageError(f"cannot sync {self._path}: {error.strerror}") from error

    def close(self, *, is_needed: bool) -> None:
        """Close the journal file, and delete it unless the next start has to replay it."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor, self.is_open = -1, False
            is_needed = is_needed or self._is_of_another_writer()
        if not is_needed:
            with suppress(OSError):  # on a read-only disk; the leftover journal is harmless
                self._path.unlink()

    def _is_of_another_writer(self) -> bool:
        """Whether the file was replaced or overwritten, as when a backup is put back."""
        with suppress(OSError), self._path.open("rb") as file:
            for at in (0, HALF_BYTES):
                file.seek(at)
                header = file.read(_HALF.size)
                if any(header) and self.writer not in header:
                    return True
        return False

    def _begin(self, *, is_first: bool) -> bool:
        """Switch to the other of the journal's two buffers. Return false if the disk is full.

        Set ``is_first`` if the database has all earlier changes. This buffer is then the first that
        crash recovery has to replay.
        """
        start = HALF_BYTES - self._start
        self._follows, self._checksum = self._checksum, self.number
        self._start, self._end = start, start + HALF_HEADER_BYTES
        return self._write_header(is_first=is_first)

    def _write_header(self, *, is_first: bool) -> bool:
        header = _HALF.pack(MAGIC, self.number, self._follows, is_first, self.writer)
        return self._write(header + _bytes_of(crc32(header)), self._start)

    def _write(self, content: bytes, at: int) -> bool:
        """Write at an offset; return false if the disk is full."""
        try:
            return os.pwrite(self._descriptor, content, at) == len(content)
        except OSError as error:
            if error.errno in (ENOSPC, EDQUOT):
                return False
            raise StorageError(f"cannot write {self._path}: {error.strerror}") from error
