"""The ageing run: checks that nothing in a daemon keeps growing, however many changes it sees.

    make long-run ARGS='--nodes 1 --changes 2000000 --history 64'
    make long-run MINUTES=60    # three nodes, which leave and rejoin

Each node makes the changes of ``ageing_load.py``, beside an accelerated typical load. After each
round, the run samples memory, descriptors, threads and files. It fails if one of them is larger in
the last quarter than it has been in the third, or if a file exceeds its limit. So the first half
must be long enough to fill the history: that takes about 10 000 changes for each MiB.
"""

import argparse
import json
import math
import statistics
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pmxcfs_lab
from pmxcfs_lab.lab import Lab

from bench.day import load_on, typical_cluster
from bench.life import probe

LOAD = Path(__file__).with_name("ageing_load.py")
ROUNDS = 80
ROUND_CHANGES_MIN = 3000
ROUND_S_MAX = 3600

WAL_KIB_MAX = 20 * 1024
"""The maximum size of a write-ahead log, which grows until it is reset."""

LINES_MAX = 30
"""How many lines a daemon may log in the second half, and for each rejoin."""

Look = dict[str, float]


def main() -> None:
    """Run the load, print a table, write the requested files, and fail if a quantity has grown."""
    wanted = _arguments()
    options = ("--history", str(wanted.history))
    with typical_cluster("long-run", nodes=wanted.nodes, options=options) as lab:
        with load_on(lab, wanted.guests, wanted.speed) as clients:
            series = _watched(lab, wanted.changes, wanted.minutes)
            done = [node.counts for node in clients.end()]
        lab.trees_are_equal()
    _print(series)
    findings = [
        f"{node}: {text}"
        for node, looks in series.items()
        for text in findings_in(looks, wanted.history)
    ]
    if done[0]["failed"]:  # the other nodes have been away
        findings.append(f"node1: {done[0]['failed']} calls of the typical load failed")
    if wanted.out is not None:
        wanted.out.write_text(json.dumps({"series": series, "done": done}) + "\n")
    if wanted.svg is not None:
        from bench.plot import series_as_svg  # late, because pygal installs an import hook

        wanted.svg.write_text(series_as_svg(series))
    print("\n".join(findings) or "no resource usage has grown")
    sys.exit(1 if findings else 0)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="make long-run", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--minutes", type=float, help="end after this time; default: 10")
    parser.add_argument("--changes", type=int, help="end after this many changes instead")
    parser.add_argument("--nodes", type=int, choices=(1, 3, 5), default=3, help="default: 3")
    parser.add_argument("--history", type=int, default=4, help="its limit in MiB; default: 4")
    parser.add_argument("--speed", type=float, default=20.0, help="of the typical load")
    parser.add_argument("--guests", type=int, default=20, help="of the typical load, on each node")
    parser.add_argument("--out", type=Path, help="write all samples to this JSON file")
    parser.add_argument("--svg", type=Path, help="plot the samples to this file")
    return parser.parse_args()


class Ageing:
    """Ages the daemons of a lab, round by round.

    Attributes:
        series: each node's samples, one for each round.
    """

    def __init__(self, lab: Lab) -> None:
        self.series: dict[str, list[Look]] = {name: [] for name in lab.plan.names}
        self.rounds = self.changes = self.rejoins = 0
        self._lab = lab
        self._began_s = time.monotonic()

    @property
    def minutes(self) -> float:
        """The duration so far."""
        return (time.monotonic() - self._began_s) / 60

    def run_round(self, changes: int) -> None:
        """Make about this many changes, and sample. In every other round, a node misses them."""
        lab, nodes = self._lab, list(self.series)
        self.rounds += 1
        if len(nodes) == 1 or self.rounds % 2:
            self._change(nodes, changes)
        else:
            # node1 always stays, and only node3's daemon is restarted, so that the others age.
            kind = self.rejoins % 3
            absent = nodes.pop(2 if kind == 2 else 1)
            if kind == 0:
                lab.partition(nodes, absent, wait=False)
            else:
                lab.stop(absent, "corosync" if kind == 1 else "pmxcfs")
            lab.wait(nodes, busy=True)
            self._change(nodes, changes)
            lab.reconnect()
            lab.start(absent)
            lab.wait(busy=True)
            self.rejoins += 1
        progress = {"minute": self.minutes, "changes": self.changes, "rejoins": self.rejoins}
        for name, looks in self.series.items():
            looks.append(progress | probe(lab, name, "sizes"))

    def _change(self, nodes: Sequence[str], changes: int) -> None:
        path = f"PYTHONPATH={Path(pmxcfs_lab.__file__).parent.parent}"
        program = ("env", path, sys.executable, "-c", LOAD.read_text(), self.changes)
        run = partial(self._lab.run, timeout_s=ROUND_S_MAX)
        with ThreadPoolExecutor() as threads:
            made = threads.map(lambda node: run(node, *program, -(-changes // len(nodes))), nodes)
            self.changes += sum(map(int, made))


def _watched(lab: Lab, changes: int | None, minutes: float | None) -> dict[str, list[Look]]:
    run = Ageing(lab)
    minutes = minutes or (math.inf if changes else 10)
    while run.rounds < 4 or (run.changes < (changes or math.inf) and run.minutes < minutes):
        run.run_round(max(ROUND_CHANGES_MIN, (changes or 0) // ROUNDS))
        memory = ", ".join(f"{each[-1]['private memory, MiB']:.1f}" for each in run.series.values())
        print(f"minute {run.minutes:.1f}: {run.changes} changes, {memory} MiB", file=sys.stderr)
    return run.series


def _quarters(looks: Sequence[Look]) -> Iterator[tuple[str, list[list[float]]]]:
    """Yield each sampled quantity, with its values in each quarter of the run."""
    for what in dict.fromkeys(what for look in looks for what in look):
        if what not in ("minute", "changes", "rejoins", "lines logged"):
            values, count = [look.get(what, 0) for look in looks], len(looks)
            yield what, [values[count * n // 4 : count * (n + 1) // 4] for n in range(4)]


def findings_in(looks: Sequence[Look], history_mib: int, slack_mib: float = 1.0) -> Iterator[str]:
    """Yield a sentence for each quantity of a node that keeps growing, or exceeds its limit.

    From the third to the last quarter, memory may grow by ``slack_mib``, and a file without a limit
    by a tenth and 64 KiB.
    """
    slack = {"private memory, MiB": slack_mib, "descriptors": 0, "threads": 0}
    limits = {
        "history.db, KiB": 1.25 * history_mib * 1024,
        "history.db-wal, KiB": WAL_KIB_MAX,
        "config.db-wal, KiB": WAL_KIB_MAX,
    }
    for what, quarters in _quarters(looks):
        before, last = max(quarters[2]), statistics.median_low(quarters[3])
        if what in limits:
            if (largest := max(map(max, quarters))) > limits[what]:
                yield f"{what} reached {largest:.0f}, but may have {limits[what]:.0f}"
        elif last > before + slack.get(what, before / 10 + 64):
            yield f"{what} has grown from {before:.1f} to {last:.1f}"
    half, end = looks[len(looks) // 2], looks[-1]
    lines = end["lines logged"] - half["lines logged"]
    if lines > LINES_MAX * (1 + end["rejoins"] - half["rejoins"]):
        yield f"the daemon logged {lines:.0f} lines in the second half"


def _print(series: Mapping[str, list[Look]]) -> None:
    print("| median | node | 1st quarter | 2nd | 3rd | 4th | largest |\n" + "|---" * 7 + "|")
    for name, looks in series.items():
        for what, quarters in _quarters(looks):
            figures = (*map(statistics.median, quarters), max(map(max, quarters)))
            print(f"| {what} | {name} | " + " | ".join(f"{each:.1f}" for each in figures) + " |")
    print("{changes} changes and {rejoins} rejoins in {minute:.0f} minutes".format_map(looks[-1]))


if __name__ == "__main__":
    main()
