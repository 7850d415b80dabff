"""Opens and watches the database. If that is lost, the tree in memory is saved as a file."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import trio

from pmxcfs.errors import FullDiskError, StorageError, TemporaryStorageError
from pmxcfs.ids import value
from pmxcfs.log import get_logger
from pmxcfs.loop.threads import in_thread
from pmxcfs.node.driver import Driver
from pmxcfs.node.fsync import SharedSync
from pmxcfs.node.loading import has_corosync_conf, load
from pmxcfs.node.timer import now_s
from pmxcfs.options import Options
from pmxcfs.process.files import DirectoryWatch
from pmxcfs.replication.tree_group import DiskState
from pmxcfs.storage.database import Database
from pmxcfs.storage.former import BASE_SUFFIX
from pmxcfs.storage.journal import SUFFIX, Journal
from pmxcfs.storage.kept.trees import KeptTrees
from pmxcfs.storage.leftovers import last_number, replay
from pmxcfs.storage.writer import Writer
from pmxcfs.tree.state import Memdb

log = get_logger("database")

RETRY_PERIOD_S = 60.0
"""How often to try again to save the tree of a lost database."""


@value(frozen=True, slots=True)
class OpenStorage:
    """The open database, its writer, and its tree with all changes of the journal."""

    database: Database
    storage: Writer
    memdb: Memdb
    kept_trees: KeptTrees
    path: Path


@contextmanager
def open_storage(options: Options) -> Iterator[OpenStorage]:
    """Open and read the database, and close it at the end of the block.

    Raises:
        StorageError: it cannot be used, or is damaged; the sentence says what to do.
        StartError: a new one can't take over the host's corosync.conf.
    """
    path = options.database
    has_cluster = not options.is_local and options.corosync_conf.exists()
    had_file = path.exists() and path.stat().st_size > 0
    database = Database.open(path, now_s=now_s(), has_cluster=has_cluster)
    try:
        kept_trees = KeptTrees(path)
        memdb = load(database, options)
        with open_journal(database, memdb, kept_trees, path) as storage:
            if database.was_new:
                if had_file and len(memdb.tree) == 1:  # an unused node has no files either
                    log.info(
                        "the database has no files: if it should have some, it was copied without "
                        "its -wal; stop the daemon and restore a whole copy",
                        path=str(path),
                    )
                kept_trees.remind()
            if database.was_new or not has_corosync_conf(memdb):
                kept_trees.past.remove()  # it is about another database, or a cluster that was left
            yield OpenStorage(database, storage, memdb, kept_trees, path)
    finally:
        database.close()


@contextmanager
def open_journal(
    database: Database, memdb: Memdb, kept_trees: KeptTrees, path: Path
) -> Iterator[Writer]:
    """Add a journal to the database, and recover the changes that an earlier process left in it.

    In the end the database has everything, or the journal stays, for the next start.

    Raises:
        StorageError: the database cannot be written, and retrying would not help.
    """
    mark = database.mark
    changes = replay(memdb, path, mark, now_s())
    journal = Journal(path.with_name(path.name + SUFFIX), last_number(path, mark))
    storage = Writer(database, journal, kept_trees)
    storage.note(changes)
    try:
        storage.write_all()
        path.with_name(path.name + BASE_SUFFIX).unlink(missing_ok=True)
    except TemporaryStorageError as error:
        storage.trouble = error
        log.warning("cannot write to the database yet", error=str(error))
    try:
        yield storage
    finally:
        storage.close()


@asynccontextmanager
async def run_storage(
    stored: OpenStorage, driver: Driver, syncs: SharedSync
) -> AsyncIterator[None]:
    """Write to the open database, sync the journal, and keep the tree if the database is lost."""
    storage = stored.storage
    if isinstance(storage.trouble, FullDiskError):  # unlike a lock, that is not worth waiting for
        driver.committer.refuse(storage.trouble)
    async with trio.open_nursery() as nursery:
        await nursery.start(_watch, stored)
        nursery.start_soon(syncs.run)
        nursery.start_soon(storage.run, driver.retry, driver.on_storage_failed)
        nursery.start_soon(_keep_tree_on_failure, stored, driver)
        yield
        nursery.cancel_scope.cancel()
    if await _is_lost(stored, driver):
        await _keep(stored, driver)


async def _watch(
    stored: OpenStorage, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Notice at once if another program removes, replaces or writes to one of our files."""
    path = stored.path
    try:
        watch = DirectoryWatch(path.parent, [path.name, path.name + SUFFIX])
    except OSError as error:
        log.warning(
            "cannot watch the database file: its removal will be noticed late", error=error.strerror
        )
        task_status.started()
        return
    task_status.started()
    try:
        while True:
            await watch.wait()
            stored.storage.look_soon()
    finally:
        watch.close()


async def _is_lost(stored: OpenStorage, driver: Driver) -> bool:
    """Check the files one last time, and return whether the database has failed."""
    try:
        await in_thread(stored.database.check)
    except TemporaryStorageError:
        pass
    except StorageError as error:
        if driver.replica.disk is not DiskState.FAILED:
            log.critical("the database is lost", error=str(error))
            driver.on_storage_failed(error)
    return driver.replica.disk is DiskState.FAILED


async def _keep_tree_on_failure(stored: OpenStorage, driver: Driver) -> None:
    """Save the tree as a file once the database has failed, because a restart would lose it."""
    await driver.committer.failed.wait()
    while stored.kept_trees.rescued is None:
        await _keep(stored, driver)
        await trio.sleep(RETRY_PERIOD_S)  # no room, perhaps


async def _keep(stored: OpenStorage, driver: Driver) -> None:
    """Save the tree once, and stop writing to the database if its file was replaced."""
    if stored.kept_trees.rescued is None:
        entries = tuple(driver.replica.memdb.tree.entries())
        await in_thread(stored.kept_trees.rescue, entries, now_s())
    try:
        await in_thread(stored.database.check)
    except TemporaryStorageError:
        pass
    except StorageError:
        if stored.kept_trees.rescued is not None:
            stored.storage.give_up_file()
