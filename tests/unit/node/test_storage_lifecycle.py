"""A node's changes reach its disk, whatever other programs do to the database."""

import contextlib
import errno

import apsw
import pytest
import trio

from pmxcfs.errors import OperationError
from pmxcfs.node import committer, storage_lifecycle
from pmxcfs.node.driver import Driver
from pmxcfs.node.fsync import SharedSync
from pmxcfs.node.storage_lifecycle import OpenStorage, open_journal, open_storage, run_storage
from pmxcfs.options import Options
from pmxcfs.replication.events import KeepTree
from pmxcfs.replication.replica import Replica
from pmxcfs.replication.tree_group import DiskState
from pmxcfs.storage import writer
from pmxcfs.storage.database import Database, write_database
from pmxcfs.storage.kept.trees import KeptTrees
from pmxcfs.tree.operations import Create, Write
from pmxcfs.tree.state import Memdb
from pmxcfs.tree.tree import Tree
from tests.support.log_capture import capture_logs
from tests.unit.node.scene import ALONE

WITHIN_S = 20


class Scene:
    """A standalone node with a database on the disk."""

    def __init__(self, path):
        self.path = path
        self.kept_trees = KeptTrees(path)

    @contextlib.asynccontextmanager
    async def running(self):
        """Run the node. Its database is closed when the block ends."""
        database = Database.open(self.path, 0)
        memdb = Memdb(database.load(), 0)
        with (
            trio.fail_after(WITHIN_S),
            contextlib.closing(database),
            open_journal(database, memdb, self.kept_trees, self.path) as storage,
        ):
            replica = Replica(memdb, node_name="a", standalone=True)
            syncs = SharedSync(storage.sync)
            driver = Driver(replica, storage, lambda: 0, lambda: 0, sync_disk=syncs.wait)
            driver.start_standalone(ALONE.pid)
            parts = OpenStorage(database, storage, memdb, self.kept_trees, self.path)
            self.storage = storage
            async with run_storage(parts, driver, syncs):
                yield driver

    def saved(self, path=None):
        """Return the names that are stored in the database file."""
        with contextlib.closing(apsw.Connection(str(path or self.path))) as connection:
            rows = connection.execute("SELECT name FROM tree WHERE inode > 0").fetchall()
        return {name for (name,) in rows}

    def kept(self):
        """Return the names in the tree that was kept."""
        assert self.kept_trees.rescued is not None
        return self.saved(self.kept_trees.rescued)


@pytest.fixture
def scene(tmp_path, monkeypatch):
    """Return a scene without timed database updates, which would also detect external changes."""
    monkeypatch.setattr(writer, "QUIET_S", 3600)
    monkeypatch.setattr(writer, "WRITE_DELAY_S_MAX", 3600)
    return Scene(tmp_path / "config.db")


async def until(is_so):
    while not is_so():  # noqa: ASYNC110  (a thread changes it)
        await trio.sleep(0.001)


@contextlib.contextmanager
def locked(path):
    other = apsw.Connection(str(path))
    other.execute("BEGIN IMMEDIATE")
    yield
    other.execute("ROLLBACK")
    other.close()


async def test_changes_are_written_to_the_database_in_batches(scene):
    async with scene.running() as driver:
        await driver.submit(Create(b"a"))
        await driver.submit(Create(b"b"))
        assert scene.saved() == set()
    assert scene.saved() == {"a", "b"}
    assert [file.name for file in scene.path.parent.iterdir()] == ["config.db"]


async def test_change_is_written_to_the_database_if_the_journal_is_closed(scene):
    async with scene.running() as driver:
        scene.storage.journal.is_open = False
        await driver.submit(Create(b"a"))
        assert scene.saved() == {"a"}


async def test_changes_fail_with_eio_until_the_database_is_writable_again(scene, monkeypatch):
    monkeypatch.setattr(committer, "FAILURES_MAX", 1)
    monkeypatch.setattr(writer, "RETRY_S", 0.01)
    async with scene.running() as driver:
        with locked(scene.path):
            scene.storage.journal.is_open = False
            with pytest.raises(OperationError) as refusal:
                await driver.submit(Create(b"a"))
            assert refusal.value.errno == errno.EIO
            assert driver.replica.disk is DiskState.REFUSING
        await driver.committer.may_join.wait()
        await driver.submit(Create(b"b"))
    assert scene.saved() == {"b"}


async def test_a_removed_journal_is_created_again(scene):
    journal = scene.path.with_name("config.db-redo")
    async with scene.running() as driver:
        await driver.submit(Create(b"a"))
        journal.unlink()
        await until(journal.exists)
        assert scene.saved() == {"a"}


@pytest.mark.parametrize("is_noticed", [False, True])
async def test_backup_copied_over_the_database_is_left_unchanged(scene, tmp_path, *, is_noticed):
    """The operator runs ``cp BACKUP config.db``. The node's own tree is saved as a kept tree."""
    backup = tmp_path / "backup.db"
    write_database(backup, Tree.new().entries())
    async with scene.running() as driver:
        await driver.submit(Create(b"a"))
        scene.path.write_bytes(backup.read_bytes())
        if is_noticed:
            await until(lambda: scene.kept_trees.rescued is not None)
    assert scene.kept() == {"a"}
    assert scene.saved() == set()
    assert not scene.path.with_name("config.db-redo").exists()


async def test_rescued_tree_is_written_once_space_is_available(scene, monkeypatch):
    monkeypatch.setattr(storage_lifecycle, "RETRY_PERIOD_S", 0.01)
    attempts = []

    def write(path, entries):
        attempts.append(path)
        if len(attempts) < 3:
            raise OSError(errno.ENOSPC, "No space left on device")
        write_database(path, entries)

    monkeypatch.setattr("pmxcfs.storage.kept.trees.write_database", write)
    async with scene.running() as driver:
        await driver.submit(Create(b"a"))
        scene.path.unlink()
        await until(lambda: scene.kept_trees.rescued is not None)
    assert scene.kept() == {"a"}


async def test_healthy_database_creates_no_kept_tree_and_no_warning(scene):
    with capture_logs() as logs:
        async with scene.running() as driver:
            await driver.submit(Create(b"a"))
            await driver.submit(Write(b"a", 0, b"text"))
            scene.path.touch()
    assert scene.kept_trees.kept() == []
    assert not [line for line in logs if line["log_level"] != "info"]


def test_start_with_a_new_database_logs_existing_kept_trees(tmp_path):
    options = Options("n", state_dir=tmp_path, corosync_conf=tmp_path / "none")
    KeptTrees(options.database).keep(KeepTree(tuple(Tree.new().entries()), 0))
    with capture_logs() as logs, open_storage(options):
        pass
    assert "saved copies of a previous database" in logs[0]["event"]
