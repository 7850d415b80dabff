"""Runs the tasks that write and watch the database, and rescues the tree if it is lost."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from pmxcfs.core.errors import StorageError, TemporaryStorageError
from pmxcfs.core.log import get_logger
from pmxcfs.daemon.loop.threads import in_thread
from pmxcfs.daemon.node.driver import Driver
from pmxcfs.daemon.node.fsync import SharedSync
from pmxcfs.daemon.node.save_queue import CommitFirst, RoomFirst
from pmxcfs.daemon.node.storage_start import OpenStorage
from pmxcfs.daemon.node.timer import now_s
from pmxcfs.daemon.replication.tree_group import DiskState
from pmxcfs.daemon.storage.directory_watch import DirectoryWatch

log = get_logger("database")

CHECK_DELAY_S = 0.1
"""Lets a program finish overwriting the files. SQLite crashes if it meets a truncated ``-shm``."""

RETRY_PERIOD_S = 60.0
"""The interval between attempts to save the in-memory tree after the database has failed."""


@asynccontextmanager
async def run_storage(
    stored: OpenStorage, driver: Driver, syncs: SharedSync
) -> AsyncIterator[None]:
    """Context manager: run the tasks that write and sync ``config.db``.

    If the database fails or its file is removed, the in-memory /etc/pve is saved to a rescue file.

    Raises:
        StorageError: the database cannot be written at startup, and retrying would not help.
    """
    storage = stored.storage
    queue_class = CommitFirst if driver.replica.is_standalone else RoomFirst
    driver.committer.queue = queue_class(driver.replica, storage, now_s)

    def on_check() -> None:
        storage.pending.check_spool()  # in a stall it has the only copy, even if no change follows
        driver.follow_disk()

    try:
        async with trio.open_nursery() as nursery:
            await nursery.start(storage.run, driver.follow_disk, driver.on_storage_failed)
            await nursery.start(_watch, stored)
            nursery.start_soon(syncs.run)
            nursery.start_soon(driver.run_save_queue)
            nursery.start_soon(storage.progress.watch, on_check)
            nursery.start_soon(_keep_tree_on_failure, stored, driver)
            yield
            nursery.cancel_scope.cancel()
        if (error := await _file_error(stored)) and driver.replica.disk is not DiskState.FAILED:
            log.critical("the database is lost", error=str(error))
            driver.on_storage_failed(error)
        if driver.replica.disk is DiskState.FAILED:
            await _keep(stored, driver)
    finally:
        await storage.stop()


async def _watch(
    stored: OpenStorage, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Watch ``config.db`` and its WAL, to notice quickly if another program touches them.

    On each inotify event for these files, ask the database writer to check whether another program
    has removed, replaced or modified them.
    """
    path = stored.path
    try:
        watch = DirectoryWatch(path.parent, [path.name, f"{path.name}-wal"])
    except OSError as error:
        log.warning(
            "cannot watch the database file for changes: if the file is removed or replaced, the "
            "daemon will not notice that immediately",
            error=error.strerror,
        )
        task_status.started()
        return
    task_status.started()
    try:
        while True:
            await watch.wait()
            await trio.sleep(CHECK_DELAY_S)
            stored.storage.schedule_check()
    finally:
        watch.close()


async def _file_error(stored: OpenStorage) -> StorageError | None:
    """Check the database's file; return the error if it was removed or replaced."""
    try:
        await in_thread(stored.database.check)
    except StorageError as error:
        return None if isinstance(error, TemporaryStorageError) else error
    return None


async def _keep_tree_on_failure(stored: OpenStorage, driver: Driver) -> None:
    """If the database fails, save the in-memory tree to a file, since a restart may lose it.

    The daemon does not load that file: an operator must restore it with ``pmxcfs-db restore``.
    """
    await driver.committer.failed.wait()
    while stored.kept_trees.rescued is None:
        await _keep(stored, driver)
        await trio.sleep(RETRY_PERIOD_S)  # the disk may be full


async def _keep(stored: OpenStorage, driver: Driver) -> None:
    """Keep /etc/pve from being lost after a database failure, by saving it to a rescue file.

    The contents come from memory (``driver.replica``), and are saved only once. If saving has
    succeeded and ``config.db`` was removed or replaced, all further database writes are disabled.
    """
    if stored.kept_trees.rescued is None:
        entries = tuple(driver.replica.memdb.tree.entries())
        await in_thread(stored.kept_trees.rescue, entries, now_s())
    if await _file_error(stored) and stored.kept_trees.rescued is not None:
        stored.storage.abandon_file()
