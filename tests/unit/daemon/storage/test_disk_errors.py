"""What the storage does when a system call fails, or when one of its files is damaged."""

import os
from contextlib import closing
from errno import EACCES, EDQUOT, EIO, EMFILE, ENOSPC
from pathlib import Path
from unittest.mock import patch

import apsw
import pytest
import trio

from pmxcfs.core.errors import (
    FullDiskError,
    ProtocolError,
    ReplacedDatabaseError,
    StorageError,
    TemporaryStorageError,
)
from pmxcfs.core.storage import disk_space, logs, wal
from pmxcfs.core.storage.crash_recovery import keep_left_out
from pmxcfs.core.storage.database import Database
from pmxcfs.core.storage.effects import KeepTree, StoreCommonTree
from pmxcfs.core.storage.kept.encoding import decode_keeping
from pmxcfs.core.storage.kept.past_file import PastFile
from pmxcfs.core.storage.logs import SpoolCopy, marker_of
from pmxcfs.core.storage.open_files import OpenFiles
from pmxcfs.core.storage.schema import storage_error_class
from pmxcfs.core.tree.operations import Create
from pmxcfs.daemon.storage.merge_jobs import MergeJobs
from tests.support.crashed_state import NOW_S, options_for, started
from tests.support.log_capture import capture_logs


def error_of(number):
    return OSError(number, os.strerror(number))


@pytest.fixture
def path(tmp_path):
    (tmp_path / "state").mkdir()
    return tmp_path / "state" / "config.db"


@pytest.fixture
def database(path):
    with closing(Database.open(path, NOW_S)) as opened:
        yield opened


def creation_in(database):
    return database.load_memdb(NOW_S).apply(Create(b"a"), 1, NOW_S, NOW_S).changes


def test_a_disk_that_dies_during_a_checkpoint_is_a_failure_of_the_database(path):
    """XFS then fails even fstat. Any other exception than StorageError would end the daemon."""
    with started(options_for(path.parent)) as stored:
        dead = patch.object(OpenFiles, "allocate_log", side_effect=error_of(EIO))
        with dead, pytest.raises(StorageError, match="Input/output error"):
            trio.run(stored.storage.write_all)


def test_a_commit_that_finds_the_disk_full_is_repeated_after_a_checkpoint(database):
    changes = creation_in(database)
    database.checkpoint()  # with an empty log, the commit does not make room beforehand
    refusals = [FullDiskError("full")]

    def prepare_write(size_bytes=0):
        if size_bytes and refusals:
            raise refusals.pop()

    with patch.object(database.connection, "prepare_write", prepare_write):
        database.commit(changes)
    assert not refusals
    assert database.load().find(b"a") is not None


def test_a_commit_on_a_disk_that_stays_full_writes_nothing(database):
    full = patch.object(database.connection, "prepare_write", side_effect=FullDiskError("full"))
    with full, pytest.raises(FullDiskError):
        database.commit(creation_in(database))
    assert database.load().find(b"a") is None


def test_a_new_database_is_refused_on_a_full_disk(path):
    full = patch("pmxcfs.core.storage.database.prepare", side_effect=apsw.FullError("full"))
    with full, pytest.raises(FullDiskError, match="cannot use"):
        Database.open(path, NOW_S)


@pytest.mark.parametrize("number", [ENOSPC, EDQUOT])
def test_a_trial_allocation_reveals_a_full_disk_or_quota(database, number):
    database.checkpoints.try_to_allocate(4096)
    with patch("os.posix_fallocate", side_effect=error_of(number)), pytest.raises(FullDiskError):
        database.checkpoints.try_to_allocate(4096)


@pytest.mark.parametrize(
    ("error", "number", "expected"),
    [
        (apsw.IOError(), EDQUOT, FullDiskError),
        (apsw.IOError(), EIO, StorageError),
        (apsw.CantOpenError(), EMFILE, TemporaryStorageError),
        (apsw.CantOpenError(), EACCES, StorageError),
    ],
)
def test_the_errno_behind_an_error_of_sqlite_decides_on_a_retry(error, number, expected):
    assert storage_error_class(error, number) is expected


def test_a_missing_directory_has_no_free_space(tmp_path):
    assert disk_space.free_bytes(tmp_path / "missing") == 0
    assert disk_space.free_bytes_for_root(tmp_path / "missing") == 0


def test_a_failed_sync_of_the_main_file_never_succeeds_later(path):
    path.touch()
    with closing(OpenFiles(path)) as files:
        with patch("os.fdatasync", side_effect=error_of(EIO)), pytest.raises(StorageError):
            files.sync_main()
        with pytest.raises(StorageError, match="cannot sync"):
            files.sync_main()


def test_a_replaced_write_ahead_log_is_detected(path):
    log = Path(f"{path}-wal")
    path.touch()
    log.touch()
    with closing(OpenFiles(path)) as files:
        log.unlink()
        log.write_bytes(b"of another database")
        with pytest.raises(ReplacedDatabaseError, match="-wal was replaced"):
            files.check(0, lambda: None)


def test_a_damaged_write_ahead_log_is_read_only_up_to_the_damage(path, database):
    database.commit(creation_in(database))
    content = wal.content_of(path)

    def flipped(at):
        changed = bytearray(content)
        changed[at] ^= 1
        return wal.read_log(bytes(changed))

    assert wal.read_log(content).ignored_frames == 0
    assert "has no header" in flipped(0).fault
    assert "is damaged" in flipped(16).fault
    assert flipped(-1).fault is None
    assert flipped(-1).ignored_frames > 0


def test_an_unreadable_log_is_ignored_with_a_warning(path):
    logs.redo_of(path).mkdir()
    with capture_logs() as lines:
        assert logs.read_logs(path, path.parent) == []
    assert "ignored the unreadable log" in lines[-1]["event"]


def test_a_log_that_may_not_be_read_is_not_taken_for_a_missing_one(path):
    denied = patch.object(Path, "read_bytes", side_effect=error_of(EACCES))
    with denied, pytest.raises(PermissionError):
        logs.read_logs(path, path.parent)


def test_a_log_that_cannot_be_set_aside_fails_the_start_and_stays(path):
    log = logs.Log(logs.redo_of(path), b"changes")
    log.path.write_bytes(log.content)
    full = patch.object(Path, "rename", side_effect=error_of(ENOSPC))
    with full, pytest.raises(FullDiskError, match="Free some space"):
        keep_left_out(path, {log: []}, NOW_S)
    assert log.path.read_bytes() == b"changes"


def test_a_failed_copy_of_the_spool_leaves_a_marker_until_a_copy_succeeds(path, tmp_path):
    (tmp_path / "spool").write_bytes(b"changes")
    copy = SpoolCopy(tmp_path / "spool", path)
    with patch("pmxcfs.core.storage.logs.write_atomically", side_effect=error_of(ENOSPC)):
        assert not copy.write()
    assert marker_of(path).exists()
    assert copy.write()
    assert not marker_of(path).exists()
    assert copy.path.read_bytes() == b"changes"
    copy.remove()
    assert not copy.path.exists()


def test_a_stop_does_not_remove_a_log_that_it_has_not_written(path, tmp_path):
    copy = SpoolCopy(tmp_path / "missing spool", path)
    copy.path.write_bytes(b"changes")
    assert not copy.write()
    copy.remove()
    assert copy.path.read_bytes() == b"changes"


def test_a_start_reports_that_the_last_stop_has_lost_changes(path):
    marker_of(path).touch()
    with capture_logs() as lines, started(options_for(path.parent)):
        assert any("the last stop could not store" in line["event"] for line in lines)


@pytest.mark.parametrize("data", [b"", b"[]", b"{}", b'{"now_s": 1}\n12345678'])
def test_a_malformed_description_of_a_kept_tree_is_refused(data):
    with pytest.raises(ProtocolError, match="malformed"):
        decode_keeping(data, ())


def test_a_short_write_removes_the_outdated_version_history(path):
    past = PastFile(path)
    past.store(b"old")
    with patch("os.pwrite", return_value=1), capture_logs() as lines:
        past.store(b"new")
    assert "incomplete" in lines[-1]["error"]
    assert PastFile(path).read() == b""


def test_an_unreadable_marker_of_an_earlier_release_covers_all_changes(path):
    Path(f"{path}.unshared").mkdir()
    assert PastFile(path).unshared_since() == 1


def test_a_stalled_disk_drops_common_trees_but_never_a_kept_tree():
    jobs = MergeJobs()
    commons = [StoreCommonTree(frozenset({number}), (), (), b"") for number in range(50)]
    for number, common in enumerate(commons):
        jobs.put(common)
        jobs.put(KeepTree((), number))
    left = [job for job in jobs.queue if isinstance(job, StoreCommonTree)]
    assert jobs.unsaved_trees == 50
    assert len(left) < 10
    assert (left[0], left[-1]) == (commons[0], commons[-1])
