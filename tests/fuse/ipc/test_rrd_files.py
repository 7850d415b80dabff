"""Metrics that a management tool publishes through the IPC service of a real daemon."""

import os
import signal
import socket
import subprocess
import time

import pytest
from pmxcfs_lab.eventually import eventually
from pmxcfs_lab.ipc_client import SET_STATUS, IpcConnection

from tests.fuse.rrd_reading import last_update_s

WITHIN_S = 20.0
EVERY_S = 0.02
MESSAGES = 500


class Publisher:
    """A client that publishes one storage's metrics, with timestamps one second apart."""

    def __init__(self, daemon):
        self._connection = IpcConnection(daemon.ipc_name.encode())
        self.last_s = int(time.time())  # a new RRD file rejects values from before midnight
        self.file = daemon.rrd_dir / "pve-storage-9.0" / "n" / "s"

    def publish(self):
        self.last_s += 1
        value = b"rrd/pve2-storage/n/s".ljust(256, b"\0") + b"%d:10:5\0" % self.last_s
        assert self._connection.ask(SET_STATUS, value) == (0, b"")

    def is_written(self):
        assert self.file.is_file()
        assert last_update_s(self.file) == self.last_s

    def close(self):
        self._connection.close()


@pytest.fixture
def daemon(new_daemon):
    return new_daemon()


@pytest.fixture
def publisher(daemon):
    daemon.rrd_dir.mkdir()
    daemon.start("-l")
    publisher = Publisher(daemon)
    yield publisher
    publisher.close()
    assert daemon.stop() == 0


def test_published_metrics_are_shown_and_written_to_rrd_files(daemon, publisher):
    publisher.publish()
    eventually(publisher.is_written, within_s=WITHIN_S, every_s=EVERY_S)
    shown = (daemon.mountpoint / ".rrd").read_text()
    assert shown == f"pve2-storage/n/s:{publisher.last_s}:10:5\n"
    state = publisher.file.stat()
    assert (state.st_uid, state.st_gid, oct(state.st_mode)) == (0, 0, "0o100644")
    assert oct(publisher.file.parent.stat().st_mode) == "0o40750"
    assert daemon.complaints == []


@pytest.fixture
def rrdcached(daemon, tmp_path):
    paths = ("-p", str(tmp_path / "rrdcached.pid"), "-b", str(tmp_path))
    process = subprocess.Popen(
        ["rrdcached", "-g", "-l", f"unix:{daemon.rrdcached_socket}", *paths],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )

    def listens():
        with socket.socket(socket.AF_UNIX) as client:
            assert client.connect_ex(str(daemon.rrdcached_socket)) == 0

    eventually(listens, within_s=WITHIN_S, every_s=EVERY_S)
    yield process
    process.kill()
    process.wait(WITHIN_S)


@pytest.mark.needs("rrdcached")
def test_hung_rrdcached_does_not_block_ipc_mount_or_shutdown(daemon, rrdcached, publisher):
    os.kill(rrdcached.pid, signal.SIGSTOP)
    os.waitpid(rrdcached.pid, os.WUNTRACED)  # waits until its last thread has stopped
    for number in range(MESSAGES):  # a blocked update would take two seconds
        publisher.publish()
        (daemon.mountpoint / "file").write_text(f"{number}")

    def is_said():
        assert [line for line in daemon.log if "rrdcached is not responding" in line]

    eventually(is_said, within_s=WITHIN_S, every_s=EVERY_S)
    assert (daemon.mountpoint / "file").read_text() == f"{MESSAGES - 1}"
    assert f":{publisher.last_s}:10:5" in (daemon.mountpoint / ".rrd").read_text()
    assert len(daemon.complaints) == 1
