"""Reads the logs that a crash of an earlier release has left in a format of its own.

0.3.0 had a spool without checksums. The first releases had another ``config.db-redo``, and
``config.db-base`` with checksums of ``config.db``, which reveal whether that was replaced.
"""

import struct
from array import array
from pathlib import Path
from zlib import crc32

from pmxcfs.storage.journal import RECORD, records_in
from pmxcfs.tree.state import AppliedMessage

BASE_SUFFIX = "-base"
SPOOL_MAGIC = b"pmxspol1"

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_BOOT_ID_BYTES = 16

_BASE_MAGIC = b"pmxbase1"
_BASE_HEADER_BYTES = 40
"""The header size of ``config.db-base``. The header holds the magic number and the WAL's salt. It
is followed by a checksum for each database sector, and a checksum of the ``-base`` file itself."""

_SECTOR_BYTES = 512
_EMPTY_SECTOR = crc32(bytes(_SECTOR_BYTES))

_SALT = slice(16, 24)
_LOG_HEADER_BYTES = 32
_FRAME = struct.Struct(">II8s8x")
"""The layout of a write-ahead log. Source: SQLite's file format, "WAL File Format"."""


def spool_records_in(content: bytes) -> list[AppliedMessage]:
    """Return the records in a spool of 0.3.0, except for an incomplete last one."""
    at, records = len(SPOOL_MAGIC) + _BOOT_ID_BYTES, []
    while at + RECORD.size <= len(content):
        size_bytes, *fields = RECORD.unpack_from(content, at)
        at += RECORD.size + size_bytes
        if at <= len(content):
            records.append(AppliedMessage(*fields, *[content[at - size_bytes : at]]))
    return records


def boot_id() -> bytes:
    """Return the 16 bytes that identify the current boot of this machine."""
    return bytes.fromhex(BOOT_ID.read_text().strip().replace("-", ""))


def messages_in(content: bytes) -> list[AppliedMessage]:
    """Return the messages in the redo log of an earlier release, oldest first.

    That release overwrote the file from the start without truncating it. Old messages that remain
    after the new ones are left out.
    """
    log = memoryview(content)
    # The log begins either with the machine's boot id, or directly with the first record.
    found = list(records_in(log[_BOOT_ID_BYTES:])) or list(records_in(log))
    messages = [message for message, _ in found]
    versions = [message.version for message in messages]
    ends = [at for at in range(1, len(versions)) if versions[at] < versions[at - 1]]
    return messages[: min(ends, default=len(messages))]


def has_foreign_log(path: Path) -> bool:
    """Whether the write-ahead log beside a database was written for a different database.

    When an earlier release began a log, it stored checksums of the database in ``config.db-base``.
    Return true if the database has changed since then in a way that the log does not explain.
    Return false if ``config.db-base`` is missing or damaged, or was written for another log.
    """
    try:
        base, log = Path(f"{path}{BASE_SUFFIX}").read_bytes(), Path(f"{path}-wal").read_bytes()
    except FileNotFoundError:
        return False
    content, checksum = base[:-4], base[-4:]
    is_valid = crc32(content).to_bytes(4, "little") == checksum
    if not is_valid or content[:16] != _BASE_MAGIC + log[_SALT]:
        return False
    # Each sector must match either its checksum or its copy in the log: a crash during a checkpoint
    # leaves some of each. Only content is compared, so a copy of the directory works on any host.
    return not _wal_explains_changes(
        log, array("I", content[_BASE_HEADER_BYTES:]), _sums_of(path.read_bytes())
    )


def _wal_explains_changes(log: bytes, before: "array[int]", now: "array[int]") -> bool:
    """Whether a write-ahead log accounts for all differences between two states of a database.

    ``before`` and ``now`` are the checksums of the database's sectors in the two states.
    """
    written, sizes = dict[int, set[int]](), set[int]()
    page_bytes = int.from_bytes(log[8:12]) or 1
    sectors, frame_bytes = page_bytes // _SECTOR_BYTES, _FRAME.size + page_bytes
    for at in range(_LOG_HEADER_BYTES, len(log) - frame_bytes + 1, frame_bytes):
        number, size, salt = _FRAME.unpack_from(log, at)
        if salt != log[_SALT]:
            break
        sizes.add(size * sectors)
        page = _sums_of(log[at + _FRAME.size : at + frame_bytes])
        for each, checksum in enumerate(page, (number - 1) * sectors):
            written.setdefault(each, set()).add(checksum)
    if len(now) < len(before) and len(now) not in sizes:
        return False
    return all(
        (at < len(before) and each == before[at])
        or each in written.get(at, ())
        or (at >= len(before) and each == _EMPTY_SECTOR)
        for at, each in enumerate(now)
    )


def _sums_of(content: bytes) -> "array[int]":
    """Return the CRC-32 of each 512-byte sector of ``content``."""
    view = memoryview(content)
    starts = range(0, len(view), _SECTOR_BYTES)
    return array("I", [crc32(view[at : at + _SECTOR_BYTES]) for at in starts])
