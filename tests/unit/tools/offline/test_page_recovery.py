"""A write-ahead log is read as far as SQLite reads it, and the ignored frames are counted."""

import struct

import apsw
import pytest

from pmxcfs.core.storage.wal import read_log

FRAME = 24 + 4096


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    """Return a database file, and its write-ahead log with several commits."""
    path = tmp_path_factory.mktemp("log") / "x.db"
    connection = apsw.Connection(str(path))
    connection.pragma("journal_mode", "wal")
    connection.execute("CREATE TABLE t (n, b)")
    for number in range(5):
        connection.execute("INSERT INTO t VALUES (?, zeroblob(6000))", (number,))
    pair = path.read_bytes(), path.with_name("x.db-wal").read_bytes()
    connection.close()
    return pair


def rows_for_sqlite(tmp_path, file, log):
    (tmp_path / "y.db").write_bytes(file)
    (tmp_path / "y.db-wal").write_bytes(log)
    connection = apsw.Connection(str(tmp_path / "y.db"))
    count = connection.execute("SELECT count(*) FROM t").get
    connection.close()
    return int(str(count))


def rows_with_our_pages(tmp_path, file, log):
    """Count the database's rows after writing the recovered pages into the file."""
    content = bytearray(file.ljust(log.page_count * 4096, b"\0"))
    for number, page in log.pages.items():
        content[(number - 1) * 4096 : number * 4096] = page
    return rows_for_sqlite(tmp_path, bytes(content), b"")


@pytest.mark.parametrize("frame", range(4, 12))
def test_damaged_wal_is_used_as_far_as_sqlite_uses_it(tmp_path, recorded, frame):
    file, content = recorded
    damaged = bytearray(content)
    damaged[32 + frame * FRAME + 2000] ^= 1
    log = read_log(bytes(damaged))
    assert log.ignored_frames > 0
    assert rows_with_our_pages(tmp_path, file, log) == rows_for_sqlite(
        tmp_path, file, bytes(damaged)
    )


def test_incomplete_last_commit_in_the_wal_is_ignored(
    recorded,
):
    _, content = recorded
    assert read_log(content[:-FRAME]).ignored_frames > 0
    assert read_log(content[: -FRAME // 2]).ignored_frames > 0


def test_stale_wal_frames_are_not_an_error(recorded):
    _, content = recorded
    old = content[32 : 32 + FRAME]
    stale = old[:8] + struct.pack(">II", 1, 2) + old[16:]
    assert read_log(content + stale) == read_log(content)


def test_damaged_header_invalidates_the_whole_wal(recorded):
    _, content = recorded
    damaged = content[:12] + b"\xff" + content[13:]
    assert "header of the write-ahead log is damaged" in str(read_log(damaged).fault)
    assert read_log(damaged).pages == {}


@pytest.mark.parametrize(
    ("content", "fault"),
    [
        (b"x" * 10, "has only 10 bytes"),
        (b"x" * 5000, "has no header"),
    ],
)
def test_invalid_wal_file_is_reported(content, fault):
    assert fault in str(read_log(content).fault)
