"""Measures what Proxmox's services ask of the daemon, through the real ``PVE::Cluster``.

Each daemon has a cluster of three nodes with 900 guests and rrdcached. All corosyncs share one
processor, and the daemons and the caller another. The clusters take turns.

With --standalone, each daemon has one host with 300 guests instead.
"""

import argparse
import os
import secrets
import statistics
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from pmxcfs_lab.lab import Lab, open_lab
from pmxcfs_lab.plan import make_plan

from bench import fs, large
from bench.life import probe
from bench.turns import MEAN, Programs, Row, Table, as_markdown, positive, take_turns

CALLS = Path(__file__).with_name("proxmox_calls.pl")
NODES, GUESTS = 3, 900
HOST_CALLS = (
    "an API request",
    "change a guest",
    "create a guest",
    "a change under cfs_lock",
    "a round of HA",
    "a new process connects",
)
C_DAEMON = "C daemon"
CPU = "total CPU time of the three daemons, s"
MEMORY = "memory of a node's processes, MiB"


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(prog="make bench-calls", description=__doc__)
    parser.add_argument("--turns", "--rounds", type=positive, default=3, help="default: 3")
    parser.add_argument("--guests", type=positive, default=GUESTS, help="default: %(default)s")
    parser.add_argument("--standalone", action="store_true", help="one host, with a third of them")
    wanted = parser.parse_args()
    how = measure_host if wanted.standalone else measure
    print(as_markdown(how(both_daemons(parser), wanted.turns, wanted.guests)))


def both_daemons(parser: argparse.ArgumentParser) -> Programs:
    """Return the C daemon and ours. Exit if a part of Proxmox is missing."""
    for name in ("PMXCFS_REFERENCE", "PVE_PERL_LIB"):
        if not os.environ.get(name):
            parser.error(f"set {name} or OUTSIDE: see CONTRIBUTING.md")
    return {C_DAEMON: os.environ["PMXCFS_REFERENCE"], "Python pmxcfs": None}


def measure(programs: Programs, turns: int, guests: int = GUESTS) -> Table:
    """Return the time of each kind of call, and the daemons' costs."""
    with ExitStack() as stack:
        labs = {who: stack.enter_context(cluster(each, guests)) for who, each in programs.items()}
        return take_turns("Proxmox's calls", labs, make_calls, turns)


def measure_host(programs: Programs, turns: int, guests: int = GUESTS) -> Table:
    """Return the time of each kind of call on a standalone host."""

    def make(lab: Lab) -> Row:
        return {f"standalone: {label}": ms for label, ms in _times(lab, [], HOST_CALLS).items()}

    with ExitStack() as stack:
        labs = {who: stack.enter_context(host(each, guests)) for who, each in programs.items()}
        return take_turns("Proxmox's calls on a standalone host", labs, make, turns)


@contextmanager
def host(program: str | None, guests: int) -> Iterator[Lab]:
    """Start a standalone node with the guests of one cluster node."""
    with (
        tempfile.TemporaryDirectory(prefix="pmxcfs-bench-") as folder,
        open_lab(f"host-{secrets.token_hex(4)}") as lab,
    ):
        large.make_files(
            large.Setting(1, simulated=0, guests=max(1, guests // NODES)), Path(folder)
        )
        binaries = {"node1": program} if program else {}
        lab.up(make_plan(lab.name, 1, binaries, local=True), is_owned=True)
        lab.run("node1", "cp", "-rT", f"{folder}/tree", "/etc/pve")
        yield lab


@contextmanager
def cluster(program: str | None, guests: int) -> Iterator[Lab]:
    """Start a lab with the guests."""
    size = large.Setting(NODES, simulated=0, guests=max(1, guests // NODES))
    names = [f"node{number}" for number in range(1, NODES + 1)]
    with (
        tempfile.TemporaryDirectory(prefix="pmxcfs-bench-") as folder,
        open_lab(f"calls-{secrets.token_hex(4)}") as lab,
    ):
        large.make_files(size, Path(folder))
        binaries = dict.fromkeys(names, program) if program else {}
        lab.up(make_plan(lab.name, NODES, binaries), is_owned=True)
        large.install_guests(lab, Path(folder))
        yield lab


def make_calls(lab: Lab, *names: str) -> Row:
    """Make the named calls, or all, on the first node."""
    pinned = ["taskset", "--cpu-list", str(fs.set_corosync_apart(lab))]
    before_s = _cpu_s(lab)
    return {
        **_times(lab, pinned, names),
        CPU: _cpu_s(lab) - before_s,
        MEMORY: statistics.mean(
            probe(lab, node, "memory")["resident_mib"] for node in lab.plan.names
        ),
    }


def _times(lab: Lab, prefix: Sequence[str], names: Sequence[str]) -> Row:
    perl = ["perl", "-I", os.environ["PVE_PERL_LIB"], str(CALLS), *names]
    row: Row = {}
    for line in lab.run("node1", *prefix, *perl, timeout_s=fs.RUN_S_MAX).decode().splitlines():
        median_us, mean_us, name = line.split(maxsplit=2)
        row |= {f"{name}, ms": int(median_us) / 1000, f"{name}, ms{MEAN}": int(mean_us) / 1000}
    return row


def _cpu_s(lab: Lab) -> float:
    return sum(probe(lab, node, "spent")["cpu_ms"] for node in lab.plan.names) / 1000


if __name__ == "__main__":
    main()
