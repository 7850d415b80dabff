"""State directories of earlier releases open without data loss, even after a crash."""

import hashlib
import json
import shutil
from pathlib import Path

import pytest

from pmxcfs.core.storage.database import write_database
from pmxcfs.core.storage.legacy_logs import boot_id
from pmxcfs.core.storage.logs import left_out_logs
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.node.storage_start import open_storage
from pmxcfs.tools.merge.merger import Merger
from pmxcfs.tools.offline.import_extract import extract
from pmxcfs.tools.offline.snapshots import settle, take_snapshot
from tests.support.crashed_state import options_for, started
from tests.support.recorded.recordings import tree_in, unpack

STATES = Path(__file__).parent / "vectors/state"


@pytest.mark.parametrize(
    "state",
    [
        "crashed-in-a-burst",
        "001d7fa-crashed",
        "9075d37-crashed",
        "176eca4-crashed",
        "692f45e-crashed",
        "4b10c5eb-crashed",
        "92b55ec8-crashed",
        "ffbc2992-crashed",
        "867155f9-crashed",
    ],
)
def test_writes_acknowledged_before_a_crash_are_recovered(tmp_path, state):
    """The daemon crashed during a burst, which is spread over the database, WAL and redo log."""
    unpack(STATES / f"{state}.tar.xz", tmp_path)
    answered = json.loads((tmp_path / "manifest.json").read_text())
    texts = {path: text for path, (_, text) in answered.items()}
    options = options_for(tmp_path / "state")
    for _ in range(2):
        with started(options) as stored:
            assert contents_of(stored.memdb.tree) == texts
            assert not list(options.state_dir.glob("config.db-[rb]*"))


@pytest.mark.parametrize("is_same_boot", [True, False])
def test_spool_of_0_3_0_is_recovered_unless_the_machine_has_booted(tmp_path, is_same_boot):
    unpack(STATES / "4b10c5eb-stalled.tar.xz", tmp_path)
    options = options_for(tmp_path / "state")
    spool = options.run_dir / "config.db-spool"
    boot = boot_id() if is_same_boot else bytes(16)
    spool.write_bytes(spool.read_bytes()[:8] + boot + spool.read_bytes()[24:])
    for _ in range(2):
        with started(options) as stored:
            names = contents_of(stored.memdb.tree).keys()
        assert names == ({"stored", "renamed"} if is_same_boot else {"stored"})
    assert left_out_logs(options.database, options.run_dir) == []


def test_wal_of_earlier_release_is_not_applied_to_a_replaced_database(tmp_path):
    unpack(STATES / "001d7fa-crashed.tar.xz", tmp_path)
    options = options_for(tmp_path / "state")
    write_database(tmp_path / "backup.db", Tree.new().entries())
    (tmp_path / "backup.db").rename(options.database)
    with started(options) as stored:
        assert contents_of(stored.memdb.tree) == {}
    assert list(options.state_dir.glob("config.db-wal.*"))


def test_journal_is_read_by_a_snapshot_and_stays_until_the_database_has_it(tmp_path):
    unpack(STATES / "92b55ec8-crashed.tar.xz", tmp_path)
    options = options_for(tmp_path / "state")
    copied = contents_of(tree_in(take_snapshot(options.database, tmp_path / "copy.db")))
    assert copied.keys() == json.loads((tmp_path / "manifest.json").read_text()).keys()
    for is_rebooted in (False, True, False):
        with open_storage(options) as stored:  # ends before its first transaction
            assert contents_of(stored.memdb.tree) == copied
        if is_rebooted:
            shutil.rmtree(options.run_dir)
    assert settle(options.database)
    assert contents_of(tree_in(options.database)) == copied
    assert not list(options.state_dir.glob("config.db-redo*"))


def contents_of(tree):
    """Return the digest of each file by its path, or "dir" for a directory."""
    return {
        tree.path_of(entry.inode).decode(): "dir"
        if entry.is_directory
        else hashlib.sha256(entry.data).hexdigest()
        for entry in tree.entries()
        if entry.inode
    }


def test_kept_tree_of_earlier_release_is_merged_using_its_merge_base(tmp_path, capsys):
    unpack(STATES / "9075d37-lost-a-split.tar.xz", tmp_path)
    database, mount = tmp_path / "state/config.db", tmp_path / "mount"
    list(extract(tree_in(database), b"", mount))
    assert Merger(database, mount, assume_yes=True, is_dry_run=False).merge(with_removals=True)
    assert "saved by an earlier pmxcfs release" in capsys.readouterr().out
    guests = {path.name: path.read_text() for path in mount.glob("nodes/*/*/*")}
    assert guests == {"100.conf": "memory: 2\nname: a\n", "102.conf": "name: c\n"}
    assert (mount / "storage.cfg").read_text().split()[1::4] == ["local", "two", "one"]
    assert not (mount / "gone").exists()
