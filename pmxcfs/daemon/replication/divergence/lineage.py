"""Records the ancestry (*lineage*) of a tree, so that two nodes can find where they diverged.

A version only counts changes: partitioned nodes continue from the same number. So the changes of a
tree are divided into *eras*, much like PostgreSQL's timelines. An era begins with a synchronisation
and ends at the next membership change. All members give the era the same name, and apply the same
changes during it. So two trees are identical up to the earlier end of their last common era.

The last changes of an era are the exception. When the network partitions, each side delivers its
own in-flight messages, but not the other side's. So an era also stores *fingerprints* (cheap
checksums) of its last tree states.

The loser uses the lineages whose version and fingerprint are those of the winning tree, and adopts
them. If the fingerprints are unknown, the side with the shorter era has only fallen behind if it
stopped or crashed. Otherwise it is uncertain whether it has diverged.

If a partition begins during a synchronisation, both sides may apply the same queued messages, each
in its own era. So the trees also count as the same for as long as their later fingerprints are
equal. If those are no longer known, after a crash, 512 more changes in that era or eight more eras,
the queued messages count as changes of both sides.

``Absences`` has the version at which each absent node left. That shows for which nodes a merge base
must be stored, and gives an estimate of the fork if the other node sends no lineage, as the C
daemon never does.

Source: docs/formats.md, "Lineage".
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from hashlib import blake2b
from struct import Struct, error, pack, unpack_from
from typing import Final
from zlib import crc32

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import NodeId, value
from pmxcfs.core.tree.comparison import Fork
from pmxcfs.core.tree.entry import ROOT_INODE, Change, Entry
from pmxcfs.core.tree.tree import Tree

FINGERPRINTS_MAX: Final = 513
"""How many tree checksums an era stores: one more than the changes a node can have in flight."""

ERAS_MAX: Final = 1000
RECENT_ERAS: Final = 8
"""How many of the latest eras are stored in full. Older eras only keep their last fingerprint,
and are dropped when all nodes are in sync."""

_ENTRY: Final = Struct("<QQQIII")  # inode, parent, version, writer, mtime, size
_HEAD: Final = Struct("<QI")  # version, fingerprint
_ERA: Final = Struct("<8sQQ?H")  # name, began at, ended at, saw the end, number of fingerprints
_SAMPLE_BYTES: Final = 128
_U32_MAX: Final = 2**32 - 1


@value(frozen=True, slots=True)
class Era:
    """A period of a tree's history: the changes made between two membership changes.

    It covers the tree versions from ``began_at`` to ``ended_at``.

    Attributes:
        saw_end: whether the node that recorded this era took part in it to the end. If not (after a
            crash, for example), other nodes may have further changes in the same era.
        fingerprints: cheap checksums of the last tree states, ending with the state at
            ``ended_at``.
    """

    name: bytes
    began_at: int
    ended_at: int
    saw_end: bool
    fingerprints: tuple[int, ...]

    def fingerprint_at(self, version: int) -> int | None:
        """Return the tree's checksum (fingerprint) at ``version``; None if it was not recorded."""
        offset = len(self.fingerprints) - 1 - (self.ended_at - version)
        return self.fingerprints[offset] if 0 <= offset < len(self.fingerprints) else None

    def until(self, version: int) -> "Era":
        """Return this segment of the version history, truncated to end at ``version``."""
        if version >= self.ended_at:
            return self
        fingerprints = self.fingerprints[: version - self.ended_at]
        return Era(self.name, self.began_at, version, False, fingerprints)


class Lineage:
    """The version history of a tree, as a list of *eras*: periods between membership changes.

    The list has gaps where the C daemon was running instead, or config.db was edited directly.

    Attributes:
        eras: the eras that have ended, oldest first. Eras without a change are left out.
        version: the version of the tree.
        fingerprint: a 32-bit checksum of the tree: the sum of its entries' hashes, so that each
            change can update it cheaply.
        current: the name of the era in progress; None until the first change after a
            synchronisation.
    """

    def __init__(self, tree: Tree) -> None:
        self.eras: list[Era] = []
        self.version = self._began_at = tree.root.version
        self.fingerprint = fingerprint_of(tree)
        self.current: bytes | None = None
        self._fingerprints: deque[int] = deque(maxlen=FINGERPRINTS_MAX)

    def begin(self, agreement: bytes) -> bytes:
        """Start a new era (the changes until the next membership change), and return its name.

        Call this before recording the first change after a synchronisation. ``agreement`` is that
        synchronisation's id. The name is a hash of it, so all members choose the same name.
        """
        self.current = name = blake2b(agreement, digest_size=8).digest()
        self._began_at = self.version
        self._fingerprints.clear()
        self._fingerprints.append(self.fingerprint)
        return name

    def note(self, changes: Sequence[Change], version: int) -> None:
        """Update the tree's version and checksum (fingerprint) with one operation's changes."""
        total = self.fingerprint
        for change in changes:
            total += _share_of(change.after) - _share_of(change.before)
        if version == self.version:  # a failed rename adds no version; see ``tree.state.rename``
            self._fingerprints.pop()
        self.version = version
        self.fingerprint = total & _U32_MAX
        self._fingerprints.append(self.fingerprint)

    def end(self, *, saw_end: bool) -> None:
        """End the current era (the changes since the last synchronisation), and add it to ``eras``.

        ``saw_end`` says whether this node applied every change that corosync delivered in the era.
        Nothing is done if no era is in progress.
        """
        if self.current is not None:
            self.merge_eras(self.all_eras(saw_end=saw_end))
            self.current = None

    def all_eras(self, *, saw_end: bool = False) -> list[Era]:
        """Return the tree's eras (periods between membership changes), including the current one.

        ``saw_end`` is stored in the current era's record. Pass true if that era is over, and this
        node has applied all of its changes.
        """
        if self.current is None:
            return self.eras
        fingerprints = tuple(self._fingerprints)
        return [*self.eras, Era(self.current, self._began_at, self.version, saw_end, fingerprints)]

    def merge_eras(self, eras: Iterable[Era]) -> None:
        """Add segments to this version history, for example those received from another node.

        If a segment is already known, the more detailed record of it is kept. Old segments are
        pruned.
        """
        by_name = {era.name: era for era in self.eras}
        for era in eras:
            if era.name not in by_name or _detail_of(era) > _detail_of(by_name[era.name]):
                by_name[era.name] = era
        known = sorted(until(by_name.values(), self.version), key=lambda era: era.began_at)
        old = [_with_last_fingerprint(era) for era in known[-ERAS_MAX:-RECENT_ERAS]]
        self.eras = old + known[-RECENT_ERAS:]


def until(eras: Iterable[Era], version: int) -> list[Era]:
    """Return the segments of a version history, truncated so that none extends past ``version``."""
    return [era.until(version) for era in eras if era.began_at < min(version, era.ended_at)]


def fork_of(ours: Sequence[Era], theirs: Sequence[Era], version: int) -> tuple[Fork, bool]:
    """Find where two trees diverged, given their version histories.

    ``version`` is the current version of the local tree.

    Return ``(fork, is_complete)``. ``fork`` is the range of versions in which the trees may have
    diverged. ``is_complete`` is false if a history lacks the records needed to narrow that range.
    """
    fork, is_complete = _fork_by_eras(ours, theirs, version)
    if fork.certain < fork.possible:
        return fork, is_complete
    # Both sides of a partition apply the messages that an interrupted synchronisation held back,
    # each in an era of its own. The trees have only diverged where the fingerprints differ.
    shared = fork.certain
    while (mine := _recent_fingerprint(ours, shared + 1)) is not None:
        if mine != _recent_fingerprint(theirs, shared + 1):
            break
        shared += 1
    return Fork(shared, shared), is_complete


def _recent_fingerprint(eras: Sequence[Era], version: int) -> int | None:
    """Return the tree's checksum at ``version``; None if no recent history segment has it."""
    for era in eras[-RECENT_ERAS:]:
        if (fingerprint := era.fingerprint_at(version)) is not None:
            return fingerprint
    return None


def _fork_by_eras(ours: Sequence[Era], theirs: Sequence[Era], version: int) -> tuple[Fork, bool]:
    """Find where two trees diverged, by looking for the last era that both histories contain.

    An era is the period between two membership changes, and has the same name on all its members.
    ``version`` is the current version of the local tree.

    Return ``(fork, is_complete)``. ``fork`` is the range of versions in which the trees may have
    diverged. ``is_complete`` is false if a history lacks the later eras needed to narrow it.
    """
    certain = 0
    possible = version
    by_name = {era.name: era for era in theirs}
    # Find the newest era in both lineages. If the trees diverged within it, that is the result.
    for era in reversed(ours):
        if era.name in by_name:
            certain, end = _compare(era, by_name[era.name])
            if end is not None:
                return Fork(certain, end), True
            break
    # The trees are identical up to ``certain``. Two different later eras that cover the same
    # version count as a divergence there, which gives an upper bound.
    later = [[era for era in eras if era.ended_at > certain] for eras in (ours, theirs)]
    for mine in later[0][:RECENT_ERAS]:
        for other in later[1]:
            began_at = max(mine.began_at, other.began_at, certain)
            # Different eras can still hold the same changes; ``fork_of`` checks for that.
            if mine.name != other.name and began_at < min(mine.ended_at, other.ended_at):
                possible = min(possible, began_at)
    return Fork(certain, possible), certain == possible


def _compare(one: Era, other: Era) -> tuple[int, int | None]:
    """Compare two nodes' records of the same period between two membership changes.

    Return ``(lower, upper)``: the last tree version that both nodes shared lies in this range.
    ``upper`` is None if the records show no divergence, for example if one node applied the same
    changes but stopped earlier.
    """
    shorter, longer = (one, other) if one.ended_at <= other.ended_at else (other, one)
    for version in range(shorter.ended_at, shorter.began_at, -1):
        fingerprints = shorter.fingerprint_at(version), longer.fingerprint_at(version)
        is_end = version == shorter.ended_at
        if None in fingerprints:
            # No fingerprints to compare. A node that stopped early has merely missed the rest;
            # otherwise the trees may have diverged anywhere in the era up to here.
            is_missed = is_end and not shorter.saw_end
            return (version, None) if is_missed else (shorter.began_at, version)
        if fingerprints[0] == fingerprints[1]:
            # This is the newest tree state that both nodes had.
            return version, None if is_end else version
    return shorter.began_at, shorter.began_at


def fingerprint_of(tree: Tree) -> int:
    """Return a tree's fingerprint: a 32-bit checksum that can be updated incrementally."""
    return sum(_share_of(entry) for entry in tree.entries()) & _U32_MAX


def _share_of(entry: Entry | None) -> int:
    """Return an entry's contribution to the tree's checksum (fingerprint)."""
    if entry is None or entry.inode == ROOT_INODE:
        return 0
    fields = _ENTRY.pack(
        entry.inode, entry.parent, entry.version, entry.writer, entry.mtime, entry.size
    )
    # To keep writes fast, hash only a sample of the content: its end. Every write also
    # changes the entry's version, which is among the hashed fields.
    return crc32(fields + entry.name + entry.data[-_SAMPLE_BYTES:])


def _detail_of(era: Era) -> tuple[int, int]:
    return era.ended_at, len(era.fingerprints)


def _with_last_fingerprint(era: Era) -> Era:
    return Era(era.name, era.began_at, era.ended_at, era.saw_end, era.fingerprints[-1:])


def encode_lineage(lineage: Lineage) -> bytes:
    """Serialise a tree's current version, checksum and version history (under 48 KiB)."""
    parts = [_HEAD.pack(lineage.version, lineage.fingerprint)]
    for era in lineage.all_eras():
        count = len(era.fingerprints)
        parts.append(_ERA.pack(era.name, era.began_at, era.ended_at, era.saw_end, count))
        parts.append(pack(f"<{count}I", *era.fingerprints))
    return b"".join(parts)


def decode_lineage(data: bytes) -> tuple[tuple[int, int], list[Era]]:
    """Parse a tree's serialised version history; raise ProtocolError if it is malformed.

    Return ``((tree version, tree checksum), segments of the history)``.
    """
    eras: list[Era] = []
    try:
        version, fingerprint = _HEAD.unpack_from(data)
        offset = _HEAD.size
        while offset < len(data):
            name, began_at, ended_at, saw_end, count = _ERA.unpack_from(data, offset)
            if count > FINGERPRINTS_MAX or len(eras) > ERAS_MAX:
                raise ProtocolError(
                    "the encoded version history of a tree has too many segments or checksums"
                )
            fingerprints = unpack_from(f"<{count}I", data, offset + _ERA.size)
            eras.append(Era(name, began_at, ended_at, saw_end, fingerprints))
            offset += _ERA.size + 4 * count
    except error as failure:
        raise ProtocolError(
            f"the encoded version history of a tree is truncated ({len(data)} bytes)"
        ) from failure
    return (version, fingerprint), eras


OTHERS: Final = NodeId(0)
"""A placeholder for all nodes that were never in sync with this one. No real node has this id."""


class Absences:
    """Tracks which other nodes are in sync, and which tree version each absent node has.

    A node that leaves may have missed the last few changes, so its version is only known as a
    range.

    Attributes:
        in_sync: the other nodes that are in sync.
        left: for each node that has left, the bounds of its version, as a ``Fork(lower, upper)``.
            For example, it had certainly received version 40, and left when this node was at 42.
        confirmed: the version that the nodes in sync have certainly received.
    """

    def __init__(self, left: Mapping[NodeId, Fork], version: int) -> None:
        self.in_sync: AbstractSet[NodeId] = frozenset()
        # A node that rejoins stays in here until ``confirm`` records that it has the tree.
        self.left = dict(left)
        self.confirmed = version
        self._has_unconfirmed_rejoin = False

    def is_unconfirmed(self, version: int) -> bool:
        """Whether proof is missing that the current peers have all changes up to ``version``."""
        return bool(self.in_sync) and (self._has_unconfirmed_rejoin or self.confirmed < version)

    def confirm(self, version: int) -> None:
        """Record that all in-sync nodes have received every change up to tree ``version``."""
        # A change has reached all nodes once corosync's token has made a full round after it. Two
        # events prove that: a later change sent by another node, or the delivery of a later ECHO
        # message sent by this node.
        if version > self.confirmed:
            self.confirmed = version
        if self._has_unconfirmed_rejoin:
            self._has_unconfirmed_rejoin = False
            for node_id in self.in_sync:
                self.left.pop(node_id, None)

    def note_members(self, nodes: AbstractSet[NodeId], version: int) -> None:
        """Handle a membership change: record that in-sync nodes missing from ``nodes`` have left.

        ``nodes`` are the other members after the change, and ``version`` is the local tree's
        version.
        """
        for node_id in self.in_sync - nodes:
            # A node that leaves again before its rejoin was confirmed keeps its old lower bound.
            earlier = self.left.get(node_id)
            self.left[node_id] = Fork(earlier.certain if earlier else self.confirmed, version)
        self.in_sync = self.in_sync & nodes

    def note_agreement(self, nodes: AbstractSet[NodeId]) -> None:
        """Set ``in_sync`` to ``nodes``, the other members of a synchronisation that just ended.

        The last updates may still be on their way to a node that has rejoined. So its record in
        ``left`` is kept until the next call of ``confirm``.
        """
        for node_id in nodes - self.in_sync:
            self.left.setdefault(node_id, self.left[OTHERS])
            self._has_unconfirmed_rejoin = True
        self.in_sync = nodes

    def note_copy(self, version: int) -> None:
        """Record that this node has copied the leader's tree, so it has no unreplicated changes."""
        self.confirmed = version
        # This can make ``certain`` exceed ``possible``; ``seen_with`` skips such records.
        self.left = {node: Fork(version, fork.possible) for node, fork in self.left.items()}

    def seen_with(self, nodes: AbstractSet[NodeId]) -> int:
        """Return the highest tree version that any of ``nodes`` certainly received before leaving.

        The result is 0 if no such version is known.
        """
        forks = [self.left.get(node, self.left[OTHERS]) for node in nodes]
        # Skip a node if we copied a tree with a higher version during its absence. ``note_copy``
        # then raised ``certain`` to a version that the absent node may never have had.
        return max((fork.certain for fork in forks if fork.certain <= fork.possible), default=0)

    def fork_with(self, nodes: AbstractSet[NodeId], version: int) -> Fork:
        """Estimate the version range in which the local tree diverged from the one on ``nodes``.

        All of ``nodes`` have the same tree. ``version`` is the local tree's version. The estimate
        is based on the versions that the local tree had when other nodes left the group.
        """
        if nodes & self.in_sync:
            return Fork(version, version)
        # Lower bound: the highest version that one of ``nodes`` had certainly received.
        certain = max(self.left.get(node, self.left[OTHERS]).certain for node in nodes)
        # Upper bound: consider every absent node, since ``nodes`` may have copied its tree.
        return Fork(certain, max(certain, *(fork.possible for fork in self.left.values())))
