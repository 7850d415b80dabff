"""Checks for resource leaks in a cluster under an accelerated typical load.

    make long-run MINUTES=60 SPEED=20        # 20 hours of load in 60 minutes

Each of three nodes publishes its own and its guests' metrics, is polled, and changes its guests.
The run samples each daemon's memory, file descriptors, threads, write-ahead log and log lines. It
compares the second tenth of the run with the last tenth, and fails if a quantity has grown.
"""

import argparse
import json
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from pmxcfs_lab.lab import Lab

from bench.day import load_on, typical_cluster
from bench.life import probe

LOOKS = 120

GROWTH_MAX = {"memory, MiB": 0.10, "descriptors": 0.02, "threads": 0.02}
"""The fraction by which each quantity may grow from the second to the last tenth of the run."""

LOG_KIB_MAX = 20 * 1024
"""The maximum size of the database's write-ahead log, which grows until it is reset."""

LINES_AN_HOUR_MAX = 60
"""The maximum number of log lines per hour of this load, which contains nothing worth logging."""

Look = dict[str, float]


def main() -> None:
    """Run the load, print a table, write the requested files, and fail if a quantity has grown."""
    wanted = _arguments()
    with typical_cluster("long-run") as lab:
        with load_on(lab, wanted.guests, wanted.speed) as clients:
            series = _watched(lab, wanted.minutes * 60)
            done = [node.counts for node in clients.end()]
        lab.trees_are_equal()
    findings = list(_print(series, done, wanted.minutes))
    if wanted.out is not None:
        wanted.out.write_text(json.dumps({"series": series, "done": done}) + "\n")
    if wanted.svg is not None:
        from bench.plot import series_as_svg  # late, because pygal installs an import hook

        wanted.svg.write_text(series_as_svg(series))
    print("\n".join(findings) or "no resource usage has grown")
    sys.exit(1 if findings else 0)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make long-run", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--speed", type=float, default=20.0, help="multiple of real speed")
    parser.add_argument("--guests", type=int, default=20, help="guests on each node")
    parser.add_argument("--out", type=Path, help="write all samples to this JSON file")
    parser.add_argument("--svg", type=Path, help="plot the samples to this file")
    return parser.parse_args()


def _watched(lab: Lab, seconds: float) -> dict[str, list[Look]]:
    """Sample every daemon periodically; return the samples by node."""
    series: dict[str, list[Look]] = {name: [] for name in lab.plan.names}
    began_s = time.monotonic()
    for number in range(LOOKS):
        time.sleep(max(0.0, began_s + seconds * number / LOOKS - time.monotonic()))
        for name, looks in series.items():
            minute = (time.monotonic() - began_s) / 60
            looks.append({"minute": minute, **probe(lab, name, "sizes")})
        if number % (LOOKS // 10) == 0:
            print(f"minute {minute:.1f} of {seconds / 60:g}", file=sys.stderr, flush=True)
    return series


def _print(
    series: dict[str, list[Look]], done: list[dict[str, int]], minutes: float
) -> Iterator[str]:
    """Print a table; yield a message for each quantity that exceeds its limit."""
    print("| | node | second tenth | last tenth | largest |\n|---|---|---|---|---|")
    for name, looks in series.items():
        tenth = max(1, len(looks) // 10)
        for what in looks[0]:
            first = statistics.median(look[what] for look in looks[tenth : 2 * tenth])
            last = statistics.median(look[what] for look in looks[-tenth:])
            if what != "minute":
                largest = max(look[what] for look in looks)
                print(f"| {what} | {name} | {first:.1f} | {last:.1f} | {largest:.1f} |")
            if what in GROWTH_MAX and last > first * (1 + GROWTH_MAX[what]):
                yield f"{name}: {what} has grown from {first:.1f} to {last:.1f}"
        if (longest := max(look["log of the database, KiB"] for look in looks)) > LOG_KIB_MAX:
            yield f"{name}: the database's write-ahead log reached {longest:.0f} KiB"
        lines_an_hour = (looks[-1]["lines logged"] - looks[tenth]["lines logged"]) / minutes * 60
        if lines_an_hour > LINES_AN_HOUR_MAX:
            yield f"{name}: the daemon logs {lines_an_hour:.0f} lines an hour"
    print("done: " + ", ".join(f"{sum(d[what] for d in done)} {what}" for what in done[0]))
    if any(counts["failed"] for counts in done):
        yield "calls failed"


if __name__ == "__main__":
    main()
