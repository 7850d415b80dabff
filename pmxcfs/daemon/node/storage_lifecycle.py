"""Opens, loads and watches the database, and saves the in-memory tree if the database is lost."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import trio

from pmxcfs.core.corosync_conf.identity import cluster_of
from pmxcfs.core.errors import FullDiskError, StorageError, TemporaryStorageError
from pmxcfs.core.host.instance import StartError
from pmxcfs.core.ids import LOCAL_NODE_ID, value
from pmxcfs.core.log import get_logger
from pmxcfs.core.options import Options
from pmxcfs.core.storage import logs
from pmxcfs.core.storage.backlog import Backlog
from pmxcfs.core.storage.crash_recovery import keep_left_out
from pmxcfs.core.storage.database import Database
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.storage.logs import SpoolCopy, marker_of, remove_marker
from pmxcfs.core.storage.migration import recover
from pmxcfs.core.storage.spool import Spool, fingerprint_of
from pmxcfs.core.tree.entry import Change
from pmxcfs.core.tree.join_placeholder import has_corosync_conf, reset_for_join
from pmxcfs.core.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.core.tree.operations import Create, Write
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.core.tree.state import Memdb
from pmxcfs.daemon.loop.threads import in_thread
from pmxcfs.daemon.node.committer import CommitFirst
from pmxcfs.daemon.node.driver import Driver
from pmxcfs.daemon.node.fsync import SharedSync
from pmxcfs.daemon.node.timer import now_s
from pmxcfs.daemon.replication.tree_group import DiskState
from pmxcfs.daemon.storage.directory_watch import DirectoryWatch
from pmxcfs.daemon.storage.disk_health import DiskProgress
from pmxcfs.daemon.storage.pending import Pending
from pmxcfs.daemon.storage.writer import Writer

log = get_logger("database")

CHECK_DELAY_S = 0.1
"""Lets a program finish overwriting the files. SQLite crashes if it meets a truncated ``-shm``."""

SERVING_WAIT_S_MAX = 30
"""How long a daemon that was told to stop goes on serving, while the disk finishes its work."""

EXTENSION_S = 12
"""What a stop asks of systemd after each second of waiting. It covers the unmount, and leaves the
final checkpoint the 10 s that the C daemon has for its own."""

STOP_WAIT_S_MAX = 20
"""How long it then waits for its last commit. Under HA, a restart must take well under 60 s."""

COPY_WAIT_S_MAX = 3

RETRY_PERIOD_S = 60.0
"""The interval between attempts to save the in-memory tree after the database has failed."""


@value(frozen=True, slots=True)
class OpenStorage:
    """The open database, its writer, and the in-memory tree after replaying the spool."""

    database: Database
    storage: Writer
    memdb: Memdb
    kept_trees: KeptTrees
    path: Path
    past_record: bytes
    spool_copy: SpoolCopy
    copy_limiter: trio.CapacityLimiter


@contextmanager
def open_storage(options: Options) -> Iterator[OpenStorage]:
    """Open the database, replay its logs in memory, and close it at the end of the block.

    Raises:
        StorageError: the database cannot be used, or is damaged; the message says what to do.
        StartError: a new database cannot import the host's corosync.conf.
    """
    path = options.database
    has_cluster = not options.is_local and options.corosync_conf.exists()
    had_file = path.exists() and path.stat().st_size > 0
    found = logs.read_logs(path, options.run_dir)
    with closing(Database.open(path, now_s=now_s(), has_cluster=has_cluster)) as database:
        stored = _recover(database, found, options)
        del found  # megabytes that would stay in memory
        try:
            for spare in database.spare_objects():
                log.warning(f"{spare}, which pmxcfs does not use")
            if database.was_new:
                if had_file and len(stored.memdb.tree) == 1:  # an unused node has no files either
                    log.info(
                        "the database has no files in it, so /etc/pve is empty. This is normal on "
                        "a node that has never been used. Otherwise, the database was probably "
                        "copied without its -wal file: stop pmxcfs and restore a complete copy",
                        path=str(path),
                    )
                stored.kept_trees.warn_if_any()
            yield stored
        finally:
            if stored.storage.close():
                logs.remove_pointer(path)


def load(database: Database, options: Options) -> Memdb:
    """Load the tree from the database.

    A new database imports the host's corosync.conf, unless ``--local`` is given.

    Raises:
        StorageError: the rows do not form a valid tree.
        StartError: the host's corosync.conf cannot be imported.
    """
    memdb = database.load_memdb(now_s())
    is_to_join = database.was_new and not options.is_local and options.corosync_conf.is_file()
    if is_to_join and (changes := _import(options.corosync_conf, memdb)):
        database.commit(changes)
        log.info("imported corosync.conf into the new database", source=options.corosync_conf)
    return memdb


def _import(corosync_conf: Path, memdb: Memdb) -> Sequence[Change]:
    """Copy the host's corosync.conf into ``memdb``, the in-memory /etc/pve of a new database.

    Return the resulting changes to ``memdb``, which the caller must write to the database. There
    are none if the file is only the sample that Debian installs.

    Raises:
        StartError: the file cannot be read or copied.
    """
    # With a leading slash, as in the C daemon, so that the change counters are not incremented.
    path = b"/" + COROSYNC_CONF
    time_s = now_s()
    try:
        text = corosync_conf.read_bytes()
    except OSError as error:
        raise StartError(f"cannot read {corosync_conf}: {error.strerror}") from error
    cluster = cluster_of(text)
    if cluster is not None and cluster.is_sample:
        return ()  # a package's sample file, not a real cluster
    if cluster is not None and len(text) <= FILE_SIZE_BYTES_MAX:
        tree, begun = reset_for_join(memdb.tree, text)
        memdb.replace(tree, time_s)
        return begun
    changes: list[Change] = []
    for operation in (Create(path), Write(path, 0, text)):
        outcome = memdb.apply(operation, LOCAL_NODE_ID, time_s, time_s)
        if outcome.result < 0:
            raise StartError(f"cannot import {corosync_conf}: {os.strerror(-outcome.result)}")
        changes += outcome.changes
    return changes


def _recover(database: Database, found: list[logs.Log], options: Options) -> OpenStorage:
    """Load the tree, and replay what the last run has left.

    Raises:
        StorageError: the database is damaged, or a log that it cannot take cannot be set aside.
    """
    path = options.database
    kept_trees = KeptTrees(options.database)
    memdb = load(database, options)
    backlog = Backlog(database.mark, memdb.tree.root, fingerprint_of(memdb.tree.entries()))
    recovery = recover(found, database.mark, memdb, now_s())
    keep_left_out(path, recovery.left_out, now_s())
    backlog.add(recovery.effects)
    if recovery.count and recovery.source is not None:
        log.warning(
            "recovered changes from a log, because the daemon was not stopped cleanly",
            changes=memdb.tree.root.version - backlog.root.version,
            version=memdb.tree.root.version,
            log=str(recovery.source.path),
        )
    has_cluster = has_corosync_conf(memdb.tree)
    if database.was_new or not has_cluster:
        kept_trees.past.remove()  # the file describes another database or a former cluster
    if not has_cluster:
        kept_trees.common.drop((), are_all=True)
        backlog.past_before = backlog.past_after = b""
    stored_record = kept_trees.past.read()
    past_record = backlog.past_after or backlog.past_before or stored_record
    used = [each for each in found if each not in recovery.left_out]
    spools = [each for each in used if each.path != logs.redo_of(path)]
    spool_path = logs.take_over(path, options.run_dir, spools, recovery.source)
    beside = [each for each in used if each.is_spool and each not in spools]
    spool = Spool(spool_path, path.resolve(), beside[0].writer if beside else b"")
    _report_last_stop(path, has_spool=recovery.source in spools)
    progress = DiskProgress(options.disk_timeout_s)
    pending = Pending(memdb, spool, backlog, recovery.last_mark)
    storage = Writer(database, pending, kept_trees, progress, has_log_beside=spools != used)
    copy = SpoolCopy(spool_path, path)
    limiter = trio.CapacityLimiter(1)
    return OpenStorage(database, storage, memdb, kept_trees, path, past_record, copy, limiter)


def _report_last_stop(database: Path, *, has_spool: bool) -> None:
    if has_spool:
        remove_marker(database)
    elif marker_of(database).exists():
        log.warning(
            "the last stop could not store some changes, and the spool that had them is gone. In a "
            "cluster they are copied from any node that has them: run pmxcfs-ctl explain"
        )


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
    committer = driver.committer
    committer.commit_first = CommitFirst(driver.replica, storage, committer.confirmations, now_s)

    def on_check() -> None:
        storage.pending.check_spool()  # in a stall it has the only copy, even if no change follows
        driver.follow_disk()

    try:
        async with trio.open_nursery() as nursery:
            await nursery.start(storage.run, driver.follow_disk, driver.on_storage_failed)
            await nursery.start(_watch, stored)
            nursery.start_soon(syncs.run)
            nursery.start_soon(driver.run_committer)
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


async def prepare_stop(
    stored: OpenStorage,
    publish_drafts: Callable[[], Awaitable[None]],
    extend_timeout: Callable[[float], None],
) -> None:
    """Wait for a slow or locked database before the unmount, when that costs nobody anything."""
    storage = stored.storage
    storage.begin_stop()
    with suppress(StorageError), trio.move_on_after(SERVING_WAIT_S_MAX):  # errors end the wait
        for waited_s in count():
            with trio.move_on_after(1):
                await publish_drafts()
                await storage.finish_work()
                return
            extend_timeout(EXTENSION_S)
            if not waited_s:
                log.info("serving until the database has caught up", limit_s=SERVING_WAIT_S_MAX)
            with trio.move_on_after(1):
                await _update_spool_copy(stored)


async def store_last_saves(stored: OpenStorage, extend_timeout: Callable[[float], None]) -> None:
    """At a stop, wait until the database or a copy of the spool has all saves.

    A reboot deletes the spool, and systemd may kill the daemon at any time after this.
    """
    storage = stored.storage
    storage.begin_stop()
    began_s = trio.current_time()
    with suppress(StorageError), trio.move_on_after(STOP_WAIT_S_MAX):  # errors end the wait
        for waited_s in count():
            with trio.move_on_after(1):
                await storage.flush()
                break
            # A slow disk is awaited even without saves, or it would use up the checkpoint's time.
            trouble = storage.progress.trouble
            if isinstance(trouble, FullDiskError) or (trouble and not storage.lacks_saves):
                break
            extend_timeout(EXTENSION_S)
            if not waited_s:
                log.warning(
                    "waiting for the database to take the last changes",
                    limit_s=STOP_WAIT_S_MAX,
                    reason=str(trouble or "the disk is slow"),
                )
            with trio.move_on_after(1):
                await _update_spool_copy(stored)
    if trio.current_time() - began_s >= EXTENSION_S and storage.progress.trouble is None:
        # systemd would kill the checkpoint, and even a killed process has to await its sync.
        # Meanwhile there is no mount, so HA could reset the host.
        log.warning("the disk is too slow for a last checkpoint: config.db needs its -wal file")
        storage.may_sync_at_stop = False
    is_safe = False
    with trio.move_on_after(COPY_WAIT_S_MAX):
        is_safe = await _update_spool_copy(stored)
    if storage.lacks_saves and is_safe:
        log.warning(
            "the database has not taken the last changes: the next start replays their copy",
            copy=str(stored.spool_copy.path),
        )
    elif storage.lacks_saves:
        log.warning(
            "the database has not taken the last changes: a reboot now would lose them",
            database=str(stored.path),
        )


async def confirm_stop(stored: OpenStorage) -> None:
    """After ``run_storage``, raise StorageError unless all saves would survive a reboot.

    ``explain`` looks for these messages in the journal (``stop_findings.py``).
    """
    error = stored.storage.stop_error
    if error is None or stored.kept_trees.rescued is not None:  # the log names a rescued tree
        await in_thread(stored.spool_copy.remove, limiter=stored.copy_limiter)
    elif not await _update_spool_copy(stored):
        raise StorageError(
            f"cannot write the last changes to the disk ({error}): repair it, and start pmxcfs "
            f"before the next reboot, or they never reach {stored.path}"
        )
    elif not isinstance(error, TemporaryStorageError):
        raise StorageError(
            f"the database has failed ({error}), and may lack the last changes: run pmxcfs-db check"
        )


async def _update_spool_copy(stored: OpenStorage) -> bool:
    """Keep a copy of the spool while the database lacks saves; return whether all are on disk."""
    copy, limiter = stored.spool_copy, stored.copy_limiter
    if stored.storage.lacks_saves:
        is_copied = await in_thread(copy.write, limiter=limiter, abandon_on_cancel=True)
        return is_copied and stored.storage.spool_error is None
    if copy.is_in_use:
        await in_thread(copy.remove, limiter=limiter, abandon_on_cancel=True)
    return True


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
