"""The database: stored rows, refused files, and atomic commits."""

import errno
import os
import struct
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import apsw
import pytest

from pmxcfs.core.errors import (
    FullDiskError,
    ReplacedDatabaseError,
    StorageError,
    TemporaryStorageError,
)
from pmxcfs.core.storage import schema
from pmxcfs.core.storage.connection import Connection, prepare
from pmxcfs.core.storage.database import Database, Table, write_database
from pmxcfs.core.tree.entry import Change, Entry, EntryType, Inode
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, SetMtime, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from tests.support.log_capture import capture_logs

NOW_S = 1_700_000_000


@pytest.fixture
def path(tmp_path):
    return tmp_path / "config.db"


@pytest.fixture
def database(path):
    opened = Database.open(path, NOW_S)
    yield opened
    opened.close()


def changes_of(memdb, *operations):
    changes = []
    for operation in operations:
        outcome = memdb.apply(operation, 1, NOW_S + 5, 0)
        assert outcome.result >= 0, operation
        changes += outcome.changes
    return changes


def change(database, memdb, *operations):
    database.commit(changes_of(memdb, *operations))


def entries(tree):
    return list(tree.entries())


def sql(path, *statements):
    """Run statements in another connection, and return the rows of the last."""
    connection = apsw.Connection(str(path))
    rows = []
    for statement in statements:
        rows = list(connection.execute(statement))
    connection.close()
    return rows


def reopened(path):
    database = Database.open(path, now_s=0)
    tree = database.load()
    database.close()
    return tree


def files_beside(path):
    return sorted(file.name for file in path.parent.iterdir())


# opening and closing


def test_root_of_a_new_database_loads_without_mtime_until_the_first_change(path, database):
    assert database.was_new
    assert entries(database.load()) == entries(Tree.new())
    assert sql(path, "SELECT * FROM tree") == [(0, 0, 1, 0, NOW_S, 8, "__version__", None)]
    memdb = Memdb(database.load(), now_s=0)
    change(database, memdb, Create(b"f"))
    assert database.load().root.mtime == NOW_S + 5
    assert entries(database.load()) == entries(memdb.tree)


def test_a_database_is_new_until_its_first_change(path):
    """If the first start fails on a full disk, the next one must still import corosync.conf."""
    Database.open(path, NOW_S).close()
    database = Database.open(path, NOW_S + 100)
    assert database.was_new
    memdb = Memdb(database.load(), 0)
    assert memdb.tree.root.mtime == NOW_S
    change(database, memdb, Create(b"f"))
    change(database, memdb, Delete(b"f"))
    database.close()
    database = Database.open(path, NOW_S)
    assert not database.was_new
    database.close()


def test_only_the_owner_can_read_the_files(path):
    path.touch(mode=0o644)
    path.chmod(0o644)
    database = Database.open(path, NOW_S)
    change(database, Memdb(database.load(), 0), Create(b"f"))
    assert files_beside(path) == ["config.db", "config.db-shm", "config.db-wal"]
    assert {file.stat().st_mode & 0o777 for file in path.parent.iterdir()} == {0o600}
    database.close()


def test_a_file_that_cannot_be_made_private_is_refused(path, monkeypatch):
    path.touch()

    def fail(path, mode):
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(Path, "chmod", fail)
    with pytest.raises(StorageError, match=r"config\.db.*Operation not permitted"):
        Database.open(path, NOW_S)
    assert path.read_bytes() == b""


def test_closing_leaves_one_file_with_everything_in_it(path):
    database = Database.open(path, NOW_S)
    memdb = Memdb(database.load(), 0)
    change(database, memdb, Create(b"f"), Write(b"f", 0, bytes(100_000)))
    database.close()
    assert files_beside(path) == ["config.db"]
    assert entries(reopened(path)) == entries(memdb.tree)


def test_close_checkpoints_everything_despite_an_open_reader(
    path,
):
    database = Database.open(path, NOW_S)
    memdb = Memdb(database.load(), 0)
    reader = apsw.Connection(str(path))
    reader.execute("SELECT count(*) FROM tree").fetchall()
    change(database, memdb, Create(b"f"))
    database.close()
    alone = path.with_name("alone.db")
    alone.write_bytes(path.read_bytes())
    reader.close()
    assert entries(reopened(alone)) == entries(memdb.tree)


def test_unusable_path_is_refused(path):
    with pytest.raises(StorageError, match=r"cannot open .*No such file or directory"):
        Database.open(path / "below", NOW_S)
    path.mkdir()
    with pytest.raises(StorageError, match="cannot open"):
        Database.open(path, NOW_S)


def test_io_error_during_the_page_check_refuses_the_database(path, monkeypatch):
    Database.open(path, NOW_S).close()

    def fail(connection):
        raise apsw.IOError("disk I/O error")

    monkeypatch.setattr(schema, "page_faults", fail)
    with pytest.raises(StorageError, match=r"cannot use .*config.db: disk I/O error"):
        Database.open(path, NOW_S)


def test_rows_that_share_their_pages_cannot_fill_the_memory(path):
    sql(path, "PRAGMA page_size = 1024", schema.CREATE_TABLE)
    Database.open(path, NOW_S).close()
    for inode in (2, 3, 4):
        sql(path, f"{ROW} ({inode}, 0, {inode}, 0, 0, 8, 'f{inode}', zeroblob(61200))")
    path.write_bytes(with_one_content(path.read_bytes()))
    with pytest.raises(StorageError, match="size of the rows exceeds the size"):
        Table(Connection(apsw.Connection(str(path))), NOW_S).load()


def with_one_content(file):
    """Point all large rows of a small table to the first row's content, and drop their own.

    See "B-tree Pages" in the description of SQLite's file format.
    """
    page = int.from_bytes(file[16:18], "big")
    table = bytearray(file[page : 2 * page])
    cells = struct.unpack_from(f">{int.from_bytes(table[3:5], 'big')}H", table, 8)
    pointers = [slice(cell - 4, cell) for cell in cells[:-1]]  # each row ends where another begins
    first, second, *_ = sorted(int.from_bytes(table[at], "big") for at in pointers)
    for at in pointers:
        table[at] = first.to_bytes(4, "big")
    left = second - 1
    header = file[:28] + left.to_bytes(4, "big") + file[32:page]
    return header + table + file[2 * page : left * page]


def test_load_sees_changes_committed_since_open(path):
    Database.open(path, NOW_S).close()
    memdb = Memdb(reopened(path), 0)
    database = Database.open(path, NOW_S)
    change(database, memdb, Create(b"new"))
    assert database.load().find(b"new") is not None
    database.close()


def test_a_database_with_a_damaged_wal_is_refused_and_left_unchanged(path, database, tmp_path):
    """SQLite would apply the valid start of the log at close, and truncate the database."""
    wal, copy = Path(f"{path}-wal"), tmp_path / "copy.db"
    valid_bytes = wal.stat().st_size
    change(database, Memdb(database.load(), NOW_S), Create(b"f"), Write(b"f", 0, b"x" * 50_000))
    log = wal.read_bytes()
    database.checkpoint()
    files = {copy: path.read_bytes(), Path(f"{copy}-wal"): log[:valid_bytes].ljust(len(log), b"\0")}
    for file, content in files.items():
        file.write_bytes(content)
    with pytest.raises(StorageError, match="malformed"):
        Database.open(copy, NOW_S)
    assert {file: file.read_bytes() for file in files} == files


def test_wal_without_its_database_is_kept(path):
    orphan = path.with_name("config.db-wal")
    orphan.write_bytes(b"what was changed last")
    with capture_logs() as lines:
        Database.open(path, NOW_S).close()
    assert files_beside(path) == ["config.db", f"config.db-wal.{NOW_S}"]
    assert path.with_name(f"config.db-wal.{NOW_S}").read_bytes() == b"what was changed last"
    assert [line["log_level"] for line in lines] == ["warning"]


def test_empty_wal_without_its_database_is_discarded(path):
    path.with_name("config.db-wal").touch()
    with capture_logs() as lines:
        Database.open(path, NOW_S).close()
    assert files_beside(path) == ["config.db"]
    assert lines == []


# rows


ROW = "INSERT INTO tree VALUES "


def test_text_and_empty_content_are_read_as_bytes(path):
    Database.open(path, NOW_S).close()
    sql(
        path,
        "UPDATE tree SET version = 9",
        f"{ROW} (2, 0, 5, 0, 0, 8, 'text', 'gr\xfcn')",
        f"{ROW} (3, 0, 5, 0, 0, 8, 'blob', x'00ff')",
        f"{ROW} (4, 0, 5, 0, 0, 8, 'empty', x'')",
        f"{ROW} (5, 0, 5, 0, 0, 4, 'directory', x'')",
    )
    contents = {entry.name: entry.data for entry in reopened(path).entries()}
    assert contents == {
        b"": b"",
        b"text": "gr\xfcn".encode(),
        b"blob": b"\x00\xff",
        b"empty": b"",
        b"directory": b"",
    }


@pytest.mark.parametrize("name", [b"\xff\xfe", b"\x80", "gr\xfcn".encode(), b"'; --", b"a\nb"])
def test_a_name_is_kept_byte_by_byte_and_stored_as_text(path, name):
    database = Database.open(path, NOW_S)
    memdb = Memdb(database.load(), 0)
    change(database, memdb, Create(b"before"), Rename(b"before", name), Mkdir(b"d" + name))
    database.close()
    assert entries(reopened(path)) == entries(memdb.tree)
    rows = sql(path, "SELECT typeof(name), CAST(name AS BLOB) FROM tree WHERE inode = 2")
    assert rows == [("text", name)]


def test_a_directory_and_an_empty_file_have_no_content_in_their_rows(path, database):
    memdb = Memdb(database.load(), 0)
    change(database, memdb, Mkdir(b"d"), Create(b"f"), Write(b"f", 0, b"x"))
    change(database, memdb, Write(b"f", 0, b"", truncate=True), SetMtime(b"d", 1))
    assert sql(path, "SELECT DISTINCT data FROM tree") == [(None,)]


def test_a_size_without_content_is_stored_as_no_content(path, database):
    memdb = Memdb(database.load(), 0)
    change(database, memdb, Create(b"f"), Write(b"f", 9, b"", truncate=True))
    assert sql(path, "SELECT data FROM tree WHERE inode = 2") == [(None,)]
    loaded = database.load().find(b"f")
    assert loaded is not None
    assert loaded.size == 0


def test_content_that_did_not_change_is_not_written(path, database):
    memdb = Memdb(database.load(), 0)
    change(database, memdb, Create(b"f"), Write(b"f", 0, b"text"))
    sql(path, "UPDATE tree SET data = CAST(data AS TEXT) WHERE inode = 2")
    change(database, memdb, SetMtime(b"f", 1), Rename(b"f", b"g"), Write(b"g", 0, b"text"))
    assert sql(path, "SELECT typeof(data) FROM tree WHERE inode = 2") == [("text",)]
    change(database, memdb, Write(b"g", 0, b"TEXT"))
    assert sql(path, "SELECT typeof(data) FROM tree WHERE inode = 2") == [("blob",)]


def test_a_small_change_of_a_large_file_writes_few_pages(path, database):
    memdb = Memdb(database.load(), 0)
    change(database, memdb, Create(b"f"), Write(b"f", 0, bytes(1_000_000)))
    sql(path, "PRAGMA wal_checkpoint(TRUNCATE)")
    change(database, memdb, SetMtime(b"f", NOW_S + 9))  # same encoded length as the old mtime
    change(database, memdb, Write(b"f", 500_000, b"x"))
    assert path.with_name("config.db-wal").stat().st_size < 8 * 4096


def test_a_small_change_writes_little(path, database):
    memdb = Memdb(database.load(), 0)
    for number in range(100):
        change(database, memdb, Create(b"%d" % number), Write(b"%d" % number, 0, b"name: x\n"))
    sql(path, "PRAGMA wal_checkpoint(TRUNCATE)")
    change(database, memdb, Write(b"50", 0, b"name: y\n"))
    assert path.with_name("config.db-wal").stat().st_size <= 32 + 2 * (24 + 4096)


def test_existing_database_keeps_its_page_size(path, database):
    old = path.with_name("old.db")
    sql(old, "PRAGMA page_size = 1024", schema.CREATE_TABLE)
    opened = Database.open(old, NOW_S)
    change(opened, Memdb(opened.load(), 0), Create(b"f"))
    opened.close()
    assert sql(old, "PRAGMA page_size") == [(1024,)]
    assert sql(path, "PRAGMA page_size") == [(4096,)]


@pytest.mark.parametrize("repeats", [20, 20_000])
def test_deleted_content_is_erased_from_the_file(path, database, repeats):
    memdb = Memdb(database.load(), 0)
    change(database, memdb, Create(b"key"), Write(b"key", 0, b"secret" * repeats))
    database.checkpoint()
    assert b"secret" in path.read_bytes()
    change(database, memdb, Delete(b"key"))
    database.checkpoint()
    assert b"secret" not in path.read_bytes()


# commits


def test_locked_database_accepts_changes_after_unlock(path, database):
    memdb = Memdb(database.load(), 0)
    changes = changes_of(memdb, Create(b"f"))
    other = apsw.Connection(str(path))
    other.execute("BEGIN IMMEDIATE")
    with pytest.raises(TemporaryStorageError, match="BusyError"):
        database.commit(changes)
    other.execute("ROLLBACK")
    other.close()
    database.commit(changes)
    assert entries(database.load()) == entries(memdb.tree)


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize("call", [Database.check, Database.checkpoint])
def test_removed_or_replaced_file_is_detected(path, call, *, is_replaced):
    database = Database.open(path, NOW_S)
    database.check()
    aside = path.rename(path.with_name("aside"))
    if is_replaced:
        path.write_bytes(aside.read_bytes())
    with pytest.raises(StorageError, match=r"config\.db .*while in use") as refusal:
        call(database)
    assert not isinstance(refusal.value, TemporaryStorageError)
    aside.rename(path)
    database.check()
    database.close()


def test_overwritten_file_is_detected_but_a_touched_one_is_accepted(path):
    other = path.with_name("other.db")
    database = Database.open(other, NOW_S)
    change(database, Memdb(database.load(), 0), Create(b"other"))
    database.close()
    database = Database.open(path, NOW_S)
    database.commit((), mark=7)
    database.checkpoint()
    path.touch()
    database.check()
    path.write_bytes(other.read_bytes())
    with pytest.raises(ReplacedDatabaseError, match="was overwritten while in use"):
        database.check()
    database.abandon_file()
    database.close()
    assert path.read_bytes() == other.read_bytes()


def test_batch_with_one_invalid_change_writes_nothing(database):
    misfit = Change(None, Entry(Inode(2), Inode(0), 9, 1, 1, EntryType.FILE, b"f"))
    memdb = Memdb(database.load(), 0)
    change(database, memdb, Create(b"untouched"), Create(b"f"))
    before = entries(memdb.tree)
    batch = changes_of(memdb, Write(b"f", 0, b"y"), Create(b"g"))
    with pytest.raises(StorageError, match="UNIQUE"):
        database.commit([*batch, misfit])
    assert entries(database.load()) == before
    memdb = Memdb(database.load(), 0)
    change(database, memdb, Create(b"h"))
    assert entries(database.load()) == entries(memdb.tree)


def test_failed_commit_suggests_the_check_command(database, path):
    memdb = Memdb(database.load(), 0)
    sql(path, "DROP TABLE tree")
    with pytest.raises(StorageError, match=rf"no such table: tree.*pmxcfs-db check {path}"):
        database.commit(changes_of(memdb, Create(b"f")))


# files


def test_new_database_that_lost_its_wal_in_a_power_failure_is_still_new(tmp_path):
    (tmp_path / "new").mkdir()
    made = Database.open(tmp_path / "new" / "config.db", now_s=1)
    left = tmp_path / "config.db"
    left.write_bytes((tmp_path / "new" / "config.db").read_bytes())
    made.close()
    again = Database.open(left, now_s=2)
    assert again.was_new
    assert list(again.load().entries()) == [again.load().root]
    again.close()


def test_a_written_database_is_one_private_file_with_that_tree(path):
    memdb = Memdb(Tree.new(), 0)
    changes_of(memdb, Mkdir(b"d"), Create(b"d/f"), Write(b"d/f", 0, b"text"), Create(b"g"))
    write_database(path, memdb.tree.entries())
    assert files_beside(path) == ["config.db"]
    assert path.stat().st_mode & 0o777 == 0o600
    assert entries(reopened(path)) == entries(memdb.tree)


def written_bytes():
    return int(Path("/proc/thread-self/io").read_text().split("wchar:")[1].split()[0])


def test_write_database_writes_data_once_and_enables_wal_mode(path):
    memdb = Memdb(Tree.new(), 0)
    changes_of(memdb, Create(b"f"), Write(b"f", 0, bytes(2**20)))
    before_bytes = written_bytes()
    write_database(path, memdb.tree.entries())
    assert written_bytes() - before_bytes < 1.5 * 2**20
    assert path.read_bytes()[18:20] == b"\2\2"  # the header bytes that mean WAL mode


def open_files(folder):
    """Others are left out: the garbage collector can close those of earlier tests at any time."""
    targets = [Path(os.path.realpath(link)) for link in Path("/proc/self/fd").iterdir()]
    return [target for target in targets if target.is_relative_to(folder)]


def test_closing_and_refusing_leave_nothing_open(path):
    database = Database.open(path, NOW_S)
    assert path in open_files(path.parent)
    database.close()
    assert open_files(path.parent) == []
    path.write_bytes(b"junk" * 1000)
    with pytest.raises(StorageError) as refusal:
        Database.open(path, NOW_S)
    assert open_files(path.parent) == [], "although the refusal is still at hand"
    assert "repair it" in str(refusal.value)


def test_database_that_cannot_use_wal_mode_is_refused():
    connection = apsw.Connection(":memory:")
    with pytest.raises(StorageError, match="its SQLite journal mode is 'memory'"):
        prepare(connection)
    connection.close()


def test_a_database_without_its_first_row_opens_on_a_full_disk(path):
    """A power failure during the very first start can leave it like that."""
    with closing(apsw.Connection(str(path))) as connection:
        prepare(connection)
    with patch(
        "pmxcfs.core.storage.connection.guard_against_sigbus", side_effect=FullDiskError("full")
    ):
        database = Database.open(path, NOW_S)
    with closing(database):
        assert len(database.load()) == 1
        database.commit((), 1)
        assert len(database.load()) == 1
