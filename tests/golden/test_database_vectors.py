"""Databases written by the C daemon load, and ours have the same format."""

from pathlib import Path

import apsw
import pytest

from pmxcfs.core.storage.database import Database
from pmxcfs.core.tree.entry import EntryType
from pmxcfs.core.tree.operations import Create, Write
from pmxcfs.core.tree.state import Memdb
from tests.support.recorded.recordings import unpack

RECORDED = Path(__file__).parent / "vectors/db"
NAMES = sorted(path.name.removesuffix(".tar.xz") for path in RECORDED.glob("*.tar.xz"))


@pytest.fixture(params=NAMES)
def recorded(request, tmp_path):
    """Return the directory of one recorded database, unpacked."""
    unpack(RECORDED / f"{request.param}.tar.xz", tmp_path)
    (directory,) = tmp_path.iterdir()
    return directory


def test_a_recorded_database_loads_row_by_row(recorded):
    database = Database.open(recorded / "config.db", now_s=0)
    tree = database.load()
    database.close()
    assert database.was_new is (len(tree) == 1)
    assert [tuple(row) for row in rows_of(recorded)] == [
        (
            entry.inode,
            entry.parent,
            entry.version,
            entry.writer,
            entry.mtime,
            entry.type if entry.inode else EntryType.FILE,
            entry.name or b"__version__",
            entry.data,
        )
        for entry in tree.entries()
    ]


def test_a_recorded_database_can_be_changed_and_read_again(recorded):
    database = Database.open(recorded / "config.db", now_s=0)
    memdb = Memdb(database.load(), now_s=0)
    inode = memdb.tree.root.version + 1
    for operation in (Create(b"new"), Write(b"new", 0, b"text")):
        database.commit(memdb.apply(operation, 7, 1_700_000_000, 0).changes)
    database.close()
    before, after = rows_of(recorded), rows_in(recorded / "config.db")
    assert after[1:-1] == before[1:]
    assert after[-1] == (inode, 0, inode + 1, 7, 1_700_000_000, 8, b"new", b"text")
    assert after[0] == (0, 0, inode + 1, 7, 1_700_000_000, 8, b"__version__", b"")


def test_our_schema_matches_the_recorded_database(recorded, tmp_path):
    ours = tmp_path / "ours.db"
    Database.open(ours, now_s=0).close()
    recorded_database = recorded / "config.db"
    Database.open(recorded_database, now_s=0).close()
    assert declaration_in(ours) == declaration_in(recorded_database)


def test_a_new_database_has_the_one_recorded_row(tmp_path):
    Database.open(tmp_path / "config.db", now_s=1795366422).close()
    unpack(RECORDED / "L1-empty.tar.xz", tmp_path)
    assert rows_in(tmp_path / "config.db") == rows_of(tmp_path / "L1-empty")


def rows_of(recorded):
    """Return the database's rows according to the recording."""
    rows = []
    for line in (recorded / "rows.txt").read_bytes().splitlines():
        inode, parent, version, writer, mtime, type_, name, content = line.split(b"|")
        numbers = (int(inode), int(parent), int(version), int(writer), int(mtime), int(type_))
        rows.append((*numbers, name, bytes.fromhex(content.decode())))
    return rows


def rows_in(path):
    connection = apsw.Connection(str(path))
    columns = "inode, parent, version, writer, mtime, type, CAST(name AS BLOB), data"
    rows = list(connection.execute(f"SELECT {columns} FROM tree ORDER BY inode"))
    connection.close()
    return [(*row[:7], row[7] or b"") for row in rows]


def declaration_in(path):
    """Return the table's schema, and SQLite's settings and check results."""
    connection = apsw.Connection(str(path))
    columns = list(connection.execute("PRAGMA table_info(tree)"))
    sql = str(connection.execute("SELECT sql FROM sqlite_schema WHERE name = 'tree'").get)
    settings = [
        connection.pragma(name)
        for name in ("journal_mode", "encoding", "user_version", "application_id")
    ]
    indexes = list(connection.execute("PRAGMA index_list(tree)"))
    connection.close()
    return columns, settings, indexes, "".join(sql.split())
