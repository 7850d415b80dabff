"""Measures ``pmxcfs-ctl history`` and ``diff`` through the command line. As root:

    .venv/bin/python -m bench.changes

A real daemon records the history. Each figure is the best of three runs.
"""

import compileall
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pmxcfs
from pmxcfs.tools.backup import host_backups, host_files
from pmxcfs.tools.backup.settings import Settings

PROGRAMS = Path(sys.executable).parent
REVISIONS = 70_000
BACKUPS = 30


def save(mount: Path, vmid: int, memory: int) -> None:
    """Save a guest's configuration as Proxmox VE does."""
    chance = Random(vmid)
    path = mount / f"nodes/pve/qemu-server/{vmid}.conf"
    temporary = path.with_suffix(".conf.tmp.7")
    temporary.write_text(
        f"boot: order=scsi0\ncores: 2\nmemory: {memory}\nname: guest{vmid}\n"
        f"net0: virtio={chance.randbytes(6).hex(':')},bridge=vmbr0,firewall=1\nostype: l26\n"
        f"scsi0: local-lvm:vm-{vmid}-disk-0,iothread=1,size=32G\nscsihw: virtio-scsi-single\n"
        f"smbios1: uuid={chance.randbytes(16).hex()}\nvmgenid: {chance.randbytes(16).hex()}\n"
    )
    temporary.rename(path)


@contextmanager
def host(guests: int, history_mib: int) -> Iterator[Path]:
    """Run a daemon with these guests; yield the directory with its state and its mount."""
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        for name in ("pve", "run", "backups"):
            (root / name).mkdir()
        private = ("run-dir", "rrd-dir", "rrdcached-socket", "corosync-conf")
        options = [f"--{name}={root}/{name}" for name in private]
        options += [f"--ipc-name=bench{os.getpid()}", f"--history={history_mib}", *places(root)]
        line = [str(PROGRAMS / "pmxcfs"), "--foreground", "--local", *options]
        with subprocess.Popen(line, stderr=subprocess.DEVNULL) as daemon:
            try:
                while not (root / "pve/.version").exists() and daemon.poll() is None:
                    time.sleep(0.1)
                (root / "pve/nodes/pve/qemu-server").mkdir(parents=True)
                for vmid in range(100, 100 + guests):
                    save(root / "pve", vmid, 1024)
                yield root
            finally:
                daemon.terminate()


def places(root: Path) -> list[str]:
    """Return the options that name a host's directories."""
    return [f"--state-dir={root}/state", f"--mountpoint={root}/pve"]


def measure(root: Path, what: str, *words: str) -> None:
    """Print the wall time and the CPU time of a command."""
    times = []
    for _ in range(3):
        start = os.times()
        line = [str(PROGRAMS / "pmxcfs-ctl"), *words, *places(root)]
        printed = subprocess.check_output(line, stderr=subprocess.DEVNULL)
        end = os.times()
        times.append((end.elapsed - start.elapsed, sum(end[2:4]) - sum(start[2:4])))
    wall_s, cpu_s = min(times)
    lines = len(printed.splitlines())
    print(f"| {what} | {lines} | {wall_s:.2f} s | {cpu_s:.2f} s |", flush=True)


def with_history(guests: int, revisions: int) -> None:
    """Measure a history of this size, and then periods with few and with many changes."""
    chance = Random(1)
    with host(guests, 64) as root:
        for number in range(revisions - guests):
            save(root / "pve", 100 + chance.randrange(guests), number)
        size = f"{guests} guests, {revisions} saves"
        measure(root, f"{size}: `history 100`", "history", "100")
        measure(root, f"{size}: `history`", "history")
        for count in (10, 100, 1000):
            time.sleep(2)
            since = f"@{time.time()}"
            for number in range(count):
                save(root / "pve", 100 + number % guests, number)
            measure(root, f"{size}: `diff --since`, {count} saves", "diff", "--since", since)


def with_backups(guests: int) -> None:
    """Measure a host that has only backups, as with the C daemon."""
    with host(guests, 0) as root:
        host_files.ROOT = root
        shutil.copytree("/etc/apt", root / "etc/apt", symlinks=True)
        if Path("/etc/machine-id").exists():  # it makes the archives this host's own
            shutil.copy("/etc/machine-id", root / "etc")
        for day in range(BACKUPS):
            save(root / "pve", 100, day)
            host_backups.back_up(Settings(str(root / "backups"), BACKUPS), root / "state")
        size = f"{guests} guests, {BACKUPS} backups"
        measure(root, f"{size}: `history 100`", "history", "100")
        measure(root, f"{size}: `history`", "history")
        measure(root, f"{size}: `diff latest`", "diff", "latest")


def main() -> None:
    """Print a table."""
    compileall.compile_dir(pmxcfs.__path__[0], quiet=1)  # as in an installed package
    print("| command | lines | time | CPU time |\n|---|---|---|---|")
    with_backups(500)
    with_history(100, 1000)
    with_history(10_000, REVISIONS)


if __name__ == "__main__":
    main()
