"""Creates the state directory that a killed daemon leaves behind."""

import os
import shutil
import signal
from contextlib import contextmanager, suppress

import trio

from pmxcfs.core.errors import TemporaryStorageError
from pmxcfs.core.options import Options
from pmxcfs.core.storage.effects import Commit
from pmxcfs.core.tree.operations import encode_operation
from pmxcfs.core.tree.state import AppliedMessage
from pmxcfs.daemon.node.storage_start import open_storage

NOW_S = 1_700_000_000

_HAS_ROOM = os.access("/dev/shm", os.W_OK) and shutil.disk_usage("/dev/shm").total >= 2**29
IN_MEMORY = "/dev/shm" if _HAS_ROOM else None
"""Where to make temporary directories whose syncs cost nothing.

Parallel tests would fill the 64 MiB that a container has there.
"""


def options_for(state_dir, **settings):
    """Return the options of a standalone daemon, and create its run directory."""
    run_dir = state_dir.with_name(f"{state_dir.name}.run")
    run_dir.mkdir(exist_ok=True)
    return Options("node1", state_dir=state_dir, run_dir=run_dir, is_local=True, **settings)


def apply(memdb, operation):
    """Apply an operation, and return the effects for the storage."""
    root = memdb.tree.root
    subtype, payload = encode_operation(operation)
    message = AppliedMessage(root.version, root.writer, root.mtime, 1, NOW_S, subtype, payload)
    outcome = memdb.apply(operation, 1, NOW_S, NOW_S)
    assert outcome.result >= 0, operation
    return [Commit(outcome.changes, message=message)]


def crash_after(path, *operations, brought=(), is_committed=False):
    """Run a daemon's storage, and kill it once it has acknowledged these operations.

    The operations in ``brought`` are applied first, and are already in the database. The others are
    only in the spool, or with ``is_committed`` in the write-ahead log.
    """
    if not (child := os.fork()):
        _run_until_killed(path, brought, operations, is_committed)
    assert os.WTERMSIG(os.waitpid(child, 0)[1]) == signal.SIGKILL


def _run_until_killed(path, brought, operations, is_committed):
    async def run(storage, memdb):
        await storage.write_all()
        put(storage, memdb, brought)
        await storage.write_all()
        put(storage, memdb, operations)
        if is_committed:
            await flush(storage)
        os.kill(os.getpid(), signal.SIGKILL)

    try:
        with open_storage(options_for(path.parent)) as stored:
            trio.run(run, stored.storage, stored.memdb)
    finally:
        os._exit(1)


@contextmanager
def started(options):
    """Open a daemon's storage and make its first write. Stop it cleanly at the end."""
    with open_storage(options) as stored:
        with suppress(TemporaryStorageError):  # the daemon retries later
            trio.run(stored.storage.write_all)
        try:
            yield stored
        finally:
            trio.run(stored.storage.stop)


def put(storage, memdb, operations):
    """Apply and store operations."""
    for operation in operations:
        storage.commit(apply(memdb, operation))


async def flush(storage):
    """Run the writer until all changes are committed."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.run, lambda: None, lambda error: None)
        await storage.flush()
        nursery.cancel_scope.cancel()
