"""Limits the number of pending local writes, and removes locks left behind by failed requests.

Each waiting FUSE request uses memory and one of a limited number of request slots. Reads must
always work, so writes are refused before they occupy all slots.

A program takes a lock by creating a directory below ``priv/lock``, and releases it by removing the
directory. If corosync stops delivering messages, either call can fail with an unknown outcome. A
lock that was created after its caller got an error, or that was not removed, would block everybody
until it expires. So it is removed as soon as possible with an ``Unlock`` message, as expired locks
are. That message carries the lock's checksum, so a lock that was taken or refreshed in the meantime
is not affected.
"""

from collections.abc import Callable
from typing import Final

from pmxcfs.ids import LOCAL_NODE_ID
from pmxcfs.replication.replica import Replica
from pmxcfs.tree.entry import Entry, is_lock_path
from pmxcfs.tree.index import entry_checksum
from pmxcfs.tree.operations import Delete, Mkdir, Operation, Unlock

CALLERS_MAX: Final = 512
WAITING_BYTES_MAX: Final = 64 * 1024 * 1024
"""The size limit for pending writes, and separately for events that wait for the database."""


SubmitOperation = Callable[[Operation, Callable[[int], None]], object]


class OrphanedLocks:
    """Removes locks that were left behind because their owners got an error instead of a result.

    Args:
        begin: submits an operation for replication, as ``Driver.begin`` does.

    Attributes:
        kept: the lock directories that are still to be removed, by path. Their owners tried to
            remove them while the group did not accept changes.
    """

    def __init__(self, replica: Replica, begin: SubmitOperation) -> None:
        self._replica = replica
        self._begin = begin
        self.kept: dict[bytes, Entry] = {}

    def on_abandoned_result(self, operation: Operation) -> Callable[[int], None] | None:
        """Return a callback that cleans up after an operation whose caller has stopped waiting.

        If the operation is the ``mkdir`` of a lock, it may still succeed later. The callback then
        receives that result, and releases the lock. For any other operation, return None.
        """
        if not (isinstance(operation, Mkdir) and is_lock_path(operation.path)):
            return None
        path = operation.path

        def remove(result: int) -> None:
            lock = self._replica.memdb.tree.find(path) if result >= 0 else None
            own_id = self._replica.node_id or LOCAL_NODE_ID
            if lock is not None and lock.writer == own_id:  # no other node has taken it since
                self._release(path, lock)

        return remove

    def on_refused(self, operation: Operation) -> None:
        """Remember a lock whose ``rmdir`` failed on a read-only node, to remove the lock later."""
        if isinstance(operation, Delete) and is_lock_path(operation.path):
            entry = self._replica.memdb.tree.find(operation.path)
            if entry is not None and entry.is_directory:
                self.kept[operation.path] = entry

    def remove(self) -> None:
        """Send ``Unlock`` for each orphaned lock; locks taken again since are not affected.

        Call this only while the group accepts changes.
        """
        kept, self.kept = self.kept, {}
        for path, entry in kept.items():
            self._release(path, entry)

    def _release(self, path: bytes, lock: Entry) -> None:
        self._begin(Unlock(path, entry_checksum(lock)), lambda result: None)
