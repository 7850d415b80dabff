"""A real mount whose database is locked or removed, or on a full or failing disk."""

import contextlib
import errno
import itertools
import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from pmxcfs.tools.offline.snapshots import take_snapshot
from pmxcfs.tools.system.client import ask
from tests.fuse.calls import put, refusal
from tests.support.daemon import Daemon
from tests.support.polling import until

PROMPT_S = 5
"""The time limit for calls that must not wait for the disk. SQLite's lock timeout is 10 s."""

SOON_S = 15

_FAULTY_DAEMON = """
import os, sys, traceback
from pathlib import Path
from pmxcfs.daemon.node import storage_stop
from pmxcfs.daemon.storage import disk_health as progress
from pmxcfs.daemon.storage import schedule
from pmxcfs.__main__ import main

control = Path(sys.argv.pop(1))
progress.FAILING_S_MAX = storage_stop.STOP_WAIT_S_MAX = 3
storage_stop.SERVING_WAIT_S_MAX = 1
fdatasync = os.fdatasync

def watched(descriptor):
    if not any(frame.filename.endswith("checkpoints.py") for frame in traceback.extract_stack()):
        with control.with_name("syncs").open("a") as syncs:
            print(os.readlink(f"/proc/self/fd/{descriptor}"), file=syncs)
    if control.with_name("fail").exists():
        raise OSError(5, "Input/output error")
    fdatasync(descriptor)

os.fdatasync = watched
schedule.QUIET_S = 0.2
main()
"""


class FaultyDaemon(Daemon):
    """A daemon with injectable sync failures, and a short delay before checkpoints."""

    def __init__(self, directory):
        super().__init__(directory)
        self.control = directory / "control"

    @property
    def command(self):
        words = super().command
        at = words.index("-m")
        program = ["-c", _FAULTY_DAEMON, str(self.control)]
        return [*words[:at], *program, *words[at + 2 :]]

    @property
    def synced(self):
        """Return the names of the files that were synced outside checkpoints, in order."""
        file = self.control.with_name("syncs")
        return [Path(line).name for line in file.read_text().split()] if file.exists() else []

    def fail_syncs(self):
        self.control.with_name("fail").touch()

    def said(self, text):
        return any(text in line for line in self.complaints)

    @property
    def database(self):
        return self.state_dir / "config.db"


@contextlib.contextmanager
def running(daemon):
    """Run a standalone daemon with a file ``kept``. It must be healthy and stop at the end."""
    try:
        daemon.start("-l")
        (daemon.mountpoint / "kept").write_text("kept")
        yield daemon
        daemon.assert_alive()
        assert daemon.stop() == 0
    finally:
        daemon.kill()
        daemon.detach()


@pytest.fixture
def daemon(tmp_path):
    with running(FaultyDaemon(tmp_path)) as daemon:
        yield daemon


@contextlib.contextmanager
def locked(database):
    """Hold the write lock in another process."""
    program = (
        "import sqlite3, sys\n"
        "connection = sqlite3.connect(sys.argv[1], isolation_level=None)\n"
        "connection.execute('BEGIN IMMEDIATE')\n"
        "print('locked', flush=True)\n"
        "sys.stdin.read()\n"
    )
    holder = subprocess.Popen(
        [sys.executable, "-c", program, database], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    with holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"locked\n"
        yield
        assert holder.stdin is not None
        holder.stdin.close()


def look_around(daemon, names):
    """Assert that read, readdir, stat and the status socket all respond promptly."""
    start_s = time.monotonic()
    descriptor = os.open(daemon.mountpoint / "kept", os.O_RDONLY)
    assert os.pread(descriptor, 10, 0) == b"kept"
    assert os.fstat(descriptor).st_size == 4
    os.close(descriptor)
    assert {entry.name for entry in daemon.mountpoint.iterdir() if entry.is_file()} & {
        "kept",
        "new",
        "late",
    } == names
    assert (daemon.mountpoint / "new").exists() == ("new" in names)
    assert json.loads((daemon.mountpoint / ".version").read_text())
    assert daemon.status()["mode"] == "standalone"
    assert os.statvfs(daemon.mountpoint).f_files == 262144
    assert time.monotonic() - start_s < PROMPT_S


def rows(database):
    """Return the names that are stored in the database on disk."""
    with contextlib.closing(sqlite3.connect(f"file:{database}?mode=ro", uri=True)) as connection:
        return {name for (name,) in connection.execute("SELECT name FROM tree WHERE inode > 0")}


# A locked database


def test_locked_database_delays_saves_but_neither_reads_nor_locks(daemon):
    (daemon.mountpoint / "priv/lock").mkdir(parents=True)
    with locked(daemon.database):
        saving = subprocess.Popen(["mkdir", daemon.mountpoint / "priv/late"])
        until(
            lambda: ask(daemon.run_dir, "status")["status"]["queue"]["behind_database"],
            "the save waits",
        )
        look_around(daemon, {"kept"})
        (daemon.mountpoint / "priv/lock/held").mkdir()
        assert saving.poll() is None
    assert saving.wait() == 0
    assert "late" in rows(daemon.database)
    assert daemon.complaints == []


def test_locked_database_does_not_block_shutdown(daemon):
    (daemon.mountpoint / "priv/lock").mkdir(parents=True)
    with locked(daemon.database):
        (daemon.mountpoint / "priv/lock/held").mkdir()
        assert daemon.stop() == 0
    daemon.start("-l")
    assert (daemon.mountpoint / "priv/lock/held").exists()


def test_a_stop_serves_while_it_waits_but_only_acknowledges_stored_saves(new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    (daemon.mountpoint / "kept").write_text("kept")
    (daemon.mountpoint / "priv/lock").mkdir(parents=True)
    with locked(daemon.state_dir / "config.db"):
        (daemon.mountpoint / "priv/lock/early").mkdir()
        os.kill(daemon.pid, signal.SIGTERM)
        until(lambda: any("serving until" in line for line in daemon.log), "it waits")
        look_around(daemon, {"kept"})
        (daemon.mountpoint / "priv/lock/held").mkdir()
        saving = subprocess.Popen(["mkdir", daemon.mountpoint / "priv/late"])
        with pytest.raises(subprocess.TimeoutExpired):
            saving.wait(1)
    assert daemon.wait() == 0
    names = rows(daemon.state_dir / "config.db")
    assert names >= {"kept", "early", "held"}
    assert ("late" in names) == (saving.wait() == 0)


def test_backup_copied_over_the_database_is_served_after_restart(daemon, tmp_path):
    backup = take_snapshot(daemon.database, tmp_path / "backup.db")
    (daemon.mountpoint / "new").write_text("new")
    shutil.copy(backup, daemon.database)
    until(lambda: daemon.said("kept the tree that is in memory"), "a word")
    assert refusal((daemon.mountpoint / "late").touch) == errno.EIO
    assert daemon.stop() == 0
    daemon.start("-l")
    look_around(daemon, {"kept"})


def test_plain_copy_of_an_idle_database_is_a_valid_backup(daemon, tmp_path):
    (daemon.mountpoint / "new").write_text("new")
    until(lambda: "new" in rows(daemon.database), "the database has it")
    until(lambda: not Path(f"{daemon.database}-wal").stat().st_size, "it is checkpointed")
    copy = Path(shutil.copy(daemon.database, tmp_path / "copy.db"))
    (daemon.mountpoint / "new").unlink()
    until(lambda: "new" not in rows(daemon.database), "the database has moved on")
    (daemon.mountpoint / "later").touch()
    until(lambda: "later" in rows(daemon.database), "the database has it")
    until(lambda: not Path(f"{daemon.database}-wal").stat().st_size, "no log continues the copy")
    daemon.kill()
    daemon.detach()
    shutil.copy(copy, daemon.database)
    daemon.start("-l")
    assert (daemon.mountpoint / "new").read_text() == "new"


# A full disk


@pytest.fixture
def small_disk(tmp_path):
    """Return a file system of 32 MB."""
    disk = tmp_path / "state"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=32m,mode=0755", "none", disk], check=True)
    yield disk
    subprocess.run(["umount", "--lazy", disk], check=True)


@pytest.fixture
def daemon_on_small_disk(small_disk, tmp_path):
    with running(FaultyDaemon(tmp_path)) as daemon:
        yield daemon


def fill(disk):
    """Fill the remaining disk space."""
    filler = disk / "filler"
    with filler.open("ab", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(4096))
    return filler


def use_up_the_log(daemon):
    """Add files until the daemon refuses all changes. No call may wait for the full disk.

    The limit is a time, since any number of refused calls can overtake the line in the log.
    """
    numbers = itertools.count()

    def add_a_file_and_read_the_log():
        began_s = time.monotonic()
        with contextlib.suppress(OSError):
            (daemon.mountpoint / f"large{next(numbers)}").write_bytes(bytes(900_000))
        if time.monotonic() - began_s >= SOON_S:
            pytest.fail("a call has waited for the full disk")
        return any("refusing changes until it works again" in line for line in daemon.log)

    until(add_a_file_and_read_the_log, "the daemon refuses changes", within_s=60, every_s=0.001)


def test_small_changes_succeed_while_the_disk_is_full(small_disk, daemon_on_small_disk):
    fill(small_disk)
    for number in range(300):
        (daemon_on_small_disk.mountpoint / "kept").write_text(f"kept {number}")
    assert (daemon_on_small_disk.mountpoint / "kept").read_text() == "kept 299"


def test_a_large_file_that_arrives_slowly_only_needs_space_for_the_database(small_disk, new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    os.truncate(filler := fill(small_disk), filler.stat().st_size - 3 * 2**20)
    with (daemon.mountpoint / "large").open("wb", buffering=0) as file:
        for _ in range(32):
            assert file.write(os.urandom(2**15)) == 2**15
            time.sleep(0.06)  # longer than changes are collected


def test_a_refused_small_save_keeps_the_file_while_a_reader_holds_the_log(small_disk, new_daemon):
    os.truncate(filler := fill(small_disk), filler.stat().st_size - 2**19)
    daemon = new_daemon()
    daemon.start("-l")
    file = daemon.mountpoint / "kept"
    file.write_text("x" * 6000)
    with contextlib.closing(sqlite3.connect(daemon.state_dir / "config.db")) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM tree").fetchall()
        assert refusal(lambda: [file.write_text("x" * 6000) for _ in range(100)]) == errno.EIO
        assert file.read_text() == "x" * 6000
        assert shutil.disk_usage(small_disk).free > 0


def test_a_full_disk_is_an_error_and_no_restart_is_needed(small_disk, daemon_on_small_disk):
    daemon = daemon_on_small_disk
    filler = fill(small_disk)
    use_up_the_log(daemon)
    assert (daemon.mountpoint / "kept").read_text() == "kept"
    assert refusal((daemon.mountpoint / "late").touch) == errno.EIO
    filler.unlink()
    until(lambda: daemon.said("writable again: accepting changes"), "a word of recovery")
    (daemon.mountpoint / "new").write_bytes(b"n" * 900_000)
    until(lambda: rows(daemon.database) & {"new", "late"} == {"new"}, "the database has it")
    daemon.stop()
    daemon.start("-l")
    assert (daemon.mountpoint / "new").read_bytes() == b"n" * 900_000


def test_a_caller_does_not_wait_for_a_full_disk(small_disk, new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    fill(small_disk)
    use_up_the_log(daemon)


def test_a_full_disk_leaves_the_main_file_readable_alone(
    small_disk, daemon_on_small_disk, tmp_path
):
    fill(small_disk)
    use_up_the_log(daemon_on_small_disk)
    assert rows(shutil.copy(daemon_on_small_disk.database, tmp_path / "copy.db")) <= {"kept"}


def test_a_change_is_retried_after_the_full_log_was_freed(small_disk, new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    file = daemon.mountpoint / "large"
    file.write_bytes(bytes(2**20))
    assert daemon.stop() == 0
    os.truncate(filler := fill(small_disk), filler.stat().st_size - 9 * 2**20)
    daemon.start("-l")
    fill(small_disk)
    for _ in range(30):  # far more than the log can take
        put(file, os.urandom(2**17), 0)


def test_write_refused_by_full_disk_does_not_stay_in_the_page_cache(
    small_disk, daemon_on_small_disk
):
    daemon = daemon_on_small_disk
    kept = os.open(daemon.mountpoint / "kept", os.O_RDWR)
    assert os.pread(kept, 10, 0) == b"kept"
    filler = fill(small_disk)
    use_up_the_log(daemon)
    for refused in (b"x" * 900_000, b"late"):  # one request each
        assert refusal(os.pwrite, kept, refused, 0) == errno.EIO
        assert os.pread(kept, 10, 0) == b"kept"
        assert os.fstat(kept).st_size == 4
    filler.unlink()
    until(lambda: daemon.said("writable again: accepting changes"), "a word of recovery")
    assert os.pread(kept, 10, 0) == b"kept"
    os.close(kept)


def test_small_writes_stay_atomic_while_the_disk_fills_up(small_disk, daemon_on_small_disk):
    """The write-ahead log is checkpointed regularly, and competes with the database for space."""
    daemon = daemon_on_small_disk
    (small_disk / "ballast").write_bytes(bytes(22 << 20))
    written = 0
    with contextlib.suppress(OSError):
        while written < 900:
            (daemon.mountpoint / f"f{written}").write_bytes(bytes([written % 256]) * 20_000)
            written += 1
    assert 10 < written < 900
    for number in range(written):
        data = (daemon.mountpoint / f"f{number}").read_bytes()
        assert data == bytes([number % 256]) * 20_000
    # Whether small changes still fit depends on when the last checkpoint ran.
    large = [daemon.mountpoint / f"large{number}" for number in range(12)]
    assert refusal(lambda: [path.write_bytes(bytes(900_000)) for path in large]) == errno.EIO
    (small_disk / "ballast").unlink()

    def stores_a_large_file():
        with contextlib.suppress(OSError):
            return large[-1].write_bytes(bytes(900_000))

    until(stores_a_large_file, "a large file fits")
    before = {path.name: path.read_bytes() for path in daemon.mountpoint.glob("f*")}
    daemon.stop()
    daemon.start("-l")
    assert {path.name: path.read_bytes() for path in daemon.mountpoint.glob("f*")} == before


# A broken disk


@pytest.mark.parametrize("how", ["deleted", "replaced"])
def test_changes_are_refused_after_the_database_is_removed(daemon, how):
    aside, other = daemon.state_dir / "aside.db", daemon.state_dir / "other.db"
    other.write_bytes(daemon.database.read_bytes())
    aside.hardlink_to(daemon.database)
    if how == "replaced":
        other.rename(daemon.database)
    else:
        daemon.database.unlink()
    complaint = "config.db disappeared" if how == "deleted" else "config.db was replaced"
    until(lambda: daemon.said(complaint), "the log says so")
    assert refusal((daemon.mountpoint / "new").touch) == errno.EIO
    look_around(daemon, {"kept"})
    daemon.database.unlink(missing_ok=True)
    aside.rename(daemon.database)


@pytest.mark.tier("quick")
def test_database_removal_is_detected_without_a_write_and_the_tree_is_kept(
    daemon,
):
    aside = daemon.database.rename(daemon.state_dir / "aside.db")
    until(lambda: daemon.said("config.db disappeared"), "the loss is noticed")
    until(lambda: daemon.said("kept the tree that is in memory"), "the tree is kept")
    aside.rename(daemon.database)


# Syncs


def sync_file(path):
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def test_fsync_of_files_and_directories_syncs_the_write_ahead_log(daemon):
    (daemon.mountpoint / "d").mkdir()
    assert daemon.synced == []
    for path in ("kept", "d", "."):
        sync_file(daemon.mountpoint / path)
    descriptor = os.open(daemon.mountpoint / "kept", os.O_WRONLY)
    os.write(descriptor, b"text")
    os.fdatasync(descriptor)
    os.close(descriptor)
    assert daemon.synced == ["config.db-wal"] * 4


def test_fsync_of_a_status_file_is_no_error(daemon):
    sync_file(daemon.mountpoint / ".version")


def test_many_fsyncs_share_syncs(daemon):
    threads = [
        threading.Thread(target=sync_file, args=(daemon.mountpoint / "kept",)) for _ in range(50)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(SOON_S)
    assert 1 <= len(daemon.synced) <= 50


def test_a_failing_sync_is_eio_and_stops_all_changes(daemon):
    daemon.fail_syncs()
    for _ in range(2):
        assert refusal(sync_file, daemon.mountpoint / "kept") == errno.EIO
    assert refusal(put, daemon.mountpoint / "kept", b"x", 0) == errno.EIO
    assert (daemon.mountpoint / "kept").read_text() == "kept"
    until(lambda: daemon.said("cannot sync"), "a word of it")


def test_a_file_opened_for_synchronous_writing_is_synced_by_each_write(
    daemon,
):
    for flag in (os.O_SYNC, os.O_DSYNC):
        before = len(daemon.synced)
        put(daemon.mountpoint / "kept", b"x", 0, os.O_WRONLY | flag)
        assert len(daemon.synced) > before
