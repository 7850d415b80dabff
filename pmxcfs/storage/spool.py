"""The spool: a redo log in the run directory, with everything that the database lacks.

The run directory is in memory, so the event loop can write to it. The spool survives a crash of the
daemon, but not a reboot. It has the journal's records, and further ones for what no message can
replay. Since it always has at least what the journal has, crash recovery prefers it.

Source: docs/protocol/filesystem.md, "Spool".
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

from pmxcfs.errors import ProtocolError
from pmxcfs.ids import value
from pmxcfs.log import get_logger
from pmxcfs.options import DATABASE_NAME, RUN_DIR, STATE_DIR
from pmxcfs.process.files import write_atomically
from pmxcfs.replication.events import Commit, Effect, KeepTree, StorePast
from pmxcfs.storage import journal
from pmxcfs.storage.kept.encoding import decode_keeping, encode_keeping
from pmxcfs.storage.legacy_logs import boot_id
from pmxcfs.tree.entry import Change, Entry, Inode
from pmxcfs.tree.operations import decode_update, encode_update
from pmxcfs.tree.state import AppliedMessage, Memdb

log = get_logger("database")

NAME: Final = "config.db-spool"
POINTER_NAME: Final = ".pmxcfs.spool"
"""A file beside the database that tells tools where the spool is, unless both have their default
paths."""

MAGIC: Final = b"pmxspol1"
_HEADER_BYTES: Final = len(MAGIC) + 16

SLACK_BYTES = 16 * 1024 * 1024
"""The spool is compacted when it exceeds twice its last compacted size by this much."""

# The subtypes of records that are not messages. A message's subtype has only 16 bits.
MARK: Final = 0x10000
PAST: Final = 0x10001
KEEP: Final = 0x10002
ENTRIES: Final = 0x10003
COPY: Final = 0x10004

_ENTRY: Final = Struct("<QI")
"""An inode, and the size of the encoded entry that follows; 0 if it was removed."""


@value(frozen=True, slots=True)
class Mark(Effect):
    """The place at which replay begins for a database with this journal mark and this root."""

    number: int
    root: Entry


class Spool:
    """Writes the spool. It takes no records before the first ``rewrite``.

    Attributes:
        is_intact: whether it has every record. After an error, only ``rewrite`` restores that.
        error: why it is not intact; None if no write has failed.
        last_mark: the number of the last ``Mark`` that it has taken; None if there is none.
    """

    def __init__(self, path: Path) -> None:
        self.is_intact = False
        self.error: str | None = None
        self.last_mark: int | None = None
        self._path = path
        self._header = MAGIC + boot_id()
        self._descriptor = -1
        self._size_bytes = self._size_bytes_max = 0

    @property
    def needs_compaction(self) -> bool:
        """Whether it has grown so much that it should be rewritten."""
        return self._size_bytes > self._size_bytes_max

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

    def rewrite(self, effects: Sequence[Effect]) -> None:
        """Replace all records atomically. After an error, the old file stays in use."""
        temporary, descriptor = self._path.with_name(f"{NAME}.new"), -1
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
        try:
            descriptor = os.open(temporary, flags, 0o600)
            size_bytes = _write(descriptor, [self._header, *_encode(effects)])
            temporary.rename(self._path)
        except OSError as error:
            with suppress(OSError):
                temporary.unlink()
            self._warn(error)
        else:
            descriptor, self._descriptor = self._descriptor, descriptor
            self._size_bytes, self.is_intact, self.error = size_bytes, True, None
            self.last_mark = [each.number for each in effects if isinstance(each, Mark)][-1]
        if descriptor >= 0:
            os.close(descriptor)
        self._size_bytes_max = 2 * self._size_bytes + SLACK_BYTES

    def close(self, *, is_needed: bool) -> None:
        """Close the file, and delete it unless the next start has to replay it."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor, self.is_intact = -1, False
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
                parts += (journal.header_of(message), message.payload)
            else:
                parts += _record(COPY if effect.is_copy else ENTRIES, _encode_changes(effect))
        elif isinstance(effect, StorePast):
            parts += _record(PAST, [effect.record])
        elif isinstance(effect, KeepTree):
            parts += _record(KEEP, [encode_keeping(effect)])
        elif isinstance(effect, Mark):
            root, number = effect.root, effect.number.to_bytes(4, "little", signed=True)
            mark = AppliedMessage(root.version, root.writer, root.mtime, 0, 0, MARK, number)
            parts += (journal.header_of(mark), number)
    return parts


def _record(subtype: int, payload: list[bytes]) -> list[bytes]:
    return [journal.RECORD.pack(sum(map(len, payload)), 0, 0, 0, 0, 0, subtype), *payload]


def _encode_changes(commit: Commit) -> list[bytes]:
    parts: list[bytes] = []
    for inode, entry in {change.inode: change.after for change in commit.changes}.items():
        encoded = b"" if entry is None else encode_update(entry)
        parts += (_ENTRY.pack(inode, len(encoded)), encoded)
    return parts


def records_in(content: bytes) -> Iterator[AppliedMessage]:
    """Yield a spool's records, except for a last one that a crash has left incomplete."""
    at = _HEADER_BYTES
    while at + journal.RECORD.size <= len(content):
        size_bytes, *fields = journal.RECORD.unpack_from(content, at)
        at += journal.RECORD.size + size_bytes
        if at <= len(content):
            yield AppliedMessage(*fields, *[content[at - size_bytes : at]])


def records_after(content: bytes, mark: int) -> list[AppliedMessage]:
    """Return the records to replay on a database, from its mark on; none if that is absent."""
    records, number = list(records_in(content)), mark.to_bytes(4, "little", signed=True)
    for index, record in enumerate(records):
        if record.subtype == MARK and record.payload == number:
            # The last transaction may have been committed, but not the lineage that follows it.
            lineages = [each for each in records[:index] if each.subtype == PAST]
            return [record, *lineages[-1:], *records[index + 1 :]]
    return []


def is_change(record: AppliedMessage) -> bool:
    """Whether a record of the spool or the journal changes the tree."""
    return record.subtype not in (MARK, PAST, KEEP)


def replay_record(record: AppliedMessage, memdb: Memdb, now_s: int) -> Effect:
    """Replay a record that is neither a message nor a mark; raise ProtocolError if malformed."""
    payload, tree = record.payload, memdb.tree
    if record.subtype == PAST:
        return StorePast(payload)
    if record.subtype == KEEP:
        return decode_keeping(payload, tuple(tree.entries()))
    at, changes = 0, list[Change]()
    while at + _ENTRY.size <= len(payload):
        inode, size_bytes = _ENTRY.unpack_from(payload, at)
        at += _ENTRY.size + size_bytes
        before = tree.get(Inode(inode))
        after = decode_update(payload[at - size_bytes : at]) if size_bytes else None
        if before is not None or after is not None:
            changes.append(Change(before, after))
    if at != len(payload) or record.subtype not in (ENTRIES, COPY):
        raise ProtocolError(f"a spool record of type {record.subtype} is malformed")
    memdb.redo(changes, now_s)
    return Commit(tuple(changes), is_copy=record.subtype == COPY)


def locate(database: Path) -> Path | None:
    """Return the path of a database's spool; None if it has none, as a copy of a database."""
    with suppress(OSError):
        owner, _, path = os.fsdecode(_pointer(database).read_bytes()).partition("\0")
        if path and "\0" not in path and database.resolve() == Path(owner):
            return Path(path)
    with suppress(OSError):
        if database.resolve() == (STATE_DIR / DATABASE_NAME).resolve():
            return RUN_DIR / NAME
    return None


def read(database: Path, path: Path | None) -> bytes:
    """Return the content of the spool at ``path``; empty if it is missing or void.

    It is void once the journal has been removed, as in a restore. It is also void after a reboot:
    if the run directory is on a disk, the spool may then have less than the journal.
    """
    if path is not None and Path(f"{database}{journal.SUFFIX}").exists():
        with suppress(FileNotFoundError):
            content = path.read_bytes()
            return content if content.startswith(MAGIC + boot_id()) else b""
    return b""


def has_unsaved_tree(database: Path) -> bool:
    """Whether a database's daemon has a tree to keep that may not be on disk yet."""
    return any(record.subtype == KEEP for record in records_in(read(database, locate(database))))


def attach(database: Path, path: Path) -> None:
    """Let ``locate`` and ``read`` find a new spool."""
    with suppress(OSError):  # on a full disk, the journal of the previous run is usually there
        os.close(os.open(f"{database}{journal.SUFFIX}", os.O_CREAT | os.O_CLOEXEC, 0o600))
    if locate(database) != path:
        with suppress(OSError):  # then only the daemon finds it
            text = os.fsencode(f"{database.resolve()}\0{path}")
            write_atomically(_pointer(database), text, is_synced=False)


def remove(database: Path) -> None:
    """Delete a database's spool, once the database has its changes or has been replaced."""
    path = locate(database)
    if path is not None and path.name == NAME:
        with suppress(OSError):  # without a journal, a leftover spool is void
            path.unlink(missing_ok=True)
            _pointer(database).unlink(missing_ok=True)


def _pointer(database: Path) -> Path:
    return database.resolve().with_name(POINTER_NAME)
