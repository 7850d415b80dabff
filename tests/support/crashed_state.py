"""Creates the state directory that a killed daemon leaves behind."""

import os
import signal

from pmxcfs.node.storage_lifecycle import open_journal
from pmxcfs.storage.database import Database
from pmxcfs.storage.kept.trees import KeptTrees
from pmxcfs.tree.operations import encode_operation
from pmxcfs.tree.state import AppliedMessage, Memdb

NOW_S = 1_700_000_000


def apply(memdb, operation):
    """Apply an operation, and return its changes with the message that a group would deliver."""
    root = memdb.tree.root
    subtype, payload = encode_operation(operation)
    message = AppliedMessage(root.version, root.writer, root.mtime, 1, NOW_S, subtype, payload)
    outcome = memdb.apply(operation, 1, NOW_S, NOW_S)
    assert outcome.result >= 0, operation
    return list(outcome.changes), [message]


def crash_after(path, *operations, brought=()):
    """Run a daemon's storage, and kill it once it has acknowledged these operations.

    The operations in ``brought`` are applied first, and are already in the database.
    """
    if not (child := os.fork()):
        _run_until_killed(path, brought, operations)
    assert os.WTERMSIG(os.waitpid(child, 0)[1]) == signal.SIGKILL


def _run_until_killed(path, brought, operations):
    try:
        database = Database.open(path, NOW_S)
        memdb = Memdb(database.load(), NOW_S)
        with open_journal(database, memdb, KeptTrees(path), path) as storage:
            put(storage, memdb, brought)
            storage.write_all()
            put(storage, memdb, operations)
            os.kill(os.getpid(), signal.SIGKILL)
    finally:
        os._exit(1)


def put(storage, memdb, operations):
    """Apply and store operations."""
    for operation in operations:
        storage.commit(*apply(memdb, operation))
