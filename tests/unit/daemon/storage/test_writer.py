"""The write path with a disk that stalls or fails."""

import os
import subprocess
import tracemalloc
from math import inf
from unittest.mock import patch

import pytest
import trio

from pmxcfs.core.errors import FullDiskError, StorageError, TemporaryStorageError
from pmxcfs.core.storage.effects import StorePast
from pmxcfs.core.storage.logs import left_out_logs, spool_of
from pmxcfs.core.storage.open_files import wal_bytes
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, Write
from pmxcfs.daemon.node.save_queue import CHANGE_BYTES_MAX
from pmxcfs.daemon.node.storage_start import open_storage
from pmxcfs.daemon.storage import disk_health as progress
from pmxcfs.daemon.storage import writer
from pmxcfs.tools.offline.check import examine
from tests.support.crashed_state import apply, options_for, put, started
from tests.support.simulated_threads import simulate_threads

MIB = 2**20


@pytest.fixture
def options(tmp_path):
    return options_for(tmp_path)


def fail(*arguments, **named):
    raise StorageError("Input/output error")


async def test_write_failure_stops_changes_but_not_the_daemon(options, monkeypatch):
    failures = []
    with open_storage(options) as stored:
        monkeypatch.setattr(writer, "START_WAIT_S", inf)
        with monkeypatch.context() as broken, trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                await nursery.start(stored.storage.run, lambda: None, failures.append)
                put(stored.storage, stored.memdb, [Create(b"a")])
                broken.setattr(stored.database, "commit", fail)
    assert [str(error) for error in failures] == ["Input/output error"]


async def test_a_permanent_failure_of_the_first_update_ends_the_start(options, monkeypatch):
    monkeypatch.setattr(writer, "START_WAIT_S", inf)
    with open_storage(options) as stored:
        options.database.unlink()
        async with trio.open_nursery() as nursery:
            with pytest.raises(StorageError, match="disappeared"):
                await nursery.start(stored.storage.run, lambda: None, lambda error: None)


def test_backlog_of_a_stalled_disk_does_not_grow_with_the_number_of_changes(options):
    with started(options) as stored:
        tracemalloc.start()
        for number in range(100):
            name = b"%d" % number
            saving = [Create(name), Write(name, 0, bytes(MIB)), Delete(name)]
            put(stored.storage, stored.memdb, saving)
        memory_bytes, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert memory_bytes < 10 * MIB
        assert sum(path.stat().st_size for path in options.run_dir.iterdir()) < 20 * MIB


async def test_changes_are_refused_only_while_the_disk_has_been_silent_for_five_minutes(
    options, monkeypatch, autojump_clock
):
    thawed = trio.Event()

    async def in_thread(call, thread):
        await thawed.wait()
        return call()

    for module in (writer, progress):
        monkeypatch.setattr(module, "monotonic", trio.current_time)
    with open_storage(options) as stored:
        storage = stored.storage
        await storage.write_all()
        simulate_threads(monkeypatch.setattr, in_thread)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(storage.run, lambda: None, pytest.fail)
            nursery.start_soon(storage.progress.watch, lambda: None)
            put(storage, stored.memdb, [Create(b"a")])
            await trio.sleep(299)
            assert (storage.progress.behind_s, storage.progress.refusal) == (299, None)
            await trio.sleep(3)
            with pytest.raises(TemporaryStorageError, match="not responded for 300 s"):
                await storage.flush()
            thawed.set()
            await trio.sleep(1)
            assert (storage.progress.behind_s, storage.progress.refusal) == (0, None)
            nursery.cancel_scope.cancel()


@pytest.fixture
async def running(options, monkeypatch, autojump_clock, nursery):
    """Return a storage whose writer runs without threads, on a simulated clock."""

    async def in_thread(call, thread):
        await trio.lowlevel.checkpoint()
        return call()

    simulate_threads(monkeypatch.setattr, in_thread)
    for module in (writer, progress):
        monkeypatch.setattr(module, "monotonic", trio.current_time)
    with open_storage(options) as stored:
        put(stored.storage, stored.memdb, [Mkdir(b"priv"), Mkdir(b"priv/lock")])
        await nursery.start(stored.storage.run, lambda: None, pytest.fail)
        yield stored
        nursery.cancel_scope.cancel()


def sql(options, statement):
    return subprocess.check_output(["sqlite3", options.database, statement], text=True).split()


def stored_names(options):
    return {*sql(options, "SELECT name FROM tree WHERE inode")} - {"priv", "lock"}


async def test_locks_wait_for_half_a_minute_or_for_a_saved_file(options, running, autojump_clock):
    for number in range(5):
        assert (stored_names(options), running.storage.progress.behind_s) == (set(), 0)
        put(running.storage, running.memdb, [Mkdir(b"priv/lock/%d" % number)])
        await trio.sleep(6.1)
    assert stored_names(options) == {*"01234"}
    put(running.storage, running.memdb, [Mkdir(b"priv/lock/5"), Create(b"a")])
    await trio.sleep(0.1)
    assert stored_names(options) == {*"012345a"}


async def test_a_requested_commit_does_not_wait(options, running, autojump_clock):
    put(running.storage, running.memdb, [Mkdir(b"priv/lock/a")])
    batch = running.storage.request_commit()
    assert running.storage.progress.stored < batch
    await trio.sleep(0.001)
    assert (running.storage.progress.stored, stored_names(options)) == (batch, {"a"})


@pytest.mark.parametrize(
    "path",
    [b"nodes/a/qemu-server/100.conf", b"nodes/a/config", b"ha/resources.cfg", b"priv/token.cfg"],
)
async def test_no_saved_file_waits_like_the_status_beside_it(
    options, running, autojump_clock, path
):
    folders = b"ha", b"nodes", b"nodes/a", b"nodes/a/qemu-server"
    put(running.storage, running.memdb, map(Mkdir, folders))
    temporary = path + b".tmp.1"
    for operation in (
        *(Create(path), Write(path, 0, b"text")),
        *(Create(temporary), Rename(temporary, path), Delete(path)),
    ):
        await trio.sleep(0.1)
        put(running.storage, running.memdb, [operation])
        await trio.sleep(0.1)
        version = running.memdb.tree.root.version
        assert sql(options, "SELECT version FROM tree WHERE inode = 0") == [str(version)]


async def test_the_commands_for_ha_only_wait_while_there_are_none(options, running, autojump_clock):
    path = b"ha/crm_commands"
    put(running.storage, running.memdb, [Mkdir(b"ha"), Create(path)])
    await running.storage.flush()
    for text, is_committed in ((b"migrate vm:100 b\n", True), (b"", True), (b"", False)):
        mark = running.database.mark
        put(running.storage, running.memdb, [Write(path, 0, text, True)])
        await trio.sleep(0.1)
        assert (running.database.mark != mark) == is_committed


async def test_the_release_of_a_lock_only_waits_if_the_lock_is_not_stored(
    options, running, autojump_clock
):
    put(running.storage, running.memdb, [Mkdir(b"priv/lock/stored")])
    await running.storage.flush()
    mark = running.database.mark
    put(running.storage, running.memdb, [Mkdir(b"priv/lock/brief"), Delete(b"priv/lock/brief")])
    await trio.sleep(1)
    assert running.database.mark == mark
    put(running.storage, running.memdb, [Delete(b"priv/lock/stored")])
    await trio.sleep(0.1)
    assert stored_names(options) == set()


async def test_the_largest_change_fits_into_the_room_that_an_acknowledgement_needs(
    options, running
):
    for name in (b"a", b"longer"):
        put(running.storage, running.memdb, [Create(name), Write(name, 0, os.urandom(MIB))])
    await running.storage.flush()
    before_bytes = wal_bytes(options.database)
    put(running.storage, running.memdb, [Rename(b"a", b"longer")])
    await running.storage.flush()
    assert 2 * MIB < wal_bytes(options.database) - before_bytes < CHANGE_BYTES_MAX


def test_a_change_that_would_make_an_edited_database_invalid_is_kept_instead(options):
    with started(options) as stored:
        put(stored.storage, stored.memdb, [Mkdir(b"old")])
        trio.run(stored.storage.write_all)
        sql(options, "DELETE FROM tree WHERE name = 'old'")
        put(stored.storage, stored.memdb, [Create(b"fits")])
        trio.run(stored.storage.write_all)
        put(stored.storage, stored.memdb, [Create(b"old/orphan")])
        with pytest.raises(StorageError, match="do not fit another program's edit"):
            trio.run(stored.storage.write_all)
    with started(options):
        assert stored_names(options) == {"fits"}
    assert len(left_out_logs(options.database)) == 1


@pytest.mark.parametrize("what", ["spool", "directory"])
def test_a_removed_spool_is_made_anew_with_all_unstored_changes(options, what):
    with started(options) as stored:
        put(stored.storage, stored.memdb, [Create(b"early")])
        spool_of(options.database, options.run_dir).unlink()
        if what == "directory":
            options.run_dir.rmdir()
        put(stored.storage, stored.memdb, [Create(b"late")])
        tree = examine(options.database).tree
    assert {entry.name for entry in tree.entries()} == {b"", b"early", b"late"}


def test_pending_status_in_a_directory_that_an_edit_deletes_is_dropped(options):
    with started(options) as stored:
        put(stored.storage, stored.memdb, [Mkdir(b"nodes"), Mkdir(b"nodes/old")])
        trio.run(stored.storage.write_all)
        put(stored.storage, stored.memdb, [Create(b"nodes/old/lrm_status")])
        sql(options, "DELETE FROM tree WHERE name = 'old'")
        put(stored.storage, stored.memdb, [Create(b"saved")])
    assert stored_names(options) == {"nodes", "saved"}


async def test_fsync_does_not_wait_for_space_on_a_full_disk(running, autojump_clock):
    """The kernel locks a directory during its fsync, so readers would wait too."""
    storage = running.storage
    with patch.object(running.database, "commit", side_effect=FullDiskError):
        put(storage, running.memdb, [Create(b"a")])
        for _ in range(2):
            with trio.fail_after(2), pytest.raises(FullDiskError):
                await storage.flush()
        assert storage.progress.refusal is None, "HA must go on renewing its locks"
    await storage.flush()


async def test_changes_of_the_membership_in_a_row_share_one_sync(running, autojump_clock):
    past = running.kept_trees.past
    with patch.object(past, "store", wraps=past.store) as store:
        for name in (b"a", b"b", b"c"):
            running.storage.commit([StorePast(name), *apply(running.memdb, Create(name))])
        await running.storage.flush()
    assert [call.args[0] for call in store.call_args_list if call.args[0]] == [b"c"]
