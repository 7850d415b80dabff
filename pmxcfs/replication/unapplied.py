"""Tracks changes from other nodes that this daemon cannot apply, although their senders may have.

A newer daemon may know more operations, or allow larger files. This node then leaves the group and
rejoins it. If the sender has applied the change, its tree has the higher version, and is copied.

Today's C daemon also sends writes beyond the size limit, which every node then refuses. The message
does not tell the two cases apart. A program that repeats such a write must not keep this node out
of the group, so these synchronisations are spaced out, until one of them brings a larger file.
"""

from collections.abc import Iterable
from typing import Final

from pmxcfs.errors import ProtocolError
from pmxcfs.ids import NodeId
from pmxcfs.log import get_logger
from pmxcfs.tree.entry import Change
from pmxcfs.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.tree.operations import Operation, decode_operation

log = get_logger("dcdb")

PAUSE_S: Final = 20.0
"""How long this node stays in the group between two synchronisations for oversized writes."""

OVERSIZED: Final = "a write beyond the limit of 1 MiB for a file"


class UnappliedChanges:
    """The changes that this process could not apply.

    Attributes:
        reasons: what was wrong with the last such change of each node.
        has_larger_files: whether a synchronisation has brought a file beyond the size limit.
        is_in_doubt: whether a write was skipped, and the trees have not been compared since.
        pause_s: the time until the next synchronisation for an oversized write is allowed.
    """

    def __init__(self) -> None:
        self.reasons: dict[NodeId, str] = {}
        self.has_larger_files = False
        self.is_in_doubt = False
        self.pause_s = 0.0

    def decode(self, sender: NodeId, subtype: int, payload: bytes) -> Operation:
        """Decode an operation. If it is unknown or malformed, record and raise ProtocolError."""
        try:
            return decode_operation(subtype, payload)
        except ProtocolError as error:
            self.reasons[sender] = str(error)
            raise

    def note_oversized(self, sender: NodeId, path: bytes) -> None:
        """Record a refused write; raise ProtocolError if this node should leave the group now."""
        log.warning(
            f"another node sent {OVERSIZED}: synchronising, in case that node has a higher limit",
            sender=sender,
            path=path.decode(errors="replace"),
        )
        self.reasons[sender] = OVERSIZED
        self.is_in_doubt = True
        if self.pass_time(0.0) or self.has_larger_files:
            raise ProtocolError(OVERSIZED)

    def pass_time(self, passed_s: float) -> bool:
        """Count time spent in the group; return whether this node should leave it now."""
        self.pause_s = max(0.0, self.pause_s - passed_s)
        if self.pause_s or not self.is_in_doubt:
            return False
        self.pause_s = PAUSE_S
        return True

    def note_copy(self, changes: Iterable[Change]) -> None:
        """Look for oversized files among the changes that a synchronisation has brought."""
        for change in changes:
            entry = change.after
            if entry is not None and entry.size > FILE_SIZE_BYTES_MAX:
                log.warning(
                    "another node allows larger files than this daemon: run pmxcfs-ctl explain",
                    name=entry.name.decode(errors="replace"),
                    size_bytes=entry.size,
                )
                self.reasons[NodeId(entry.writer)] = OVERSIZED
                self.has_larger_files = True
