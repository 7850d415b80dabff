"""The lab node on which the oracle runs: its daemon, its /etc/pve and its commands."""

import gc
import io
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from importlib import import_module
from pathlib import Path
from pkgutil import walk_packages

HERE = Path(__file__).parent
MOUNT = Path("/etc/pve")
RUN = Path("/run/oracle")
STORAGES = RUN / "storages"
STATE = Path("/var/lib/pve-cluster")
TASKS = Path("/var/log/pve/tasks")
PID_FILES = Path("/run/qemu-server")
BACKUPS = Path("/var/backups/pmxcfs")
POOLS = RUN / "pools.json"  # the state of Mocks.pm
PERL = "/usr/bin/perl"  # the one on the PATH is a stand-in
NODE = "node1"
START_WITHIN_S = 120
C_START_WITHIN_S, C_STARTS_MAX = 10, 6

PRIVATE = (STATE, BACKUPS, TASKS, STORAGES, PID_FILES, Path("/var/lib/pve-manager/jobs"))
"""The folders that each history finds empty. They are in memory, since no disk is under test."""


def prepare():
    """Take pmxcfs over from the lab, and create the folders that Proxmox's programs expect."""
    subprocess.run(["systemctl", "stop", "pve-cluster"], check=True)
    for folder in PRIVATE:
        folder.mkdir(parents=True, exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", folder], check=True)
    for name in ("pve-manager", "qemu-server", "lxc"):
        Path("/run/lock", name).mkdir(parents=True, exist_ok=True)
    os.mkfifo(RUN / "idle")
    (RUN / "bin").mkdir()
    (RUN / "bin/dpkg-query").symlink_to("/bin/true")  # the list of packages slows each backup
    if socket.gethostname() != NODE:  # each standalone host is the node of the recordings
        (RUN / "hosts").write_text(
            f"127.0.0.1 localhost\n{socket.gethostbyname(socket.gethostname())} {NODE}\n"
        )
        subprocess.run(["mount", "--bind", RUN / "hosts", "/etc/hosts"], check=True)
        socket.sethostname(NODE)
    os.environ["PATH"] = f"{RUN}/bin:{os.environ['PATH']}"


def preload_product():
    """Import the commands once, which takes longer than running one."""
    import_module("pmxcfs.daemon.main")
    for module in walk_packages(import_module("pmxcfs.tools").__path__, "pmxcfs.tools."):
        import_module(module.name)
    # The first command line imports more of the libraries.
    sys.argv = ["pmxcfs-ctl", "backup", "--list", "--keep", "1", "--json"]
    with suppress(SystemExit), redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        import_module("pmxcfs.tools.ctl").main()
    gc.freeze()


def _fork_command(entry_point, words, output):
    """Run one of the product's commands in a session of its own, and return its process id."""
    sys.stdout.flush()
    if pid := os.fork():
        return pid
    status = 70
    try:
        os.setsid()
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
        sys.argv = list(words)
        import_module(entry_point).main()
        status = 0
    except SystemExit as end:
        status = end.code or 0
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status if isinstance(status, int) else 1)


def ctl(*words):
    """Run pmxcfs-ctl, and return its exit status and output."""
    with tempfile.TemporaryFile("w+", dir=RUN) as output:
        pid = _fork_command("pmxcfs.tools.ctl", ["pmxcfs-ctl", *words], output)
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        output.seek(0)
        return status, output.read()


def shell(command):
    """Run an operator's command line in a new session."""
    subprocess.run(["sh", "-c", command], cwd=MOUNT, start_new_session=True, check=True)


def hand_over(daemon, damages_database):
    """Let the lab's systemctl run pmxcfs, since the restore of a whole host restarts it."""
    os.kill(daemon, signal.SIGTERM)
    os.waitid(os.P_PID, daemon, os.WEXITED | os.WNOWAIT)
    if damages_database:
        size = (STATE / "config.db").stat().st_size
        (STATE / "config.db").write_bytes(b"\xff" * max(size, 4096))
        (STATE / "config.db-wal").unlink(missing_ok=True)
    start = ["systemctl", "start", "pve-cluster"]
    subprocess.run(start, check=not damages_database, capture_output=True)


def take_back():
    subprocess.run(["systemctl", "stop", "pve-cluster"], check=True)


@contextmanager
def _daemon(c_daemon, is_cluster, keeps_history):
    """About one start of the C daemon in a hundred never gets a writable mount, and is repeated."""
    for starts_left in reversed(range(C_STARTS_MAX if c_daemon else 1)):
        pid = _start(c_daemon, is_cluster, keeps_history)
        is_patient = is_cluster or not starts_left
        try:
            if _wait_for_start(pid, START_WITHIN_S if is_patient else C_START_WITHIN_S):
                yield pid
                return
        finally:
            _stop(pid)
    sys.exit("/etc/pve has not become writable")


def _start(c_daemon, is_cluster, keeps_history):
    options = ["-f"] if is_cluster else ["-f", "-l"]
    with (RUN / "daemon.log").open("w") as log:
        if c_daemon:
            redirect = [(os.POSIX_SPAWN_DUP2, log.fileno(), target) for target in (1, 2)]
            return os.posix_spawn(
                c_daemon, [c_daemon, *options], os.environ, file_actions=redirect, setsid=True
            )
        options += [] if keeps_history else ["--history=0"]
        return _fork_command("pmxcfs.__main__", ["pmxcfs", *options], log)


def _stop(pid):
    os.killpg(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    subprocess.run(["umount", "--lazy", "--quiet", MOUNT], check=False)
    for segment in Path("/dev/shm").glob(f"qb-{pid}-*"):
        shutil.rmtree(segment, ignore_errors=True)


def _wait_for_start(pid, within_s):
    """Return whether the mount has become writable. A daemon that hangs is killed."""
    watchdog = threading.Timer(within_s, os.kill, [pid, signal.SIGKILL])
    watchdog.start()
    try:
        while not _is_writable():
            if os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                print(f"The daemon has not started: {(RUN / 'daemon.log').read_text()}")
                return False
            time.sleep(0.01)
        return True
    finally:
        watchdog.cancel()
        watchdog.join()


def _is_writable():
    try:
        if not (MOUNT / ".version").exists():
            return False
        (MOUNT / "nodes").mkdir(exist_ok=True)
        (MOUNT / "probe").mkdir()
        (MOUNT / "probe").rmdir()
    except OSError:
        return False
    return True


def empty(folder, keep=()):
    for path in folder.iterdir():
        if path.name in keep:
            continue
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()


@contextmanager
def new_installation(c_daemon, nodes, keeps_history):
    """Run a new daemon, with a tree that has only the standard folders. Yield its process id."""
    for folder in (*PRIVATE, Path("/run/pve-cluster")):
        if folder.exists():
            empty(folder)
    for digit in "0123456789ABCDEF":
        (TASKS / digit).mkdir()
    with _daemon(c_daemon, len(nodes) > 1, keeps_history) as daemon:
        for folder in ("priv/lock", "priv/ceph", "priv/storage", "ha", "firewall", "acme"):
            (MOUNT / folder).mkdir(parents=True, exist_ok=True)
        for node in nodes:
            for kind in ("qemu-server", "lxc"):
                (MOUNT / "nodes" / node / kind).mkdir(parents=True, exist_ok=True)
        try:
            yield daemon
        finally:
            for vmid in running_vms():
                kill_vm(vmid)
            if len(nodes) > 1:  # or the next daemon would get these files from the other nodes
                for path in read_tree():
                    (MOUNT / path).unlink()


def read_tree():
    """Return the content of each file in /etc/pve, except for those that the daemon provides."""
    tree = {}
    for folder, _, names in os.walk(MOUNT):
        for name in names:
            if not name.startswith(".") and name not in ("corosync.conf", "cluster-id"):
                path = Path(folder, name)
                if not path.is_symlink():
                    tree[str(path.relative_to(MOUNT))] = path.read_bytes().decode(errors="replace")
    return tree


def read_folders():
    return {folder for folder, _, _ in os.walk(MOUNT)}


def running_vms():
    return sorted(path.stem for path in PID_FILES.glob("*.pid"))


def kill_vm(vmid):
    pid_file = PID_FILES / f"{vmid}.pid"
    os.kill(int(pid_file.read_text()), signal.SIGKILL)
    pid_file.unlink()
