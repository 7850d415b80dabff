"""Measures the time without service in a restart, on disks whose syncs are slow.

    PMXCFS_REFERENCE=/path/to/pmxcfs make bench-slow-restarts

On node1, a program renews a lock and saves a file ten times a second. The figure is the longest
time between two rounds that have worked. Only node1's disk is slow. The daemon is stopped as by
systemd: it is killed after 10 s, unless it asks for more time.
"""

import argparse
import os
import secrets
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from pmxcfs_lab.lab import Lab, open_lab
from pmxcfs_lab.plan import make_plan

from bench.restarts import Caller
from bench.slow_disk import SlowDisk
from bench.turns import Row, as_markdown, positive, take_turns

STOP_TIMEOUT_S = 10.0
SYNCS_S = (0.0, 1.0, 5.0, 15.0)
CASES = ("standalone", "cluster", "after-peer")

ROUNDS = """
use Time::HiRes qw(clock_gettime sleep CLOCK_MONOTONIC);
$| = 1;
my $lock = "/etc/pve/priv/lock/$$";
sleep 0.1 until mkdir $lock;
while (1) {
    my $worked = utime(0, time, $lock) && open($file, '>', '/etc/pve/priv/saved');
    $worked &&= syswrite($file, time) && close($file);
    printf("%.3f %d\\n", clock_gettime(CLOCK_MONOTONIC), $worked) or last;
    sleep 0.1;
}
"""


class Service:
    """The daemon of a lab's first node, on a disk that can be slow."""

    def __init__(self, lab: Lab, disk: SlowDisk, notifications: socket.socket) -> None:
        self._lab = lab
        self._disk = disk
        self._notifications = notifications

    def measure(self, case: str, sync_s: float) -> float:
        """Return the time without service in one restart."""
        self._restart(is_local=case == "standalone")
        caller = Caller(self._lab, ROUNDS)
        try:
            caller.wait_until_steady()
            self._disk.take(round(1000 * sync_s))
            if case == "after-peer":
                self._lab.stop("node2", "pmxcfs")
                self._lab.start("node2", "pmxcfs")
                time.sleep(3)
            began_s = time.monotonic()
            self._restart(is_local=case == "standalone")
            caller.wait_until_steady()
            return caller.outage_since(began_s).gap_s
        finally:
            self._disk.take(0)
            caller.end()

    def _restart(self, *, is_local: bool) -> None:
        self._lab.signal("node1", "pmxcfs", "SIGTERM")
        deadline_s = time.monotonic() + STOP_TIMEOUT_S
        while self._lab.services("node1")["pmxcfs"]["pid"]:
            with suppress(TimeoutError):
                name, _, text = self._notifications.recv(4096).partition(b"=")
                if name == b"EXTEND_TIMEOUT_USEC":
                    deadline_s = max(deadline_s, time.monotonic() + int(text) / 1e6)
            if time.monotonic() > deadline_s:
                self._lab.kill("node1", "pmxcfs")
        environment = self._disk.environment | {"NOTIFY_SOCKET": self._notifications.getsockname()}
        self._lab.start("node1", "pmxcfs", local=is_local, environment=environment)


@contextmanager
def service(program: str | None, *, is_standalone: bool) -> Iterator[Service]:
    """Start a single host, or a cluster of three nodes."""
    with (
        tempfile.TemporaryDirectory(prefix="pmxcfs-bench-") as folder,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications,
        open_lab(f"restarts-{secrets.token_hex(4)}") as lab,
    ):
        notifications.bind(f"{folder}/notify")
        notifications.settimeout(0.05)
        nodes = ["node1"] if is_standalone else ["node1", "node2", "node3"]
        binaries = dict.fromkeys(nodes, program) if program else {}
        lab.up(make_plan(lab.name, len(nodes), binaries, local=is_standalone), is_owned=True)
        lab.run("node1", "mkdir", "-p", "/etc/pve/priv/lock")
        yield Service(lab, SlowDisk(Path(folder)), notifications)


def _measure_all(wanted: argparse.Namespace, program: str | None) -> Row:
    row = {}
    for case in wanted.case:
        with service(program, is_standalone=case == "standalone") as subject:
            for sync_s in wanted.sync_s:
                label = f"{case}, syncs of {sync_s:g} s"
                row[label] = subject.measure(case, sync_s)
                print(f"{program or 'this daemon'}, {label}: {row[label]:.1f} s", file=sys.stderr)
    return row


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(prog="make bench-slow-restarts", description=__doc__)
    add = parser.add_argument
    add("--turns", type=positive, default=1, help="default: 1")
    add("--sync-s", nargs="+", type=float, default=SYNCS_S, help="default: 0 1 5 15")
    add("--case", nargs="+", choices=CASES, default=CASES, help="after-peer: node2 restarts first")
    wanted = parser.parse_args()
    if not os.environ.get("PMXCFS_REFERENCE"):
        parser.error("set PMXCFS_REFERENCE or OUTSIDE: see CONTRIBUTING.md")
    programs = {"C daemon": os.environ["PMXCFS_REFERENCE"], "this daemon": None}
    table = take_turns("Restarts", programs, partial(_measure_all, wanted), wanted.turns)
    print(as_markdown(table))


if __name__ == "__main__":
    main()
