"""Gives a machine's state directory a disk that a test can fill or stall."""

import os
import sqlite3
import stat
import subprocess
import tempfile
from contextlib import closing
from pathlib import Path

DATA = "/var/lib/pve-cluster"


class SmallDisk:
    """A new, empty file system of 64 MiB."""

    FILL = f"cat /dev/zero >>{DATA}/filler"

    def __init__(self, machine):
        self._machine = machine
        machine.run(f"systemctl stop pve-cluster && mount -t tmpfs -o size=64m,mode=750 - {DATA}")
        machine.run("systemctl start pve-cluster")

    def fill(self):
        self._machine.run(f"! {self.FILL}")

    def make_room(self):
        self._machine.run(f"rm {DATA}/filler")


class StallingDisk:
    """A new ext4 file system that can be frozen. No signal ends a call that waits for it.

    Call ``resume`` before the machine stops.
    """

    def __init__(self, machine, file):
        self._machine = machine
        subprocess.run(["mke2fs", "-qF", "-t", "ext4", "-b", "4096", file, "256M"], check=True)
        device = subprocess.check_output(["losetup", "--find", "--show", file], text=True).strip()
        try:
            machine.run("systemctl stop pve-cluster && mount --mkdir -t tmpfs - /run/disks")
            os.mknod(machine.disk / "run/disks/state", stat.S_IFBLK, Path(device).stat().st_rdev)
            machine.run(f"mount -o noatime /run/disks/state {DATA} && chmod 750 {DATA}")
        finally:
            subprocess.run(["losetup", "--detach", device], check=True)  # at the last unmount
        machine.run("systemctl start pve-cluster")

    def stall(self):
        self._machine.run(f"fsfreeze --freeze {DATA}")

    def resume(self):
        self._machine.try_to(f"fsfreeze --unfreeze {DATA}")  # fails if it is not frozen


def stored_files(machine):
    """Return the content of each file, as a daemon that only knows SQLite finds it."""
    with tempfile.TemporaryDirectory() as copy:
        for name in ("config.db", "config.db-wal"):
            content = machine.lab.exec(machine.name, "cat", f"{DATA}/{name}").stdout
            Path(copy, name).write_bytes(content)
        with closing(sqlite3.connect(Path(copy, "config.db"))) as connection:
            return dict(connection.execute("SELECT name, data FROM tree"))
