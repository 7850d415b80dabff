"""The write path with a disk that stalls or fails."""

import os
import threading
import tracemalloc
from contextlib import closing
from errno import EIO
from math import inf

import pytest
import trio

from pmxcfs.errors import StorageError, TemporaryStorageError
from pmxcfs.node.storage_lifecycle import open_storage
from pmxcfs.storage import disk_health as progress
from pmxcfs.storage import writer
from pmxcfs.storage.database import Database
from pmxcfs.storage.logs import journal_of, spool_of
from pmxcfs.tools.database.check import examine
from pmxcfs.tree.operations import Create, Delete, Write
from tests.support.crashed_state import flush, options_for, put, started

MIB = 2**20


@pytest.fixture
def options(tmp_path):
    return options_for(tmp_path)


def fail(*arguments):
    raise OSError(EIO, "Input/output error")


async def test_journal_write_failure_stops_changes_but_not_the_daemon(options, monkeypatch):
    failures = []
    with open_storage(options) as stored:
        monkeypatch.setattr(writer, "START_WAIT_S", inf)
        with monkeypatch.context() as broken, trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                await nursery.start(stored.storage.run, lambda: None, failures.append)
                put(stored.storage, stored.memdb, [Create(b"a")])
                broken.setattr(os, "pwrite", fail)
    assert [str(error) for error in failures] == [
        f"cannot write {options.database}-redo: Input/output error"
    ]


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
        monkeypatch.setattr(writer, "in_thread", in_thread)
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


async def test_fsync_waits_until_the_transaction_of_a_killed_daemon_is_synced(options):
    with closing(Database.open(options.database, 0)) as killed:
        killed.commit(killed.load_memdb(0).apply(Create(b"a"), 1, 0, 0).changes, mark=7)
        killed.abandon_file()
    with open_storage(options) as stored:
        await flush(stored.storage)
        assert stored.database.mark != 7, "only another transaction syncs the write-ahead log"


async def test_fsync_does_not_wait_for_a_long_update_of_the_database(options, monkeypatch):
    monkeypatch.setattr(writer, "QUIET_S", 0)
    began, may_end = threading.Event(), threading.Event()
    with open_storage(options) as stored:
        storage, commit = stored.storage, stored.database.commit
        await storage.write_all()

        def commit_slowly(changes, mark):
            began.set()
            assert may_end.wait(20)
            commit(changes, mark)

        monkeypatch.setattr(stored.database, "commit", commit_slowly)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(storage.run, lambda: None, pytest.fail)
            put(storage, stored.memdb, [Create(b"early")])
            await trio.to_thread.run_sync(began.wait)
            put(storage, stored.memdb, [Create(b"synced")])
            await storage.flush()
            assert b"synced" in journal_of(options.database).read_bytes()
            may_end.set()
            nursery.cancel_scope.cancel()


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
