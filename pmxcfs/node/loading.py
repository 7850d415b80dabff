"""Loads the tree at the start. A new tree takes over the host's corosync.conf."""

import os
from collections.abc import Sequence
from pathlib import Path

from pmxcfs.conf.identity import cluster_of
from pmxcfs.ids import LOCAL_NODE_ID
from pmxcfs.log import get_logger
from pmxcfs.node.timer import now_s
from pmxcfs.options import Options
from pmxcfs.process.instance import StartError
from pmxcfs.storage.database import Database
from pmxcfs.tree.entry import Change
from pmxcfs.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.tree.newcomer import COROSYNC_CONF, reset_for_join
from pmxcfs.tree.operations import Create, Write
from pmxcfs.tree.state import Memdb

log = get_logger("database")


def load(database: Database, options: Options) -> Memdb:
    """Load the tree. A new one imports the host's corosync.conf, unless ``--local`` is given.

    Raises:
        StorageError: the rows do not form a valid tree.
        StartError: the host's corosync.conf cannot be taken over.
    """
    memdb = database.load_memdb(now_s())
    is_to_join = database.was_new and not options.is_local and options.corosync_conf.is_file()
    if is_to_join and (changes := _import(options.corosync_conf, memdb)):
        database.commit(changes)
        log.info("imported corosync.conf into the new database", source=options.corosync_conf)
    return memdb


def _import(corosync_conf: Path, memdb: Memdb) -> Sequence[Change]:
    """Import the host's corosync.conf, and return the changes; raise StartError if that fails."""
    # With a leading slash, as in the C daemon: so the change counters do not move.
    path, time_s = b"/" + COROSYNC_CONF, now_s()
    try:
        text = corosync_conf.read_bytes()
    except OSError as error:
        raise StartError(f"cannot read {corosync_conf}: {error.strerror}") from error
    cluster = cluster_of(text)
    if cluster is not None and cluster.is_sample:
        return ()  # of a package, and no cluster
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


def has_corosync_conf(memdb: Memdb) -> bool:
    """Whether the tree belongs to a cluster."""
    entry = memdb.tree.find(COROSYNC_CONF)
    return entry is not None and not entry.is_directory
