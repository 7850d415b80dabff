"""A node's changes reach its disk, whatever other programs do to the database."""

import contextlib
import errno
import threading
from itertools import pairwise
from unittest.mock import patch

import apsw
import pytest
import trio

from pmxcfs.core.errors import FullDiskError, OperationError, StorageError
from pmxcfs.core.storage import spool
from pmxcfs.core.storage.database import read_database, write_database
from pmxcfs.core.storage.disk_space import allocate
from pmxcfs.core.storage.effects import KeepTree
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.storage.logs import left_out_logs, spool_of
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Write
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.node import storage_stop, storage_tasks
from pmxcfs.daemon.node.driver import Driver
from pmxcfs.daemon.node.fsync import SharedSync
from pmxcfs.daemon.node.storage_start import open_storage
from pmxcfs.daemon.node.storage_tasks import run_storage
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.storage import schedule, writer
from tests.support.crashed_state import options_for, put
from tests.support.log_capture import capture_logs
from tests.support.polling import until_async
from tests.unit.daemon.node.scene import ALONE

WITHIN_S = 20


class Scene:
    """A standalone node with a database on the disk."""

    def __init__(self, path):
        self.path = path

    @contextlib.asynccontextmanager
    async def running(self, **settings):
        """Run the node. Its database is closed when the block ends."""
        options = options_for(self.path.parent, **settings)
        with trio.fail_after(WITHIN_S), open_storage(options) as parts:
            storage, memdb, self.kept_trees = parts.storage, parts.memdb, parts.kept_trees
            replica = Replica(memdb, node_name="a", standalone=True)
            syncs = SharedSync(storage.sync, storage.flush)
            driver = Driver(replica, storage, lambda: 0, lambda: 0, sync_disk=syncs.wait)
            driver.start_standalone(ALONE.pid)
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
    monkeypatch.setattr(schedule, "QUIET_S", 3600)
    monkeypatch.setattr(schedule, "CHECKPOINT_DELAY_S_MAX", 3600)
    monkeypatch.setattr(schedule, "COMMIT_DELAY_S", 3600)
    monkeypatch.setattr(writer, "START_WAIT_S", 3600)
    return Scene(tmp_path / "config.db")


@contextlib.contextmanager
def locked(path):
    other = apsw.Connection(str(path))
    other.execute("BEGIN IMMEDIATE")
    yield
    other.execute("ROLLBACK")
    other.close()


LOCKS = Mkdir(b"priv"), Mkdir(b"priv/lock")


async def test_a_save_awaits_its_commit_but_a_lock_does_not(scene):
    async with scene.running() as driver:
        for operation in (
            *LOCKS,
            Mkdir(b"priv/lock/early"),
            Create(b"a"),
            Mkdir(b"priv/lock/held"),
        ):
            await driver.submit(operation)
        assert scene.saved() == {"priv", "lock", "early", "a"}
    assert scene.saved() == {"priv", "lock", "early", "a", "held"}
    assert [file.name for file in scene.path.parent.iterdir()] == ["config.db"]


async def test_a_lock_waits_for_the_database_if_the_spool_cannot_be_written(scene):
    path = spool_of(scene.path, options_for(scene.path.parent).run_dir)
    path.with_name(f"{path.name}.new").mkdir()
    async with scene.running() as driver:
        for operation in (*LOCKS, Mkdir(b"priv/lock/a"), Mkdir(b"priv/lock/b")):
            await driver.submit(operation)
            assert operation.path.decode().rpartition("/")[2] in scene.saved()


async def test_the_larger_reserve_of_an_earlier_release_is_freed(scene):
    write_database(scene.path, Tree.new().entries())
    log = scene.path.with_name("config.db-wal")
    with log.open("wb") as file:
        assert allocate(file.fileno(), 0, 32 * 2**20) == 0
    async with scene.running():
        assert 512 * log.stat().st_blocks < 5 * 2**20


@contextlib.asynccontextmanager
async def stalled_save(scene, driver, operation, results, error=None):
    """Begin a save whose commit lasts as long as the block, and yield its ticket."""
    is_stalled, is_thawed = threading.Event(), threading.Event()
    commit = scene.storage.database.commit

    def stall(*arguments, **named):
        is_stalled.set()
        is_thawed.wait(WITHIN_S)
        if error is not None:
            raise error
        commit(*arguments, **named)

    with patch.object(scene.storage.database, "commit", stall):
        ticket = driver.begin(operation, results.append)
        await until_async(is_stalled.is_set)
    try:
        yield ticket
    finally:
        is_thawed.set()


@pytest.mark.parametrize("end", ["stored", "full", "given up"])
@pytest.mark.parametrize("has_earlier_lock", [False, True])
async def test_locks_pass_a_save_that_waits_for_the_disk(scene, end, has_earlier_lock):
    results = []
    async with scene.running() as driver:
        for operation in (*LOCKS, *[Mkdir(b"priv/lock/early")] * has_earlier_lock):
            await driver.submit(operation)
        error = FullDiskError("it is full") if end == "full" else None
        async with stalled_save(scene, driver, Create(b"a"), results, error) as ticket:
            driver.begin(Mkdir(b"priv/lock/held"), results.append)
            assert results == [0]
            if end == "given up":
                results.append(driver.give_up(ticket, Create(b"a")))
        await until_async(lambda: len(results) == 2)
        assert results[1] == (0 if end == "stored" else -errno.EIO)
        await driver.submit(Create(b"next"))
        served = set(driver.replica.memdb.tree.entries())
        assert ("a" in scene.saved()) == (end == "stored")
    assert set(read_database(scene.path)) == served


@pytest.mark.parametrize("commits", [0, 1, 2])
def test_a_lock_that_has_passed_a_save_survives_a_crash_during_its_commit(tmp_path, commits):
    options = options_for(tmp_path)
    with open_storage(options) as stored:
        storage, memdb = stored.storage, stored.memdb
        put(storage, memdb, LOCKS)
        trio.run(storage.write_all)
        put(storage, memdb, [Mkdir(b"priv/lock/early")])
        chain = storage.pending.chain_ahead(memdb.preview(Create(b"unanswered"), 1, 0))
        put(storage, memdb, [Mkdir(b"priv/lock/held")])
        for backlog, successor in list(pairwise(chain))[:commits]:
            backlog.write(stored.database, stored.kept_trees.past, successor)
    with open_storage(options) as stored:
        assert set(stored.memdb.tree.entries()) == set(memdb.tree.entries())
    assert left_out_logs(options.database, options.run_dir) == []


async def test_a_save_fails_until_the_database_is_writable(scene):
    async with scene.running(disk_timeout_s=1.5) as driver:
        for path in (b"priv", b"priv/lock", b"priv/lock/held"):
            await driver.submit(Mkdir(path))
        with locked(scene.path):
            with pytest.raises(OperationError, match="EIO"):
                await driver.submit(Create(b"refused"))
            await driver.submit(Delete(b"priv/lock/held"))
        await driver.committer.accepting.wait()
        await driver.submit(Create(b"b"))
        assert driver.replica.memdb.tree.find(b"refused") is None
    assert scene.saved() == {"priv", "lock", "b"}


async def test_a_commit_that_succeeds_after_its_call_has_failed_is_taken_back(scene):
    async with scene.running() as driver:
        async with stalled_save(scene, driver, Create(b"late"), results := []) as ticket:
            assert driver.replica.memdb.tree.find(b"late") is None
            assert driver.give_up(ticket, Create(b"late")) == -errno.EIO
        await driver.submit(Create(b"next"))
        assert (scene.saved(), results) == ({"next"}, [])


async def test_without_its_write_ahead_log_the_database_itself_gets_each_change(scene):
    async with scene.running() as driver:
        scene.path.with_name("config.db-wal").unlink()
        await driver.submit(Create(b"precious"))
        await scene.storage.flush()
        assert b"precious" in scene.path.read_bytes()


@pytest.mark.parametrize("is_noticed", [False, True])
async def test_backup_copied_over_the_database_is_left_unchanged(scene, tmp_path, *, is_noticed):
    """The operator runs ``cp BACKUP config.db``. The node's own tree is saved as a kept tree."""
    backup = tmp_path / "backup.db"
    write_database(backup, Tree.new().entries())
    async with scene.running() as driver:
        await driver.submit(Create(b"a"))
        scene.path.write_bytes(backup.read_bytes())
        if is_noticed:
            await until_async(lambda: scene.kept_trees.rescued is not None, every_s=0.001)
    assert scene.kept() == {"a"}
    assert scene.path.read_bytes() == backup.read_bytes()
    assert read_database(scene.path) == read_database(backup)


async def test_rescued_tree_is_written_once_space_is_available(scene, monkeypatch):
    monkeypatch.setattr(storage_tasks, "RETRY_PERIOD_S", 0.01)
    attempts = []

    def write(path, entries):
        attempts.append(path)
        if len(attempts) < 3:
            raise OSError(errno.ENOSPC, "No space left on device")
        write_database(path, entries)

    monkeypatch.setattr("pmxcfs.core.storage.kept.trees.write_database", write)
    async with scene.running() as driver:
        await driver.submit(Create(b"a"))
        scene.path.unlink()
        await until_async(lambda: scene.kept_trees.rescued is not None, every_s=0.001)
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
    options = options_for(tmp_path)
    KeptTrees(options.database).keep(KeepTree(tuple(Tree.new().entries()), 0))
    with capture_logs() as logs, open_storage(options):
        pass
    assert "saved copies of a previous database" in logs[0]["event"]


def raising(error):
    def call(*arguments, **named):
        raise error

    return call


@pytest.mark.parametrize("error", [FullDiskError("it is full"), StorageError("it is broken")])
async def test_a_save_whose_first_commit_fails_leaves_the_old_content(scene, error):
    async with scene.running() as driver:
        await driver.submit(Create(b"a"))
        await driver.submit(Write(b"a", 0, b"old"))
        failing = patch.object(scene.storage.database, "commit", raising(error))
        with failing, pytest.raises(OperationError, match="EIO"):
            await driver.submit(Write(b"a", 0, b"", truncate=True))
        assert driver.replica.memdb.tree.find(b"a").data == b"old"
        assert driver.committer.failed.is_set() == (type(error) is StorageError)


async def test_a_change_awaits_its_commit_if_the_run_directory_fills_up(scene):
    async with scene.running() as driver:
        for operation in LOCKS:
            await driver.submit(operation)
        with patch.object(spool, "allocate", lambda *_: errno.ENOSPC):
            for number in range(100):  # the first ones fit into the spool's block
                await driver.submit(Mkdir(b"priv/lock/%d" % number))
        assert scene.saved() == {"priv", "lock", *map(str, range(100))}


def test_an_answer_has_to_wait_if_a_write_to_the_spool_fails(tmp_path):
    with open_storage(options_for(tmp_path)) as stored:
        trio.run(stored.storage.write_all)
        with patch.object(spool, "_write", raising(OSError(errno.ENOSPC, "No space left"))):
            put(stored.storage, stored.memdb, [Create(b"a")])
        assert "No space left" in stored.storage.spool_error
        assert stored.storage.awaited > stored.storage.progress.stored


async def test_the_daemon_works_without_inotify(scene, monkeypatch):
    no_watches = raising(OSError(errno.EMFILE, "Too many open files"))
    monkeypatch.setattr(storage_tasks, "DirectoryWatch", no_watches)
    with capture_logs() as logs:
        async with scene.running() as driver:
            await driver.submit(Create(b"a"))
    assert any("cannot watch the database" in line["event"] for line in logs)
    assert scene.saved() == {"a"}


async def test_a_stop_reports_a_database_that_fails_at_its_final_sync(tmp_path):
    with open_storage(options_for(tmp_path)) as stored:
        await stored.storage.write_all()
        with patch("os.fdatasync", raising(OSError(errno.EIO, "Input/output error"))):
            await stored.storage.stop()
        with pytest.raises(StorageError, match="may lack the last changes"):
            await storage_stop.confirm_stop(stored)


def test_an_older_copy_of_the_spool_neither_wins_nor_is_reported(tmp_path):
    """The copy has more records than the later spools, which are coalesced."""
    options = options_for(tmp_path)
    with open_storage(options) as stored:
        trio.run(stored.storage.write_all)
        put(stored.storage, stored.memdb, [Create(b"a"), *9 * [Write(b"a", 0, b"old")]])
        assert stored.spool_copy.write()
    spool_of(options.database, options.run_dir).unlink()  # a reboot
    with open_storage(options) as stored:
        put(stored.storage, stored.memdb, [Write(b"a", 0, b"new")])
    with open_storage(options) as stored:
        assert stored.memdb.tree.find(b"a").data == b"new"
    assert left_out_logs(options.database, options.run_dir) == []
