"""Real ZFS pools with the settings of Proxmox's installer, in the machine of `ci/kernels.sh zfs`.

As a program, it runs a command beside a new pool: ``pool.py SIZE_MIB COMMAND...``. In the command,
``{directory}`` stands for an empty dataset, and ``{device}`` for the device mapper's name.
"""

import errno
import os
import secrets
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

SETTINGS = "-o ashift=12 -o cachefile=none -O compression=on -O relatime=on -O mountpoint=none"


def run(*words):
    ended = subprocess.run([*map(str, words)], capture_output=True, text=True, check=False)
    assert ended.returncode == 0, f"{words}: {ended.stderr}"
    return ended.stdout.strip()


class Pool:
    """A pool on a block device. The device mapper lies between them, and can fail all I/O."""

    def __init__(self, name, device):
        self.name = name
        self._device = Path(device)
        self._sectors = run("blockdev", "--getsz", device)
        self._linear = f"0 {self._sectors} linear {device} 0"
        run("modprobe", "dm-mod")
        run("dmsetup", "--noudevsync", "create", name, "--table", self._linear)
        run("dmsetup", "mknodes", name)

    def create(self):
        run("zpool", "create", *SETTINGS.split(), self.name, f"/dev/mapper/{self.name}")

    def load(self):
        run("zpool", "import", "-f", "-o", "cachefile=none", "-d", "/dev/mapper", self.name)

    def add_dataset(self, name, path, *properties):
        """Mount a new dataset on ``path``, and return its full name."""
        options = [word for each in (f"mountpoint={path}", *properties) for word in ("-o", each)]
        run("zfs", "create", *options, f"{self.name}/{name}")
        path.chmod(0o750)
        return f"{self.name}/{name}"

    def fill(self, directory):
        """Write data that cannot be compressed, until not even a small file fits."""
        block = os.urandom(2**20)
        for number, size_bytes in enumerate((2**20, 2**14, 2**12)):
            try:
                with (directory / f"filler{number}").open("wb", buffering=0) as file:
                    while True:
                        file.write(block[:size_bytes])
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
            self.sync()

    def make_room(self, directory):
        for filler in directory.glob("filler*"):
            filler.unlink()
        run("zpool", "wait", "-t", "free", self.name)
        self.sync()

    def sync(self):
        run("zpool", "sync", self.name)

    @property
    def state(self):
        return Path(f"/proc/spl/kstat/zfs/{self.name}/state").read_text().strip()

    @property
    def written_bytes(self):
        """How much the device has been given to write."""
        return 512 * int(Path(f"/sys/block/{self._device.name}/stat").read_text().split()[6])

    @contextmanager
    def failing(self):
        """Fail all I/O during the block. ZFS suspends the pool at its next write."""
        self._map(f"0 {self._sectors} error")
        try:
            yield
        finally:
            self._map(self._linear)
            run("zpool", "clear", self.name)

    def _map(self, table):
        run("dmsetup", "load", self.name, "--table", table)
        run("dmsetup", "--noudevsync", "--nolockfs", "resume", self.name)


@contextmanager
def new_pool(size_mib=160):
    """Yield a pool whose device is in memory. ZFS keeps up to half of a small pool for itself."""
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as image:
        image.truncate(size_mib * 2**20)
        run("modprobe", "loop")
        device = run("losetup", "--find", "--show", image.name)
        pool = Pool(f"pool{secrets.token_hex(3)}", device)
        pool.create()
        try:
            yield pool
        finally:
            run("zpool", "destroy", "-f", pool.name)
            run("dmsetup", "--noudevsync", "remove", "--deferred", pool.name)
            run("losetup", "--detach", device)


def main(size_mib, *words):
    directory = Path(tempfile.mkdtemp())
    with new_pool(int(size_mib)) as pool:
        pool.add_dataset("tmp", directory)
        return subprocess.call(
            [each.format(directory=directory, device=pool.name) for each in words]
        )


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
