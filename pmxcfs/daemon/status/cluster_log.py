"""The cluster log: the latest entries of all nodes, in order and without duplicates.

It is kept in a ring buffer, which nodes exchange as a whole. The first eight bytes are two u32
values: the buffer's size, and the offset of the newest entry (0 if there is none). Entries are
aligned to eight bytes, and contain the offset of the next older one. New entries overwrite the
oldest, but links to the overwritten entries remain, so links have to be validated.

Source: docs/formats.md, "Cluster log".
"""

import heapq
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cmp_to_key
from itertools import chain

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import Member
from pmxcfs.core.log import get_logger
from pmxcfs.daemon.status.log_entry import (
    ENTRY_BYTES_MAX,
    Key,
    LogEntry,
    decode_entry,
    digest,
    new_entry,
    size_at,
)

log = get_logger("status")

RING_BYTES = 131_072

FIRST_OFFSET = 8
"""The offset of the first entry in the ring buffer, after its header."""

_HEAD = struct.Struct("<2I")  # size, offset of the newest entry
_LINKS = struct.Struct("<2I")  # offset of the next older entry, offset of this entry's end
_ALIGNMENT = 8

MERGED_BYTES_MAX = RING_BYTES - FIRST_OFFSET - ENTRY_BYTES_MAX
"""The size at which a merged log is full. It leaves room for one more entry of any size."""

AHEAD_S_MAX = 24 * 3600
"""How far a node's clock may be ahead before its entries no longer count as the newest."""

_U32 = 2**32
_I32 = 2**31


class ClusterLog:
    """This node's copy of the cluster log.

    Args:
        first_uid: the sequence number of this node's first entry. The daemon derives it from the
            clock's microseconds, so that a restart within the same second does not reuse numbers.

    Attributes:
        revision: increases with every change of the log.
    """

    def __init__(self, node_name: bytes, first_uid: int = 1) -> None:
        self._node_name = node_name
        self._node_digest = digest(node_name)
        self._next_uid = first_uid
        self.revision = 0
        self._ring = Ring()
        self._is_merged = False  # whether the ring is unchanged since a merge, and so is sorted
        self._newest: dict[int, tuple[int, int]] = {}
        self._latest_s: dict[int, int] = {}
        self._now_s = 0

    def add(
        self, *, priority: int, ident: bytes, tag: bytes, text: bytes, pid: int, now_s: int
    ) -> LogEntry:
        """Add a log entry from this node, and return the entry for sending to other nodes.

        ``ident`` is the user's name, and ``tag`` the program's. The entry is dated ``now_s``. If
        the clock was set back, it gets the time of this node's newest entry instead, unless that
        is far in the future.
        """
        self._now_s = now_s
        # Other nodes ignore an entry that does not sort after this node's earlier entries.
        newest_s, newest_uid = self._newest.get(self._node_digest, (0, 0))
        if newest_s > self._latest_plausible_s(self._node_digest):
            # An earlier entry is dated far in the future. Return to the current time, although C
            # daemons will ignore our new entries until that future time is reached.
            newest_s = newest_uid = 0
        time_s = max(now_s % _U32, newest_s)
        if time_s == newest_s:
            self._next_uid = max(self._next_uid, newest_uid + 1)
        entry = new_entry(
            uid=self._next_uid % _U32,
            time_s=time_s,
            pid=pid % _U32,
            priority=priority,
            node=self._node_name,
            ident=ident,
            tag=tag,
            text=text,
        )
        self._next_uid += 1
        self._insert(entry)
        return entry

    def note_time(self, now_s: int) -> None:
        """Record the current time, which is used to detect log entries dated far in the future."""
        self._now_s = now_s

    def receive(self, payload: bytes, now_s: int) -> None:
        """Add another member's entry unless it is a duplicate; raise ProtocolError if invalid."""
        self._now_s = now_s
        entry = decode_entry(payload)
        if (entry.time_s, entry.uid) > self._newest.get(entry.node_digest, (-1, -1)):
            self._insert(entry)
        else:
            node = entry.node.decode(errors="replace")
            log.debug(
                "ignoring a duplicate or outdated cluster log entry", node=node, uid=entry.uid
            )

    def state(self) -> bytes:
        """Sort the log and return its ring buffer (131 072 bytes), to be sent to other members."""
        if not self._is_merged:
            self._ring = Ring(_sorted({entry.key: entry for entry in self._ring.walk()}.values()))
            self.revision += 1
        return bytes(self._ring)

    def merge(self, states: Mapping[Member, bytes], me: Member | None) -> None:
        """Replace this log with the merged logs of all members, during a synchronisation.

        ``states`` has the ring buffer that each member has sent. For the local member ``me``, the
        current log is used instead.
        """
        own = bytes(self._ring)
        senders = {own if member == me else ring: member for member, ring in states.items()}
        logs = [
            _decode_member_log(member, ring) for ring, member in senders.items()
        ]  # each distinct log once
        self._latest_s = {}
        for entry in chain.from_iterable(logs):
            self._note_time(entry)
        latest_s = {node: self._latest_plausible_s(node) for node in self._latest_s}
        entries = _sorted(_merge_newest(logs, latest_s))
        self._ring = Ring(entries)
        self._is_merged = True
        self.revision += 1
        self._newest = {}
        for entry in entries:
            self._note_newest(entry, latest_s[entry.node_digest])

    def entries(self, ident: bytes = b"") -> Iterator[LogEntry]:
        """Yield the log entries that clients see, newest first.

        If ``ident`` is given, only the entries of the user with that name are included.
        """
        wanted = digest(ident)
        return (
            entry
            for entry in self._ring.walk(stops_early=True)
            if not ident or entry.ident_digest == wanted
        )

    def _insert(self, entry: LogEntry) -> None:
        self._ring.add(entry)
        self._is_merged = False
        self.revision += 1
        self._note_time(entry)
        self._note_newest(entry, self._latest_plausible_s(entry.node_digest))

    def _note_newest(self, entry: LogEntry, latest_plausible_s: int) -> None:
        if entry.time_s <= latest_plausible_s:
            known = self._newest.get(entry.node_digest, (-1, -1))
            self._newest[entry.node_digest] = max(known, (entry.time_s, entry.uid))

    def _note_time(self, entry: LogEntry) -> None:
        known_s = self._latest_s.get(entry.node_digest, 0)
        self._latest_s[entry.node_digest] = max(known_s, entry.time_s)

    def _latest_plausible_s(self, node_digest: int) -> int:
        """Return the latest plausible timestamp for a log entry of the node with this name hash.

        A later timestamp means that the node's clock is far ahead. The limit is the current time
        plus ``AHEAD_S_MAX``. If a different node has logged an entry dated after the current time,
        the newest such date replaces the current time.
        """
        if self._now_s <= 0:
            return _U32
        # The local clock alone is not enough: it may be behind after a boot.
        others_s = [latest_s for node, latest_s in self._latest_s.items() if node != node_digest]
        return max([self._now_s, *others_s]) + AHEAD_S_MAX


def _decode_member_log(member: Member, ring: bytes) -> list[LogEntry]:
    try:
        return decode_ring(ring)
    except ProtocolError as error:
        log.warning("ignoring a member's invalid cluster log", member=member, reason=str(error))
        return []


def _merge_newest(logs: Sequence[list[LogEntry]], latest_s: Mapping[int, int]) -> list[LogEntry]:
    """Merge several logs, each newest first; return the newest entries that fit into a ring buffer.

    ``latest_s`` is the latest plausible timestamp for each node, by the hash of its name. Entries
    with a later timestamp are only included if room remains.
    """
    merged: dict[Key, LogEntry] = {}
    size = 0
    for are_ahead in (False, True):
        rest = [
            [
                entry
                for entry in entries
                if (entry.time_s > latest_s[entry.node_digest]) is are_ahead
            ]
            for entries in logs
        ]
        for entry in heapq.merge(*rest, key=lambda entry: entry.time_s, reverse=True):
            if size >= MERGED_BYTES_MAX or entry.time_s == 0:
                break
            if entry.key not in merged:
                merged[entry.key] = entry
                size += rounded_size(entry)
    return list(merged.values())


def _sorted(entries: Iterable[LogEntry]) -> list[LogEntry]:
    return sorted(entries, key=cmp_to_key(_compare))


def _compare(one: LogEntry, other: LogEntry) -> int:
    """Order two log entries by time, node and sequence number, with 32-bit wraparound."""
    for ours, theirs in zip(one.key, other.key, strict=True):
        difference = (ours - theirs) % _U32
        if difference:
            return -1 if difference >= _I32 else 1
    return 0


class Ring:
    """A fixed-size ring buffer of cluster log entries.

    ``bytes(ring)`` returns the buffer in the C daemon's binary format.
    """

    def __init__(self, entries: Iterable[LogEntry] = ()) -> None:
        self._data = bytearray(RING_BYTES)
        _HEAD.pack_into(self._data, 0, RING_BYTES, 0)
        for entry in entries:
            self.add(entry)

    def __bytes__(self) -> bytes:
        return bytes(self._data)

    def add(self, entry: LogEntry) -> None:
        """Add a new entry, which may overwrite the oldest ones."""
        _, newest = _HEAD.unpack_from(self._data)
        size = rounded_size(entry)
        offset = _LINKS.unpack_from(self._data, newest)[1] if newest else FIRST_OFFSET
        if offset + size >= RING_BYTES:
            offset = FIRST_OFFSET
        data = entry.encode(newest, offset + size)
        self._data[offset : offset + size] = data.ljust(size, b"\0")
        _HEAD.pack_into(self._data, 0, RING_BYTES, offset)

    def walk(self, *, stops_early: bool = False) -> Iterator[LogEntry]:
        """Yield the entries of the ring buffer, newest first.

        ``stops_early`` imitates a quirk of the C daemon's output: once the buffer has wrapped
        around, the oldest entry may be left out.
        """
        return _walk(bytes(self._data), stops_early=stops_early)


def rounded_size(entry: LogEntry) -> int:
    """Return the size of an entry in the ring, with padding."""
    return -(-entry.size_bytes // _ALIGNMENT) * _ALIGNMENT


def decode_ring(data: bytes) -> list[LogEntry]:
    """Decode the cluster log ring buffer that another member has sent, newest entry first.

    All offsets and lengths are validated.

    Entries with an unterminated string are skipped, since the C daemon produces some.

    Raises:
        ProtocolError: the ring is malformed, or has invalid links.
    """
    if len(data) <= _HEAD.size or _HEAD.unpack_from(data)[0] != len(data):
        raise ProtocolError(
            f"invalid cluster log of {len(data)} bytes: it is too short, "
            "or does not match the size in its header"
        )
    return list(_walk(data, stops_early=False))


def _walk(data: bytes, *, stops_early: bool) -> Iterator[LogEntry]:
    newest = offset = _HEAD.unpack_from(data)[1]
    room = len(data)  # the entries' total size can only exceed this if the links form a cycle
    while offset and (offset <= newest or offset > newest + ENTRY_BYTES_MAX):
        size = size_at(data, offset)
        room -= size
        if offset % _ALIGNMENT or room < 0:
            raise ProtocolError(f"a link in the cluster log points to the invalid offset {offset}")
        older = _LINKS.unpack_from(data, offset)[0]
        # Whether the link to the next older entry points into space that has been overwritten.
        is_last = offset < older <= newest
        if not (is_last and stops_early):
            with suppress(ProtocolError):  # skip an entry with an unterminated string
                yield decode_entry(data[offset : offset + size])
        if is_last:
            return
        offset = older
