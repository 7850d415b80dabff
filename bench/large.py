"""Measures large clusters under the load of their metrics, for our daemon and the C daemon.

    PMXCFS_REFERENCE=/path/to/its/pmxcfs make bench-large

Every 10 s each node publishes one sample for each of its guests (a round), and every node passes
all samples to its rrdcached. Meanwhile the nodes renew locks and save files, as HA does. At the end
one daemon is killed and started, and has rejoined when it can save a file.

In the setting "cluster" all nodes are real. In "receiver" only two are, the fewest that allow a
rejoin, and a program sends the samples of all others. Run this on an otherwise idle machine.

The guests' RRD files are hard links to one file, which rrdcached never flushes: separate ones would
take 100 GiB. So a sample counts as written when rrdcached has received it.
"""

import argparse
import json
import math
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import rrdtool
from pmxcfs_lab import open_lab
from pmxcfs_lab.eventually import wait_while
from pmxcfs_lab.lab import Lab
from pmxcfs_lab.plan import make_plan
from pmxcfs_lab.provider import Service, on_all

from bench.content import import_tree
from bench.large_load import ROUND_S, vmids
from bench.turns import Programs, Row, Table
from pmxcfs.daemon.rrd.files import GUEST, NODE

LOAD = ("env", f"PYTHONPATH={Path(__file__).parents[1]}", sys.executable, "-m", "bench.large_load")
SETTLED_WITHIN_S = 180.0
WARM_UP_S = 1.2 * ROUND_S

PREPARE = """
rm -rf /var/lib/pve-cluster/* /run/pve-cluster/*
cp "$1/config.db" /var/lib/pve-cluster
mkdir -p /var/lib/rrdcached/db /var/lib/rrdcached/journal
mount --bind "$1/rrd" /var/lib/rrdcached/db
rrdcached -B -w 86400 -f 172800 -b /var/lib/rrdcached/db -j /var/lib/rrdcached/journal \
    -l unix:/var/run/rrdcached.sock -p /run/rrdcached.pid
"""

Program = subprocess.Popen[str]


@dataclass(frozen=True, slots=True)
class Setting:
    """A cluster's size: its nodes that run a daemon, its other nodes, and the guests of each."""

    real: int
    simulated: int
    guests: int

    @property
    def nodes(self) -> int:
        """The number of all nodes."""
        return self.real + self.simulated


SETTINGS = {"cluster": Setting(16, 0, 313), "receiver": Setting(2, 48, 400)}


def main() -> None:
    """Measure the daemons in turns, and print a table for each setting."""
    parser = argparse.ArgumentParser(prog="make bench-large", description=__doc__)
    parser.add_argument("--setting", choices=SETTINGS, action="append", help="default: both")
    parser.add_argument("--nodes", type=int, help="how many run a daemon")
    parser.add_argument("--guests", type=int, help="on each node")
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    parser.add_argument("--turns", type=int, default=3, help="default: %(default)s")
    parser.add_argument("--binary", help="another build of our daemon")
    wanted = parser.parse_args()
    if min(wanted.rounds, wanted.turns) < 1 or (wanted.nodes is not None and wanted.nodes < 2):
        parser.error("at least two nodes, one round and one turn are needed")
    binaries = {"ours": wanted.binary}
    if reference := os.environ.get("PMXCFS_REFERENCE"):
        binaries["reference"] = reference
    for name in wanted.setting or SETTINGS:
        size = SETTINGS[name]
        size = replace(size, real=wanted.nodes or size.real, guests=wanted.guests or size.guests)
        sides: dict[str, list[Row]] = {who: [] for who in binaries}
        with tempfile.TemporaryDirectory(prefix="pmxcfs-bench-") as folder:
            make_files(size, Path(folder))
            for who in [*binaries] * wanted.turns:
                with _cluster(size, binaries[who], Path(folder)) as (lab, loads):
                    sides[who].append(_measure(size, lab, loads, wanted.rounds))
                print(name, who, json.dumps(sides[who][-1]), file=sys.stderr, flush=True)
        _print(f"{name}: {size.nodes} nodes, {size.nodes * size.guests} guests", sides)


def rejoin_times(programs: Programs, turns: int) -> Table:
    """Return the median time of a rejoin in the setting "receiver". One lab runs at a time."""
    size, row = SETTINGS["receiver"], {}
    with tempfile.TemporaryDirectory(prefix="pmxcfs-bench-") as folder:
        make_files(size, Path(folder))
        for who, program in programs.items():
            print(f"rejoins, {who}", file=sys.stderr, flush=True)
            with _cluster(size, program, Path(folder)) as (lab, loads):
                _ask(loads, "calls")  # all have started
                times_s = []
                for _ in range(turns):
                    time.sleep(WARM_UP_S)
                    times_s.append(_rejoin(size, lab, loads[-1])["rejoin, s"])
            row[who] = statistics.median(times_s)
    return {"a rejoin after `kill -9` with 20 000 guests, s": row}


def make_files(size: Setting, folder: Path) -> None:
    """Create a tree with all guests, and the directory of RRD files that the nodes share."""
    (folder / "tree/priv/lock").mkdir(parents=True)
    for schema in (NODE, GUEST):
        (folder / "rrd" / schema.folder).mkdir(parents=True)
        rrdtool.create(str(folder / schema.folder), "--step", "60", *schema.definition())
    for number in range(1, size.nodes + 1):
        home = folder / f"tree/nodes/node{number}/qemu-server"
        home.mkdir(parents=True)
        (folder / f"rrd/{NODE.folder}/node{number}").hardlink_to(folder / NODE.folder)
        for vmid in vmids(number, size.guests):
            (home / f"{vmid}.conf").write_text(f"name: vm{vmid}\ncores: 2\nmemory: 2048\n")
            (folder / f"rrd/{GUEST.folder}/{vmid}").hardlink_to(folder / GUEST.folder)


def install_guests(lab: Lab, folder: Path) -> None:
    """Restart all daemons with the guests. ``Lab.up`` would read each file on each C node."""
    names, database = lab.plan.names, folder / "config.db"
    if not database.exists():
        (folder / "tree/corosync.conf").write_bytes(
            lab.run("node1", "cat", "/etc/pve/corosync.conf")
        )
        import_tree(folder / "tree", database)
    on_all(names, lambda node: lab.kill(node, [Service.PMXCFS]))
    on_all(names, lambda node: lab.run(node, "sh", "-ec", PREPARE, "sh", str(folder)))
    on_all(names, lambda node: lab.start(node, [Service.PMXCFS]))

    def reason() -> str | None:
        count = lab.exec("node1", "cat", "/etc/pve/.members").stdout.count(b'"ip"')
        return None if count == len(names) else f"{count} have joined"

    wait_while(reason, SETTLED_WITHIN_S, "The daemons did not start", every_s=0.5)


@contextmanager
def _cluster(
    size: Setting, binary: str | None, folder: Path
) -> Iterator[tuple[Lab, list[Program]]]:
    """Start a lab under load; yield it with the load generators of its real nodes."""
    lab = open_lab(f"large-{os.getpid()}", lambda text: None)
    names = [f"node{number}" for number in range(1, size.real + 1)]

    def start(node: str, *arguments: object) -> Program:
        argv = lab.attach_argv(node, [*LOAD, *map(str, arguments)])
        return programs.enter_context(
            subprocess.Popen(
                argv,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                start_new_session=True,
            )
        )

    with ExitStack() as programs:
        try:
            plan = make_plan(lab.name, len(names), dict.fromkeys(names, binary) if binary else {})
            lab.up(plan, is_owned=True, within_s=SETTLED_WITHIN_S)
            install_guests(lab, folder)
            lab.run("node1", *LOAD, "fill_log", timeout_s=SETTLED_WITHIN_S)
            if size.simulated:
                start(names[-1], "crowd", size.real + 1, size.nodes, size.guests)
            numbered = enumerate(names, 1)
            yield lab, [start(node, "node", n, size.real, size.guests) for n, node in numbered]
        finally:
            lab.down()


def _ask(loads: Sequence[Program], question: str) -> list[Any]:
    def ask(load: Program) -> object:
        assert load.stdout is not None
        print(question, file=load.stdin, flush=True)
        return json.loads(load.stdout.readline())

    with ThreadPoolExecutor(len(loads)) as threads:
        return list(threads.map(ask, loads))


def _measure(size: Setting, lab: Lab, loads: Sequence[Program], rounds: int) -> Row:
    _ask(loads, "calls")  # all have started
    time.sleep(WARM_UP_S)
    began_s, before = time.monotonic(), _ask(loads, "usage")
    time.sleep(max(0, began_s + rounds * ROUND_S - time.monotonic()))
    after = _ask(loads, "usage")
    calls = [call for made in _ask(loads, "calls") for call in made if call[1] >= began_s]
    seconds, samples, cpu_ms = (
        sum(node[key] for node in after) - sum(node[key] for node in before)
        for key in ("at_s", "samples", "cpu_ms")
    )
    due = size.nodes * (size.guests + 1) * seconds / ROUND_S
    row = {
        "CPU time of a node, ms a second": cpu_ms / seconds,
        "CPU time for each written sample, us": 1000 * cpu_ms / samples if samples else math.inf,
        "memory of a node, MiB": statistics.mean(node["resident_mib"] for node in after),
        "samples written by a node, a second": samples / seconds,
        "samples dropped or late, %": max(0, 100 * (1 - samples / due)),
    }
    for kind in ("round", "lock renewal", "save"):
        took_ms = [1000 * took_s for name, _, took_s in calls if name == kind and took_s]
        row[f"{kind}, median ms"] = statistics.median(took_ms or [math.inf])
        row[f"{kind}, longest ms"] = max(took_ms or [math.inf])
    row["failed calls"] = sum(took_s is None for *_, took_s in calls)
    return row | _rejoin(size, lab, loads[-1])


def _rejoin(size: Setting, lab: Lab, load: Program) -> Row:
    node = f"node{size.real}"
    lab.kill(node, [Service.PMXCFS])  # the C daemon does not always exit on SIGTERM
    lab.run("node1", "sh", "-c", "date >/etc/pve/missed", timeout_s=SETTLED_WITHIN_S)
    began_s = time.monotonic()
    lab.start(node, [Service.PMXCFS])
    (ended_s,) = _ask([load], "rejoined")
    # On saturated processors, the lab itself can take long to start the process.
    stat = lab.run(node, "cat", f"/proc/{lab.services(node)[Service.PMXCFS]['pid']}/stat")
    started_s = int(stat.split()[21]) / os.sysconf("SC_CLK_TCK")
    suspended_s = time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic()
    return {
        "rejoin, s": ended_s - began_s,
        "rejoin since the process began, s": ended_s + suspended_s - started_s,
    }


def _print(title: str, sides: dict[str, list[Row]]) -> None:
    print(f"\n| {title} | {' | '.join(sides)} |\n|---|{'---|' * len(sides)}")
    for name in sides["ours"][0]:
        ranges = [sorted(row[name] for row in rows) for rows in sides.values()]
        cells = [" to ".join(dict.fromkeys([f"{r[0]:.1f}", f"{r[-1]:.1f}"])) for r in ranges]
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
