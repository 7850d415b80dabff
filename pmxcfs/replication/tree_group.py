"""The configuration tree as a replicated application (in the C daemon: dcdb).

Source: docs/protocol/replication.md, "Configuration tree messages" and "Synchronisation".
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from errno import EIO

from pmxcfs.errors import ProtocolError, StorageError
from pmxcfs.ids import Member, NodeId
from pmxcfs.log import get_logger
from pmxcfs.replication import wire
from pmxcfs.replication.claims import Claims
from pmxcfs.replication.common_tree_tracker import CommonTreeTracker
from pmxcfs.replication.core import MessageHistory
from pmxcfs.replication.events import (
    Commit,
    Comparison,
    Delivery,
    Effect,
    InvalidateAll,
    KeepLosingTree,
    MarkUnshared,
    Multicast,
    PublishCorosyncConf,
    Send,
    Ticket,
    TreeShared,
)
from pmxcfs.replication.sync import choose_source
from pmxcfs.tree.divergence import (
    Absences,
    RevertedFiles,
    Sharing,
    first_unproven,
    lost_paths,
    undone_paths,
)
from pmxcfs.tree.entry import Change, Entry
from pmxcfs.tree.index import Index, TreeUpdate, catch_up, differing_inodes, index_of, tree_checksum
from pmxcfs.tree.limits import Gauge, Level
from pmxcfs.tree.newcomer import COROSYNC_CONF, begin_anew
from pmxcfs.tree.operations import (
    Create,
    Operation,
    Rename,
    SetMtime,
    Write,
    decode_operation,
    encode_operation,
    encode_update,
)
from pmxcfs.tree.state import Applied, Memdb
from pmxcfs.tree.tree import Tree

log = get_logger("dcdb")

TREE_PROTOCOL_VERSION = 1

LOST_PATHS_LOGGED_MAX = 20


class DiskState(Enum):
    """What this node's database does with changes."""

    WRITABLE = auto()
    REFUSING = auto()
    """It was locked or full for too long. A test transaction finds out when it works again."""
    FAILED = auto()
    """It will take nothing until a restart."""


class TreeApplication:
    """Applies the group's messages to the tree, and synchronises trees when members join.

    Attributes:
        is_standalone: whether there is no group, so that no synchronisation ever comes.
        works_alone: whether this is a cluster's node that was started standalone.
        is_stopping: whether the process is about to leave the group and end.
        applied: the number of applied operations of all nodes.
        applied_bytes: the bytes that they wrote.
    """

    is_idempotent = False

    def __init__(
        self, memdb: Memdb, history: MessageHistory, unshared_since: int | None = None
    ) -> None:
        self.memdb = memdb
        self.claims = Claims()
        self._history = history
        self.sharing = Sharing(unshared_since)
        self.absences = Absences()
        self.common = CommonTreeTracker(is_shared=unshared_since is None)
        self.is_standalone = False
        self.works_alone = False
        self.is_stopping = False
        self._cluster_size = 0
        self.applied = 0
        self.applied_bytes = 0
        self.is_quorate = False
        self.disk = DiskState.WRITABLE
        self.me: Member | None = None
        self.source: Member | None = None
        self._winners: frozenset[NodeId] = frozenset()
        self._members: frozenset[Member] = frozenset()
        self._node_count = 0
        self._are_majority = False
        self._source_index: Index | None = None
        self._updates = TreeUpdate()
        self._gauge = Gauge()
        self.reverted = RevertedFiles()
        _warn_of_limits(self._gauge.read(memdb.tree))

    def deliver(
        self,
        sender: Member,
        subtype: int,
        payload: bytes,
        time_s: int,
        now_s: int,
        ticket: Ticket | None = None,
    ) -> Delivery:
        """Apply an operation of ``sender``, with the sender's time ``time_s``.

        Raises:
            ProtocolError: the message is malformed, or this node is not quorate.
        """
        operation = decode_operation(subtype, payload)
        if not self.is_quorate:
            raise ProtocolError(f"{type(operation).__name__} delivered while not quorate")
        if self.disk is not DiskState.WRITABLE:
            return -EIO, ()
        tree = self.memdb.tree
        root, content_size_bytes = tree.root, tree.content_size_bytes
        outcome = self.memdb.apply(operation, sender.node_id, time_s, now_s)
        result = outcome.result
        is_own = sender == self.me
        effects: list[Effect] = []
        if outcome.changes:
            self.applied += 1
            if self.works_alone or not self.is_standalone:
                before, common = self.sharing.unshared_since, self.common
                steady_s = self.memdb.locks.steady_s(now_s) if is_own or common.is_due else 0
                if common.is_due and self._cluster_size != 1:
                    effects += common.on_change(tree, outcome.changes, steady_s)
                if is_own:
                    common.note_own(outcome.changes, steady_s)
                else:
                    common.note_others()
                self.sharing.note_applied(
                    tree.root.version,
                    steady_s,
                    is_own=is_own,
                    is_shared=self._are_majority and not self.works_alone,
                )
                if self.sharing.unshared_since != before:
                    effects += self._marking(before)
            message = Applied(
                root.version, root.writer, root.mtime, sender.node_id, time_s, subtype, payload
            )
            effects.append(Commit(outcome.changes, message=message, is_own=is_own, ticket=ticket))
            if isinstance(operation, Write):
                self.applied_bytes += len(operation.data)
                if operation.offset and not operation.data and not self.is_standalone:
                    effects += self._emptying(operation)
            is_as_full = tree.content_size_bytes == content_size_bytes
            if not (is_as_full and isinstance(operation, (Write, SetMtime))):
                _warn_of_limits(self._gauge.read(tree))
            if is_own and not self.is_standalone:
                is_broken, writes = self.reverted.note_own(operation, outcome.changes)
                if writes:
                    effects += _rewriting(writes)
                if is_broken:  # it was applied, but relied on reverted content
                    result = -EIO
                elif ticket is not None and result == 0:
                    self.claims.note_applied(ticket, operation, outcome.changes, self._history.era)
        elif outcome.expired is not None and self._is_coordinator():
            effects.append(Send(*encode_operation(outcome.expired)))
        if outcome.result >= 0 and touches_corosync_conf(operation):
            effects += self.publication(notify=is_own)
        return result, effects

    def _emptying(self, operation: Write) -> list[Effect]:
        """Return the message that sets a file with a size, but without content, to size 0 again.

        A C daemon creates such a file when a program extends an empty one by truncation. It crashes
        when that is read, and cannot copy the file from a node with this daemon. An empty write
        repairs it, and changes nothing if the file has got content in the meantime.
        """
        entry = self.memdb.tree.find(operation.path)
        if entry is None or not entry.size or entry.data:
            return []
        log.warning(
            "another node enlarged an empty file without writing zeros: emptying it",
            path=operation.path.decode(errors="replace"),
            size_bytes=entry.size,
        )
        return [Send(*encode_operation(Write(operation.path, 0, b"")))]

    def echo(self, now_s: int) -> Multicast:
        """Return an ECHO, whose delivery shows that the token has gone round since now."""
        payload = wire.encode_echo(self._history.era, self.memdb.tree.root.version)
        kind = wire.MessageType.ECHO
        return Multicast(wire.encode_remark(kind, TREE_PROTOCOL_VERSION, now_s, payload))

    def hear_remark(self, sender: Member, kind: int, payload: bytes) -> Sequence[Effect]:
        """Process a remark; one that makes no sense is ignored, as other daemons ignore all."""
        with suppress(ProtocolError):
            if kind == wire.MessageType.ECHO and sender == self.me:
                return self._hear_echo(*wire.decode_echo(payload))
        return ()

    def _hear_echo(self, era: int, version: int) -> Sequence[Effect]:
        if not (self._history.is_open and era == self._history.era and self.is_quorate):
            return ()
        return self.claims.answer((era, version), self.memdb.tree)

    def state(self) -> bytes:
        """Return the index of the current tree."""
        return index_of(self.memdb.tree).encode()

    def compare_states(self, states: Mapping[Member, bytes]) -> Comparison:
        """Choose the source; if it is this node, send what the others lack.

        Raises:
            ProtocolError: a member sent something that is not an index.
        """
        index_by_member = {member: Index.decode(blob) for member, blob in states.items()}
        source = choose_source(index_by_member)
        index = index_by_member[source]
        self.source, self._source_index = source, index
        synced = frozenset(member for member, blob in states.items() if blob == states[source])
        self._winners = _nodes_of(synced)
        log.info(
            "states compared",
            leader=source.node_id,
            version=index.version,
            behind=sorted(member.node_id for member in states.keys() - synced),
        )
        if source != self.me:
            return Comparison(synced=synced, source=source, updates=None)
        others = [index_by_member[member] for member in states if member not in synced]
        wanted = [self.memdb.tree.get(inode) for inode in differing_inodes(index, others)]
        return Comparison(synced=synced, source=source, updates=_updates_of(wanted))

    def collect_update(self, payload: bytes) -> None:
        """Store an entry of the source until the commit.

        Raises:
            ProtocolError: the payload is malformed, or there are more than a tree can have.
        """
        self._updates.collect(payload)

    def commit(self, now_s: int) -> Sequence[Effect]:
        """Replace our tree with the source's.

        A tree in which a VM id has two configurations is not taken over, since no node could
        start with it; the C daemon takes it over and then refuses all changes. Either way
        this node is out of the cluster until somebody repairs the source's tree.

        Raises:
            ProtocolError: what was received does not give the source's tree.
            StorageError: it is a tree that our next start would refuse; nothing has changed.
        """
        if self._source_index is None:
            raise ProtocolError("an update was completed that nobody began")
        tree, changes = catch_up(self.memdb.tree, self._source_index, self._updates.entries)
        losing = self._losing(tree, changes, now_s)
        log.info("copied the tree of another node", changed=len(changes), version=tree.root.version)
        try:
            self.memdb.replace(tree, now_s)
        except StorageError as error:
            log.critical(
                "the tree to copy is invalid, keeping ours: remove the invalid entry on another "
                "node, then restart this one",
                leader=self.source.node_id if self.source is not None else None,
                error=str(error),
            )
            raise
        _warn_of_limits(self._gauge.read(self.memdb.tree))
        self.reverted.begin(tree, changes, self.memdb.locks.steady_s(now_s))
        return [
            *losing,
            Commit(changes, is_copy=True),
            InvalidateAll(),
            *self.publication(notify=False),
        ]

    def begin_anew(self, corosync_conf: bytes, now_s: int) -> list[Effect]:
        """Keep the tree beside the database, and replace it by a newcomer's."""
        old = self.memdb.tree
        tree, changes = begin_anew(old, corosync_conf)
        self.memdb.replace(tree, now_s)
        self.sharing, self.common = Sharing(), CommonTreeTracker(is_shared=True)
        self.absences.reset()
        kept = KeepLosingTree(tuple(old.entries()), now_s)
        return [kept, Commit(changes, is_copy=True), InvalidateAll(), TreeShared()]

    def relies_on_reverted(self, operation: Operation, now_s: int) -> bool:
        """Whether a synchronisation has just reverted content that an operation relies on."""
        now_s = self.memdb.locks.steady_s(now_s)
        return self.reverted.refuses(self.memdb.tree, operation, now_s)

    def drop_sync(self) -> None:
        """Delete the states and updates of a finished or interrupted synchronisation."""
        self._source_index = None
        self._updates = TreeUpdate()
        self.reverted.end()

    def checksum(self) -> bytes:
        """Return the checksum of the whole tree (32 bytes)."""
        return tree_checksum(self.memdb.tree)

    def on_members(self, members: frozenset[Member], now_s: int) -> Sequence[Effect]:
        """Process the members; a single member has nobody to copy from."""
        has_parted = not self._members <= members
        gone = _nodes_of(self._members) - _nodes_of(members)
        self.common.on_absent(gone, self.memdb.locks.steady_s(now_s))
        self._members = members
        self._count_nodes(len(_nodes_of(members)), self._cluster_size)
        if len(members) == 1:
            self.source = next(iter(members))
        self.absences.note_members(
            _nodes_of(members),
            self.memdb.tree.root.version,
            is_half=self._are_half,
        )
        # Whoever stays together has applied the same messages: a majority has our last changes.
        return self._on_parting(now_s) if has_parted and not self._are_majority else ()

    def on_group_lost(self, now_s: int) -> Sequence[Effect]:
        """Note that we have lost the group, or left it in order to stop."""
        self.absences.reset()
        if self.is_stopping:  # corosync stays, and brings the others what it has delivered to us
            return ()
        others = _nodes_of(member for member in self._members if member != self.me)
        self.common.on_absent(others, self.memdb.locks.steady_s(now_s))
        return self._on_parting(now_s)

    def _on_parting(self, now_s: int) -> Sequence[Effect]:
        """Note that members, or the whole group, are gone, and may lack our last changes."""
        before = self.sharing.unshared_since
        self.sharing.note_parting(self.memdb.locks.steady_s(now_s))
        return self._marking(before)

    def note_agreement(self, now_s: int) -> None:
        """Note that the agreed state is on our disk."""
        self.sharing.note_agreement(self.memdb.locks.steady_s(now_s))

    def on_agreed(self, now_s: int) -> Sequence[Effect]:
        """Note that all members have our changes, so that no mark is needed any more."""
        nodes = _nodes_of(self._members)
        are_all = len(nodes) >= self._cluster_size > 0
        self.common.on_agreed(nodes, self.memdb.locks.steady_s(now_s), are_all=are_all)
        if not self._are_majority:
            return ()
        self.absences.note_agreement(_nodes_of(self._members), self.memdb.tree.root.version)
        return (TreeShared(),)

    def on_synced(self, now_s: int) -> Sequence[Effect]:
        """Write files again that still lack content since an earlier synchronisation."""
        writes = self.reverted.unfinished(self.memdb.tree) if self.is_quorate else []
        return [Send(*encode_operation(write)) for write in writes]

    def publication(self, *, notify: bool) -> list[Effect]:
        """Return the effect that writes the tree's corosync.conf to the host, if there is one."""
        entry = self.memdb.tree.find(COROSYNC_CONF)
        if entry is None or entry.is_directory or not entry.data:
            return []
        return [PublishCorosyncConf(entry.data, notify)]

    def _marking(self, before: int | None) -> list[Effect]:
        since = self.sharing.unshared_since
        return [MarkUnshared(since)] if since is not None and since != before else []

    @property
    def cluster_size(self) -> int:
        """How many nodes the cluster's configuration names; 0 while unknown."""
        return self._cluster_size

    @cluster_size.setter
    def cluster_size(self, size: int) -> None:
        self._count_nodes(self._node_count, size)

    def _count_nodes(self, count: int, cluster_size: int) -> None:
        """Note whether members are more than half of the cluster, or at least two if unknown."""
        self._node_count, self._cluster_size = count, cluster_size
        self._are_majority = 2 * count > cluster_size if cluster_size else count > 1

    @property
    def _are_half(self) -> bool:
        """Whether the other nodes cannot have a majority of the cluster."""
        return 2 * self._node_count >= self._cluster_size > 0 or self._are_majority

    def _losing(self, tree: Tree, changes: Iterable[Change], now_s: int) -> list[Effect]:
        """Return the effects if the source's tree lacks acknowledged changes of this node."""
        unseen = self.absences.unseen_since(self.source.node_id) if self.source else None
        known = [since for since in (self.sharing.unshared_since, unseen) if since is not None]
        since = first_unproven(self.memdb.tree, tree, min(known, default=None))
        lost = lost_paths(self.memdb.tree, tree, since)
        if lost:
            self._warn_of_losses("drops content of ours that no other node may have", tree, lost)
        undone = undone_paths(tree, changes, since)
        if undone:
            self._warn_of_losses("reverts what was changed, moved or removed here", tree, undone)
        if lost or undone:
            entries = tuple(self.memdb.tree.entries())
            return [KeepLosingTree(entries, now_s, self._winners, tree.root.version)]
        return []

    def _warn_of_losses(self, what: str, tree: Tree, paths: Sequence[bytes]) -> None:
        log.warning(
            f"a synchronisation {what}",
            leader=self.source.node_id if self.source is not None else None,
            our_version=self.memdb.tree.root.version,
            version=tree.root.version,
            entries=len(paths),
            paths=[path.decode(errors="replace") for path in paths[:LOST_PATHS_LOGGED_MAX]],
        )

    def _is_coordinator(self) -> bool:
        return self.me is not None and self.me.node_id == min(self._members).node_id


def _warn_of_limits(levels: Iterable[Level]) -> None:
    for level in levels:
        log.warning(
            "the tree is close to a limit, at which this node refuses more content",
            of=level.of,
            percent=level.percent,
            used=level.used,
            limit=level.limit,
        )


def _nodes_of(members: Iterable[Member]) -> frozenset[NodeId]:
    return frozenset(member.node_id for member in members)


def _updates_of(entries: Iterable[Entry | None]) -> Iterator[bytes]:
    """Yield messages with the current state of these entries, for members that lack them."""
    for entry in entries:
        if entry is not None:
            yield encode_update(entry)


def _rewriting(writes: Iterable[Write]) -> Iterator[Send]:
    """Yield messages that write content again which a synchronisation had reverted."""
    for write in writes:
        if write.truncate:
            log.warning(
                "writing content again that a synchronisation had dropped",
                path=write.path.decode(errors="replace"),
                size_bytes=len(write.data),
            )
        yield Send(*encode_operation(write))


def touches_corosync_conf(operation: Operation) -> bool:
    """Whether an operation makes the nodes publish corosync.conf."""
    if isinstance(operation, (Create, Write)):
        return operation.path == COROSYNC_CONF
    return isinstance(operation, Rename) and operation.target == COROSYNC_CONF
