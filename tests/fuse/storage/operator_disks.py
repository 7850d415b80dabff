"""The rounds of ``operator_model`` in which real programs save on a full, slow or locked disk.

The model believes each program's exit status:

1. A save that has failed has changed nothing: not now, and not after a crash or a restart.
   Only a large save in place may have left its beginning, as on any file system.
2. A save that has succeeded survives those, an orderly reboot, and a crash that loses /run.
3. No lock stays without an owner.
4. A save only fails on a full disk.

The host is standalone, or alone in a cluster. So it has the only copy of each save.
The C daemon takes the same steps as a second opinion. It needs a restart after each failed save.
With ``PVE_PERL_LIB``, Proxmox's own code takes the lock.
"""

import os
import random
import subprocess
import time
from contextlib import ExitStack, suppress

from pmxcfs.core.options import MOUNTPOINT
from tests.fuse.storage.operator_host import (
    CLUSTERS,
    DATABASE,
    NAMES,
    WITHIN_S,
    ViolationError,
    compare,
    files_in,
)
from tests.support.polling import until

LOCKS = MOUNTPOINT / "priv/lock"
FILE_SYSTEMS = ("ext4", "unreserved", "btrfs")
LARGE_BYTES = 16 * 1024
SAVES_MAX = 400
"""No write-ahead log takes this many saves."""

PROGRAMS = {
    "cp": 'cp "$1" "$2"',
    "shell": 'cat "$1" >"$2"',
    "mv": 'mv "$1" "$2"',
    "vim": 'vim -u NONE -i NONE -Nnes -c "1r $1" -c 1d -c wq -c cq "$2"',
    "rename": 'cat "$1" >"$2.tmp.1" && mv "$2.tmp.1" "$2"',
}

FSYNC_MAY_FAIL_S = 5
"""vim calls ``fsync``, which can need three syncs, and fails with EIO after 11 s."""

_CFS_LOCK = """perl -I "$PVE_PERL_LIB" -MPVE::Cluster -e '$| = 1;
    PVE::Cluster::cfs_lock_domain("model", 2, sub { print "locked\\n"; <STDIN> })'"""
_MKDIR_LOCK = f"mkdir {LOCKS}/model && {{ echo locked; read -r; rmdir {LOCKS}/model; }}"

STORIES = {
    "cp on a full btrfs": "disks btrfs, fill, save cp a 300, kill, free",
    "a lock while the disk fills": "disks unreserved, lock, fill, exhaust rename a 30000, unlock",
    "the end of the log": "disks ext4, fill, exhaust cp a 900000, save vim b 900000, reboot",
    "small saves to the end": "disks ext4, fill, exhaust shell a 300, save vim b 300, reboot",
    "a nearly full btrfs": "disks btrfs, save cp a 30000, fill 8000, save vim a 300, "
    "free, fill 11500, save cp b 950000",
    "a killed container": "disks ext4, save rename a 300, crash, cluster one-member, "
    "save shell b 300, crash",
    "a crash on a full disk": "disks ext4, fill, exhaust rename a 30000, save shell b 300, crash",
    "a quota": "disks large-btrfs, quota 0, save rename a 30000, save cp b 300, reboot",
    "one member": "disks unreserved, cluster one-member, fill, exhaust cp a 300, reboot",
    "forced quorum": "disks ext4, cluster expected-1, fill, exhaust rename a 900000, reboot",
    "one of two nodes": "disks btrfs, cluster two-node, fill, save cp a 300, lock, reboot",
    "a reboot before a slow sync of config.db.past": "disks ext4, cluster one-member, "
    "restart 12, save cp a 300, reboot",
    "a reboot with slow syncs": "disks ext4, slow 15, save cp a 300, reboot",
    "a reboot during a checkpoint": "disks ext4, save cp a 300, slow 15, pause 9, "
    "save shell b 300, reboot",
    "a reboot with a locked database": "disks ext4, lock-database 6, save cp a 300, reboot",
}


class User:
    """Performs steps, and remembers what the programs were told."""

    def __init__(self, host, release, cleanup):
        self._host, self._release, self._cleanup = host, release, cleanup
        self._files, self._serial, self._holder = {}, 0, None
        self._sync_s = 0

    def disks(self, file_system):
        self._host.reset(file_system)
        self._start()
        LOCKS.mkdir(parents=True)
        for name in NAMES:
            self.save("cp", name, 300)
        self.restart()

    def cluster(self, kind):
        self._host.form_cluster(kind)
        self.restart()

    def save(self, program, name, size_bytes):
        self._serial += 1
        noise = random.Random(self._serial).randbytes(int(size_bytes) // 2).hex()
        content, source = f"<content {self._serial}>{noise}\n".encode(), self._host.new_path()
        source.write_bytes(content)
        command = ["bash", "-c", PROGRAMS[program], "bash", source, MOUNTPOINT / name]
        with self._host.unblocking_the_c_daemon():
            ended = subprocess.run(command, input=b"", capture_output=True, check=False)
        source.unlink(missing_ok=True)
        if not ended.returncode:
            self._files[name] = content
        elif program == "vim" and self._sync_s >= FSYNC_MAY_FAIL_S:
            if files_in(MOUNTPOINT).get(name) == content:  # otherwise it must be the old content
                self._files[name] = content
        elif not self._host.is_full:
            raise ViolationError("refused", f"{program} fails with free space: {ended.stderr}")
        elif self._release == "C":
            self.restart()
        elif program != "rename" and len(content) > LARGE_BYTES:
            left = files_in(MOUNTPOINT).get(name)
            if content.startswith(left or b""):
                self._files[name] = left
        promise = "failed call took effect" if ended.returncode else "lost"
        compare(promise, f"after {program}, the mount", files_in(MOUNTPOINT), self._files)
        return not ended.returncode

    def exhaust(self, program, name, size_bytes):
        """Add files and save, until the full disk refuses the save."""
        if not self._host.is_full:
            return
        for _ in range(SAVES_MAX):
            with suppress(OSError):
                (MOUNTPOINT / f".ballast{self._serial}").write_bytes(os.urandom(200_000))
            if not self.save(program, name, size_bytes):
                return

    def lock(self):
        if self._holder is None:
            script = _CFS_LOCK if "PVE_PERL_LIB" in os.environ else _MKDIR_LOCK
            self._holder = self._begin(["bash", "-c", script])
            if not self._holder.stdout.readline() and not self._host.is_full:
                raise ViolationError("refused", "a lock is refused with free space")

    def unlock(self):
        if self._holder is not None:
            self._holder.communicate()
            self._holder = None
            if self._release != "C" and any(LOCKS.iterdir()):
                raise ViolationError("orphan", "a lock has stayed without an owner")

    def fill(self, left_kib=0):
        self._host.fill(1024 * int(left_kib))

    def quota(self, left_kib):
        self._host.limit(1024 * int(left_kib))

    def free(self):
        def is_writable():
            with suppress(OSError):
                os.utime(LOCKS)
                return True

        self._host.free()
        if self._release == "C":
            self.restart()
        until(is_writable, "changes are accepted again", within_s=WITHIN_S)

    def slow(self, sync_s):
        self._sync_s = int(sync_s)
        self._host.syncs.take(1000 * int(sync_s))

    def pause(self, seconds):
        time.sleep(float(seconds))

    def lock_database(self, seconds):
        commands = (".timeout 60000", "BEGIN IMMEDIATE", f".shell echo; sleep {seconds}")
        if not self._host.is_full:  # sqlite3 could die of SIGBUS
            self._begin(["sqlite3", DATABASE, *commands]).stdout.readline()

    def kill(self):
        self._come_back(self._host.kill)

    def restart(self, sync_s=0):
        self._come_back(self._host.shut_down, sync_s=sync_s)

    def reboot(self):
        self._come_back(self._host.shut_down, self._host.reboot)

    def crash(self):
        self._come_back(self._host.kill, self._host.reboot)

    def _come_back(self, *steps, sync_s=0):
        self.unlock()
        for step in steps:
            step()
        self._cleanup.close()
        if self._host.is_full:  # a log that keeps growing takes what the stop has freed
            self._host.fill()
        self._start(sync_s)
        compare("lost", "after a start, the mount", files_in(MOUNTPOINT), self._files)
        # As with the C daemon, a reboot brings back a lock whose release the disk has not taken.
        may_be_back = self._host.reboot in steps and (
            self._host.is_full or self._host.kill in steps
        )
        for lock in LOCKS.iterdir():
            if self._release != "C" and not may_be_back:
                raise ViolationError("orphan", "a released lock is back")
            lock.rmdir()

    def _start(self, sync_s=0):
        self.slow(sync_s)
        if self._release == "C":
            self._host.free()
        options = [] if self._release == "C" else ["--history=1", "--disk-timeout=300"]
        if not self._host.start(self._release, *options):
            raise ViolationError("start", f"{self._release} does not start")

    def _begin(self, command):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        return self._cleanup.enter_context(subprocess.Popen(command, **pipes))


def run(host, steps, release):
    """Perform steps with a daemon of this release; raise ViolationError."""
    with ExitStack() as cleanup:
        user = User(host, release, cleanup)
        for step in [*steps, "unlock", "slow 0", "free", "restart"]:
            verb, *words = step.split()
            getattr(user, verb.replace("-", "_"))(*words)


def random_steps(rng):
    """Return one or two lives of a daemon, each with a fault, some saves, and an end."""

    def save(verb="save"):
        size_bytes = rng.choice((300, 300, 30_000, 900_000))
        return f"{verb} {rng.choice([*PROGRAMS])} {rng.choice(NAMES)} {size_bytes}"

    def perhaps(*steps):
        return [step for step in steps if rng.random() < 0.5]

    steps = [f"disks {rng.choice(FILE_SYSTEMS)}"]
    steps += perhaps(f"cluster {rng.choice([*CLUSTERS])}")
    for _ in range(rng.randint(1, 2)):
        steps += perhaps(save(), "lock")
        full = [
            f"fill {rng.choice((0, 0, 0, 1500, 4000, 8000, 11_000))}",
            *perhaps(save(), save("exhaust"), "lock"),
        ]
        slow = [f"slow {rng.choice((1, 5, 15))}", *perhaps("pause 9")]
        steps += rng.choice((full, full, full, slow, slow, ["lock-database 6"]))
        steps += [save(), rng.choice(("kill", "restart", "reboot", "crash")), *perhaps("free")]
    return steps
