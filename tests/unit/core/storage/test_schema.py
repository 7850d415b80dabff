"""The schema of a database file is untrusted: its views and triggers are never executed."""

import apsw
import pytest

from pmxcfs.core.storage import schema
from pmxcfs.core.storage.database import Database


@pytest.fixture
def connection(tmp_path):
    opened = apsw.Connection(str(tmp_path / "x.db"))
    opened.execute("CREATE TABLE t (x)")
    opened.execute("CREATE VIEW v AS SELECT 1")
    opened.execute("CREATE TRIGGER g AFTER INSERT ON t BEGIN DELETE FROM t; END")
    schema.harden(opened)
    return opened


def test_views_are_not_evaluated(connection):
    with pytest.raises(apsw.SQLError, match="access to view"):
        connection.execute("SELECT * FROM v")


def test_triggers_do_not_fire(connection):
    connection.execute("INSERT INTO t VALUES (1)")
    assert connection.execute("SELECT count(*) FROM t").get == 1


def test_no_value_is_larger_than_the_file_system(connection):
    with pytest.raises(apsw.TooBigError):
        connection.execute("INSERT INTO t VALUES (zeroblob(200000000))")


def test_the_schema_cannot_be_edited(connection):
    connection.execute("PRAGMA writable_schema = 1")
    with pytest.raises(apsw.SQLError, match="may not be modified"):
        connection.execute("DELETE FROM sqlite_schema")


def test_analyze_statistics_are_accepted_in_the_schema(tmp_path):
    Database.open(tmp_path / "x.db", 0).close()
    connection = apsw.Connection(str(tmp_path / "x.db"))
    connection.execute("ANALYZE")
    assert schema.schema_faults(connection) == []
    connection.close()
    Database.open(tmp_path / "x.db", 0).close()


def test_equivalent_table_declaration_is_accepted(tmp_path):
    connection = apsw.Connection(str(tmp_path / "x.db"))
    connection.execute(
        'create table "tree"(inode integer primary key, parent INTEGER, version INTEGER, '
        "writer INTEGER, mtime INTEGER, type INTEGER, name text not null, data blob)"
    )
    assert schema.schema_faults(connection) == []
    connection.close()


@pytest.mark.parametrize("page_bytes", [512, 1024, 4096, 65536])
def test_page_count_of_an_empty_table_matches_the_prediction(tmp_path, page_bytes):
    connection = apsw.Connection(str(tmp_path / "x.db"))
    connection.pragma("page_size", page_bytes)
    connection.execute(schema.CREATE_TABLE)
    assert connection.pragma("page_count") == schema.pages_without_rows(page_bytes)
    connection.close()


class _EndsTheSearch:
    """A connection to a file whose corruption aborts the query before it finds a row."""

    def execute(self, statement):
        if "quick_check" in statement:
            raise apsw.CorruptError
        return []


def test_corruption_that_aborts_the_page_check_raises():
    with pytest.raises(apsw.CorruptError):
        schema.page_faults(_EndsTheSearch())
