"""Import of the host's corosync.conf at startup, and the choice of cluster mode."""

from dataclasses import replace
from pathlib import Path

import pytest

from pmxcfs.core.errors import StorageError
from pmxcfs.core.host.instance import StartError
from pmxcfs.core.options import Options
from pmxcfs.core.storage.database import Database
from pmxcfs.core.tree.join_placeholder import has_corosync_conf
from pmxcfs.core.tree.limits import FILE_SIZE_BYTES_MAX
from pmxcfs.core.tree.operations import Create, Mkdir
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.node.storage_start import load

TEXT = b"totem { config_version: 7 }\n"


@pytest.fixture
def options(tmp_path):
    conf = tmp_path / "corosync.conf"
    conf.write_bytes(TEXT)
    return Options(node_name="n", state_dir=tmp_path, corosync_conf=conf)


def start(options):
    """Load the database as the daemon does at startup."""
    database = Database.open(options.database, now_s=0)
    try:
        return load(database, options)
    finally:
        database.close()


def test_new_database_imports_the_host_corosync_conf(options):
    memdb = start(options)
    entry = memdb.tree.find(b"corosync.conf")
    assert (entry.data, entry.inode, entry.writer) == (TEXT, 2, 0)
    assert memdb.tree.root.version == 3
    assert memdb.counters.count_of[b"corosync.conf"] == 1


def test_nothing_is_imported_without_a_host_file_or_in_local_mode(options):
    assert start(replace(options, is_local=True)).tree.root.version == 1
    options.database.unlink()
    options.corosync_conf.unlink()
    assert start(options).tree.root.version == 1


def test_inconsistent_tree_is_refused_with_advice(options, monkeypatch):
    def refuse(tree, now_s):
        raise StorageError("VM 100 has two configurations")

    monkeypatch.setattr("pmxcfs.core.storage.database.Memdb", refuse)
    with pytest.raises(StorageError, match=r"config\.db.*VM 100 has two.*pmxcfs-db"):
        start(options)


def test_existing_database_imports_nothing(options):
    database = Database.open(options.database, now_s=0)
    memdb = Memdb(database.load(), 0)
    database.commit(memdb.apply(Create(b"f"), 0, 0, 0).changes)
    database.close()
    assert start(options).tree.find(b"corosync.conf") is None


def test_import_of_corosync_conf_is_atomic(options, monkeypatch):
    """Otherwise a crash during the import would leave the cluster with an empty configuration."""
    commit, calls = Database.commit, []

    def crash_after_the_first(database, changes):
        calls.append(changes)
        if len(calls) > 1:
            raise StorageError("crash")
        commit(database, changes)

    with monkeypatch.context() as patch:
        patch.setattr(Database, "commit", crash_after_the_first)
        start(options)
    options.corosync_conf.unlink()
    entry = start(options).tree.find(b"corosync.conf")
    assert entry.data == TEXT


def test_oversized_corosync_conf_fails_the_start(options):
    options.corosync_conf.write_bytes(bytes(FILE_SIZE_BYTES_MAX + 1))
    with pytest.raises(StartError, match=r"cannot import .*corosync.conf: File too large"):
        start(options)
    options.corosync_conf.write_bytes(TEXT)
    assert start(options).tree.find(b"corosync.conf") is not None, "a start that failed was none"


def test_unreadable_corosync_conf_fails_the_start(options, monkeypatch):
    read = Path.read_bytes

    def fail(path):
        if path != options.corosync_conf:
            return read(path)
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(Path, "read_bytes", fail)
    with pytest.raises(StartError, match=r"cannot read .*corosync.conf: Input/output error"):
        start(options)


@pytest.mark.parametrize(
    ("operation", "is_cluster"),
    [
        (Create(b"corosync.conf"), True),  # an empty file counts too
        (Mkdir(b"corosync.conf"), False),
        (Create(b"corosync.conf.new"), False),
        (None, False),
    ],
)
def test_only_a_corosync_conf_file_in_the_root_enables_cluster_mode(operation, is_cluster):
    memdb = Memdb(Tree.new(), 0)
    if operation is not None:
        memdb.apply(operation, 0, 1, 1)
    assert has_corosync_conf(memdb.tree) is is_cluster
