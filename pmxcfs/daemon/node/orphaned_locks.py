"""Removes the locks that failed requests have left behind.

A lock is a directory below ``priv/lock``. If corosync or the disk hangs, a lock can be left without
an owner: its ``mkdir`` times out but takes effect later, or its ``rmdir`` fails. Such a lock would
block everybody until it expires, so the daemon removes it as soon as possible.
"""

from collections.abc import Callable

from pmxcfs.core.ids import LOCAL_NODE_ID
from pmxcfs.core.tree.entry import Entry, is_lock_path
from pmxcfs.core.tree.index import entry_checksum
from pmxcfs.core.tree.operations import Delete, Mkdir, Operation, Unlock
from pmxcfs.daemon.replication.replica import Replica

SubmitOperation = Callable[[Operation, Callable[[int], None]], object]


class OrphanedLocks:
    """Removes lock directories in ``priv/lock`` that a failed ``mkdir`` or ``rmdir`` left behind.

    For example, a ``mkdir`` times out but takes effect later. The program saw an error, so it will
    never release the lock.

    Args:
        begin: a function that sends an operation to the cluster, and passes the result to a
            callback.

    Attributes:
        kept: the lock directories that are waiting for the next call of ``remove``, by path.
    """

    def __init__(self, replica: Replica, begin: SubmitOperation) -> None:
        self._replica = replica
        self._begin = begin
        self.kept: dict[bytes, Entry] = {}

    def on_applied(self, operation: Operation) -> None:
        """If an operation whose caller has got an error has taken a lock, release that."""
        if isinstance(operation, Mkdir) and is_lock_path(operation.path):
            lock = self._own_lock(operation.path)
            if lock is not None:
                self._release(operation.path, lock)

    def on_refused(self, operation: Operation) -> None:
        """If the refused ``operation`` is the ``rmdir`` of a lock, note the lock for later removal.

        The lock may have passed to another node while the ``rmdir`` waited, and then it stays. It
        cannot have passed to another local program: the kernel locks the directory during the call.
        """
        if isinstance(operation, Delete) and is_lock_path(operation.path):
            lock = self._own_lock(operation.path)
            if lock is not None:
                self.kept[operation.path] = lock

    def remove(self) -> None:
        """Ask the cluster to remove the lock directories that were left without an owner.

        If a lock has a new owner by now, it stays. Call this only while changes are accepted.
        """
        kept, self.kept = self.kept, {}
        for path, entry in kept.items():
            self._release(path, entry)

    def _own_lock(self, path: bytes) -> Entry | None:
        lock = self._replica.memdb.tree.find(path)
        own_id = self._replica.node_id or LOCAL_NODE_ID
        return lock if lock is not None and lock.is_directory and lock.writer == own_id else None

    def _release(self, path: bytes, lock: Entry) -> None:
        # Expired locks are removed with the same message. It carries the checksum of the lock's
        # entry, so a lock that was taken or refreshed in the meantime is not affected.
        self._begin(Unlock(path, entry_checksum(lock)), lambda result: None)
