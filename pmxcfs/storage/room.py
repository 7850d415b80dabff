"""Decides whether the disk is known to have room for a change, without waiting for the disk.

A standalone node applies and acknowledges a change at once only if the spool has room, and the
change fits into the reserve, or the disk had 128 MiB to spare within the last 0.1 s, or when it
last responded.
"""

from time import monotonic

import trio

from pmxcfs.loop.threads import ReserveThread, in_thread
from pmxcfs.storage.backlog import ROW_BYTES
from pmxcfs.storage.database import Database
from pmxcfs.storage.disk_space import SAVE_BYTES, free_bytes
from pmxcfs.tree.operations import Delete, Operation, Rename, Write
from pmxcfs.tree.paths import is_temporary_file
from pmxcfs.tree.tree import Tree

PLENTY_BYTES = 128 * 1024 * 1024
MEASUREMENT_AGE_S_MAX = 0.1
"""With this much space to spare, measured this recently, any change fits."""

LARGE_BYTES = 32 * 1024

MEASUREMENT_S_MAX = 1.0
"""After this long the last result counts: a disk that does not respond does not fill up either."""


class Room:
    """The database's reserve, and the free space as it was last measured."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._spare_bytes = 0
        self._valid_until_s = 0.0
        self._is_measuring = False
        self._measure()

    def fits(self, operation: Operation, tree: Tree, pending_bytes: int) -> bool:
        """Whether an operation can be stored after the changes that are pending."""
        is_fresh = monotonic() <= self._valid_until_s
        if is_fresh and 2 * pending_bytes < self._spare_bytes:
            return True
        if not is_fresh and _continues_large_file(operation):  # ``awaits_rest`` has to know
            return False
        if self._database.is_log_reused:  # the next commit has to wait for a sync
            return False
        left_bytes = self._database.room_bytes - 2 * (pending_bytes + _size_bytes(operation, tree))
        return left_bytes > SAVE_BYTES or (left_bytes > 0 and not begins_save(operation, tree))

    def awaits_rest(self, operation: Operation) -> bool:
        """Whether the commit of an operation that fits should wait for the rest of its file.

        Each commit stores the whole file again, which would soon use up the reserve of a full disk.
        """
        return self._spare_bytes + PLENTY_BYTES < SAVE_BYTES and _continues_large_file(operation)

    async def measure(self, thread: ReserveThread) -> None:
        """Measure the free space again."""
        if not self._is_measuring:
            with trio.move_on_after(MEASUREMENT_S_MAX):
                await in_thread(self._measure, thread=thread, abandon_on_cancel=True)
        self._valid_until_s = monotonic() + MEASUREMENT_AGE_S_MAX

    def _measure(self) -> None:
        self._is_measuring = True
        self._spare_bytes = free_bytes(self._database.path.parent) - PLENTY_BYTES
        self._is_measuring = False


def begins_save(operation: Operation, tree: Tree) -> bool:
    """Whether an operation takes a file's content from its name, perhaps to write a new one.

    ``cp`` first truncates the file, ``mv`` from another disk deletes it, and editors rename it.
    If the disk took that step and refused the next, the file would be lost.
    """
    entry = tree.find(operation.path)
    if entry is None or not entry.size or is_temporary_file(operation.path):
        return False
    if isinstance(operation, Write):
        return operation.truncate and operation.offset + len(operation.data) < entry.size
    if isinstance(operation, Rename):
        return is_temporary_file(operation.target) or tree.find(operation.target) is None
    return isinstance(operation, Delete)


def _continues_large_file(operation: Operation) -> bool:
    return isinstance(operation, Write) and operation.offset >= LARGE_BYTES


def _size_bytes(operation: Operation, tree: Tree) -> int:
    """Return the most that an operation adds to a backlog: up to three rows, old and new."""
    entry = tree.find(operation.path)
    old_bytes = new_bytes = 0 if entry is None else entry.size
    if isinstance(operation, Write):
        new_bytes = max(old_bytes, operation.offset + len(operation.data))
    elif isinstance(operation, Rename) and (target := tree.find(operation.target)) is not None:
        old_bytes += target.size
    return 6 * ROW_BYTES + old_bytes + new_bytes
