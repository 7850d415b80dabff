"""config.db.past survives a restart, and its last synced record survives a power failure."""

import threading

import pytest

from pmxcfs.core.storage.kept import past_file
from pmxcfs.core.storage.kept.past_file import PastFile
from tests.support.log_capture import capture_logs


@pytest.fixture
def database(tmp_path):
    return tmp_path / "config.db"


def opened(database):
    file = PastFile(database)
    file.read()
    return file


def test_last_record_survives_a_restart_and_is_readable_only_by_root(database, tmp_path):
    assert PastFile(database).read() == b""
    for records in ((b"one", b"a longer one"), (b"two",), (b"three", b"4")):
        file = opened(database)
        for record in records:
            file.store(record)
        assert PastFile(database).read() == records[-1]
    assert (tmp_path / "config.db.past").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("syncs", [1, 2, 3])
def test_a_write_that_is_torn_leaves_the_record_that_was_synced(database, tmp_path, syncs):
    file, path = opened(database), tmp_path / "config.db.past"
    for number in range(syncs):
        file.store(b"synced %d" % number)
    file.store(b"last unsynced")
    path.write_bytes(path.read_bytes().replace(b"last unsynced", b"last \0\0\0\0\0\0\0\0"))
    assert PastFile(database).read() == b"synced %d" % (syncs - 1)


def test_a_slow_sync_delays_no_record_and_spares_the_synced_one(database, tmp_path, monkeypatch):
    file, path = opened(database), tmp_path / "config.db.past"
    file.store(b"synced")
    may_end, synced = threading.Event(), []

    def slow_sync(name):
        synced.append(PastFile(database).read())
        assert may_end.wait(30)

    monkeypatch.setattr(past_file, "sync", slow_sync)
    file.wait_s = 0.01
    for record in (b"first", b"second", b"third"):
        file.store(record)
        assert PastFile(database).read() == record
        assert b"synced" in path.read_bytes()
    may_end.set()
    file.wait()
    assert synced[-1] == b"third"


@pytest.mark.parametrize("is_slow", [False, True])
def test_the_record_of_a_copied_tree_is_synced_after_that_tree(database, monkeypatch, is_slow):
    file, may_end, synced = opened(database), threading.Event(), []
    file.store(b"before")

    def note_sync(path):
        assert not is_slow or may_end.wait(30)
        synced.append(path.name)

    monkeypatch.setattr(past_file, "sync", note_sync)
    file.wait_s = 0.01 if is_slow else None
    file.sync_log()
    file.store(b"after")
    may_end.set()
    file.wait()
    assert synced == ["config.db-wal", "config.db.past"]


def test_a_record_that_cannot_be_written_is_logged_once(tmp_path):
    file = opened(tmp_path / "missing" / "config.db")
    with capture_logs() as lines:
        for record in (b"one", b"two"):
            file.store(record)
    assert len(lines) == 1


@pytest.mark.parametrize(("text", "version"), [("42\n", 42), ("?", 1)])
def test_unshared_marker_of_an_earlier_release_is_read_until_a_record_is_synced(
    database, text, version
):
    database.with_name("config.db.unshared").write_text(text)
    file = opened(database)
    assert file.unshared_since() == version
    file.store(b"record")
    assert file.unshared_since() is None
