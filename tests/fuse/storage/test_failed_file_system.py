"""A node with the only copy acknowledges no save once its file system has stopped taking writes."""

import contextlib
import os
import subprocess
import time

import pytest

from pmxcfs.storage.writer import IDLE_S
from tests.support.polling import until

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
    """Return a daemon that has a reserve, and has finished its first checkpoint."""
    daemon = new_daemon()
    daemon.start("-l", "--history", "0")
    with (daemon.mountpoint / "old").open("w") as file:
        os.fsync(file.fileno())
    until(lambda: 512 * (daemon.state_dir / "config.db-wal").stat().st_blocks >= 8 * 2**20)
    time.sleep(4 * IDLE_S)
    return daemon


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
        with pytest.raises(OSError, match=r"Input/output error|connection abort"):
            (daemon.mountpoint / "new").mkdir()
        if daemon.is_running and "chattr" not in fault:  # that kills SQLite with SIGBUS
            assert not (daemon.mountpoint / "new").exists()
            assert (daemon.mountpoint / "old").exists()
        daemon.kill()


@pytest.mark.needs("ext4")
def test_a_frozen_file_system_still_has_its_reserve(tmp_path, new_daemon):
    with mounted("ext4", tmp_path) as path:
        daemon = idle_daemon(new_daemon)
        subprocess.run(["fsfreeze", "--freeze", path], check=True)
        try:
            (daemon.mountpoint / "new").write_text("new")
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", path], check=True)
        assert daemon.stop() == 0
        daemon.start("-l")
        assert (daemon.mountpoint / "new").read_text() == "new"
        assert daemon.stop() == 0
