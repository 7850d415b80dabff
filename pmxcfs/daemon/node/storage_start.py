"""Opens the database at a start, and loads the tree with all that the last run has left."""

import os
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import trio

from pmxcfs.core.corosync_conf.identity import cluster_of
from pmxcfs.core.host.instance import StartError
from pmxcfs.core.ids import LOCAL_NODE_ID, value
from pmxcfs.core.log import get_logger
from pmxcfs.core.options import Options
from pmxcfs.core.storage import logs
from pmxcfs.core.storage.backlog import Backlog
from pmxcfs.core.storage.crash_recovery import keep_left_out, recover
from pmxcfs.core.storage.database import Database
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.storage.logs import SpoolCopy, marker_of, remove_marker
from pmxcfs.core.storage.spool import Spool, fingerprint_of
from pmxcfs.core.tree.entry import Change
from pmxcfs.core.tree.join_placeholder import has_corosync_conf, reset_for_join
from pmxcfs.core.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.core.tree.operations import Create, Write
from pmxcfs.core.tree.paths import COROSYNC_CONF
from pmxcfs.core.tree.state import Memdb
from pmxcfs.daemon.node.timer import now_s
from pmxcfs.daemon.storage.disk_health import DiskProgress
from pmxcfs.daemon.storage.pending import Pending
from pmxcfs.daemon.storage.writer import Writer

log = get_logger("database")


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
