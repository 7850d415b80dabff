"""Measures the overhead of the history during a burst of file saves.

    make bench-history

It reports the CPU time of the event loop, which delays writers, the CPU time of the whole daemon,
and the bytes written to disk. Runs with and without the history alternate. With ``--guests``, it
instead measures how long it takes to undo the removal of that many guests.
"""

import argparse
import json
import os
import statistics
import sys
from pathlib import Path

from pmxcfs_lab.lab import open_lab
from pmxcfs_lab.plan import make_plan

from bench.fs import program_with

PROBE = Path(__file__).with_name("history_probe.py")
RUN_S_MAX = 600.0

Figures = dict[str, float]


def main() -> None:
    """Measure with and without the history in turns, and print a table."""
    parser = argparse.ArgumentParser(prog="make bench-history", description=__doc__)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--writes", type=int, default=2000, help="files saved in each turn")
    parser.add_argument("--nodes", type=int, default=1, help="cluster size; node1 is measured")
    parser.add_argument("--guests", type=int, help="remove this many guests, and time the undo")
    wanted = parser.parse_args()
    if wanted.guests:
        for what, figure in _measure(None, ["undo", wanted.guests], wanted.nodes).items():
            print(f"{what}: {figure:.1f}")
        return
    burst = ["burst", wanted.writes]
    turns: dict[str, list[Figures]] = {"off": [], "on": []}
    for turn in range(wanted.turns):
        print(f"turn {turn + 1} of {wanted.turns}", file=sys.stderr, flush=True)
        turns["off"].append(_measure(program_with(["--history=0"]), burst, wanted.nodes))
        turns["on"].append(_measure(None, burst, wanted.nodes))
    print("| for each file written and renamed | history off | on | ratio |\n|---|---|---|---|")
    for what in turns["on"][0]:
        off, on = (
            statistics.median(figures[what] for figures in turns[side]) for side in ("off", "on")
        )
        print(f"| {what} | {off:.1f} | {on:.1f} | {on / off if off else 1:.3f} |")


def _measure(binary: str | None, arguments: list[object], nodes: int) -> Figures:
    lab = open_lab(f"history-{os.getpid()}", lambda text: None)
    binaries = {} if binary is None else {"node1": binary}
    try:
        lab.up(make_plan(lab.name, nodes, binaries, local=nodes == 1))
        ended = lab.exec(
            "node1",
            sys.executable,
            "-c",
            PROBE.read_text(),
            *map(str, arguments),
            timeout_s=RUN_S_MAX,
        )
    finally:
        lab.down()
    if ended.exit_status:
        raise RuntimeError(ended.stderr.decode())
    figures: Figures = json.loads(ended.stdout)
    return figures


if __name__ == "__main__":
    main()
