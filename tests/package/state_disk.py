"""Gives a machine's state directory a disk that a test can fill or stall."""

import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults.disks import set_failures
from pmxcfs_lab.node.disk_layer import SOCKET
from pmxcfs_lab.node.paths import AGENT_FOLDER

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
    """The lab's simulated disk. As with a real one, no signal ends a call that waits for it."""

    def __init__(self, machine):
        self._machine = machine
        machine.run("systemctl stop pve-cluster")
        try:
            self.resume()  # this mounts it
        except LabError:  # its socket appears a moment later
            machine.until(f"ls {DATA} && test -S {AGENT_FOLDER}/{SOCKET}")
        machine.run("systemctl start pve-cluster")

    def stall(self):
        set_failures(self._machine.lab, self._machine.name, stalled=True)

    def resume(self):
        set_failures(self._machine.lab, self._machine.name, stalled=False)


def stored_files(machine):
    """Return the content of each file, as a daemon that only knows SQLite finds it."""
    with tempfile.TemporaryDirectory() as copy:
        for name in ("config.db", "config.db-wal"):
            content = machine.lab.exec(machine.name, "cat", f"{DATA}/{name}").stdout
            Path(copy, name).write_bytes(content)
        with closing(sqlite3.connect(Path(copy, "config.db"))) as connection:
            return dict(connection.execute("SELECT name, data FROM tree"))
