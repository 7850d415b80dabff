"""A disk that is silent or fails for a while, on a simulated clock."""

from unittest.mock import Mock, patch

import trio

from pmxcfs.core.errors import TemporaryStorageError
from pmxcfs.core.tree.operations import Create
from pmxcfs.daemon.node.storage_start import open_storage
from pmxcfs.daemon.storage import disk_health, writer
from pmxcfs.daemon.storage.disk_health import FAILURES_UNLOGGED_MAX, DiskProgress
from tests.support.crashed_state import options_for, put
from tests.support.log_capture import capture_logs
from tests.support.simulated_threads import simulate_threads

LOCKED = TemporaryStorageError("it is locked")


def test_only_a_lasting_failure_is_reported_and_so_is_its_end():
    progress = DiskProgress()
    with capture_logs() as lines:
        for _ in range(FAILURES_UNLOGGED_MAX):
            progress.note_failure(LOCKED)
        assert (progress.persistent_error, lines) == (None, [])
        for _ in range(2):
            progress.note_failure(LOCKED)
        assert (progress.persistent_error, len(lines)) == ("it is locked", 1)
        progress.note_success()
    assert progress.persistent_error is None
    assert "can be written again" in lines[1]["event"]


async def test_a_silent_disk_refuses_changes_until_it_responds(
    autojump_clock, nursery, monkeypatch
):
    monkeypatch.setattr(disk_health, "needs_only_cpu", lambda thread_id: False)
    progress = DiskProgress(timeout_s=100)
    nursery.start_soon(progress.watch, lambda: None)
    with capture_logs() as lines:
        call = progress.begin_call()
        await trio.sleep(110)
        assert "has not responded for 100 s" in str(progress.refusal)
        progress.end_call(call)
        await trio.sleep(10)
    assert progress.refusal is None
    assert [line["event"] for line in lines] == [
        "the disk is not responding: changes are held in memory",
        "the disk is responding again",
    ]


async def test_a_commit_that_fails_during_a_checkpoint_still_reaches_the_main_file(
    autojump_clock, tmp_path, monkeypatch
):
    async def in_thread(call, **options):
        is_last_sync = copy_log.called and not saves
        call()
        if is_last_sync:
            saves.append(Create(b"precious"))
            with patch.object(stored.database, "commit", failing):
                put(stored.storage, stored.memdb, saves)
                stored.storage.request_commit()
                await trio.sleep(0.01)

    saves, failing = [], Mock(side_effect=LOCKED)
    simulate_threads(monkeypatch.setattr, in_thread)
    for module in (writer, disk_health):
        monkeypatch.setattr(module, "monotonic", trio.current_time)
    with open_storage(options_for(tmp_path)) as stored:
        checkpoints = stored.database.checkpoints
        checkpoints.copy_log = copy_log = Mock(wraps=checkpoints.copy_log)
        with trio.move_on_after(120):
            await stored.storage.run(lambda: None, Mock())
        assert failing.called
        assert b"precious" in stored.path.read_bytes()
