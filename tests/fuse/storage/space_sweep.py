"""Sweeps a disk's free space from nothing to 16 MiB, beside the C daemon (``PMXCFS_REFERENCE``).

The disk fills either before the daemon's start, or while it runs. Programs then save, move and
remove small files until one fails. The table has the number of steps that have worked.

1. This daemon gets at least as far as the C daemon, and to the end with 256 KiB or more.
   Below that on btrfs it may refuse sooner, where the C daemon risks SIGBUS. The last
   2 MiB of a ZFS pool come and go with its own writes, so there 2 MiB stand for 256 KiB.
2. A step that has failed has changed nothing, and the others survive an orderly reboot.
3. With 256 KiB or more, another program can still write after each step.
"""

import argparse
import os
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from itertools import product
from pathlib import Path

from pmxcfs.core.options import MOUNTPOINT, STATE_DIR
from tests.fuse.storage.operator_disks import PROGRAMS
from tests.fuse.storage.operator_host import (
    DATABASE,
    NAMESPACES,
    ViolationError,
    compare,
    files_in,
    private_host,
    read_with_sqlite,
    shell,
)

FILE_SYSTEMS = ("ext4", "ext4-root", "xfs", "btrfs")
FREE_KIB = (0, 64, 128, 256, 512, 1024, 2048, 4096, 7168, 16384)
MOMENTS = ("before", "running")
LEFT_BYTES = 40 * 2**20
OTHER = STATE_DIR / "other"


class Sweep:
    """Runs the cases on one file system."""

    def __init__(self, host, file_system, saves):
        self._host = host
        self.file_system = file_system
        self.enough_kib = 2048 if file_system == "zfs" else 256
        self.steps = ["remove", "move", *PROGRAMS, *["python"] * saves]
        host.disk_timeout_s = 300  # the default: a nearly full pool delays a write by many seconds
        host.reset(file_system)
        assert host.start("this"), host.log
        self._files = dict.fromkeys("abc", b"<old>\n")
        for name, content in self._files.items():
            (MOUNTPOINT / name).write_bytes(content)
        for number in range(50):
            (MOUNTPOINT / f".guest{number}").write_bytes(os.urandom(700))
        host.stop()
        OTHER.touch()
        self._template = shutil.copy(DATABASE, host.new_path())
        if file_system == "zfs":
            _fill_pool(STATE_DIR / "ballast", LEFT_BYTES // 2)
        else:
            ballast_bytes = shutil.disk_usage(STATE_DIR).free - LEFT_BYTES
            shell('fallocate -l "$1" "$2"', str(ballast_bytes), STATE_DIR / "ballast")

    def _fill(self, left_bytes):
        if self.file_system == "zfs":
            _fill_pool(STATE_DIR / "filler", left_bytes)
        else:
            self._host.fill(left_bytes)

    def run(self, release, moment, free_kib):
        """Return how many steps work; raise ViolationError."""
        host = self._host
        host.kill()
        host.reboot()
        host.free()
        if self.file_system == "zfs":
            shell('rm -f "$1"; zpool sync; zpool sync', STATE_DIR / "filler")
        shell('rm -f "$2"*; cp "$1" "$2"; sync -f "$2"', self._template, DATABASE)
        if moment == "before":
            self._fill(1024 * free_kib)
        if not host.start(release):
            if release == "C":
                return 0
            raise ViolationError("start", host.log.splitlines()[-1])
        if moment == "running":
            os.utime(MOUNTPOINT / "a")
            time.sleep(0.3)
            self._fill(1024 * free_kib)
        files, done = dict(self._files), 0
        while done < len(self.steps) and self._step(done, files):
            done += 1
            if release != "C" and free_kib >= self.enough_kib and not _can_another_program_write():
                raise ViolationError("last blocks", f"the disk is full after {done} steps")
        if release != "C":
            compare("failed call took effect", "the mount", files_in(MOUNTPOINT), files)
            host.stop()
            compare("lost", "the database", read_with_sqlite(DATABASE)[0], files)
        return done

    def _step(self, number, files):
        content, source = b"<content %d>\n" % number, self._host.scratch / "source"
        with suppress(OSError, RuntimeError):
            match self.steps[number]:
                case "remove":
                    (MOUNTPOINT / "b").unlink()
                    del files["b"]
                case "move":
                    (MOUNTPOINT / "c").rename(MOUNTPOINT / "d")
                    files["d"] = files.pop("c")
                case "python":
                    (MOUNTPOINT / "a").write_bytes(content)
                    files["a"] = content
                case program:
                    source.write_bytes(content)
                    shell(PROGRAMS[program], source, MOUNTPOINT / "a", input="")
                    files["a"] = content
            return True
        return False


def _fill_pool(path, left_bytes):
    """Approach the free space in steps. ZFS only reports ENOSPC megabytes after it is full."""
    with suppress(OSError), path.open("ab", buffering=0) as file:
        shell("zpool sync")
        while (excess_bytes := shutil.disk_usage(path).free - left_bytes) > 0:
            file.write(os.urandom(2**17) * max(1, excess_bytes * 7 // 8 // 2**17))
            shell("zpool sync")


def _can_another_program_write():
    with suppress(OSError):
        OTHER.write_bytes(os.urandom(8192))
        OTHER.write_bytes(b"")
        return True
    return False


def judge(sweep, moment, free_kib):
    """Return the cells for both daemons, and the verdict."""
    theirs = None
    if "PMXCFS_REFERENCE" in os.environ:
        theirs = sweep.run("C", moment, free_kib)
    try:
        ours = sweep.run("this", moment, free_kib)
    except ViolationError as violation:
        return theirs, None, ": ".join(violation.args)
    if free_kib >= sweep.enough_kib:
        needed = len(sweep.steps)
    elif sweep.file_system == "btrfs":
        needed = 0
    else:
        needed = theirs or 0
    return theirs, ours, "ok" if ours >= needed else "refused"


def main(arguments):
    """Run the sweep in new namespaces; return the exit status."""
    parser = argparse.ArgumentParser(prog="tests.fuse.storage.space_sweep", description=__doc__)
    add = parser.add_argument
    add("--file-system", nargs="+", default=FILE_SYSTEMS, help="default: %(default)s")
    add("--free-kib", nargs="+", type=int, default=FREE_KIB, help="default: %(default)s")
    add("--moment", nargs="+", choices=MOMENTS, default=MOMENTS, help="when the disk fills")
    add("--saves", type=int, default=200, help="after those of real programs; default: 200")
    add("--directory", type=Path, help="an empty directory on a small disk, which will be filled")
    add("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if not options.inside:
        module = [sys.executable, "-m", parser.prog, "--inside"]
        return subprocess.call([*NAMESPACES, *module, *arguments])
    status = 0
    print("file system", "filled", "free, KiB", "C daemon", "this daemon", "verdict", sep=" | ")
    with private_host("this", options.directory, None, None) as host:
        for file_system in options.file_system:
            sweep = Sweep(host, file_system, options.saves)
            for case in product(options.moment, options.free_kib):
                *counts, verdict = judge(sweep, *case)
                print(file_system, *case, *counts, verdict, sep=" | ", flush=True)
                if verdict != "ok":
                    print(*host.log.splitlines()[-12:], sep="\n", file=sys.stderr)
                    status = 1
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
