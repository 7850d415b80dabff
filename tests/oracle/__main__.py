"""Draws histories with Proxmox's API, repairs their accidents, and reports the verdicts.

A history is drawn only if the folder has no recording of its seed. The status is 1 if a command
has done harm, crashed, reported a false success, or has another fault: see verdicts.py.
"""

import argparse
import json
import os
import random
import sys
from pathlib import Path

from tests.oracle import judge, report, runs, verdicts


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.oracle", description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, default=random.randrange(10**6), help="that of the first history")
    add("--histories", type=int, default=100, help="how many; one is printed in full")
    add("--only", type=int, nargs="+", metavar="SEED", help="these histories instead")
    add("--daemon", choices=["python", "c", "both"], default="both")
    add("--nodes", type=int, default=1, help="more than one makes a cluster")
    add("--jobs", type=int, default=2, help="how many standalone hosts work at once")
    add("--checkout", type=Path, default=runs.REPOSITORY, help="test this one, after `make setup`")
    add("--folder", type=Path, default=runs.REPOSITORY / "build/oracle", help="for the recordings")
    add("--draw-only", action="store_true", help="record the histories, and repair nothing")
    add("--no-explain", action="store_true", help="only repair, which saves a third of the time")
    add("--resume", action="store_true", help="keep the stored results, and repair the others")
    add("--judge-only", action="store_true", help="judge the stored results of earlier repairs")
    arguments = parser.parse_args()
    if arguments.histories < 1 or arguments.nodes < 1:
        parser.error("--histories and --nodes must be at least 1")
    needed = ["PVE_PERL_LIB", *([] if arguments.daemon == "python" else ["PMXCFS_REFERENCE"])]
    if missing := [name for name in needed if not os.environ.get(name)]:
        parser.error(f"set {' and '.join(missing)}: see Parts of Proxmox VE in CONTRIBUTING.md")
    return arguments


def main():
    arguments = parse_arguments()
    seeds = arguments.only or range(arguments.seed, arguments.seed + arguments.histories)
    c_daemon, library = os.environ.get("PMXCFS_REFERENCE"), os.environ["PVE_PERL_LIB"]
    recordings = arguments.folder / f"nodes-{arguments.nodes}"
    recordings.mkdir(parents=True, exist_ok=True)
    if new := [seed for seed in seeds if not (recordings / f"{seed}.json").exists()]:
        print(f"Drawing {len(new)} histories into {recordings}", flush=True)
        setup = runs.Setup(c_daemon, nodes=arguments.nodes, perl_library=library)
        runs.run(setup, new, recordings, jobs=arguments.jobs)
    if arguments.draw_only:
        return 0
    failures = 0
    for daemon in ["python", "c"] if arguments.daemon == "both" else [arguments.daemon]:
        checkout = arguments.checkout.resolve()
        results = recordings / f"{checkout.name}-{daemon}"
        results.mkdir(exist_ok=True)
        name = "the C daemon, without a history" if daemon == "c" else "Python pmxcfs"
        print(
            f"Repairing {len(seeds)} from seed {seeds[0]} with {name}, into {results}", flush=True
        )
        done = {int(path.stem) for path in results.glob("*.json")} if arguments.resume else set()
        missing = [seed for seed in seeds if seed not in done]
        if missing and not arguments.judge_only:
            binary = c_daemon if daemon == "c" else None
            setup = runs.Setup(
                binary,
                nodes=arguments.nodes,
                checkout=checkout,
                perl_library=library,
                compares=True,
                explains=not arguments.no_explain,
            )
            runs.run(setup, missing, recordings, results, arguments.jobs)
        failures += print_results(seeds, recordings, results)
    return 1 if failures else 0


def print_results(seeds, recordings, folder):
    """Print each repair that is not complete, and the totals. Return the number of failures."""
    results = []
    for seed in seeds:
        recording = json.loads((recordings / f"{seed}.json").read_text())
        result = verdicts.judged(recording, json.loads((folder / f"{seed}.json").read_text()))
        results.append(result)
        if len(seeds) == 1:
            print(report.story(recording, result))
        elif result["verdict"] not in (*judge.SUCCESSES, judge.NO_DAMAGE) or result["faults"]:
            print(report.summary(recording, result))
    print(report.totals(results), flush=True)
    return sum(verdicts.has_failed(result) for result in results)


if __name__ == "__main__":
    sys.exit(main())
