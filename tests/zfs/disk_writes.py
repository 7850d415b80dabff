"""Measures how much a ZFS pool writes to its device under the load of `make bench-day`.

    ci/kernels.sh zfs .venv/bin/python -m tests.zfs.disk_writes /path/to/the/C/daemon

Both daemons run at the same time, standalone and each on a pool of its own. They get the changes of
all three nodes, at the real pace, which emulation can keep.
"""

import os
import signal
import sys
import tempfile
import time
from pathlib import Path

from bench.typical_load import STATE, replace
from pmxcfs.core.options import MOUNTPOINT, STATE_DIR
from tests.support.daemon import Daemon
from tests.zfs.pool import new_pool, run

NODES = ("node1", "node2", "node3")
GUESTS = 67
PERIOD_S = 5
PERIODS = 36
"""Three minutes: a multiple of the minute in which our daemon checkpoints its database."""


def furnish(mount):
    (mount / "ha").mkdir()
    for number, node in enumerate(NODES, start=1):
        (mount / f"priv/lock/ha_agent_{node}_lock").mkdir(parents=True)
        (mount / f"nodes/{node}/qemu-server").mkdir(parents=True)
        for vmid in range(number * 1000, number * 1000 + GUESTS):
            (mount / f"nodes/{node}/qemu-server/{vmid}.conf").write_text("memory: 512\n")


def take_turn(mount, period, number):
    node, state = NODES[number], f"{time.time()} {STATE}"
    os.utime(mount / f"priv/lock/ha_agent_{node}_lock")
    replace(mount / f"nodes/{node}/lrm_status", state)
    if number == 0:
        replace(mount / "ha/manager_status", state * 4)
    if period % 12 == 4 * number:
        vmid = (number + 1) * 1000 + period % GUESTS
        (mount / f"priv/lock/vm-{vmid}").mkdir()
        replace(mount / f"nodes/{node}/qemu-server/{vmid}.conf", f"memory: {512 + period}\n")
        (mount / f"priv/lock/vm-{vmid}").rmdir()


def apply_load(mounts, periods):
    began_s = time.monotonic()
    for turn in range(periods * len(NODES)):
        for mount in mounts:
            take_turn(mount, *divmod(turn, len(NODES)))
        time.sleep(max(0, began_s + (turn + 1) * PERIOD_S / len(NODES) - time.monotonic()))


def main(reference):
    assert Path("/run/job/script").exists(), "only for the machine of ci/kernels.sh"
    Path("/etc/hosts").write_text(f"192.0.2.1 {os.uname().nodename}\n")  # the C daemon needs one
    daemon = Daemon(Path(tempfile.mkdtemp(dir="/run")))
    mounts = (daemon.mountpoint, MOUNTPOINT)
    with new_pool(400) as ours, new_pool(400) as theirs:
        ours.add_dataset("state", daemon.state_dir)
        theirs.add_dataset("state", STATE_DIR, "overlay=on")
        daemon.start("-l")
        run("sh", "-c", '"$0" -l >/dev/null 2>&1', reference)
        try:
            for mount in mounts:
                furnish(mount)
            apply_load(mounts, 13)  # until the new guests are in our database
            before, began_s = (ours.written_bytes, theirs.written_bytes), time.monotonic()
            apply_load(mounts, PERIODS)
            hours = (time.monotonic() - began_s) / 3600
            for name, pool, was in zip(("ours", "C"), (ours, theirs), before, strict=True):
                rate = (pool.written_bytes - was) / 2**20 / hours
                print(f"{name}: {rate:.0f} MiB an hour, over {hours * 3600:.0f} s")
        finally:
            os.kill(int(Path("/run/pve-cluster.pid").read_text()), signal.SIGKILL)
            daemon.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
