"""Measures the tables of docs/performance.md and the README, and writes them there.

    PMXCFS_REFERENCE=/path/to/its/pmxcfs PVE_PERL_LIB=/path/to/modules make figures

The daemons each have a lab, and take turns. The machine must be otherwise idle.
"""

import argparse
import os
import re
import sys
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

from bench import day, fs, large, life, proxmox
from bench.content import Content, make_database
from bench.proxmox import C_DAEMON
from bench.turns import Programs, Table, as_markdown, positive

PAGE = Path(__file__).parents[1] / "docs/performance.md"
README = PAGE.parents[1] / "README.md"
TABLES = ("calls", "host", "mount", "load")
OURS = "Python pmxcfs"
HEADLINES = (
    "an API request, ms",
    "change a guest, ms",
    "a change under cfs_lock, ms",
    proxmox.CPU,
    proxmox.MEMORY,
)
"""The rows that the README repeats."""

FOOTPRINT = {
    "start to usable mount, s": "start, s",
    "memory after listing all, MiB": "memory once listed, MiB",
}
DAY = {
    "CPU, s an hour": "CPU time, s an hour",
    "to disk, MiB an hour": "disk writes, MiB an hour",
    "memory, MiB": "memory, MiB",
    "a change, median ms": "median latency of a change, ms",
}
"""For each row that a benchmark reports, its label in the table."""


def _mount_times(programs: Programs, turns: int) -> Table:
    standalone = fs.Setting("standalone", 1)
    cluster = fs.Setting("two nodes", 2, is_corosync_apart=True)
    with fs.awake_processors():
        times = fs.compare(programs, standalone, [*fs.READS, *fs.CHANGES], 0.5, turns)
        return times | fs.compare(programs, cluster, [*fs.CHANGES], 0.2, turns)


def _footprint(programs: Programs, content: Content) -> Table:
    with tempfile.TemporaryDirectory() as folder:
        database = make_database(content, Path(folder))
        rows = {who: life.measure_alone(database, program) for who, program in programs.items()}
    return _labelled(content.name, FOOTPRINT, rows)


def _labelled(title: str, labels: Mapping[str, str], rows: Mapping[str, day.Row]) -> Table:
    return {
        f"{title}: {label}": {who: row[name] for who, row in rows.items()}
        for name, label in labels.items()
    }


def _typical_load(programs: Programs, seconds: float) -> Table:
    with ExitStack() as stack:
        labs = {
            who: stack.enter_context(day.typical_cluster(f"figures-{number}", program))
            for number, (who, program) in enumerate(programs.items())
        }
        rows = day.measure(labs, guests=67, speed=1, seconds=seconds)
    return _labelled("typical load", DAY, rows)


def with_table(page: str, table: Table) -> str:
    """Return a page in which the table with the same first label has these figures."""
    label = re.escape(next(iter(table)))
    old = re.compile(rf"^\|.*\n\|-.*\n\| {label} (?:\|.*\n)+", re.MULTILINE)
    text, count = old.subn(lambda _: as_markdown(table), page)
    if count != 1:
        sys.exit("The page has no table with this first row: paste the figures yourself.")
    return text


def _publish(table: Table) -> None:
    print(f"\n{as_markdown(table)}", flush=True)
    PAGE.write_text(with_table(PAGE.read_text(), table))


def main() -> None:
    """Measure, print the tables, and update the manual."""
    parser = argparse.ArgumentParser(prog="make figures", description=__doc__)
    parser.add_argument("--turns", type=positive, default=3, help="default: %(default)s")
    parser.add_argument("--only", action="append", choices=TABLES, help="this table; repeatable")
    wanted = parser.parse_args()
    tables = wanted.only or TABLES
    if not (reference := os.environ.get("PMXCFS_REFERENCE")):
        parser.error("the C daemon is missing: set PMXCFS_REFERENCE or OUTSIDE")
    programs = {C_DAEMON: reference, OURS: None}
    if "calls" in tables:
        calls = proxmox.measure(proxmox.both_daemons(parser), wanted.turns)
        calls |= large.rejoin_times(programs, wanted.turns)
        _publish(calls)
        headlines = {label: row for label, row in calls.items() if label in HEADLINES}
        README.write_text(with_table(README.read_text(), headlines))
    if "host" in tables:
        _publish(proxmox.measure_host(proxmox.both_daemons(parser), wanted.turns))
    if "mount" in tables:
        _publish(_mount_times(programs, wanted.turns))
    if "load" in tables:
        load = _typical_load(programs, seconds=60)
        for content in (life.EMPTY, life.CONTENTS[-1]):
            load |= _footprint(programs, content)
        _publish(load)


if __name__ == "__main__":
    main()
