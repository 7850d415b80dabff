"""The index of a tree: a digest for each entry, used to compare and synchronise nodes.

Source: docs/formats.md, "Synchronisation".
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from hashlib import sha256
from struct import Struct
from typing import TypeAlias

from pmxcfs.core.errors import InvalidTreeError, ProtocolError, StorageError
from pmxcfs.core.ids import value
from pmxcfs.core.tree.entry import ROOT_INODE, Change, Entry, Inode
from pmxcfs.core.tree.limits import CONTENT_BYTES_MAX
from pmxcfs.core.tree.operations import decode_update
from pmxcfs.core.tree.tree import Tree

Digest: TypeAlias = bytes

_RECORD = Struct("<QIIIBQ")  # version, writer, mtime, size, type, parent
_INODE = Struct("<Q")
_HEADER = Struct("<QQIIII")  # version, last inode, writer, mtime, entries, total bytes
_ENTRY = Struct("<Q32s")  # inode, digest


def index_digest(entry: Entry) -> Digest:
    """Return the SHA-256 of an entry's metadata, name and data, without its inode number.

    Nodes exchange a list of these digests (the index) to find the entries in which they differ.

    Source: docs/formats.md, "Index and checksums".
    """
    return sha256(_record(entry)).digest()


def entry_checksum(entry: Entry) -> bytes:
    """Return the SHA-256 of a file or directory: its inode number, metadata, name and data.

    Unlock messages carry this checksum, so that a lock that has changed meanwhile is not removed.

    Source: docs/formats.md, "Index and checksums".
    """
    return sha256(_INODE.pack(entry.inode) + _record(entry)).digest()


def tree_checksum(tree: Tree) -> bytes:
    """Return the SHA-256 over all entries, with which nodes verify that their trees are equal.

    If anything has changed since the last call, this reads the whole tree.

    Source: docs/formats.md, "Index and checksums".
    """
    if tree.checksum is None:
        total = sha256()
        for entry in tree.entries():
            total.update(_INODE.pack(entry.inode) + _record(entry))
        tree.checksum = total.digest()
    return tree.checksum


@value(frozen=True, slots=True)
class Index:
    """A summary of a tree. Two trees are equal if their indexes are.

    ``digests`` holds the inode and digest of every entry (40 bytes each), sorted by inode.

    Source: docs/formats.md, "Index and checksums".
    """

    version: int
    last_inode: Inode
    writer: int
    mtime: int
    digests: bytes

    def encode(self) -> bytes:
        """Encode the index: a header of 32 bytes, and the digests."""
        count = len(self.digests) // _ENTRY.size
        size = _HEADER.size + len(self.digests)
        header = _HEADER.pack(self.version, self.last_inode, self.writer, self.mtime, count, size)
        return header + self.digests

    @classmethod
    def decode(cls, data: bytes) -> "Index":
        """Decode an index; raise ProtocolError if it is malformed."""
        if len(data) < _HEADER.size:
            raise ProtocolError(f"a tree index of {len(data)} bytes is too short")
        version, last_inode, writer, mtime, count, size = _HEADER.unpack_from(data)
        if size != len(data) or size != _HEADER.size + count * _ENTRY.size:
            raise ProtocolError(
                f"a tree index of {len(data)} bytes declares {size} bytes and {count} entries, "
                "which does not match its length"
            )
        digests = data[_HEADER.size :]
        last = -1
        if not digests or _INODE.unpack_from(digests) != (ROOT_INODE,):
            raise ProtocolError("a tree index does not begin with the root directory")
        for inode, _ in _ENTRY.iter_unpack(digests):
            if inode <= last:
                raise ProtocolError("a tree index is not sorted by inode")
            last = inode
        return cls(version, last_inode, writer, mtime, digests)


def index_of(tree: Tree) -> Index:
    """Return the index of a tree. Only entries that have changed since the last call are hashed."""
    if tree.stale_digests or len(tree.digests) != len(tree) * _ENTRY.size:
        tree.digests = _digests_of(tree)
        tree.stale_digests = set()
    (last_inode,) = _INODE.unpack_from(tree.digests, len(tree.digests) - _ENTRY.size)
    root = tree.root
    return Index(root.version, last_inode, root.writer, root.mtime, tree.digests)


def _digests_of(tree: Tree) -> bytes:
    digests = bytearray()
    earlier = _ENTRY.iter_unpack(tree.digests)
    known = next(earlier, None)
    for entry in tree.entries():
        while known is not None and known[0] < entry.inode:
            known = next(earlier, None)
        if known is not None and known[0] == entry.inode and entry.inode not in tree.stale_digests:
            digests += _ENTRY.pack(*known)
        else:
            digests += _ENTRY.pack(entry.inode, index_digest(entry))
    return bytes(digests)


def _record(entry: Entry) -> bytes:
    """Return the bytes to hash for an entry's digest: its metadata, name and data."""
    fields = _RECORD.pack(
        entry.version, entry.writer, entry.mtime, entry.size, entry.type, entry.parent
    )
    # An empty file that was extended by truncation has no ``data``. Its zeros are not hashed.
    return fields + entry.name + entry.data


UPDATES_BYTES_MAX = 4 * CONTENT_BYTES_MAX
"""The maximum size of the entries received in one synchronisation. It exceeds the tree's limit,
which C daemons do not enforce, but keeps a faulty leader from exhausting this node's memory.
"""

_ENTRY_OVERHEAD_BYTES = 256


class TreeUpdate:
    """Collects the tree entries that the node with the newest tree sends in a synchronisation."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self._size_bytes = 0

    def collect(self, payload: bytes) -> None:
        """Decode an entry received in a synchronisation, and append it to ``entries``.

        Raises:
            ProtocolError: the payload is malformed, or the entries received so far total more than
                ``UPDATES_BYTES_MAX``.
        """
        self._size_bytes += _ENTRY_OVERHEAD_BYTES + len(payload)
        if self._size_bytes > UPDATES_BYTES_MAX:
            raise ProtocolError(
                f"the tree received in a synchronisation exceeds the size limit after "
                f"{len(self.entries)} entries"
            )
        self.entries.append(decode_update(payload))


def differing_inodes(leader: Index, others: Iterable[Index]) -> list[Inode]:
    """Return the inodes that a synchronisation must send, sorted.

    These are the entries of ``leader``, the newest tree, that are missing or different in at least
    one of the other members' trees.
    """
    differing: set[Inode] = set()
    for index in others:
        theirs = _ENTRY.iter_unpack(index.digests)
        held = next(theirs, None)
        for wanted in _ENTRY.iter_unpack(leader.digests):
            while held is not None and held[0] < wanted[0]:
                held = next(theirs, None)
            if held != wanted:
                differing.add(wanted[0])
    return sorted(differing)


def catch_up(
    tree: Tree, leader: Index, updates: Sequence[Entry]
) -> tuple[Tree, tuple[Change, ...]]:
    """Build the leader's tree from the local tree and the entries that the leader has sent.

    Return the new tree, and the changes that turn the local tree into it.

    The local tree is not modified. The changes are sorted by inode, with the root's at the end.

    Raises:
        ProtocolError: the result does not match the leader's index.

    Source: docs/formats.md, "Synchronisation".
    """
    try:
        result = Tree.from_entries(_entries_of(tree, leader, updates))
    except StorageError as error:
        raise InvalidTreeError(f"the leader's tree is invalid: {error}") from error
    result.digests = tree.digests
    result.stale_digests = tree.stale_digests.union([entry.inode for entry in updates])
    if index_of(result) != leader:
        raise ProtocolError(
            "after the synchronisation, this node's files do not match the leader's index"
        )
    return result, _differences(tree, result)


def _entries_of(tree: Tree, leader: Index, updates: Sequence[Entry]) -> Iterable[Entry]:
    digest_of = dict(_ENTRY.iter_unpack(leader.digests))
    entries = {entry.inode: entry for entry in tree.entries() if entry.inode in digest_of}
    for entry in updates:
        entries[entry.inode] = _without_padding(entry, digest_of.get(entry.inode))
    return entries.values()


def _without_padding(entry: Entry, digest: Digest | None) -> Entry:
    """Make a sparse file sparse again, after another node has sent it filled with zeros.

    A sparse file has a size, but empty ``data``. It results from ``truncate -s 100 new-file`` on a
    node that runs the C daemon. ``digest`` is the hash of the sender's entry, and shows whether the
    file was sparse there. If it was not, return ``entry`` unchanged.
    """
    if entry.size and digest is not None and not any(entry.data):
        hollow = replace(entry, data=b"")
        if index_digest(hollow) == digest:
            return hollow
    return entry


def _differences(old: Tree, new: Tree) -> tuple[Change, ...]:
    inodes = {entry.inode for tree in (old, new) for entry in tree.entries()}
    changes = []
    for inode in (*sorted(inodes - {ROOT_INODE}), ROOT_INODE):
        before, after = old.get(inode), new.get(inode)
        if before is not after and before != after:
            changes.append(Change(before, after))
    return tuple(changes)
