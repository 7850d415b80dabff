"""The state of one node: the tree, and the guests, locks and counters derived from it.

It also defines ``AppliedMessage``, the record from which a change can be replayed.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from copy import copy
from typing import Final

from pmxcfs.core.errors import OperationError, StorageError
from pmxcfs.core.ids import value
from pmxcfs.core.tree.apply import PERFORM, ChangeCounters, Workspace, expired_lock
from pmxcfs.core.tree.entry import LOCK_DIRECTORY, Change, Entry, inverse_of
from pmxcfs.core.tree.guests import GuestList
from pmxcfs.core.tree.locks import LockTable
from pmxcfs.core.tree.operations import Operation, Rename, Unlock, UnlockRequest
from pmxcfs.core.tree.tree import Tree


@value(slots=True, unsafe_hash=True)
class Outcome:
    """The result of an operation on the tree.

    ``result`` is zero, a number of bytes, or a negative errno. ``changes`` are in the order in
    which they were made, and end with the change of the root entry. A failed operation has no
    changes. ``expired`` is set if an UnlockRequest has found an expired lock: it is the Unlock
    operation that the member with the lowest node id must then send.
    """

    result: Final[int]
    changes: Final[tuple[Change, ...]]
    expired: Final[Unlock | None]

    def __init__(
        self, result: int, changes: tuple[Change, ...] = (), expired: Unlock | None = None
    ) -> None:
        self.result = result
        self.changes = changes
        self.expired = expired


class Memdb:
    """A node's in-memory state: the tree, its guest list, lock timers and file change counters.

    In all methods, ``now_s`` is this node's wall-clock time in seconds.

    Attributes:
        tree: the current tree. Do not cache it: the method ``replace`` swaps it for a new object.

    Raises:
        StorageError: the loaded tree has a duplicate VMID, or a file where a guest configuration
            directory should be.

    Source: docs/formats.md, "Operations".
    """

    _work: Workspace

    def __init__(self, tree: Tree, now_s: int) -> None:
        self.guests = GuestList()
        self.locks = LockTable()
        self.counters = ChangeCounters()
        self.replace(tree, now_s)

    def apply(self, operation: Operation, writer: int, time: int, now_s: int) -> Outcome:
        """Apply a file operation to the tree; if it is refused, the result is a negative errno.

        Args:
            operation: its values must fit into a message: offset and mtime are unsigned 32-bit.
            writer: the node id of the member that sent the operation; 0 in standalone mode.
            time: that member's clock, in seconds since 1970. It becomes the mtime, unless the
                operation sets one explicitly.
            now_s: this node's own clock, in seconds. It is only used to measure the age of locks.
        """
        work = self._work
        work.version = self.tree.root.version + 1
        work.changes = []
        work.writer = writer
        work.time = time
        work.now_s = now_s
        if isinstance(operation, UnlockRequest):
            return Outcome(0, expired=expired_lock(work, operation))
        try:
            result = PERFORM[type(operation)](work, operation)
        except OperationError as refusal:
            result = -refusal.errno
        return Outcome(result, tuple(work.changes))

    def preview(self, operation: Operation, writer: int, now_s: int) -> tuple[Change, ...]:
        """Return the changes that ``apply`` would make at this time, and change nothing."""
        work = self._work
        paths = [operation.path]
        if isinstance(operation, Rename):
            paths.append(operation.target)
        guests = self.guests.excerpt(paths)
        self._work = Workspace(self.tree, guests, LockTable(), ChangeCounters())
        changes = self.apply(operation, writer, now_s, now_s).changes
        self._work = work
        self.tree.redo(inverse_of(changes))
        return changes

    def replace(self, tree: Tree, now_s: int) -> None:
        """Replace the tree with one that was loaded, or received in a synchronisation.

        Raises:
            StorageError: a VMID is duplicated, or a guest directory is a file. Nothing changes.
        """
        guests = copy(self.guests)
        guests.rebuild(tree)
        self.tree = tree
        self.guests = guests
        self._work = Workspace(tree, guests, self.locks, self.counters)
        self._note_replacement(now_s)

    def redo(self, changes: Sequence[Change], now_s: int) -> None:
        """Apply recorded changes of entries, as after a crash."""
        self.tree.redo(changes)
        # Messages of the C daemon can give the same VMID to two guests, which is only refused when
        # the tree is loaded. The list is then complete except for the duplicate.
        with suppress(StorageError):
            self.guests.rebuild(self.tree)
        self._note_replacement(now_s)

    def _note_replacement(self, now_s: int) -> None:
        self.counters.bump_all()
        self.locks.rebuild(_locks_of(self.tree), now_s)


def _locks_of(tree: Tree) -> Iterator[tuple[bytes, Entry]]:
    """Yield the path and entry of every lock: the directories in ``priv/lock``."""
    directory = tree.find(LOCK_DIRECTORY)
    if directory is None:
        return
    for entry in tree.children(directory.inode):
        if entry.is_directory:
            yield LOCK_DIRECTORY + b"/" + entry.name, entry


@value(slots=True, unsafe_hash=True)
class AppliedMessage:
    """A file operation message that was applied to the tree, recorded so that it can be replayed.

    ``version``, ``root_writer`` and ``root_mtime`` are those of the root before the change, and
    identify that state of the tree. ``writer`` and ``time`` are the sender and its UNIX time.
    """

    version: Final[int]
    root_writer: Final[int]
    root_mtime: Final[int]
    writer: Final[int]
    time: Final[int]
    subtype: Final[int]
    payload: Final[bytes]

    def __init__(
        self,
        version: int,
        root_writer: int,
        root_mtime: int,
        writer: int,
        time: int,
        subtype: int,
        payload: bytes,
    ) -> None:
        self.version = version
        self.root_writer = root_writer
        self.root_mtime = root_mtime
        self.writer = writer
        self.time = time
        self.subtype = subtype
        self.payload = payload

    def follows(self, root: Entry) -> bool:
        """Whether ``root`` is the tree's root entry from just before this message was applied."""
        return (self.version, self.root_writer, self.root_mtime) == (
            root.version,
            root.writer,
            root.mtime,
        )

    def has_led_to(self, root: Entry) -> bool:
        """Whether this message was the last one applied to the tree whose root entry is ``root``.

        The result can be a false negative if the message sets an explicit mtime (utimens).
        """
        # A message normally sets the root's mtime to its own time, but utimens can set another.
        return (self.version + 1, self.writer, self.time) == (root.version, root.writer, root.mtime)
