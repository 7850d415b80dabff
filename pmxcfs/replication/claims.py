"""Delays the reply to a lock or VMID claim until corosync's token has gone round the ring.

A *claim* is an operation that acquires an exclusive resource: a lock or a VMID. corosync delivers a
node's own message locally before any other node has received it. If this node's outgoing packets
are being lost, two nodes could both see their claim succeed.

corosync only sends while it holds the token. So after a claim this node sends an ECHO, which needs
no reply. When the ECHO is delivered, the token has passed all other nodes since the claim was sent.
No other daemon is involved, so a hung daemon causes no delay.

If the membership changes first, the claim is decided after the synchronisation, by another ECHO. By
the time that is delivered, corosync has also reported whether this partition has quorum.

Source: docs/protocol/replication.md, "Claims".
"""

from collections.abc import Sequence
from dataclasses import dataclass
from errno import EIO

from pmxcfs.log import get_logger
from pmxcfs.replication.events import Answer, Effect, InvalidateAll, RemoveLock, Ticket
from pmxcfs.tree.entry import Change, Entry, is_lock_path
from pmxcfs.tree.guests import parse_guest_path
from pmxcfs.tree.operations import Create, Mkdir, Operation, Rename
from pmxcfs.tree.tree import Tree

log = get_logger("dcdb")

LogicalTime = tuple[int, int]
"""A logical timestamp: this node's era number, and a tree version within that era."""


@dataclass(slots=True)
class _Claim:
    """A claim that was applied, but not yet confirmed.

    Attributes:
        entry: the entry that it has created.
        echo_at: an ECHO sent at or after this moment decides it; None until one is sent.
        is_contested: whether the membership has changed since, so that the entry may be gone.
        is_lost: whether its ECHO may never be delivered.
    """

    path: bytes
    entry: Entry
    era: int
    echo_at: LogicalTime | None = None
    is_contested: bool = False
    is_lost: bool = False


def claimed_path(operation: Operation, changes: Sequence[Change]) -> bytes | None:
    """Return the path that an applied operation has claimed; None if it is not a claim.

    Proxmox VE creates and moves guests by renaming. A rename over an existing file is just a save.
    """
    if isinstance(operation, Mkdir):
        return operation.path if is_lock_path(operation.path) else None
    if isinstance(operation, Create):
        return operation.path if parse_guest_path(operation.path) is not None else None
    if isinstance(operation, Rename) and changes[0].after is not None:
        return operation.target if parse_guest_path(operation.target) is not None else None
    return None


class Claims:
    """The claims of local callers that were applied, and are ``pending`` until an ECHO arrives."""

    def __init__(self) -> None:
        self.pending: dict[Ticket, _Claim] = {}

    def note_applied(
        self, ticket: Ticket, operation: Operation, changes: Sequence[Change], era: int
    ) -> None:
        """Remember a local caller's operation if it is a claim."""
        path, entry = claimed_path(operation, changes), changes[0].after
        if path is not None and entry is not None:
            self.pending[ticket] = _Claim(path, entry, era)

    def hold_answers(self, effects: Sequence[Effect]) -> list[Effect]:
        """Return the effects without the answers to pending claims."""
        pending = self.pending
        return [
            effect
            for effect in effects
            if not (isinstance(effect, Answer) and effect.ticket in pending)
        ]

    def begin_waiting(self, now: LogicalTime) -> bool:
        """Assign the next ECHO to claims that have none in this era; return whether to send one."""
        is_due = False
        for claim in self.pending.values():
            if claim.echo_at is None or claim.era != now[0]:
                claim.is_contested |= claim.era != now[0]
                claim.era, claim.echo_at, is_due = now[0], now, True
        return is_due

    def answer(self, echoed: LogicalTime, tree: Tree) -> list[Effect]:
        """Answer the claims that an ECHO of the current era has decided."""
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
        """Note that a message was not sent, which may have been an ECHO."""
        for claim in self.pending.values():
            claim.is_lost |= claim.echo_at is not None

    def fail(self, *, is_cut_off: bool) -> list[Effect]:
        """Fail the claims whose ECHO may be lost, or all claims if this node is cut off."""
        effects: list[Effect] = []
        for ticket, claim in list(self.pending.items()):
            if is_cut_off or claim.is_lost:
                del self.pending[ticket]
                effects += _failure(ticket, claim)
        return effects


def _failure(ticket: Ticket, claim: _Claim) -> list[Effect]:
    """Return effects that fail a claim (EIO), release its lock and invalidate the kernel cache."""
    log.warning(
        "refused a lock or a VMID: the other nodes may not have received the claim",
        path=claim.path.decode(errors="replace"),
    )
    removal = [RemoveLock(claim.path, claim.entry)] if is_lock_path(claim.path) else []
    return [*removal, Answer(ticket, -EIO), InvalidateAll()]
