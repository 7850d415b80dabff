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
    """Removes lock directories in ``priv/lock`` that a failed ``mkdir`` or ``rmdir`` left behind.

    For example, a ``mkdir`` times out but takes effect later, so nobody knows they hold the lock.

    Args:
        begin: submits an operation for replication, as ``Driver.begin`` does.

    Attributes:
        kept: the locks awaiting removal, by path. Their ``rmdir`` was refused, because the cluster
            was not accepting changes.
    """

    def __init__(self, replica: Replica, begin: SubmitOperation) -> None:
        self._replica = replica
        self._begin = begin
        self.kept: dict[bytes, Entry] = {}

    def on_abandoned_result(self, operation: Operation) -> Callable[[int], None] | None:
        """Return a cleanup callback if ``operation`` is the ``mkdir`` of a lock; otherwise None.

        The caller of ``mkdir`` has stopped waiting, but the operation may still succeed. Pass its
        result to the callback, which then releases the unwanted lock.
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
        """Ask the cluster to remove the lock directories whose ``rmdir`` was refused earlier.

        If a lock has a new owner by now, it stays. Call this only while changes are accepted.
        """
        kept, self.kept = self.kept, {}
        for path, entry in kept.items():
            self._release(path, entry)

    def _release(self, path: bytes, lock: Entry) -> None:
        self._begin(Unlock(path, entry_checksum(lock)), lambda result: None)
