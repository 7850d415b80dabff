"""Measures startup, joining, memory and idle cost, for our daemon and the C daemon in turns.

- the time from the start to a usable mount, and the time to join with an empty database;
- memory usage as the leader of a synchronisation, after joining, and at its peak;
- disk writes and CPU time while idle;
- the time that ten nodes need when they start at once and share this machine's CPUs.

    PMXCFS_REFERENCE=/path/to/its/pmxcfs make bench-life

Each turn uses new labs, whose first node starts from a generated database. Medians are reported.
The empty tree and the tree of 100 000 files are only measured on a standalone node.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from pmxcfs_lab.cluster.recovering import stop_daemon
from pmxcfs_lab.lab import Lab, open_lab
from pmxcfs_lab.plan import make_plan
from pmxcfs_lab.provider import Service

from bench.content import Content, make_database

PROBE = Path(__file__).with_name("life_probe.py")
SETTLED_WITHIN_S = 180.0
PROBE_S_MAX = 120.0
SOURCE, BYSTANDER, JOINER = "node1", "node2", "node3"
EMPTY = Content("an empty tree", 0, 0)
SHARED = (Content("5 000 files", 5000, 4096), Content("128 MiB", 127, 2**20))
CONTENTS = (EMPTY, *SHARED, Content("100 000 files", 100_000, 1024))
CROWD = 10

Row = dict[str, float]


@dataclass(frozen=True, slots=True)
class Goal:
    """The maximum for one table row, as a ratio to the C daemon."""

    content: str
    row: str
    ratio: float


GOALS = (
    Goal("5 000 files", "start to usable mount, s", 0.5),
    Goal("128 MiB", "start to usable mount, s", 0.5),
    Goal("5 000 files", "an empty node joins, s", 0.6),
    Goal("128 MiB", "an empty node joins, s", 0.5),
    Goal("5 000 files", "memory alone, MiB", 2.0),
    Goal("128 MiB", "memory alone, MiB", 1.2),
    Goal("5 000 files", "memory after joining, MiB", 2.0),
    Goal("128 MiB", "memory after joining, MiB", 1.0),
    Goal("5 000 files", "idle: CPU, ms a minute", 1.0),
    Goal("5 000 files", "idle: disk writes, KiB a minute", 1.0),
)


def main() -> None:
    """Run the benchmark, print tables, and write the requested output files."""
    wanted = _arguments()
    reference = os.environ.get("PMXCFS_REFERENCE")
    figures = {}
    for content in CONTENTS:
        if wanted.content is None or content.name in wanted.content:
            figures[content.name] = _take_turns(content, reference, wanted)
            _print(content.name, figures[content.name])
    if wanted.out is not None:
        wanted.out.write_text(json.dumps(figures, indent=1) + "\n")


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make bench-life", description=__doc__)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--idle-s", type=float, default=20.0, help="default: %(default)s")
    parser.add_argument(
        "--content",
        action="append",
        choices=[content.name for content in CONTENTS],
        help="only this tree; repeatable",
    )
    parser.add_argument("--out", type=Path, help="write all figures to this JSON file")
    return parser.parse_args()


def _take_turns(
    content: Content, reference: str | None, wanted: argparse.Namespace
) -> dict[str, Row]:
    sides: dict[str, list[Row]] = {}
    with tempfile.TemporaryDirectory() as folder:
        database = make_database(content, Path(folder))
        for turn in range(wanted.turns):
            print(f"{content.name}, turn {turn + 1} of {wanted.turns}", file=sys.stderr, flush=True)
            for who, binary in (("ours", None), ("reference", reference)):
                if who == "reference" and binary is None:
                    continue
                row = measure_alone(database, binary)
                if content is EMPTY:
                    row[f"{CROWD} nodes start at once, s"] = _start_crowd(database, binary)
                elif content in SHARED:
                    row |= _measure_cluster(database, binary, wanted.idle_s)
                sides.setdefault(who, []).append(row)
    return {
        who: {name: statistics.median(row[name] for row in rows) for name in rows[0]}
        for who, rows in sides.items()
    }


def measure_alone(database: Path, binary: str | None) -> Row:
    """Return the startup time and the memory usage of a standalone node."""
    with _lab(database, binary, nodes=1) as lab:
        row = {"start to usable mount, s": _start(lab, SOURCE)}
        row["memory alone, MiB"] = probe(lab, SOURCE, "memory")["resident_mib"]
        row["start: CPU, s"] = cpu_s(lab, SOURCE)
        lab.run(SOURCE, "sh", "-c", "ls -lR /etc/pve >/dev/null")
        row["memory after listing all, MiB"] = probe(lab, SOURCE, "memory")["resident_mib"]
    return row


def _measure_cluster(database: Path, binary: str | None, idle_s: float) -> Row:
    row = {}
    with _lab(database, binary, nodes=3) as lab:
        _empty(lab, JOINER)
        before_s = {node: cpu_s(lab, node) for node in (SOURCE, BYSTANDER)}
        row["an empty node joins, s"] = _start(lab, JOINER)
        row["an empty node joins: its CPU, s"] = cpu_s(lab, JOINER)
        lab.wait(within_s=SETTLED_WITHIN_S)
        for node, role in ((SOURCE, "of the source"), (BYSTANDER, "of the third")):
            row[f"an empty node joins: CPU {role}, s"] = cpu_s(lab, node) - before_s[node]
        for node, role in ((SOURCE, "of the source"), (JOINER, "after joining")):
            memory = probe(lab, node, "memory")
            row[f"memory {role}, MiB"] = memory["resident_mib"]
            row[f"memory {role}, at the peak, MiB"] = memory["peak_mib"]
        idle = probe(lab, SOURCE, "idle", str(idle_s))
        row["idle: CPU, ms a minute"] = idle["cpu_ms"]
        row["idle: disk writes, KiB a minute"] = idle["written_kib"]
    return row


def _start_crowd(database: Path, binary: str | None) -> float:
    """Start the daemons of many nodes at once; return the seconds until all mounts are usable."""
    with _lab(database, binary, nodes=CROWD) as lab, ThreadPoolExecutor(CROWD) as threads:
        nodes = [f"node{number}" for number in range(1, CROWD + 1)]
        for node in nodes:
            lab.kill(node, [Service.PMXCFS])  # the C daemon does not always exit on SIGTERM
        began_s = time.monotonic()
        list(threads.map(lambda node: lab.start(node, [Service.PMXCFS]), nodes))
        for node in nodes:
            while lab.exec(node, "test", "-e", "/etc/pve/last").exit_status:
                time.sleep(0.1)
        return time.monotonic() - began_s


@contextmanager
def _lab(database: Path, binary: str | None, nodes: int) -> Iterator[Lab]:
    """Start a lab whose first node has the given database. A single node is standalone."""
    lab = open_lab(f"bench-{os.getpid()}", lambda text: None)
    names = [f"node{number}" for number in range(1, nodes + 1)]
    binaries = {} if binary is None else dict.fromkeys(names, binary)
    plan = make_plan(lab.name, nodes, binaries, local=nodes == 1)
    try:
        lab.up(plan, {SOURCE: database}, within_s=SETTLED_WITHIN_S)
        yield lab
    finally:
        lab.down()


def _empty(lab: Lab, node: str) -> None:
    """Stop a node's daemon, and delete its database."""
    stop_daemon(lab.provider, node)
    lab.exec(node, "sh", "-c", "rm -f /var/lib/pve-cluster/config.db*")


def _start(lab: Lab, node: str) -> float:
    """Start a node's daemon; return the seconds until the whole content is in its mount."""
    stop_daemon(lab.provider, node)
    began_s = time.monotonic()
    lab.start(node, [Service.PMXCFS])
    return probe(lab, node, "content")["monotonic_s"] - began_s


def cpu_s(lab: Lab, node: str) -> float:
    """Return the CPU time of a node's daemon so far."""
    return probe(lab, node, "spent")["cpu_ms"] / 1000


def probe(lab: Lab, node: str, *arguments: str) -> Row:
    """Run ``life_probe.py`` on a node, and return its result."""
    ended = lab.exec(
        node, sys.executable, "-c", PROBE.read_text(), *arguments, timeout_s=PROBE_S_MAX
    )
    if ended.exit_status:
        raise RuntimeError(ended.stderr.decode())
    row: Row = json.loads(ended.stdout)
    return row


def _print(content: str, sides: dict[str, Row]) -> None:
    print(f"\n| {content} | ours | reference | ratio | goal, at most |\n|---|---|---|---|---|")
    goals = {goal.row: goal.ratio for goal in GOALS if goal.content == content}
    for name, ours in sides["ours"].items():
        theirs = sides.get("reference", {}).get(name)
        beside = "" if theirs is None else f"{theirs:.2f}"
        ratio = f"{ours / theirs:.2f}" if theirs else ""
        print(f"| {name} | {ours:.2f} | {beside} | {ratio} | {goals.get(name, '')} |", flush=True)


if __name__ == "__main__":
    main()
