"""The spool of a crashed daemon is written into its database, for use by another program."""

import pytest

from pmxcfs.core.errors import StorageError
from pmxcfs.core.storage.database import Database
from pmxcfs.core.storage.logs import spool_of
from pmxcfs.core.tree.operations import Create, Delete
from pmxcfs.tools.offline.snapshots import settle
from tests.support.crashed_state import crash_after, options_for


@pytest.fixture
def path(tmp_path):
    """Return the database of a crashed daemon. The creation of "a" is only in the spool."""
    path = tmp_path / "config.db"
    crash_after(path, Create(b"a"), brought=[Create(b"z"), Delete(b"z")])
    return path


def names_in(path):
    database = Database.open(path, 5)
    names = {entry.name for entry in database.load().entries()} - {b""}
    database.close()
    return names


def test_settle_writes_the_spool_into_the_database(path):
    assert settle(path) == 1
    assert names_in(path) == {b"a"}
    assert [file.name for file in path.parent.glob("config.db*")] == ["config.db"]
    assert settle(path) == 0


def test_spool_without_its_database_is_left_in_place(path):
    path.unlink()
    with pytest.raises(StorageError, match="there is no "):
        settle(path)
    assert spool_of(path, options_for(path.parent).run_dir).exists()
    assert not path.exists()
