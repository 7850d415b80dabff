"""Measures the table and the plot at the top of docs/performance.md, and writes them there.

    PMXCFS_REFERENCE=/path/to/its/pmxcfs make figures

Both bindings and the C daemon each have a lab, and take turns. The machine must be otherwise idle.
"""

import argparse
import os
import re
import statistics
import sys
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

from bench import day, fs, life
from bench.content import Content, make_database

PAGE = Path(__file__).parents[1] / "docs/performance.md"
PLOT = PAGE.with_suffix(".svg")
FIRST_TABLE = re.compile(r"(?:^\|.*\n)+", re.MULTILINE)
C_DAEMON = "C daemon"

READS = {
    "stat": "stat",
    "open+read+close 4 KiB": "open, read 4 KiB, close",
    "listdir of 1000": "list 1 000 files",
}
CHANGES = {
    "create + write 1 KiB + close": "create a file",
    "tmp file + rename 1 KiB": "replace a file",
    "lock: mkdir + rmdir": "take and release a lock",
    "lock: refresh": "refresh a lock",
}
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

Programs = Mapping[str, str | None]
Table = dict[str, dict[str, float]]
"""Figures by row and daemon."""


def _rates(programs: Programs, setting: fs.Setting, scale: float, turns: int) -> Table:
    labels = CHANGES if setting.is_corosync_apart else READS | CHANGES
    with ExitStack() as stack:
        labs = {
            who: stack.enter_context(fs.running(setting, each)) for who, each in programs.items()
        }
        runs = [{who: run(scale, [*labels]) for who, run in labs.items()} for _ in range(turns)]
    return {
        f"{setting.name}: {label}": {
            who: statistics.median(run[who][name]["ops_s"] for run in runs) for who in programs
        }
        for name, label in labels.items()
    }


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


def _lines(title: str, table: Table) -> list[str]:
    lines = [f"| **{title}** | | | | | |"]
    for label, row in table.items():
        (_, theirs), *ours = row.items()
        cells = [f"{_rounded(figure)} | {figure / theirs:.2f}" for _, figure in ours]
        lines.append(f"| {label} | {_rounded(theirs)} | {' | '.join(cells)} |")
    return lines


def _rounded(figure: float) -> str:
    return f"{float(f'{figure:.3g}'):,g}".replace(",", " ")


def main() -> None:
    """Measure, print the table, and update the manual."""
    parser = argparse.ArgumentParser(prog="make figures", description=__doc__)
    parser.add_argument("--turns", type=int, default=9, help="default: %(default)s")
    turns = parser.parse_args().turns
    if not (reference := os.environ.get("PMXCFS_REFERENCE")):
        parser.error("the C daemon is missing: set PMXCFS_REFERENCE or OUTSIDE")
    lowlevel = fs.program_with(["--fuse-binding=lowlevel"])
    programs = {C_DAEMON: reference, "pyfuse3": None, "lowlevel": lowlevel}
    print(f"This takes about {3 + turns // 3} minutes.", file=sys.stderr, flush=True)
    footprints = _footprint(programs, life.EMPTY) | _footprint(programs, life.CONTENTS[-1])
    with fs.awake_processors():
        rates = _rates(programs, fs.Setting("standalone", 1), 1.0, turns)
        rates |= _rates(programs, fs.Setting("two nodes", 2, True), 0.3, turns)
        apart = fs.Setting("two nodes, corosync apart", 2, is_corosync_apart=True)
        rates |= _rates(programs, apart, 0.3, turns)
    costs = _typical_load(programs, seconds=60) | footprints

    head = [f"| | {C_DAEMON} | pyfuse3 | ratio | lowlevel | ratio |", "|---|---|---|---|---|---|"]
    table = "\n".join([*head, *_lines("operations per second", rates), *_lines("costs", costs), ""])
    print(f"\n{table}")
    PAGE.write_text(FIRST_TABLE.sub(table, PAGE.read_text(), count=1))
    from bench.plot import rates_as_svg  # late, because pygal installs an import hook

    ratios = {
        label: {who: rate / row[C_DAEMON] for who, rate in row.items() if who != C_DAEMON}
        for label, row in rates.items()
    }
    PLOT.write_text(rates_as_svg(ratios))


if __name__ == "__main__":
    main()
