"""A host for ``operator_model``: real daemons of several releases, on a disk that can fail.

It needs private namespaces, in which all daemons use the default paths, as the C daemon must.
"""

import json
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import threading
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from pmxcfs_lab.eventually import PATIENCE

from bench.slow_disk import SlowDisk
from pmxcfs.core.options import DATABASE_NAME, MOUNTPOINT, RUN_DIR, STATE_DIR
from tests.support.polling import until
from tests.support.releases import source_of

DATABASE = STATE_DIR / DATABASE_NAME
COROSYNC_CONF = Path("/etc/corosync/corosync.conf")
MEMBERS = MOUNTPOINT / ".members"
WITHIN_S = 60 * PATIENCE
DISK_TIMEOUT_S = 4
"""After this long, a daemon refuses the changes that wait for a stalled or full disk."""

FREED_BYTES = 16 * 2**20
"""At least this much is free on a disk that has not been filled."""

NAMESPACES = ("unshare", "--mount", "--net", "--uts", "--pid", "--fork", "--mount-proc")

FILE_SYSTEMS = {
    "ext4": ("64M", "ext4 -Fb 4096 -m 0"),
    "unreserved": ("64M", "ext4 -Fb 4096 -m 0 -O ^extent,^64bit"),  # it has no fallocate
    "btrfs": ("160M", "btrfs -f"),
    "large-btrfs": ("1G", "btrfs -f"),
    "ext4-root": ("400M", "ext4 -Fb 4096"),  # only root may use its last 20 MiB
    "xfs": ("320M", "xfs -f"),
}
CLUSTERS = {
    "one-member": (1, ""),
    "expected-1": (3, ""),
    "two-node": (2, "two_node: 1\nwait_for_all: 0"),
}
"""Ways to be alone in a cluster: how many nodes it has, and its quorum settings."""

STOP_TIMEOUT_S = 10 * PATIENCE
"""When the unit kills a stopping daemon, unless that asks for more time."""

NAMES = ("a", "b", "c", "d")
GENERATED = (".", "cluster-id")
"""How the names of the files begin that a daemon generates."""

_REPAIRS = {
    "update": "UPDATE tree SET data = '{value}' WHERE name = '{name}'",
    "delete": "DELETE FROM tree WHERE name = '{name}'",
    "rename": "UPDATE tree SET name = '{value}' WHERE name = '{name}'",
    "rmdir": "DELETE FROM tree WHERE name IN ('old', 'late')",
    "unlock": "DELETE FROM tree WHERE name = 'ha_lock'",
    "spare": "CREATE TABLE IF NOT EXISTS tree_bak AS SELECT * FROM tree; "
    "CREATE INDEX IF NOT EXISTS names ON tree (name)",
}


class ViolationError(AssertionError):
    """A promise is broken. The first argument names it."""


def compare(promise, what, found, served):
    for name in NAMES:
        if found.get(name) != served.get(name):
            contents = f"{brief(found.get(name))} instead of {brief(served.get(name))}"
            raise ViolationError(promise, f"{what} differs in {name}: {contents}")


def brief(content):
    return "no file" if content is None else repr(content[: content.find(b">") + 1])


def run_sql(verb, name, value, database=DATABASE):
    """Repair a database with the sqlite3 shell."""
    statement = _REPAIRS[verb].format(name=name, value=value)
    shell('sqlite3 -cmd ".timeout 60000" "$1" "$2"', database, statement)


def shell(script, *arguments, **options):
    """Run a script, which must succeed."""
    ended = subprocess.run(
        ["bash", "-c", script, "bash", *arguments],
        capture_output=True,
        text=True,
        check=False,
        **options,
    )
    if ended.returncode:
        raise RuntimeError(f"{script}: {ended.stdout}{ended.stderr}")


def read_with_sqlite(database, *, with_wal=True):
    """Return the files and the mark of a database, without any code of pmxcfs."""
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory, "copy")
        suffixes = ("", "-wal") if with_wal else ("",)
        for suffix in suffixes:
            with suppress(FileNotFoundError):
                shutil.copyfile(f"{database}{suffix}", f"{copy}{suffix}")
        with closing(sqlite3.connect(copy)) as connection, suppress(sqlite3.OperationalError):
            query = "SELECT name, CAST(data AS BLOB) FROM tree WHERE inode AND type = 8"
            rows = connection.execute(query)
            files = {name: data or b"" for name, data in rows}
            return files, connection.execute("PRAGMA user_version").fetchone()[0]
    return {}, 0


def files_in(directory):
    """Return the content of the files at the top of a tree, without the generated ones."""
    paths = (path for path in directory.iterdir() if not path.name.startswith(GENERATED))
    return {path.name: path.read_bytes() for path in paths if path.is_file()}


@contextmanager
def private_host(subject, directory, stall, thaw):
    """Yield a host. Each round gets a new file system, unless ``directory`` names one."""
    with tempfile.TemporaryDirectory(prefix="pmxcfs-operator-") as name:
        shell(
            """set -e; cd "$1"; mount -t tmpfs -o mode=700 none .; cd "$1"
            mkdir disk etc etc.work lib lib.work
            mount -t overlay -o lowerdir=/etc,upperdir=$1/etc,workdir=$1/etc.work none /etc
            mount -t overlay -o lowerdir=/var/lib,upperdir=$1/lib,workdir=$1/lib.work none /var/lib
            mkdir -p /etc/pve /var/lib/pve-cluster
            echo node1 >/proc/sys/kernel/hostname || hostname node1
            echo '192.0.2.1 node1' >/etc/hosts
            rm -f /etc/corosync/corosync.conf
            mount -t tmpfs none /dev/shm
            mount -t tmpfs -o size=64m,mode=755 none /run""",
            name,
        )
        if directory is None:
            directory = Path(name, "disk")
            stall, thaw = (f"fsfreeze --{verb} {directory}" for verb in ("freeze", "unfreeze"))
        host = Host(subject, Path(name, "round"), directory, stall, thaw)
        try:
            yield host
        finally:
            host.clear()
            shell('umount --lazy "$1"', name)


class Host:
    """The machine and what can be done to it.

    Attributes:
        subject: the release under test, whose tools the operator uses.
        release: that of the running daemon, or None.
        scratch: a directory on another disk, for backups.
        syncs: delays the syncs of all daemons.
    """

    def __init__(self, subject, scratch, disk, stall, thaw):
        self.subject, self.scratch = subject, scratch
        self.release = self._process = self._corosync = None
        self.syncs = SlowDisk(scratch.parent)
        self.is_stalled = self._has_quota = False
        self.disk_timeout_s = DISK_TIMEOUT_S
        self.can_stall = stall is not None
        self._disk, self._stall, self._thaw = disk, stall, thaw
        self._serial = 0

    @property
    def is_full(self):
        return (self._disk / "filler").exists()

    @property
    def log(self):
        return (self.scratch / "log").read_text(errors="replace")

    def new_path(self):
        self._serial += 1
        return self.scratch / str(self._serial)

    def clear(self):
        """End the daemon, and remove all files."""
        self.kill()
        self._leave_cluster()
        self.free()
        self.reboot()
        if self.scratch.exists():
            shell('umount "$1"; rm -rf "$2" "$3"', STATE_DIR, self._disk / "state", self.scratch)

    def reset(self, file_system="ext4"):
        """Begin with an empty disk."""
        self.clear()
        self.syncs.take(0)
        if self._disk.parent == self.scratch.parent:
            shell(
                'umount -q "$1"; rm -f "$1.img"; truncate -s "$2" "$1.img" && '
                'mkfs.$3 -q "$1.img" && mount -o loop "$1.img" "$1"',
                self._disk,
                *FILE_SYSTEMS[file_system],
            )
        self.scratch.mkdir()
        (self.scratch / "log").touch()
        shell('mkdir "$1" && mount --bind "$1" "$2"', self._disk / "state", STATE_DIR)

    # Corosync.

    @property
    def is_clustered(self):
        return self._corosync is not None

    def form_cluster(self, kind):
        """Start a corosync that has quorum alone. The next daemon that starts joins it."""
        count, quorum = CLUSTERS[kind]
        nodes = "".join(
            f"node {{\nname: node{each}\nnodeid: {each}\nring0_addr: 192.0.2.{each}\n}}\n"
            for each in range(1, count + 1)
        )
        text = (
            "totem {\nversion: 2\ncluster_name: model\nconfig_version: 1\ntransport: udpu\n}\n"
            f"quorum {{\nprovider: corosync_votequorum\n{quorum}\n}}\nnodelist {{\n{nodes}}}\n"
            "logging {\nto_syslog: no\nto_stderr: no\n}\nsystem {\nsched_rr: no\n}\n"
        )
        shell("mkdir -p /etc/corosync; ip link set lo up; ip address replace 192.0.2.1/24 dev lo")
        for path in (MOUNTPOINT / "corosync.conf", COROSYNC_CONF):
            path.write_text(text)
        self._corosync = subprocess.Popen(["corosync", "-f"])
        option = "-e 1" if kind == "expected-1" else "-s"
        command = f"corosync-quorumtool {option} && corosync-quorumtool -s"
        until(lambda: not subprocess.getstatusoutput(command)[0], within_s=WITHIN_S)

    @contextmanager
    def unblocking_the_c_daemon(self):
        """Kill a C daemon if the block hangs. In a cluster, a call whose commit fails does."""
        timer = threading.Timer(STOP_TIMEOUT_S, self._process.kill)
        if self.release == "C" and self.is_clustered and self.is_full:
            timer.start()
        try:
            yield
        finally:
            timer.cancel()

    def _leave_cluster(self):
        if self._corosync is not None:
            self._corosync.kill()
            self._corosync.wait()
            self._corosync = None
            COROSYNC_CONF.unlink()

    # Daemons.

    def start(self, release, *options):
        """Start a daemon; return whether it serves /etc/pve."""
        command = [sys.executable, "-m", "pmxcfs", "--history=0"]
        if release == "C":
            command = [os.environ["PMXCFS_REFERENCE"]]
        elif release != "0.2.0":
            command.append(f"--disk-timeout={self.disk_timeout_s}")
        with (self.scratch / "log").open("a") as log:
            self._process = process = subprocess.Popen(
                [*command, "-f", *([] if self.is_clustered else ["-l"]), *options],
                cwd=source_of(release),
                env=os.environ | self.syncs.environment,
                stdout=log,
                stderr=log,
            )
        self.release = release

        def is_ready():
            is_mounted = (MOUNTPOINT / ".version").exists()
            return is_mounted and (release == "C" or self.log.count("] info: ready") > readies)

        readies = self.log.count("] info: ready")
        until(lambda: process.poll() is not None or is_ready(), within_s=WITHIN_S)
        if process.poll() is not None:
            self.kill()
        elif self.is_clustered:
            until(lambda: '"quorate": 1' in MEMBERS.read_text(), within_s=WITHIN_S)
        return self.release is not None

    def stop(self):
        """Return whether SIGTERM has sufficed. The C daemon may miss it, and is then killed."""
        self.thaw()
        self._process.terminate()
        with suppress(subprocess.TimeoutExpired if self.release == "C" else ()):
            self._process.wait(WITHIN_S)
        has_ended = self._process.poll() is not None
        self.kill()
        return has_ended

    def shut_down(self):
        """Send SIGTERM, and SIGKILL after the unit's timeout, without any extension."""
        self._process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(STOP_TIMEOUT_S)
        self.kill()

    def kill(self):
        if self._process is not None:
            self._process.kill()
        self.thaw()  # a thread that waits for the disk cannot end before
        if self._process is not None:
            self._process.wait(WITHIN_S)
            shell('umount --lazy --no-canonicalize "$1" || true', MOUNTPOINT)
        self.release = self._process = None

    def reboot(self):
        """Empty /run. Unsynced writes survive: ``tests.sim.disk_soak`` covers their loss."""
        shell("find /run -mindepth 1 -delete")

    def tool(self, name, *arguments):
        """Run the subject's ``pmxcfs-db`` or ``pmxcfs-ctl``."""
        module = f"tools.{name}" if self.subject == "this" else f"cli.{name}.command_line"
        program = f"from pmxcfs.{module} import main; main()"
        ended = subprocess.run(
            [sys.executable, "-c", program, *map(str, arguments)],
            cwd=source_of(self.subject),
            capture_output=True,
            text=True,
            timeout=WITHIN_S,
            check=False,
        )
        with (self.scratch / "log").open("a") as log:
            print(name, *arguments, f"= {ended.returncode}", ended.stderr, file=log)
        return ended

    def extract(self, path):
        """Return the files that ``pmxcfs-db extract`` finds; None if it fails."""
        target = self.new_path()
        return None if self.tool("db", "extract", path, target).returncode else files_in(target)

    def status(self):
        """Return the logs that ``pmxcfs-ctl status`` names, and whether they make it fail."""
        ended = self.tool("ctl", "status", "--json")
        answer = json.loads(ended.stdout)
        concerns = [each["code"] for each in answer["findings"]["concerns"]]
        is_failing = ended.returncode == 1 and "left-out-journal" in concerns
        return [*map(Path, answer["status"]["left_out_journals"])], is_failing

    # Disks.

    def stall(self):
        if self.can_stall and not self.is_stalled:
            self.is_stalled = True
            shell(self._stall)

    def thaw(self):
        if self.is_stalled:
            self.is_stalled = False
            shell(self._thaw)

    def fill(self, left_bytes=0):
        self.thaw()
        spare = self._disk / "spare"
        if left_bytes:
            with suppress(OSError):
                spare.write_bytes(os.urandom(left_bytes))
        _fill(self._disk / "filler")
        if left_bytes:
            shell('rm -f "$1"; sync -f "$2"', spare, self._disk)

    def free(self):
        self.thaw()
        if self._has_quota:
            shell('btrfs quota disable "$1"', self._disk)
            self._has_quota = False
        if self.is_full:
            shell('rm "$1/filler"; sync -f "$1"', self._disk)
            # ZFS frees the space in the background.
            until(lambda: shutil.disk_usage(self._disk).free > FREED_BYTES, within_s=WITHIN_S)

    def limit(self, left_bytes):
        """Set a btrfs quota this far above the used space. ``statvfs`` does not show it."""
        shell(
            """set -e; btrfs quota enable "$1"; btrfs quota rescan -w "$1"; sync -f "$1"
            used=$(btrfs qgroup show --raw "$1" | awk '$1 == "0/5" { print $2 }')
            touch "$1/filler"; btrfs qgroup limit $((used + $2)) "$1" """,
            self._disk,
            str(left_bytes),
        )
        self._has_quota = True

    def fill_run(self):
        _fill(RUN_DIR.with_name("filler"))

    def free_run(self):
        RUN_DIR.with_name("filler").unlink(missing_ok=True)


def _fill(path):
    """Fill a file system, even one that compresses."""
    with suppress(OSError), path.open("ab", buffering=0) as file:
        for size_bytes in (2**20, 1024):
            with suppress(OSError):
                while True:
                    file.write(os.urandom(size_bytes))
            with suppress(OSError):
                os.fsync(file.fileno())
