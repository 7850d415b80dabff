"""Delays acknowledging a lock or VMID acquisition until the other nodes have received it.

A *claim* is an operation that acquires an exclusive resource: a lock or a VMID. corosync delivers a
node's own message locally before any other node has received it. If this node's outgoing packets
are being lost, two nodes could both see their claim succeed.

corosync only sends while it holds the token. So after a claim this node multicasts an ECHO, a
marker message that needs no reply. When the ECHO is delivered, the token has passed all other nodes
since the claim was sent. No other daemon is involved, so a hung daemon causes no delay.

If the membership changes first, a new ECHO is sent after the synchronisation. On its delivery, the
claim succeeds if this node still has quorum, and the lock or guest configuration is unchanged.

Source: docs/formats.md, "Claims".
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from errno import EIO

from pmxcfs.core.ids import NodeId
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.effects import Effect, Ticket
from pmxcfs.core.tree.entry import Change, Entry, is_lock_path
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.core.tree.operations import Create, Mkdir, Operation, Rename
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.replication.events import Answer, InvalidateAll, RemoveLock

log = get_logger("dcdb")

LogicalTime = tuple[int, int]
"""A logical timestamp: this node's era number, and a tree version within that era."""


@dataclass(slots=True)
class _Claim:
    """A lock or VMID acquisition that was applied locally, but that other nodes may still lack.

    The caller is answered when corosync delivers an ECHO: a marker message, sent afterwards, whose
    delivery proves that the other nodes have all earlier messages.

    Attributes:
        entry: the lock directory or guest configuration that the operation has created.
        echo_at: when the ECHO was sent, as (number of synchronisations so far, tree version); None
            until then.
        is_contested: whether a synchronisation has happened since the operation was applied. It may
            have replaced the tree, so ``entry`` must be checked before reporting success.
        is_lost: whether the ECHO may never arrive, because a send to the group has failed.
    """

    path: bytes
    entry: Entry
    era: int
    echo_at: LogicalTime | None = None
    is_contested: bool = False
    is_lost: bool = False


def claimed_path(operation: Operation, changes: Sequence[Change]) -> bytes | None:
    """Return the path of the lock or guest configuration (VMID) that an operation has acquired.

    A lock is acquired by a ``mkdir`` below ``priv/lock``. A VMID is acquired by creating its
    configuration file, or by renaming a file to that path if it does not exist yet. For any other
    operation, the result is None.
    """
    if isinstance(operation, Mkdir):
        return operation.path if is_lock_path(operation.path) else None
    if isinstance(operation, Create):
        return operation.path if parse_guest_path(operation.path) is not None else None
    # Proxmox VE creates and moves guests by renaming. A rename over an existing file only updates a
    # guest's configuration; its first change is the removal of that file.
    if isinstance(operation, Rename) and changes[0].after is not None:
        return operation.target if parse_guest_path(operation.target) is not None else None
    return None


class Claims:
    """Tracks local lock and VMID acquisitions (claims) whose callers are still awaiting a reply.

    A claim stays in ``pending`` until the delivery of a later ECHO message proves that the other
    nodes have received it. Before that, the ``mkdir`` of a lock is in ``sent``, by its path.
    """

    def __init__(self) -> None:
        self.pending: dict[Ticket, _Claim] = {}
        self.sent: dict[bytes, Ticket] = {}

    def note_sent(self, ticket: Ticket, path: bytes, tree: Tree) -> None:
        """Start tracking a ``mkdir`` that is being sent, if it asks for a free lock."""
        if is_lock_path(path) and tree.find(path) is None:
            self.sent[path] = ticket

    def release_unowned(
        self, awaited: Collection[Ticket], tree: Tree, node_id: NodeId | None
    ) -> list[Effect]:
        """Remove the locks that this node has, although their ``mkdir`` has failed.

        That happens if this node leaves the group, and only the others apply the request. Call this
        when in sync, before sending new requests. ``awaited`` are those without a result yet.
        """
        effects: list[Effect] = []
        for path in [path for path, ticket in self.sent.items() if ticket not in awaited]:
            del self.sent[path]
            lock = tree.find(path)
            if lock is not None and lock.is_directory and lock.writer == node_id:
                effects.append(RemoveLock(path, lock))
        return effects

    def note_applied(
        self, ticket: Ticket, operation: Operation, changes: Sequence[Change], era: int
    ) -> None:
        """Start tracking a local operation that has just acquired a lock or a VMID.

        Other operations are ignored. ``era`` is a counter that every synchronisation increments. It
        is stored to detect a later synchronisation, which could undo the acquisition.
        """
        path = claimed_path(operation, changes)
        entry = changes[0].after
        if path is not None and entry is not None:
            self.sent.pop(path, None)
            self.pending[ticket] = _Claim(path, entry, era)

    def hold_answers(self, effects: Sequence[Effect]) -> list[Effect]:
        """Remove from ``effects`` the replies to callers whose lock or VMID is still unconfirmed.

        Those callers get their reply later, once the other nodes have received the request.
        """
        pending = self.pending
        return [
            effect
            for effect in effects
            if not (isinstance(effect, Answer) and effect.ticket in pending)
        ]

    def begin_waiting(self, now: LogicalTime) -> bool:
        """Return whether an ECHO must be sent for the pending lock and VMID acquisitions.

        An ECHO is a message whose delivery proves that the other nodes have all earlier messages.
        Each acquisition needs one ECHO, and a new one after every synchronisation.

        ``now`` is the pair (number of synchronisations, tree version). If the result is true, the
        ECHO is recorded as sent, and the caller must send it with this pair.
        """
        is_due = False
        for claim in self.pending.values():
            if claim.echo_at is None or claim.era != now[0]:
                # After a synchronisation the claim needs a new ECHO. By the time that is delivered,
                # corosync has also reported whether this partition has quorum.
                claim.is_contested |= claim.era != now[0]
                claim.era = now[0]
                claim.echo_at = now
                is_due = True
        return is_due

    def answer(self, echoed: LogicalTime, tree: Tree) -> list[Effect]:
        """Reply to the callers whose lock or VMID acquisition has now reached the other nodes.

        Call this when corosync delivers this node's ECHO, a marker message that confirms everything
        sent before it. ``echoed`` is that ECHO's logical timestamp. Callers that wait for a later
        ECHO are not answered yet.

        A caller gets EIO if there was a synchronisation in the meantime, and its lock directory or
        guest configuration is now missing from ``tree`` or has changed.
        """
        effects: list[Effect] = []
        for ticket, claim in list(self.pending.items()):
            if claim.echo_at is None or claim.echo_at > echoed:
                continue
            del self.pending[ticket]
            if claim.is_contested and tree.find(claim.path) != claim.entry:
                effects += _failure(ticket, claim)
            else:
                effects.append(Answer(ticket, 0))
        return effects

    def note_send_failed(self) -> None:
        """Record a failed send, so that ``fail`` will reject unconfirmed lock and VMID requests.

        A request is confirmed by the delivery of a marker message (ECHO) sent after it. The failed
        message may have been that marker. Requests whose marker is still to be sent are not
        affected.
        """
        for claim in self.pending.values():
            claim.is_lost |= claim.echo_at is not None

    def fail(self, *, is_cut_off: bool) -> list[Effect]:
        """Return EIO to callers whose lock or VMID acquisition can no longer be confirmed.

        Normally these are the callers that were awaiting confirmation when a send to the group
        failed. With ``is_cut_off`` (this node has left the group or refuses changes), all waiting
        callers fail.
        """
        effects: list[Effect] = []
        for ticket, claim in list(self.pending.items()):
            if is_cut_off or claim.is_lost:
                del self.pending[ticket]
                effects += _failure(ticket, claim)
        return effects


def _failure(ticket: Ticket, claim: _Claim) -> list[Effect]:
    """Return the commands that report a lock or VMID acquisition as failed (EIO).

    They also remove the lock, if the operation took one, and invalidate the kernel's cache.
    """
    log.warning(
        "failed to acquire a lock or a VMID: cannot confirm that the other nodes have received the "
        "request",
        path=claim.path.decode(errors="replace"),
    )
    removal = [RemoveLock(claim.path, claim.entry)] if is_lock_path(claim.path) else []
    return [*removal, Answer(ticket, -EIO), InvalidateAll()]
