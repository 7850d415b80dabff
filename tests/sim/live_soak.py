"""Checks that healthy nodes renew their locks while a minority stays broken.

``python -m tests.sim.live_soak --seed 7 --worlds 300`` runs the seeds from 7 on, one world each.
The same seed gives the same run. A failure prints its script, which ``--script`` replays.
"""

import argparse
import random
import sys
import traceback

from tests.sim.live.cluster import run_script
from tests.sim.live.disk import FAULTS
from tests.sim.live.host import DEFECTS
from tests.sim.progress import Progress
from tests.support.log_capture import be_quiet

EVENTS = ("restart", "kill", "restart-corosync", "kill-corosync", "power-cut", "hang", "flap")
EVENT_COUNT = 5
PAUSES_S = (0.003, 0.1, 1, 3, 13, 21)


def random_script(seed, node_count):
    """Return a script that breaks a minority for good, and then disturbs any node."""
    rng, nodes = random.Random(seed), range(1, node_count + 1)
    broken = rng.sample(nodes, (node_count - 1) // 2)
    faults = [rng.choice(2 * FAULTS + DEFECTS), *rng.choices(FAULTS, k=len(broken) - 1)]
    actions = [f"{fault} {node}" for fault, node in zip(faults, broken, strict=True)]
    # The bound covers one hung daemon at a time.
    hanging = broken[0] if "hangs-at-join" in faults else rng.choice(nodes)

    def pause():
        return f"wait {rng.choice(PAUSES_S)}"

    for event in rng.choices(EVENTS, k=EVENT_COUNT):
        actions.append(pause())
        if event == "flap":
            apart = " ".join(map(str, rng.sample(nodes, rng.randint(1, node_count // 2))))
            actions += [f"split {apart}", pause(), "merge", pause()] * rng.choice((1, 2, 5))
        elif event == "hang":
            actions += [f"hang {hanging}", *rng.choice(([], [], [pause(), f"resume {hanging}"]))]
        else:
            actions.append(f"{event} {rng.choice(nodes)}")
    return ", ".join([*actions, "wait 36"])


def main(arguments):
    parser = argparse.ArgumentParser(prog="tests.sim.live_soak", description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--worlds", type=int, default=30)
    parser.add_argument("--nodes", type=int, choices=range(3, 10), help="default: 3 to 5 in turn")
    parser.add_argument("--script", help="run these actions in one world")
    options = parser.parse_args(arguments)
    be_quiet()
    worlds = 1 if options.script else options.worlds
    progress, renewals, failures = Progress(worlds, "worlds"), 0, 0
    for seed in range(options.seed, options.seed + worlds):
        node_count = options.nodes or 3 + seed % 3
        script = options.script or random_script(seed, node_count)
        try:
            renewals += sum(map(len, run_script(node_count, script)))
        except Exception:
            failures += 1
            traceback.print_exc()
            print(f"seed {seed} failed: --nodes {node_count} --script '{script}'", flush=True)
        progress.note(seed - options.seed + 1)
    print(f"seed {options.seed}: {renewals} lock renewals in {worlds} worlds: {failures} failed")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
