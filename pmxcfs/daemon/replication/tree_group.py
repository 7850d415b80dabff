"""Connects the /etc/pve tree to the replication state machine (in the C daemon: dcdb).

Source: docs/formats.md, "Configuration tree messages" and "Synchronisation".
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from enum import Enum, auto
from errno import EFBIG, EIO, ENOTEMPTY

from pmxcfs.core.errors import InvalidTreeError, ProtocolError, StorageError
from pmxcfs.core.ids import Member, NodeId
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.effects import Commit, DropCommonTrees, Effect, KeepTree, Ticket
from pmxcfs.core.tree.entry import Entry
from pmxcfs.core.tree.index import (
    Index,
    TreeUpdate,
    catch_up,
    differing_inodes,
    index_of,
    tree_checksum,
)
from pmxcfs.core.tree.join_placeholder import reset_for_join
from pmxcfs.core.tree.limits import LimitWarnings
from pmxcfs.core.tree.operations import (
    Create,
    Operation,
    Rename,
    SetMtime,
    Write,
    encode_operation,
    encode_update,
    is_replacement,
)
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.core.tree.state import AppliedMessage, Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.replication import wire
from pmxcfs.daemon.replication.claims import Claims
from pmxcfs.daemon.replication.cluster_id import ClusterId
from pmxcfs.daemon.replication.core import MessageChain
from pmxcfs.daemon.replication.divergence.detector import Past
from pmxcfs.daemon.replication.divergence.lineage import encode_lineage
from pmxcfs.daemon.replication.events import (
    Application,
    Comparison,
    Delivery,
    InvalidateAll,
    Multicast,
    PublishCorosyncConf,
    Send,
)
from pmxcfs.daemon.replication.reverted_files import RevertedFiles
from pmxcfs.daemon.replication.startup_wait import StartupWait
from pmxcfs.daemon.replication.sync import choose_leader
from pmxcfs.daemon.replication.unapplied import UnappliedChanges

log = get_logger("dcdb")

TREE_PROTOCOL_VERSION = 1


class DiskState(Enum):
    """Whether this node's database is writable, temporarily unwritable, or has failed."""

    WRITABLE = auto()
    REFUSING = auto()
    """The disk has been full or silent, or the database locked, for too long."""
    FAILED = auto()
    """The database has failed, and stores nothing until a restart."""


class TreeApplication(Application):
    """Applies the group's messages to the tree, and synchronises trees when members join.

    Attributes:
        is_standalone: whether this node runs without a cluster, and so never synchronises.
        past: the tree's version history, for detecting divergence; None on a host that is not in a
            cluster.
        startup_wait: keeps this daemon read-only until it has synchronised with the others, and
            tracks which other members are read-only for the same reason.
        claims: the local lock and VMID acquisitions that other nodes may not have received yet.
        extension_senders: the ``members`` that have sent an extension message, and so are not C
            daemons.
        replacing_members: those of them that know replacements (``is_replacement``).
        invalid_leader: the node whose invalid tree keeps this one from getting in sync.
        applied: how many operations have been applied to the tree, from any node.
        applied_bytes: how many bytes those operations wrote.
    """

    is_idempotent = False

    def __init__(self, memdb: Memdb, chain: MessageChain, past: Past | None = None) -> None:
        self.memdb = memdb
        self.past = past
        self.startup_wait = StartupWait()
        self._has_announced_waiting = False
        self.claims = Claims()
        self.cluster_id = ClusterId()
        self._chain = chain
        self._echoed = (0, 0)
        self._has_unannounced_copy = False
        self.is_standalone = False
        self.applied = 0
        self.applied_bytes = 0
        self.is_quorate = False
        self.disk = DiskState.WRITABLE
        self.me: Member | None = None
        self.leader: Member | None = None
        self.invalid_leader: NodeId | None = None
        self._winners: frozenset[NodeId] = frozenset()
        self.members: frozenset[Member] = frozenset()
        self.extension_senders: set[Member] = set()
        self.replacing_members: set[Member] = set()
        self._leader_index: Index | None = None
        self._updates = TreeUpdate()
        self._limit_warnings = LimitWarnings()
        self.reverted = RevertedFiles()
        self.unapplied = UnappliedChanges()
        self._limit_warnings.check(memdb.tree)

    def deliver(
        self,
        sender: Member,
        subtype: int,
        payload: bytes,
        time_s: int,
        now_s: int,
        ticket: Ticket | None = None,
    ) -> Delivery:
        """Apply a delivered operation to the tree, using the sender's timestamp ``time_s``.

        Raises:
            ProtocolError: the message is malformed or unknown, or this node is not quorate.
        """
        operation = self.unapplied.decode(sender.node_id, subtype, payload)
        return self.deliver_decoded(operation, sender, subtype, payload, time_s, now_s, ticket)

    def deliver_decoded(
        self,
        operation: Operation,
        sender: Member,
        subtype: int,
        payload: bytes,
        time_s: int,
        now_s: int,
        ticket: Ticket | None,
    ) -> Delivery:
        """Like ``deliver``. A standalone node calls this with its own operations."""
        if not self.is_quorate:
            raise ProtocolError(f"{type(operation).__name__} delivered while not quorate")
        if self.disk is DiskState.FAILED:
            return -EIO, ()
        tree = self.memdb.tree
        unapplied = self.unapplied
        other = None if sender == self.me else sender
        effects: list[Effect] = []
        extended = unapplied.extended_by(operation, tree)
        if extended is not None:
            if len(self.members) > 1:
                effects += unapplied.note_extended(other, extended)
            operation = _with_zeros(operation, tree)
            subtype, payload = encode_operation(operation)
        if unapplied.is_in_doubt and unapplied.concerns(operation, tree):
            unapplied.note_skipped(operation, tree)
            return -EIO, effects
        result = self._apply(operation, sender, subtype, payload, time_s, now_s, ticket, effects)
        if result == -EFBIG and other is not None:
            effects += unapplied.note_oversized(other, operation.path)
        elif result == -ENOTEMPTY and isinstance(operation, Rename) and len(self.members) > 1:
            effects += unapplied.note_failed_rename(other, operation.target, tree)
        return (result if extended is None else min(result, 0)), effects

    def _apply(
        self,
        operation: Operation,
        sender: Member,
        subtype: int,
        payload: bytes,
        time_s: int,
        now_s: int,
        ticket: Ticket | None,
        effects: list[Effect],
    ) -> int:
        """Apply an operation, add to ``effects`` what follows from it, and return its result."""
        tree = self.memdb.tree
        root, content_size_bytes = tree.root, tree.content_size_bytes
        outcome = self.memdb.apply(operation, sender.node_id, time_s, now_s)
        result = outcome.result
        is_own = sender == self.me
        if outcome.changes:
            self.applied += 1
            past = self.past
            if past is not None:
                if past.lineage.current is None:
                    effects += past.begin_era(self._chain.agreement, tree, outcome.changes)
                past.note_change(outcome.changes, tree.root.version)
                if not is_own:  # corosync's token has passed all nodes since our last change
                    past.absences.confirm(tree.root.version)
                    effects += past.note_caught_up(sender.node_id)
            message: AppliedMessage | None = None
            if not (isinstance(operation, Write) and operation.creates):  # no message says that
                message = AppliedMessage(
                    root.version, root.writer, root.mtime, sender.node_id, time_s, subtype, payload
                )
            replaces = is_replacement(operation)
            effects.append(Commit(outcome.changes, False, message, is_own, ticket, replaces))
            if isinstance(operation, Write):
                self.applied_bytes += len(operation.data)
            is_same_size = tree.content_size_bytes == content_size_bytes
            if not (is_same_size and isinstance(operation, (Write, SetMtime))):
                self._limit_warnings.check(tree)
            if is_own and not self.is_standalone:
                is_broken, writes = self.reverted.note_own_operation(operation, outcome.changes)
                if writes:
                    effects += _rewrite_messages(writes)
                if is_broken:  # the operation was applied, but relied on rolled-back content
                    result = -EIO
                elif ticket is not None and result == 0:
                    self.claims.note_applied(ticket, operation, outcome.changes, self._chain.era)
        elif outcome.expired is not None and self._is_coordinator():
            effects.append(Send(*encode_operation(outcome.expired)))
        if outcome.result >= 0 and touches_corosync_conf(operation):
            effects += self.publication(notify=is_own)
        return result

    def echo(self, now_s: int) -> Multicast:
        """Return an ECHO message: its delivery proves that all nodes got our earlier messages."""
        self._echoed = (self._chain.era, self.memdb.tree.root.version)
        self._has_unannounced_copy = False
        return extension(wire.MessageType.ECHO, wire.encode_echo(*self._echoed), now_s)

    @property
    def is_echo_due(self) -> bool:
        """Whether this node should now multicast an ECHO, a marker message that needs no reply.

        An ECHO is needed while it is unconfirmed that the other members have all changes: after a
        local change, or after a node has joined. When corosync delivers it back to this node, they
        are known to have all earlier changes.

        An ECHO is also needed after copying the leader's tree, to tell the others that this node
        has caught up.
        """
        version = self.memdb.tree.root.version
        is_unconfirmed = self.past is not None and self.past.absences.is_unconfirmed(version)
        # Once the others know of the copy, they delete the snapshots stored for merging with us.
        is_due = is_unconfirmed or self._has_unannounced_copy
        # One ECHO per tree version and synchronisation is enough.
        return is_due and self._echoed != (self._chain.era, version)

    def announce_waiting(self, now_s: int, *, is_new_group: bool = False) -> list[Effect]:
        """Return a WAITING message if this daemon has started or stopped waiting for its peers.

        A starting daemon is read-only until it has synchronised with its peers. While it waits, it
        repeats the message after each membership change (``is_new_group``) for the new members.
        """
        is_waiting = not self.startup_wait.is_complete
        if is_waiting == self._has_announced_waiting and not (is_waiting and is_new_group):
            return []
        self._has_announced_waiting = is_waiting
        if len(self.members) < 2:
            return []
        return [extension(wire.MessageType.WAITING, bytes([is_waiting]), now_s)]

    def on_extension(
        self, sender: Member, kind: int, payload: bytes, level: int = 0
    ) -> Sequence[Effect]:
        """Process a message type that the C daemon does not know; ignore a malformed message.

        The types are LINEAGE (a tree's version history), WAITING (the sender is still read-only)
        and ECHO (confirms that earlier messages have arrived).
        """
        self.extension_senders.add(sender)
        if level:
            self.replacing_members.add(sender)
        past = self.past
        chain = self._chain
        if past is None:
            return ()
        if kind == wire.MessageType.LINEAGE and sender != self.me:
            past.receive(sender.node_id, payload)
        elif kind == wire.MessageType.WAITING:
            self.startup_wait.receive(sender, is_waiting=payload != b"\0")
            if sender != self.me and payload != b"\0" and not past.lineage.eras:
                # Reply. Without a LINEAGE, nothing tells the newcomer that we know replacements.
                self._has_announced_waiting = True
        elif kind == wire.MessageType.ECHO and chain.is_open:
            if sender != self.me:  # a member only sends ECHO while it is in sync
                return past.note_caught_up(sender.node_id)
            try:
                era, version = wire.decode_echo(payload)
            except ProtocolError:
                return ()
            if era == chain.era and self.is_quorate:
                past.absences.confirm(version)
                return self.claims.answer((era, version), self.memdb.tree)
        return ()

    def state(self) -> bytes:
        """Return the tree's encoded index (a digest per entry), which the members compare."""
        index = index_of(self.memdb.tree)
        # Of two trees with the same version, that with the earlier mtime loses.
        return (replace(index, mtime=0) if self.unapplied.yields else index).encode()

    def compare_states(self, states: Mapping[Member, bytes]) -> Comparison:
        """Choose the member whose tree all will copy (the leader), from the members' indexes.

        If this node is the leader, the result includes the entries that the other members lack.

        Raises:
            ProtocolError: a member sent something that is not an index, or this node would lead
                although it has yielded.
        """
        indexes = {blob: Index.decode(blob) for blob in dict.fromkeys(states.values())}
        index_by_member = {member: indexes[blob] for member, blob in states.items()}
        leader = choose_leader(index_by_member)
        index = index_by_member[leader]
        self.leader = leader
        self._leader_index = index
        synced = frozenset(member for member, blob in states.items() if blob == states[leader])
        self._winners = _nodes_of(synced)
        log.info(
            "states compared",
            leader=leader.node_id,
            version=index.version,
            behind=sorted(member.node_id for member in states.keys() - synced),
        )
        if leader != self.me:
            return Comparison(synced=synced, leader=leader, updates=None)
        if self.unapplied.yields:  # no copy of our tree would match the index that we have sent
            self.unapplied.sender = None
            raise ProtocolError("the tree that this node wanted to copy is older than its own")
        others = [other for other in indexes.values() if other is not index]
        wanted = [self.memdb.tree.get(inode) for inode in differing_inodes(index, others)]
        return Comparison(synced=synced, leader=leader, updates=_updates_of(wanted))

    def collect_update(self, payload: bytes) -> None:
        """Buffer a tree entry received from the leader until ``commit`` applies all of them.

        Raises:
            ProtocolError: the payload is malformed, or the received entries total more than
                ``UPDATES_BYTES_MAX``, which is well above the size limit of a tree.
        """
        self._updates.collect(payload)

    def is_contained_in_leader(self) -> bool:
        """Whether this node has only rejoined to copy a member's tree, and that tree has won."""
        sender = self.unapplied.sender
        return sender is not None and sender.node_id in self._winners

    def commit(self, now_s: int) -> Sequence[Effect]:
        """Replace the local tree with the leader's, by applying the collected updates.

        A tree in which a VMID has two configurations is rejected, since no node could start with
        it. This node then stays out of the cluster until somebody repairs the leader's tree.

        Raises:
            ProtocolError: the received updates do not produce the leader's tree.
            StorageError: the leader's tree would be rejected at the next startup; nothing has
                changed.
        """
        if self._leader_index is None:
            raise ProtocolError(
                "received UPDATE_COMPLETE, but this node is not copying the leader's tree"
            )
        try:
            tree, changes = catch_up(self.memdb.tree, self._leader_index, self._updates.entries)
        except InvalidTreeError as error:
            node_id = self.invalid_leader = None if self.leader is None else self.leader.node_id
            raise ProtocolError(f"{error}. Stop pmxcfs on the node with id {node_id}") from error
        ours = self.memdb.tree
        log.info(
            "copied the contents of /etc/pve from another node",
            changed=len(changes),
            version=tree.root.version,
        )
        try:
            self.memdb.replace(tree, now_s)
        except StorageError as error:
            # The C daemon adopts such a tree instead, and then refuses all changes.
            log.critical(
                "the copy of /etc/pve received from the cluster is invalid, so the local copy was "
                "left unchanged: remove the invalid entry on another node, then restart pmxcfs on "
                "this node",
                leader=self.leader.node_id if self.leader is not None else None,
                error=str(error),
            )
            raise
        self._limit_warnings.check(self.memdb.tree)
        self.unapplied.note_copy(changes)
        self.reverted.begin(tree, changes, self.memdb.locks.steady_s(now_s))
        keeping: Sequence[Effect] = ()
        if self.past is not None and self.me is not None:
            self._has_unannounced_copy = True
            is_contained = self.is_contained_in_leader()
            keeping = self.past.note_copy(
                ours, tree, self._winners, self.me.node_id, now_s, is_contained=is_contained
            )
        return [
            *keeping,
            Commit(changes, is_copy=True),
            InvalidateAll(),
            *self.publication(notify=False),
        ]

    def reset_for_join(self, corosync_conf: bytes, now_s: int) -> list[Effect]:
        """Prepare to join a cluster: back up /etc/pve, then leave only ``corosync_conf`` in it."""
        old = self.memdb.tree
        tree, changes = reset_for_join(old, corosync_conf)
        self.memdb.replace(tree, now_s)
        kept = KeepTree(tuple(old.entries()), now_s)
        past = Past(tree, b"")
        past.cluster_size = 0 if self.past is None else self.past.cluster_size
        self.past = past
        forgotten = (DropCommonTrees(frozenset(), are_all=True), past.record())
        return [kept, Commit(changes, is_copy=True), InvalidateAll(), *forgotten]

    def drop_sync(self) -> None:
        """Discard the data collected during a finished or interrupted synchronisation."""
        self._leader_index = None
        self._updates = TreeUpdate()
        self.reverted.end()

    def checksum(self) -> bytes:
        """Return the checksum of the whole tree (32 bytes)."""
        return tree_checksum(self.memdb.tree)

    def on_members(self, members: frozenset[Member], now_s: int) -> Sequence[Effect]:
        """Handle a membership change: return the messages to send before the synchronisation.

        LINEAGE carries the version history of the local tree. WAITING is sent if this daemon is
        still read-only after its start.
        """
        self.members = members
        if len(members) == 1:
            self.unapplied.note_synced()
        elif self.unapplied.sender not in members:
            self.unapplied.sender = None
        self.extension_senders &= members
        self.replacing_members &= members
        self.startup_wait.waiting_members &= members
        effects = self.announce_waiting(now_s, is_new_group=True)
        if len(members) == 1:  # the only member is its own leader
            self.leader = next(iter(members))
        elif self.past is not None and self.past.lineage.eras:
            lineage = encode_lineage(self.past.lineage)
            effects.append(extension(wire.MessageType.LINEAGE, lineage, now_s))
        return effects

    def on_agreed(self, now_s: int) -> Sequence[Effect]:
        """Record in the version history that all members now have this tree, or are copying it."""
        if self.past is None or self.me is None:
            return ()
        others = _nodes_of(self.members) - {self.me.node_id}
        return self.past.note_agreement(others, self._winners & others)

    def on_synced(self, now_s: int) -> Sequence[Effect]:
        """Called when this node is in sync again: return the writes that it must now send.

        Usually there are none. But a synchronisation can discard part of a file that was being
        saved, and this node then writes the content back. If a membership change has interrupted
        that, these writes restart it.
        """
        self.invalid_leader = None
        self.unapplied.note_synced()
        writes = self.reverted.unfinished(self.memdb.tree) if self.is_quorate else []
        return [Send(*encode_operation(write)) for write in writes]

    def publication(self, *, notify: bool) -> list[Effect]:
        """Return a list with one request: to copy the replicated corosync.conf to /etc/corosync.

        If the replicated file is missing or empty, return an empty list. ``notify`` makes corosync
        reload its configuration.
        """
        entry = self.memdb.tree.find(COROSYNC_CONF)
        if entry is None or entry.is_directory or not entry.data:
            return []
        return [PublishCorosyncConf(entry.data, notify)]

    def _is_coordinator(self) -> bool:
        return self.me is not None and self.me.node_id == min(self.members).node_id


def _with_zeros(operation: Operation, tree: Tree) -> Operation:
    """Turn the truncation of an empty file into a write of zeros, which any release can replay."""
    entry = tree.find(operation.path)
    if isinstance(operation, Write) and entry is not None and not entry.data:
        return Write(operation.path, 0, bytes(operation.offset), True)
    return operation


def extension(kind: wire.MessageType, payload: bytes, now_s: int) -> Multicast:
    """Return the effect that sends a message which C daemons ignore."""
    return Multicast(wire.encode_extension(kind, TREE_PROTOCOL_VERSION, now_s, payload))


def _nodes_of(members: Iterable[Member]) -> frozenset[NodeId]:
    return frozenset(member.node_id for member in members)


def _updates_of(entries: Iterable[Entry | None]) -> Iterator[bytes]:
    """Yield the payload of an UPDATE message for each entry, skipping any None."""
    for entry in entries:
        if entry is not None:
            yield encode_update(entry)


def _rewrite_messages(writes: Iterable[Write]) -> Iterator[Send]:
    """Yield the writes that restore content which a synchronisation has rolled back."""
    for write in writes:
        if write.truncate:
            log.warning(
                "rewriting file content that a synchronisation had rolled back",
                path=write.path.decode(errors="replace"),
                size_bytes=len(write.data),
            )
        yield Send(*encode_operation(write))


def touches_corosync_conf(operation: Operation) -> bool:
    """Whether an operation changes corosync.conf, which each node then copies to /etc/corosync."""
    if isinstance(operation, (Create, Write)):
        return operation.path == COROSYNC_CONF
    return isinstance(operation, Rename) and operation.target == COROSYNC_CONF
