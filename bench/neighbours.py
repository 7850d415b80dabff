"""Measures what a busy or sick node costs the others: their longest times without a lock renewal.

    python -m bench.neighbours CASE... [--daemons this,C,C] [--seconds 30] [--disk-ms 0.5]

``--daemons`` has one word for each node: ``this``, ``C`` (the program in ``PMXCFS_REFERENCE``), or
the path of another pmxcfs. Run each case with ``C,C,C`` too, as the control. node1 is the busy or
sick one. ``tests/e2e/availability/test_neighbours.py`` asserts the bounds.
"""

import argparse
import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from pmxcfs_lab.errors import LabError
from pmxcfs_lab.faults.applying import Active
from pmxcfs_lab.faults.disks import DiskSlow
from pmxcfs_lab.lab import Lab, open_lab
from pmxcfs_lab.lock_clients import LockClients
from pmxcfs_lab.plan import Options, make_plan
from pmxcfs_lab.provider import Service

EVERY_S = 0.5
RECOVERED_S_MAX = 60.0
NOT_RECOVERED = "not recovered"
HELPERS = ("pmxcfs.daemon.corosync.guard", "pmxcfs.daemon.ipc.proxy", "pmxcfs.daemon.rrd.librrd")

WRITER = """
import os, sys, time
path, content = f"/etc/pve/busy-{os.uname().nodename}", os.urandom(int(sys.argv[1]))
until_s, count = time.monotonic() + float(sys.argv[2]), 0
while time.monotonic() < until_s:
    with open(path, "wb") as file:
        file.write(content[count % 2 :])
    count += 1
print(count)
"""

SAVERS = """
import os, sys, time
from concurrent.futures import ThreadPoolExecutor
content, until_s = os.urandom(2**20), time.monotonic() + float(sys.argv[1])
def keep_saving(number):
    path, count = f"/etc/pve/priv/saved-{number}", 0
    while time.monotonic() < until_s:
        with open(f"{path}.new", "wb") as file:
            file.write(content)
        os.rename(f"{path}.new", path)
        count += 1
    return count
print(sum(ThreadPoolExecutor(16).map(keep_saving, range(16))))
"""
"""Parallel saves in `priv`, whose lock in the kernel each renewal needs too."""

MIGRATION = """
import os, time
def save(path, text):
    with open(f"{path}.tmp.1", "w") as file:
        file.write(text)
    os.rename(f"{path}.tmp.1", path)
for node in ("node1", "node2"):
    os.makedirs(f"/etc/pve/nodes/{node}/qemu-server", exist_ok=True)
began_s = time.monotonic()
for vmid in range(100, 600):
    old, new = (f"/etc/pve/nodes/{node}/qemu-server/{vmid}.conf" for node in ("node1", "node2"))
    save(old, "lock: migrate\\n" + 40 * "net0: virtio,bridge=vmbr0\\n")
    os.rename(old, new)
    save(new, 40 * "net0: virtio,bridge=vmbr0\\n")
print(f"{time.monotonic() - began_s:.2f}")
"""
"""The changes that both hosts make when 500 guests migrate, without any pause between them."""

THROTTLE = """
import os, select, signal, sys, time
pid, share = int(open("/run/pve-cluster.pid").read()), float(sys.argv[1])
os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(99))
while not select.select([sys.stdin], [], [], 0)[0]:
    os.kill(pid, signal.SIGSTOP)
    time.sleep(0.2 * (1 - share))
    os.kill(pid, signal.SIGCONT)
    time.sleep(0.2 * share)
"""

SIGNAL_HELPER = """
for process in /proc/[0-9]*; do
    if grep -qszFx "$1" "$process/cmdline" && grep -qsz '^-m$' "$process/cmdline"; then
        kill "-$2" "${process#/proc/}" && echo "${process#/proc/}"
    fi
done
true
"""


def write(lab: Lab, node: str, size_bytes: int, seconds: float) -> int:
    """Rewrite a file on a node as fast as possible; return how often."""
    words = (lab.interpreter, "-c", WRITER, str(size_bytes), str(seconds))
    return int(lab.run(node, *words, timeout_s=seconds + RECOVERED_S_MAX))


@contextmanager
def throttled(lab: Lab, node: str, share: float) -> Iterator[None]:
    """Let a node's daemon run for only this share of the time."""
    argv = lab.attach_argv(node, [lab.interpreter, "-c", THROTTLE, str(share)])
    with subprocess.Popen(argv, stdin=subprocess.PIPE) as throttle:
        yield
        assert throttle.poll() is None, "the daemon has exited, or could not be throttled"


def signal_helper(lab: Lab, node: str, module: str, signal: str) -> list[int]:
    """Send a signal to the daemon's child processes that run this module; return their ids."""
    return [*map(int, lab.run(node, "sh", "-c", SIGNAL_HELPER, "sh", module, signal).split())]


def restart(lab: Lab, node: str) -> None:
    """Restart a daemon, which makes all members synchronise."""
    lab.stop(node, [Service.PMXCFS])
    lab.start(node, [Service.PMXCFS])


def _writer(size_bytes: int, lab: Lab, clients: LockClients, seconds: float) -> str:
    return f"{write(lab, 'node1', size_bytes, seconds) / seconds:.1f} files a second"


def _parallel_saves(lab: Lab, clients: LockClients, seconds: float) -> str:
    words = (lab.interpreter, "-c", SAVERS, str(seconds))
    return f"{int(lab.run('node1', *words, timeout_s=seconds + 5 * RECOVERED_S_MAX))} files"


def _starved_peer(lab: Lab, clients: LockClients, seconds: float) -> str:
    with throttled(lab, "node3", 0.1):
        text = _writer(2048, lab, clients, seconds)
        clients.wait(within_s=RECOVERED_S_MAX)
    return text


def _migration(lab: Lab, clients: LockClients, seconds: float) -> str:
    return f"{lab.run('node1', lab.interpreter, '-c', MIGRATION, timeout_s=300).decode().strip()} s"


def _far_behind(lab: Lab, clients: LockClients, seconds: float) -> str:
    with throttled(lab, "node1", 0.01):
        count = write(lab, "node2", 2048, seconds)
        restart(lab, "node3")
        clients.wait(["node2", "node3"], within_s=RECOVERED_S_MAX)
    return f"{count} files"


def _helpers(signal: str, lab: Lab, clients: LockClients, seconds: float) -> str:
    count = sum(len(signal_helper(lab, "node1", module, signal)) for module in HELPERS)
    lab.kill("node1", [Service.PMXCFS])
    restart(lab, "node3")
    clients.wait(["node2", "node3"], within_s=RECOVERED_S_MAX)
    lab.start("node1", [Service.PMXCFS])
    return f"{count} processes"


CASES: dict[str, Callable[[Lab, LockClients, float], str]] = {
    "small-files": partial(_writer, 2048),
    "large-files": partial(_writer, 2**20),
    "parallel-saves": _parallel_saves,
    "starved-peer": _starved_peer,
    "migration": _migration,
    "far-behind": _far_behind,
    "stopped-helpers": partial(_helpers, "STOP"),
    "killed-helpers": partial(_helpers, "KILL"),
}


def measure(lab: Lab, case: str, seconds: float) -> tuple[dict[str, float], str]:
    """Run a case; return each node's longest time without a renewal, and a remark."""
    with LockClients(lab, every_s=EVERY_S) as clients:
        try:
            remark = CASES[case](lab, clients, seconds)
            clients.wait(within_s=RECOVERED_S_MAX)
        except LabError as error:
            remark = f"{NOT_RECOVERED}: {error}"
        return clients.longest_gaps(), remark


def main() -> None:
    """Measure, and print a line for each case."""
    parser = argparse.ArgumentParser(prog="python -m bench.neighbours", description=__doc__)
    parser.add_argument("cases", nargs="+", choices=CASES)
    parser.add_argument("--daemons", default="this,this,this")
    parser.add_argument("--seconds", type=float, default=30, help="how long a writer runs")
    parser.add_argument("--disk-ms", type=float, help="the delay of each call on every disk")
    wanted = parser.parse_args()
    words = wanted.daemons.split(",")
    binaries = {
        f"node{number}": os.environ["PMXCFS_REFERENCE"] if word == "C" else word
        for number, word in enumerate(words, 1)
        if word != "this"
    }
    options = Options(disk=wanted.disk_ms is not None)
    with open_lab(f"neighbours-{os.getpid()}") as lab:
        lab.up(make_plan(lab.name, len(words), binaries, options=options), is_owned=True)
        for node in lab.plan.names if wanted.disk_ms else ():
            Active(lab).inject(DiskSlow(node, wanted.disk_ms))
        for case in wanted.cases:
            gaps, remark = measure(lab, case, wanted.seconds)
            print(f"| {case} | {wanted.daemons} |", *gaps.values(), f"| {remark} |", flush=True)


if __name__ == "__main__":
    main()
