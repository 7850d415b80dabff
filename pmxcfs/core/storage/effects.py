"""What replication asks the storage to do. The tools read these records from the spool."""

from typing import Final, NewType

from pmxcfs.core.ids import NodeId, value
from pmxcfs.core.tree.comparison import Fork, Undo
from pmxcfs.core.tree.entry import Change, Entry
from pmxcfs.core.tree.state import AppliedMessage

Ticket = NewType("Ticket", int)
"""A number that identifies a local caller who waits for a result."""


class Effect:
    """A request for I/O, which the replication code returns for its caller to carry out."""

    __slots__ = ()


@value(slots=True, unsafe_hash=True)
class Commit(Effect):
    """Queue these changes for the database, then invalidate the kernel's cache.

    Attributes:
        is_copy: whether the changes come from copying the leader's tree in a synchronisation. If
            so, an ``InvalidateAll`` effect follows.
        message: the message that caused them, if there was one.
        is_own: whether this node sent that message.
        ticket: the local caller that requested it, if it is still waiting.
        is_replacement: whether the message has replaced a file, although its inode is the same.
    """

    changes: Final[tuple[Change, ...]]
    is_copy: Final[bool]
    message: Final[AppliedMessage | None]
    is_own: Final[bool]
    ticket: Final[Ticket | None]
    is_replacement: Final[bool]

    def __init__(
        self,
        changes: tuple[Change, ...],
        is_copy: bool = False,
        message: AppliedMessage | None = None,
        is_own: bool = False,
        ticket: Ticket | None = None,
        is_replacement: bool = False,
    ) -> None:
        self.changes = changes
        self.is_replacement = is_replacement
        self.is_copy = is_copy
        self.message = message
        self.is_own = is_own
        self.ticket = ticket


@value(frozen=True, slots=True)
class Loss:
    """Metadata for merging a diverged local tree that was replaced by the leader's tree.

    A tree's history consists of *eras*: periods between membership changes, each with a unique id.

    Attributes:
        winners: the nodes that already had the leader's tree.
        winner_version: the version of that tree.
        fork: where the two trees diverged; None if that is unknown.
        undos: the local tree's undo log, with which it can be rolled back to a recent version.
        eras: the ids of the local tree's eras.
        paths: the paths that were changed locally after the trees diverged, and that differ in the
            leader's tree.
        branch: the id of the local tree's first era after the trees diverged; empty if unknown. It
            identifies this side of the network partition.
    """

    winners: frozenset[NodeId]
    winner_version: int
    fork: Fork | None
    undos: tuple[Undo, ...] = ()
    eras: frozenset[bytes] = frozenset()
    paths: tuple[bytes, ...] = ()
    branch: bytes = b""


@value(frozen=True, slots=True)
class KeepTree(Effect):
    """Save the local tree to a file for a later merge, before the next commit replaces it.

    ``loss`` is None if the tree belongs to another cluster, so that there is nothing to merge.
    """

    entries: tuple[Entry, ...]
    now_s: int
    loss: Loss | None = None


@value(frozen=True, slots=True)
class StoreCommonTree(Effect):
    """Store a snapshot of the last tree that this node had in common with nodes that have left.

    If both sides then make changes, the snapshot provides the base for a three-way merge.

    Attributes:
        nodes: the ids of the absent nodes. The id 0 stands for all nodes that have never been in
            sync with this one.
        entries: all files and directories, as they were when the nodes left.
        undos: an undo log for rolling the snapshot back, in case the nodes missed the changes made
            just before they left.
        era: the id of the segment of the tree's version history that starts at this snapshot. A
            merge uses it to check that the snapshot is an ancestor of the tree being merged.
    """

    nodes: frozenset[NodeId]
    entries: tuple[Entry, ...]
    undos: tuple[Undo, ...]
    era: bytes


@value(frozen=True, slots=True)
class DropCommonTrees(Effect):
    """Delete the snapshots of the tree that were taken when ``nodes`` left the group.

    These "common trees" were kept in case a split brain had to be merged. The nodes have now caught
    up. A snapshot that another node still needs is kept. If ``are_all`` is true, ignore ``nodes``
    and delete every snapshot.
    """

    nodes: frozenset[NodeId]
    are_all: bool


@value(frozen=True, slots=True)
class StorePast(Effect):
    """Store ``record``, the tree's version history, to detect diverged trees after a restart."""

    # Stored before the changes in the same batch of effects are committed. The exception is a
    # record that follows the ``Commit`` of a copied tree: it is stored after that commit.
    record: bytes
