"""A single host loses no acknowledged save when its file system fails, and still serves reads."""

import contextlib
import fcntl
import os
import shutil
import signal
import subprocess
import threading
import time
from itertools import count

import pytest

from pmxcfs.tools.system.client import ask
from tests.fuse.storage.test_full_disks import Disk
from tests.support.polling import until

FIFREEZE, FITHAW = 0xC0045877, 0xC0045878

FAULTS = {
    "aborted": ("ext4", 'mount -o remount,abort "$0"'),
    "shut_down": ("xfs", 'xfs_io -x -c "shutdown -f" "$0"'),
    "immutable": ("ext4", 'chattr +i "$0"/config.db*'),
}


@contextlib.contextmanager
def mounted(kind, tmp_path):
    image, path = tmp_path / "image", tmp_path / "state"
    path.mkdir()
    subprocess.run(["truncate", "-s", "320M", image], check=True)
    options = ["-b", "4096"] if kind == "ext4" else []
    subprocess.run([f"mkfs.{kind}", "-q", *options, image], check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop", image, path], check=True)
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)
        image.unlink()


def idle_daemon(new_daemon):
    """Return a daemon that has a history, and whose mapped pages have been written back."""
    daemon = new_daemon()
    daemon.start("-l")
    with (daemon.mountpoint / "old").open("w") as file:
        os.fsync(file.fileno())
    (daemon.mountpoint / "priv/lock").mkdir(parents=True)
    ask(daemon.run_dir, "history")
    subprocess.run(["sync", "--file-system", daemon.state_dir], check=True)
    return daemon


class Series(threading.Thread):
    """Makes directories until one fails, and lists those that were acknowledged."""

    def __init__(self, daemon):
        super().__init__(daemon=True)
        self.acknowledged = []
        self._mountpoint = daemon.mountpoint
        self.start()

    def run(self):
        with contextlib.suppress(OSError):
            for number in count():
                (self._mountpoint / f"new{number}").mkdir()
                self.acknowledged.append(f"new{number}")
                time.sleep(0.002)


@contextlib.contextmanager
def held_within_sqlite(daemon, step):
    """Yield a series that is held after ``step`` calls that lock or unlock the database's index."""
    calls = ["-e", "trace=fcntl", "-e", f"inject=fcntl:delay_exit=60s:when={step}"]
    index = daemon.state_dir / "config.db-shm"
    argv = ["strace", "-f", "-p", str(daemon.pid), "-P", index, *calls]
    with subprocess.Popen(argv, stderr=subprocess.PIPE, text=True) as tracer:
        try:
            assert "attached" in tracer.stderr.readline()
            series = Series(daemon)
            assert any("DELAYED" in line for line in tracer.stderr)
            yield series
        finally:
            tracer.terminate()


def assert_serves_reads_and_stops(daemon):
    assert daemon.mountpoint / "old" in daemon.mountpoint.iterdir()
    until(lambda: any("the database failed" in line for line in daemon.log))
    assert daemon.stop() in (0, 255), "a signal has ended it"


def names_after_a_reboot(daemon):
    daemon.kill()
    daemon.detach()
    shutil.rmtree(daemon.run_dir)
    daemon.start("-l")
    names = {path.name for path in daemon.mountpoint.iterdir()}
    assert daemon.stop() == 0
    return names


@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        pytest.param(*each, id=name, marks=pytest.mark.needs(each[0]))
        for name, each in FAULTS.items()
    ],
)
def test_the_first_save_after_the_failure_is_refused(kind, fault, tmp_path, new_daemon):
    with mounted(kind, tmp_path) as path:
        daemon = idle_daemon(new_daemon)
        subprocess.run(["sh", "-c", fault, path], check=True)
        with pytest.raises(OSError, match="Input/output error"):
            (daemon.mountpoint / "new").mkdir()
        assert not (daemon.mountpoint / "new").exists()
        assert (daemon.mountpoint / "old").exists()
        until(lambda: any("the database failed" in line for line in daemon.log))
        daemon.kill()


@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        pytest.param(*FAULTS[name], marks=pytest.mark.needs(FAULTS[name][0]), id=name)
        for name in ("aborted", "shut_down")
    ],
)
def test_the_history_survives_the_failure_below_an_idle_daemon(kind, fault, tmp_path, new_daemon):
    with mounted(kind, tmp_path) as path:
        daemon = idle_daemon(new_daemon)
        subprocess.run(["sh", "-c", fault, path], check=True)
        ask(daemon.run_dir, "history")  # its thread writes now, and not in 15 s
        until(lambda: any("history of changes cannot be written" in line for line in daemon.log))
        assert (daemon.mountpoint / "old").exists()
        assert daemon.stop() in (0, 255), "a signal has ended it"


@pytest.mark.needs("xfs")
@pytest.mark.parametrize("hangs_s", [0, 3])
def test_a_series_loses_no_save_when_the_file_system_shuts_down(hangs_s, tmp_path, new_daemon):
    """A shutdown also loses what is not synced, with any daemon. So only later saves count."""
    with mounted("xfs", tmp_path) as path:
        daemon = idle_daemon(new_daemon)
        series = Series(daemon)
        until(lambda: len(series.acknowledged) > 20)
        root = os.open(path, os.O_RDONLY)  # after the shutdown, nothing can be opened to thaw it
        try:
            if hangs_s:
                fcntl.ioctl(root, FIFREEZE)
                time.sleep(0.1)
                before = len(series.acknowledged)
                time.sleep(hangs_s)
            subprocess.run(["sh", "-c", FAULTS["shut_down"][1], path], check=True)
            if not hangs_s:
                before = len(series.acknowledged)
        finally:
            with contextlib.suppress(OSError):
                fcntl.ioctl(root, FITHAW)
            os.close(root)
        series.join(60)
        assert not series.is_alive()
        assert len(series.acknowledged) <= before + 1  # one answer may have been on its way
        assert_serves_reads_and_stops(daemon)


@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        pytest.param(*FAULTS[name], marks=pytest.mark.needs(FAULTS[name][0]), id=name)
        for name in ("aborted", "shut_down")
    ],
)
@pytest.mark.parametrize("step", [1, 2])
def test_the_daemon_survives_the_failure_within_a_save(kind, fault, step, tmp_path, new_daemon):
    with mounted(kind, tmp_path) as path:
        daemon = idle_daemon(new_daemon)
        with held_within_sqlite(daemon, step) as series:
            subprocess.run(["sync", "--file-system", path], check=True)
            before = len(series.acknowledged)
            subprocess.run(["sh", "-c", fault, path], check=True)
        series.join(60)
        assert not series.is_alive()
        assert len(series.acknowledged) <= before + 1
        assert_serves_reads_and_stops(daemon)


@pytest.mark.needs("btrfs")
@pytest.mark.parametrize("step", [1, 2])
def test_the_daemon_survives_a_btrfs_that_fills_up_within_a_save(step, tmp_path, new_daemon):
    with mounted("btrfs", tmp_path) as path:
        daemon = idle_daemon(new_daemon)
        with held_within_sqlite(daemon, step) as series:
            Disk(path).fill()
        time.sleep(1)
        assert daemon.mountpoint / "old" in daemon.mountpoint.iterdir()
        (daemon.mountpoint / "priv/lock/ha").mkdir()
        Disk(path).make_room()
        until(lambda: subprocess.call(["touch", daemon.mountpoint / "later"]) == 0, within_s=60)
        daemon.kill()
        series.join()
        assert {*series.acknowledged, "later"} <= names_after_a_reboot(daemon)


def test_any_other_sigbus_still_ends_the_daemon(new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    assert daemon.stop(signal.SIGBUS) == -signal.SIGBUS


def test_no_save_is_lost_together_with_the_run_directory(new_daemon):
    daemon = new_daemon()
    daemon.start("-l")
    series = Series(daemon)
    until(lambda: len(series.acknowledged) > 20)
    daemon.kill()
    series.join()
    assert set(series.acknowledged) <= names_after_a_reboot(daemon)


@pytest.mark.needs("ext4")
def test_on_a_frozen_file_system_a_save_waits_but_a_lock_does_not(tmp_path, new_daemon):
    with mounted("ext4", tmp_path) as path:
        daemon = idle_daemon(new_daemon)
        lock = daemon.mountpoint / "priv/lock/ha"
        subprocess.run(["fsfreeze", "--freeze", path], check=True)
        try:
            saving = subprocess.Popen(["mkdir", daemon.mountpoint / "new"])
            until(lambda: ask(daemon.run_dir, "status")["status"]["queue"]["behind_database"])
            lock.mkdir()
            os.utime(lock)
            assert saving.poll() is None
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", path], check=True)
        assert saving.wait() == 0
        assert "new" in names_after_a_reboot(daemon)
