"""Reads the logs that a crash of an earlier release has left in a format of its own.

Up to 0.4.0, the latest changes were in a journal, ``config.db-redo``. 0.3.0 had a spool without
checksums. The first releases had another format of ``config.db-redo``, and
``config.db-base`` with checksums of ``config.db``, which reveal whether that was replaced.

These formats can no longer change, so this module shares no code with the present spool.

The journal has two halves of 8 MiB, which were filled alternately. The mark is the number of the
first half that the database lacks. Each half begins with a header:

======  =====  ======================================================================
offset  bytes  what
======  =====  ======================================================================
0       8      ``pmxjrnl1``
8       4      number of the half, one more than that of the previous half
12      4      checksum of the last record of the previous half
16      8      not 0 once ``config.db`` has everything before this half on disk
24      8      the writer: a random id for each run of the daemon; zeros before 0.4.0
32      16     ignored
48      4      CRC-32 of the header
======  =====  ======================================================================

Its records are the spool's messages. Each CRC continues the previous one, and the first the half's
number. 0.3.0's ``config.db-spool`` begins with ``pmxspol1`` and the kernel's boot id, has no CRCs,
and is read until the next reboot.
"""

import struct
from array import array
from collections.abc import Iterable, Iterator
from pathlib import Path
from zlib import crc32

from pmxcfs.core.tree.state import AppliedMessage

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

_RECORD = struct.Struct("<IQ5I")
_CHECKED_RECORD = struct.Struct("<IQ6I")
_HALF_BYTES = 8 * 1024 * 1024
_HALF = struct.Struct("<8sIIQ8s16xI")

Messages = list[AppliedMessage]


def journal_in(content: bytes) -> tuple[dict[int, Messages], Messages, bytes] | None:
    """Return a journal's ``replays``, ``changes`` and ``writer`` (see ``Log``), if it is one."""
    halves = {}
    for at in (0, _HALF_BYTES):
        half = memoryview(content)[at : at + _HALF_BYTES]
        if len(half) >= _HALF.size:
            magic, number, *fields, checksum = _HALF.unpack_from(half)
            if magic == b"pmxjrnl1" and crc32(half[: _HALF.size - 4]) == checksum:
                halves[number] = fields, list(_records_in(half[_HALF.size :], number))
    if not halves:
        return None
    first = min(halves)
    last = max(halves)
    (follows, has_caught_up, writer), records = halves[last]
    changes = [message for message, _ in records]
    replays = {last: changes} if has_caught_up else {last - 1: [], last: changes}
    if first != last and not has_caught_up:
        _, records = halves[first]
        earlier = [message for message, _ in records]
        changes = earlier + changes
        # A power failure can lose the end of the earlier half.
        replays[first] = changes if follows == (records[-1][1] if records else first) else earlier
    return dict(sorted(replays.items())), changes, writer if any(writer) else b""


def _records_in(log: memoryview, chain: int | None = None) -> Iterator[tuple[AppliedMessage, int]]:
    """Yield records with their checksums, up to the first invalid one.

    With ``chain``, each checksum is seeded with the previous one, and the first with ``chain``.
    """
    while len(log) >= _CHECKED_RECORD.size:
        size_bytes, *fields, checksum = _CHECKED_RECORD.unpack_from(log)
        header, log = log[: _RECORD.size], log[_CHECKED_RECORD.size :]
        payload = bytes(log[:size_bytes])
        log = log[size_bytes:]
        if len(payload) < size_bytes or checksum != crc32(payload, crc32(header, chain or 0)):
            return  # the record is incomplete, or left over from an earlier use of the file
        yield AppliedMessage(*fields, *[payload]), checksum
        chain = None if chain is None else checksum


def spool_records_in(content: bytes) -> list[AppliedMessage]:
    """Return the records in a spool of 0.3.0, except for an incomplete last one."""
    at = len(SPOOL_MAGIC) + _BOOT_ID_BYTES
    records = []
    while at + _RECORD.size <= len(content):
        size_bytes, *fields = _RECORD.unpack_from(content, at)
        at += _RECORD.size + size_bytes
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
    found = list(_records_in(log[_BOOT_ID_BYTES:])) or list(_records_in(log))
    messages = [message for message, _ in found]
    versions = [message.version for message in messages]
    ends = [at for at in range(1, len(versions)) if versions[at] < versions[at - 1]]
    return messages[: min(ends, default=len(messages))]


def has_foreign_log(path: Path, salt: bytes, frames: Iterable[tuple[int, int, bytes]]) -> bool:
    """Whether the write-ahead log beside a database was written for a different database.

    When an earlier release began a log, it stored checksums of the database in ``config.db-base``.
    Return true if the database has changed since then in a way that the log does not explain.
    Return false if ``config.db-base`` is missing or damaged, or was written for another log.
    """
    try:
        base = Path(f"{path}{BASE_SUFFIX}").read_bytes()
    except OSError:
        return False
    content, checksum = base[:-4], base[-4:]
    is_valid = crc32(content).to_bytes(4, "little") == checksum
    if not is_valid or content[:16] != _BASE_MAGIC + salt:
        return False
    # Each sector must match either its checksum or its copy in the log: a crash during a checkpoint
    # leaves some of each. Only content is compared, so a copy of the directory works on any host.
    before = array("I", content[_BASE_HEADER_BYTES:])
    now = _sums_of(path.read_bytes())
    written = dict[int, set[int]]()
    sizes = set[int]()
    for number, page_count, page in frames:
        sums = _sums_of(page)
        sizes.add(page_count * len(sums))
        for each, crc in enumerate(sums, (number - 1) * len(sums)):
            written.setdefault(each, set()).add(crc)
    if len(now) < len(before) and len(now) not in sizes:
        return True
    return not all(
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
