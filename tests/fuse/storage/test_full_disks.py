"""Files stay readable on a full disk, with the real file systems that hosts use."""

import contextlib
import errno
import os
import shutil
import signal
import subprocess
from itertools import count

import pytest
from pmxcfs_lab.eventually import eventually

from pmxcfs.tools.system.client import ask
from tests.fuse.calls import refusal
from tests.fuse.storage import space_sweep
from tests.support.daemon import Daemon

WITHIN_S = 60

SIZES = {"tmpfs": "48M", "ext4": "64M", "xfs": "320M", "btrfs": "160M"}
"""The history is only written with 32 MiB to spare, and XFS and btrfs cannot be much smaller."""

KINDS = {
    "ext4": "ext4 -b 4096",
    "ext4_small_blocks": "ext4 -b 1024",
    "xfs": "xfs",
    "btrfs": "btrfs",
}


class Disk:
    """A small file system that is mounted on a directory."""

    def __init__(self, path):
        self.path = path

    def fill(self):
        """Use up all blocks and then all inodes, until no more space is freed."""
        names = (self.path / "filling" / str(number) for number in count())
        (self.path / "filling").mkdir()
        for block_bytes in (2**20, 4096, 4096):
            with _until_full(), next(names).open("wb", buffering=0) as file:
                while block_bytes == 2**20:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, block_bytes)
                while True:
                    file.write(bytes(block_bytes))
            subprocess.run(["sync", "--file-system", self.path], check=True)
        with _until_full():
            for _ in range(200):
                next(names).touch()

    def make_room(self):
        subprocess.run(["rm", "-r", self.path / "filling"], check=True)
        subprocess.run(["sync", "--file-system", self.path], check=True)


@contextlib.contextmanager
def _until_full():
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise


ON_LOOP_DEVICES = [
    pytest.param(words, id=name, marks=pytest.mark.needs(words.split()[0]))
    for name, words in KINDS.items()
]


@pytest.fixture(params=["tmpfs", *ON_LOOP_DEVICES])
def disk(request, tmp_path):
    kind, *options = request.param.split()
    image, path = tmp_path / "image", tmp_path / "state"
    path.mkdir()
    source = ["-t", "tmpfs", "-o", f"size={SIZES[kind]}", "tmpfs"]
    if kind != "tmpfs":
        subprocess.run(["truncate", "-s", SIZES[kind], image], check=True)
        subprocess.run([f"mkfs.{kind}", "-q", *options, image], check=True, capture_output=True)
        source = ["-o", "loop", image]
    subprocess.run(["mount", *source, path], check=True)
    path.chmod(0o700)
    yield Disk(path)
    subprocess.run(["umount", "--lazy", path], check=True)
    image.unlink(missing_ok=True)


@pytest.fixture
def daemon(disk, new_daemon):
    """A daemon that has one file in its database, and one in a log only."""
    daemon = new_daemon()
    daemon.start("-l")
    (daemon.mountpoint / "old").write_text("old")
    assert daemon.stop() == 0
    daemon.start("-l")
    (daemon.mountpoint / "recent").write_text("recent")
    ask(daemon.run_dir, "history")  # or it would be opened while the disk fills up
    return daemon


def files_of(daemon: Daemon):
    paths = (path for path in daemon.mountpoint.glob("[!.]*") if not path.is_symlink())
    return {path.name: path.read_text() for path in paths}


def write_once_it_works(daemon):
    def write():
        try:
            (daemon.mountpoint / "later").write_text("later")
        except OSError as error:
            raise AssertionError(daemon.log) from error

    eventually(write, within_s=WITHIN_S)


@pytest.mark.parametrize("story", ["fill kill", "fill stop start kill"])
def test_start_on_full_disk_serves_reads_and_accepts_changes_once_space_is_freed(
    disk, daemon, story
):
    steps = {
        "fill": disk.fill,
        "start": lambda: daemon.start("-l"),
        "stop": lambda: daemon.stop() == 0 or pytest.fail("\n".join(daemon.log)),
        "kill": lambda: daemon.stop(signal.SIGKILL),
    }
    for step in story.split():
        steps[step]()
    daemon.start("-l")
    files = {"old": "old", "recent": "recent"}
    assert files_of(daemon) == files
    # A stop or start removes logs, which can free enough space for a change.
    with contextlib.suppress(OSError):
        (daemon.mountpoint / "early").touch()
        files["early"] = ""
    assert files_of(daemon) == files
    disk.make_room()
    write_once_it_works(daemon)
    daemon.stop(signal.SIGKILL)
    daemon.start("-l")
    assert files_of(daemon) == files | {"later": "later"}
    assert daemon.stop() == 0


def test_start_on_full_disk_after_clean_stop_serves_reads_and_refuses_changes(disk, daemon):
    assert daemon.stop() == 0
    disk.fill()
    daemon.start("-l")
    assert files_of(daemon) == {"old": "old", "recent": "recent"}
    assert refusal((daemon.mountpoint / "new").touch) == errno.EIO
    assert not (daemon.mountpoint / "new").exists()
    assert daemon.stop() == 0


@pytest.mark.parametrize("disk", ON_LOOP_DEVICES[-1:], indirect=True)
def test_daemon_survives_database_write_on_full_btrfs(disk, daemon):
    disk.fill()
    assert refusal(os.utime, daemon.mountpoint / "old") == errno.EIO

    def has_tried():
        assert not daemon.is_running or any("stay in the spool" in line for line in daemon.log)

    eventually(has_tried, within_s=WITHIN_S)
    daemon.assert_alive()
    assert files_of(daemon) == {"old": "old", "recent": "recent"}
    disk.make_room()
    write_once_it_works(daemon)
    assert daemon.stop() == 0


@pytest.mark.parametrize("disk", ON_LOOP_DEVICES[-1:], indirect=True)
def test_no_acknowledgement_rests_on_space_that_btrfs_does_not_reserve(disk, daemon):
    disk.fill()
    acknowledged = set()
    with contextlib.suppress(OSError):
        for number in range(20):
            (daemon.mountpoint / f"new{number}").write_text("x" * 20_000)
            acknowledged.add(f"new{number}")
    daemon.stop(signal.SIGKILL)
    shutil.rmtree(daemon.run_dir)
    disk.make_room()
    daemon.start("-l")
    assert acknowledged <= {name for name, text in files_of(daemon).items() if text}
    assert len(acknowledged) < 20


@pytest.mark.parametrize(
    "kind", [pytest.param(each, marks=pytest.mark.needs(each)) for each in ("ext4", "xfs", "btrfs")]
)
def test_small_changes_work_on_a_nearly_full_disk_and_leave_its_last_blocks(kind, monkeypatch):
    monkeypatch.delenv("PMXCFS_REFERENCE", raising=False)
    cases = f"--file-system {kind} --moment before --free-kib 64 512 --saves 30"
    assert space_sweep.main(cases.split()) == 0


@pytest.mark.parametrize("disk", ON_LOOP_DEVICES[2:3], indirect=True)
def test_a_full_xfs_on_which_a_copy_shares_all_blocks_loses_no_save(disk, daemon):
    subprocess.run(["sync", daemon.mountpoint / "recent"], check=True)
    (disk.path / "copy").mkdir()
    files = daemon.state_dir.glob("config.db*")
    subprocess.run(["cp", "--reflink=always", *files, disk.path / "copy"], check=True)
    disk.fill()
    text = "old"
    with contextlib.suppress(OSError):
        (daemon.mountpoint / "old").write_text("new")
        text = "new"
    assert daemon.stop() == 0
    shutil.rmtree(daemon.run_dir)
    daemon.start("-l")
    assert files_of(daemon) == {"old": text, "recent": "recent"}


@pytest.mark.needs("ext4")
@pytest.mark.parametrize("disk", ["ext4 -b 4096 -m 50"], indirect=True)
def test_saves_use_the_blocks_of_root_without_early_checkpoints(disk, new_daemon):
    with (disk.path / "filling").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(disk.path).free + 2**20)
    daemon = new_daemon()
    daemon.start("-l")
    log, sizes_bytes = daemon.state_dir / "config.db-wal", []
    for number in range(20):
        (daemon.mountpoint / f"new{number}").write_bytes(bytes(20_000))
        sizes_bytes.append(log.stat().st_size)
    assert shutil.disk_usage(disk.path).free == 0
    assert max(sizes_bytes) > 400_000


@pytest.mark.parametrize("disk", ON_LOOP_DEVICES[::2], indirect=True)
def test_the_log_keeps_its_blocks_on_a_full_disk_like_that_of_the_c_daemon(disk, daemon):
    file, log = daemon.mountpoint / "old", daemon.state_dir / "config.db-wal"
    for each in (file, daemon.mountpoint / "spare"):
        each.write_bytes(bytes(100_000))
    assert daemon.stop() == 0
    daemon.start("-l")
    (daemon.mountpoint / "spare").unlink()  # the database need not grow then
    eventually(lambda: 512 * log.stat().st_blocks >= 4 * 2**20)
    disk.fill()
    with file.open("r+b", buffering=0) as opened:
        for _ in range(120):  # more than the log has room for
            os.pwrite(opened.fileno(), os.urandom(100_000), 0)
            os.fsync(opened.fileno())
    assert 512 * log.stat().st_blocks >= 4 * 2**20
