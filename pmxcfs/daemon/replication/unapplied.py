"""Tracks the changes that may have had another result on their sender than on this node.

These are unknown operations, writes beyond the size limit, and two whose result depends on the
version of the C daemon: a failed rename of a non-empty directory can remove its target, and a
truncation that extends an empty file can store no content. No message tells a daemon's version.

So there is one rule: this node leaves the group, rejoins it, and copies the sender's tree. Until
then it is *in doubt*. A program that repeats such a call must not keep it out of the group, so it
stays for ``PAUSE_S`` between two of these synchronisations. Meanwhile it skips the changes whose
result depends on a path in doubt. So it acknowledges nothing that the sender has refused, and its
version never gets ahead of the sender's. An unknown operation could concern any path, and makes it
leave at once.

A synchronisation needs the content of each file that has a size. So this daemon first sends an
empty write, which resets the size to 0 on nodes that have stored no content, and only rejoins 3 s
after the last such truncation.

Source: docs/compatibility.md, "Newer versions".
"""

from collections.abc import Iterable
from typing import Final

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import Member, NodeId
from pmxcfs.core.log import get_logger
from pmxcfs.core.storage.effects import Effect
from pmxcfs.core.tree.entry import Change, split
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.core.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.core.tree.operations import (
    Delete,
    Operation,
    Rename,
    Write,
    decode_operation,
    encode_operation,
)
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.replication.events import DoubtBegan, Send

log = get_logger("dcdb")

PAUSE_S: Final = 5.0
"""How long this node stays in the group between two synchronisations that end a doubt."""

GRACE_S: Final = 3.0
"""How long this node lets the others go first, or waits for a series of truncations to end."""

OVERSIZED: Final = "a write beyond the limit of 1 MiB for a file"


class UnappliedChanges:
    """The changes that this process may not have applied as their senders did.

    Attributes:
        reasons: for each node, its last change that only a newer daemon could apply.
        has_larger_files: whether a synchronisation has brought a file beyond the size limit.
        is_in_doubt: whether there was such a change, and the trees have not been compared since.
        sender: the other member that has caused the doubt, and has all changes that this one has.
        pause_s: the time until this node may leave the group to end a doubt.
    """

    def __init__(self) -> None:
        self.reasons: dict[NodeId, str] = {}
        self.has_larger_files = False
        self.is_in_doubt = False
        self.sender: Member | None = None
        self.pause_s = 0.0
        self._paths: set[bytes] = set()
        self._parents: set[bytes] = set()
        self._vmids: set[int] = set()
        self._extended: set[bytes] = set()

    @property
    def is_due(self) -> bool:
        """Whether this node should leave the group, once its callers have their results."""
        return self.is_in_doubt and not self.pause_s

    @property
    def yields(self) -> bool:
        """Whether the sender's tree can differ at the same version, and must then win."""
        return self.sender is not None and bool(self._paths or self._extended)

    def decode(self, sender: NodeId, subtype: int, payload: bytes) -> Operation:
        """Decode an operation. If it is unknown or malformed, record and raise ProtocolError."""
        try:
            return decode_operation(subtype, payload)
        except ProtocolError as error:
            self.reasons[sender] = str(error)
            raise

    def note_oversized(self, sender: Member, path: bytes) -> list[Effect]:
        """Record another node's write that this one has refused. Today's C daemons do so too."""
        if self.has_larger_files:
            self._add(path)
        return self._begin(sender, OVERSIZED, path)

    def note_failed_rename(self, sender: Member | None, target: bytes, tree: Tree) -> list[Effect]:
        """Record a rename that has failed with ENOTEMPTY. ``sender`` is None for this node."""
        entry = tree.find(target)
        if entry is None or tree.has_children(entry.inode):
            return []
        self._add(target)
        return self._begin(sender, "a rename of a non-empty directory", target)

    def note_extended(self, sender: Member | None, path: bytes) -> list[Effect]:
        """Record a file that may have a size but no content on other nodes, and repair it there.

        A synchronisation needs the content of each file that has a size. An empty write resets
        the size of such a file to 0, and leaves the content of any other file as it is.
        """
        self._extended.add(path)
        if not self._paths:  # only trailing zeros differ, and nobody repairs files while we are out
            self.pause_s = max(self.pause_s, GRACE_S)
        repair = Send(*encode_operation(Write(path, 0, b"")))
        return [repair, *self._begin(sender, "a truncation that extends an empty file", path)]

    def extended_by(self, operation: Operation, tree: Tree) -> bytes | None:
        """Return the path at which an operation may leave a size without content on other nodes."""
        path = operation.path
        if isinstance(operation, Write):
            if operation.data or not 0 < operation.offset <= FILE_SIZE_BYTES_MAX:
                return None
            entry = tree.find(path)
            is_empty = entry is not None and not entry.is_directory and not entry.data
            return path if is_empty or path in self._extended or self._has(path) else None
        return (
            operation.target if isinstance(operation, Rename) and path in self._extended else None
        )

    def concerns(self, operation: Operation, tree: Tree) -> bool:
        """Whether the result of an operation depends on a path that is in doubt."""
        if not isinstance(operation, (Delete, Rename)):
            return self._has(operation.path)
        return any(
            self._has(path) or (path in self._parents and not self._is_occupied(path, tree))
            for path in _paths_of(operation)
        )

    def note_skipped(self, operation: Operation, tree: Tree) -> None:
        """Extend the doubt to what a skipped operation may have changed."""
        for path in _paths_of(operation):
            if not self._is_occupied(path, tree):
                self._add(path)

    def pass_time(self, passed_s: float) -> None:
        """Count time that this node has spent in sync with the group."""
        self.pause_s = max(0.0, self.pause_s - passed_s)

    def note_synced(self) -> None:
        """End the doubt, because the trees have been compared."""
        if self.is_in_doubt:
            self.is_in_doubt = False
            self.sender = None
            self.pause_s = PAUSE_S
            self._paths = set()
            self._parents = set()
            self._vmids = set()
            self._extended = set()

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

    def _begin(self, sender: Member | None, change: str, path: bytes) -> list[Effect]:
        if self.is_in_doubt:
            return []
        log.warning(
            f"{change} may have had another result on other nodes: synchronising",
            sender="this node" if sender is None else sender.node_id,
            path=path.decode(errors="replace"),
        )
        self.is_in_doubt = True
        self.sender = sender
        if sender is None:  # if all members left together, each could return to an empty group
            self.pause_s = PAUSE_S + GRACE_S
        return [DoubtBegan()]

    def _add(self, path: bytes) -> None:
        self._paths.add(path)
        self._parents.add(split(path)[0])
        if guest := parse_guest_path(path):
            self._vmids.add(guest.vmid)

    def _has(self, path: bytes) -> bool:
        """Whether a path, a directory above it, or its VMID is in doubt."""
        guest = parse_guest_path(path)
        while path and path not in self._paths:
            path = path.rpartition(b"/")[0]
        return bool(path) or (guest is not None and guest.vmid in self._vmids)

    def _is_occupied(self, path: bytes, tree: Tree) -> bool:
        """Whether this is a non-empty directory on all nodes, which none moves or removes."""
        entry = tree.find(path)
        return entry is not None and not all(
            self._has(path + b"/" + child.name) for child in tree.children(entry.inode)
        )


def _paths_of(operation: Operation) -> list[bytes]:
    return [operation.path, operation.target] if isinstance(operation, Rename) else [operation.path]
