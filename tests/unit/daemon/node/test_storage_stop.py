"""How long a stop waits for a database that takes nothing, and what it then reports."""

import shutil
from unittest.mock import patch

import pytest
import trio
from trio.testing import MockClock

from pmxcfs.core.errors import FullDiskError
from pmxcfs.core.tree.operations import Create, Mkdir
from pmxcfs.daemon.node import storage_stop
from pmxcfs.daemon.node.storage_start import open_storage
from pmxcfs.daemon.node.storage_stop import (
    COPY_WAIT_S_MAX,
    SERVING_WAIT_S_MAX,
    STOP_WAIT_S_MAX,
    prepare_stop,
    store_last_saves,
)
from tests.support.crashed_state import options_for, put
from tests.support.log_capture import capture_logs
from tests.unit.daemon.node.scene import LOCKED

COPIED, AT_RISK = "the next start replays their copy", "a reboot now would lose them"


@pytest.fixture
def stored(tmp_path, monkeypatch):
    """Return a storage whose writer does not run, so that each commit takes for ever."""

    async def call_directly(call, **options):
        return call()

    monkeypatch.setattr(storage_stop, "in_thread", call_directly)
    with open_storage(options_for(tmp_path)) as stored:
        put(stored.storage, stored.memdb, [Mkdir(b"priv"), Mkdir(b"priv/lock")])
        trio.run(stored.storage.write_all)
        yield stored


@pytest.fixture
def unsaved(stored):
    put(stored.storage, stored.memdb, [Create(b"precious")])
    return stored


def timed(step, stored):
    """Run a step of the stop on a simulated clock; return its duration and what it has logged.

    The service manager must not time out once the step has asked it for more time.
    """
    deadlines_s = [1]

    def extend_timeout(seconds):
        assert trio.current_time() <= deadlines_s[-1]
        deadlines_s.append(trio.current_time() + seconds)

    async def run():
        with trio.fail_after(600):
            await step(stored, extend_timeout)
        assert trio.current_time() <= deadlines_s[-1]
        return trio.current_time()

    with capture_logs() as lines:
        waited_s = trio.run(run, clock=MockClock(autojump_threshold=0))
    return waited_s, "\n".join(line["event"] for line in lines)


async def keep_serving(stored, extend_timeout):
    await prepare_stop(stored, trio.lowlevel.checkpoint, extend_timeout)


def test_serving_ends_at_its_limit_and_leaves_a_copy_of_the_saves(unsaved):
    waited_s, log = timed(keep_serving, unsaved)
    assert (waited_s, log) == (SERVING_WAIT_S_MAX, "serving until the database has caught up")
    assert b"precious" in unsaved.spool_copy.path.read_bytes()


def test_the_wait_for_the_last_commit_ends_at_its_limit(unsaved):
    waited_s, log = timed(store_last_saves, unsaved)
    assert waited_s == STOP_WAIT_S_MAX
    assert COPIED in log
    assert b"precious" in unsaved.spool_copy.path.read_bytes()


def test_a_stalled_copy_delays_neither_step_beyond_its_limit(unsaved, monkeypatch):
    async def stall(call, **options):
        await trio.sleep_forever()

    monkeypatch.setattr(storage_stop, "in_thread", stall)
    assert timed(keep_serving, unsaved)[0] == SERVING_WAIT_S_MAX
    waited_s, log = timed(store_last_saves, unsaved)
    assert waited_s == STOP_WAIT_S_MAX + COPY_WAIT_S_MAX
    assert AT_RISK in log


def test_after_a_long_wait_the_stop_begins_no_sync_and_loses_nothing(tmp_path, monkeypatch):
    async def call_directly(call, **options):
        return call()

    monkeypatch.setattr(storage_stop, "in_thread", call_directly)
    with open_storage(options_for(tmp_path)) as stored:
        trio.run(stored.storage.write_all)
        put(stored.storage, stored.memdb, [Create(b"precious")])
        timed(store_last_saves, stored)
        with patch("os.fdatasync", side_effect=AssertionError("it syncs")):
            trio.run(stored.storage.stop)
        trio.run(storage_stop.confirm_stop, stored)
    shutil.rmtree(options_for(tmp_path).run_dir)
    with open_storage(options_for(tmp_path)) as stored:
        assert stored.memdb.tree.find(b"precious") is not None


def test_a_full_disk_is_not_awaited(unsaved):
    unsaved.storage.progress.note_failure(FullDiskError("full"))
    assert timed(store_last_saves, unsaved)[0] == 1


@pytest.mark.parametrize(("is_locked", "waited_s"), [(True, 1), (False, STOP_WAIT_S_MAX)])
def test_without_saves_a_slow_disk_is_awaited_but_no_locked_database(stored, is_locked, waited_s):
    put(stored.storage, stored.memdb, [Mkdir(b"priv/lock/held")])
    if is_locked:
        stored.storage.progress.note_failure(LOCKED)
    assert timed(store_last_saves, stored)[0] == waited_s
    assert not stored.spool_copy.path.exists()


def test_the_copy_of_an_incomplete_spool_does_not_count_as_safe(stored):
    with patch("pmxcfs.core.storage.spool._write", side_effect=OSError("full")):
        put(stored.storage, stored.memdb, [Create(b"precious")])
        _, log = timed(store_last_saves, stored)
    assert AT_RISK in log


def test_the_copy_is_removed_once_the_database_has_the_saves(unsaved):
    timed(keep_serving, unsaved)
    trio.run(unsaved.storage.write_all)
    assert timed(store_last_saves, unsaved) == (0, "")
    assert not unsaved.spool_copy.path.exists()
