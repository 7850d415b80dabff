"""The two halves of the reset test, each for one boot of a machine with the disk /dev/vda."""

import sys
from pathlib import Path

from tests.support.daemon import Daemon
from tests.zfs.files import count_saved, save
from tests.zfs.pool import Pool, run

SIZE_BYTES = 100_000
SYNCED = 100
"""Enough for a checkpoint, so the first files are in config.db and the last in its WAL."""


def write_and_reset(pool, daemon):
    pool.create()
    pool.add_dataset("state", daemon.state_dir)
    # Without regular transaction groups, more depends on the intent log, and so on our syncs.
    Path("/sys/module/zfs/parameters/zfs_txg_timeout").write_text("3600")
    daemon.start("-l")
    try:
        for number in range(SYNCED + 5):
            save(daemon, number, SIZE_BYTES, is_synced=number == SYNCED - 1)
    except OSError:
        daemon.stop()  # or the machine would wait for it
        print(f"file {number} could not be saved", *daemon.log, sep="\n")
        raise
    Path("/proc/sysrq-trigger").write_text("b")


def check(pool, daemon):
    pool.load()
    daemon.start("-l")
    try:
        count = count_saved(daemon, SIZE_BYTES)
        print(f"{count} files have survived", *daemon.log, sep="\n")
        assert count >= SYNCED
        save(daemon, count, SIZE_BYTES)
    finally:
        assert daemon.stop() == 0


if __name__ == "__main__":
    assert Path("/run/job/script").exists(), "only for the machine of ci/kernels.sh"
    run("modprobe", "virtio_blk")
    directory = Path("/run/reset")
    directory.mkdir()
    {"write": write_and_reset, "check": check}[sys.argv[1]](
        Pool("reset", "/dev/vda"), Daemon(directory)
    )
