"""One daemon at a time: the lock file, the PID file and the directories."""

import fcntl
import os
import signal
import stat
import threading
from contextlib import contextmanager
from dataclasses import dataclass, replace
from errno import ENOSPC
from pathlib import Path

import pytest

from pmxcfs.core.host import instance
from pmxcfs.core.host.instance import StartError
from pmxcfs.core.options import Options
from tests.support.log_capture import capture_logs


@pytest.fixture
def options(tmp_path):
    options = Options(
        "node1", tmp_path / "mnt", state_dir=tmp_path / "state", run_dir=tmp_path / "run"
    )
    for directory in (options.mountpoint, options.state_dir, options.run_dir):
        directory.mkdir()
    return options


@dataclass
class Predecessor:
    """Another process that has claimed the directories."""

    pid: int

    def kill(self):
        os.kill(self.pid, signal.SIGKILL)


@pytest.fixture
def predecessor(options):
    readable, writable = os.pipe()
    if not (child := os.fork()):
        try:
            with instance.claim_directories(options):
                os.write(writable, b"claimed")
                signal.pause()
        finally:
            os._exit(1)
    os.close(writable)
    assert os.read(readable, 7) == b"claimed"
    os.close(readable)
    process = Predecessor(child)
    yield process
    process.kill()
    os.waitpid(child, 0)


@contextmanager
def locked_by_a_stranger(path, *, is_orphan=False):
    """Lock a path as another user. With ``is_orphan``, the holder's parent took the lock."""
    descriptor = os.open(path, os.O_RDONLY)
    readable, writable = os.pipe()
    if not (child := os.fork()):
        Path("/proc/self/comm").write_bytes(b"not UTF-8: \xff")
        os.setresuid(65534, 65534, 65534)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        if not is_orphan or not os.fork():
            os.write(writable, b"%d\n" % os.getpid())
            signal.pause()
        os._exit(0)
    os.close(descriptor)
    os.close(writable)
    if is_orphan:
        os.waitpid(child, 0)
    with os.fdopen(readable) as said:
        holder = int(said.readline())
        try:
            yield
        finally:
            os.kill(holder, signal.SIGKILL)
        assert said.read() == "", "it has ended"
    if not is_orphan:
        os.waitpid(child, 0)


@pytest.mark.needs("root")
@pytest.mark.parametrize("is_orphan", [False, True])
@pytest.mark.parametrize("name", ["run", "state", "state/.pmxcfs.lockfile"])
def test_no_other_account_can_keep_a_daemon_from_starting(options, monkeypatch, name, *, is_orphan):
    monkeypatch.setattr(instance, "PREDECESSOR_S_MAX", 0)
    options.lock_file.touch(0o666)
    with locked_by_a_stranger(options.state_dir.parent / name, is_orphan=is_orphan):
        assert instance.daemon_of(options.database) is None
        with instance.claim_directories(options):
            assert stat.S_IMODE(options.lock_file.stat().st_mode) == 0o600
            assert instance.daemon_of(options.database) == instance.Daemon(os.getpid())
        with instance.claim_directories(options):
            pass


@pytest.mark.needs("root")
def test_formerly_world_accessible_lock_file_still_excludes_every_release(options):
    """The C daemon and earlier releases open the file once, and wait for a lock on that inode."""
    options.lock_file.write_text("1000")
    options.lock_file.chmod(0o666)
    with options.lock_file.open() as earlier, instance.claim_directories(options):
        for lock_file in (earlier, options.lock_file.open()):
            with lock_file, pytest.raises(BlockingIOError):
                fcntl.flock(lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert instance.start_time(options.lock_file, 1000) == 1001


@pytest.mark.needs("root")
def test_permissions_from_an_earlier_package_are_tightened_before_opening_the_database(
    options,
):
    options.state_dir.chmod(0o755)
    os.chown(options.state_dir, 0, 33)
    names = ("config.db", "config.db.lost-20260101T000000Z", "history.db", "history.db-shm")
    for name in names:
        (options.state_dir / name).touch()
        (options.state_dir / name).chmod(0o644)
    os.chown(options.state_dir / "config.db", 33, 33)
    (options.state_dir / "backup").mkdir(0o755)
    instance.prepare_directories(options, 33)
    with instance.claim_directories(options):
        instance.make_files_private(options.state_dir)
    found = options.state_dir.stat()
    assert (stat.S_IMODE(found.st_mode), found.st_gid) == (0o750, 0)
    for path in options.state_dir.iterdir():
        if path.is_file():
            assert (stat.S_IMODE(path.stat().st_mode), path.stat().st_uid) == (0o600, 0)
    assert not (options.state_dir / "history.db-shm").exists(), "others may have it open and locked"


@pytest.mark.parametrize("taken", [(), (".pmxcfs.lockfile",), (".pmxcfs.lockfile", "config.db")])
def test_second_daemon_reports_the_running_pid_even_if_files_were_removed(
    options,
    predecessor,
    taken,
    monkeypatch,
):
    monkeypatch.setattr(instance, "PREDECESSOR_S_MAX", 0)
    options.database.touch()
    for name in taken:
        (options.state_dir / name).unlink()
    assert instance.daemon_of(options.database) == instance.Daemon(predecessor.pid)
    with (
        pytest.raises(
            StartError, match=rf"pmxcfs \(pid {predecessor.pid}\) uses .*: stop it first"
        ),
        instance.claim_directories(options),
    ):
        pytest.fail("both run")
    with (
        pytest.raises(StartError, match=f"pid {predecessor.pid}"),
        instance.claim_database(options.database),
    ):
        pytest.fail("a tool would replace the database under a daemon")


def test_second_daemon_with_the_same_run_directory_is_refused(options, predecessor, monkeypatch):
    monkeypatch.setattr(instance, "PREDECESSOR_S_MAX", 0)
    elsewhere = options.state_dir.with_name("copy")
    elsewhere.mkdir()
    with (
        pytest.raises(StartError, match=rf"pid {predecessor.pid}\) uses {options.run_dir}"),
        instance.claim_directories(replace(options, state_dir=elsewhere)),
    ):
        pytest.fail("both run")


def test_start_waits_for_an_exiting_predecessor(options, predecessor):
    threading.Timer(0.2, predecessor.kill).start()
    with instance.claim_directories(options):
        assert instance.daemon_of(options.database) == instance.Daemon(os.getpid())


def test_missing_directory_is_reported(tmp_path):
    with (
        pytest.raises(StartError, match="missing"),
        instance.claim_database(tmp_path / "missing" / "config.db"),
    ):
        pytest.fail("there is nothing to lock")


@pytest.mark.parametrize(
    ("remembered", "started_s"),
    [
        ("", 1000),
        ("no number", 1000),
        ("990", 1000),
        ("999", 1000),
        ("1000", 1001),
        ("1001", 1002),
        ("1059", 1060),
        ("1060", 1000),  # the clock was set back
    ],
)
def test_no_two_starts_have_the_same_time(tmp_path, remembered, started_s):
    lock_file = tmp_path / "lock"
    lock_file.write_text(remembered)
    assert instance.start_time(lock_file, 1000) == started_s
    assert lock_file.read_text() == f"{started_s}"


def test_start_time_is_the_current_time_if_it_cannot_be_stored(tmp_path, monkeypatch):
    lock_file = tmp_path / "lock"
    lock_file.touch()

    def refuse(*_):
        raise OSError(ENOSPC, "No space left on device")

    monkeypatch.setattr(Path, "write_text", refuse)
    assert instance.start_time(lock_file, 1000) == 1000


def test_unwritable_pid_file_is_only_a_warning(tmp_path):
    path = tmp_path / "pmxcfs.pid"
    path.with_name("pmxcfs.pid.new").mkdir()
    with capture_logs() as logs, instance.pid_file(path) as write:
        write()
        assert not path.exists()
    assert [line["log_level"] for line in logs] == ["warning"]


def test_directory_that_cannot_be_created_is_reported(tmp_path):
    (tmp_path / "file").touch()
    options = Options("node1", state_dir=tmp_path / "file" / "state", run_dir=tmp_path)
    with pytest.raises(StartError, match="file/state"):
        instance.prepare_directories(options, os.getgid())


@pytest.mark.needs("root")
def test_the_restart_flag_replaces_a_link_and_follows_none(tmp_path):
    victim, flag = tmp_path / "victim", tmp_path / "flag"
    victim.touch(mode=0o600)
    flag.symlink_to(victim)
    with instance.restart_flag(flag, 33):
        pass
    assert (victim.stat().st_gid, flag.is_symlink()) == (0, False)
    found = flag.stat()
    assert (stat.S_IMODE(found.st_mode), found.st_uid, found.st_gid) == (0o440, 0, 33)


def test_a_lock_file_that_is_a_link_is_not_followed(options, tmp_path):
    options.lock_file.symlink_to(tmp_path / "elsewhere")
    with pytest.raises(StartError, match="lockfile"), instance.claim_directories(options):
        pytest.fail("it was followed")
    assert not (tmp_path / "elsewhere").exists()
