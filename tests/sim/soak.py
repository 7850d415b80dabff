"""A long random run: ``python -m tests.sim.soak --seed 7 --steps 100000``.

The same seed gives the same run. By default, worlds of 3, 4 and 5 nodes alternate; in every other
one corosync is sometimes busy (TRY_AGAIN). On a violation it prints the seed, the transcript and a
shortened transcript, and exits with 1.
"""

import argparse
import random
import sys
from collections import Counter

from tests.sim.progress import Progress
from tests.sim.transcript import Transcript, shortened
from tests.sim.world.actions import perform
from tests.sim.world.cluster import World
from tests.sim.world.random_actions import ActionGenerator
from tests.support.log_capture import be_quiet

NODE_COUNTS = (3, 4, 5)


class SoakError(AssertionError):
    """A run failed; the message ends with the transcript that replays it."""

    def __init__(self, seed, transcript, error):
        super().__init__(f"{error}\nseed {seed}, {len(transcript.lines)} steps:\n{transcript}")
        self.transcript = transcript


def live(seed, steps, node_count, generator, end, make=World, **options):
    """Run random actions in one world, then remove all faults and let it settle.

    Args:
        seed: the seed of the generator.
        steps: the number of random actions.
        node_count: how many nodes there are.
        generator: the generator of random actions.
        end: yields the actions that remove all faults and settle a world.
        make: makes the world, with these options.

    Returns:
        The world, and how many steps there were in all.

    Raises:
        SoakError: an invariant was violated, or an exception was raised.
    """
    lines = []
    try:
        world = make(node_count, **options)
        while len(lines) < steps:
            lines.append(generator.next_line(world))
            perform(world, lines[-1])
        for line in end(world):
            lines.append(line)
            perform(world, line)
    except Exception as error:
        raise SoakError(seed, Transcript(node_count, tuple(lines), make), error) from error
    return world, len(lines)


def run(seed, steps, node_count, only=None, *, is_busy=False):
    """Run one world; return its event counts.

    Args:
        seed: decides everything that happens.
        steps: the number of random actions.
        node_count: how many nodes there are.
        only: the checkers to run, if not all.
        is_busy: whether corosync sometimes refuses messages with TRY_AGAIN.
    """
    generator = ActionGenerator(random.Random(seed), is_busy=is_busy)
    world, steps = live(seed, steps, node_count, generator, mending, only=only)
    return {
        "steps": steps,
        "requests granted": world.checkers.success_count,
        "promises overruled by a longer history": world.checkers.survival.overruled_count,
    }


def mending(world):
    """Yield the actions that remove all faults and let the world settle."""
    yield "heal"
    for node_id, node in world.nodes.items():
        if node.is_failed:
            yield f"kill {node_id}"
        yield f"restart {node_id}"
    yield "settle"


def run_worlds(module, arguments, run, steps, world_steps):
    """Run worlds until there were enough steps; return the exit code.

    Args:
        module: its name and its docstring, for the help.
        arguments: of the command.
        run: runs one world by its seed, steps and nodes, and returns its event counts.
        steps: the default total number of steps.
        world_steps: the steps per world, which limits the length of transcripts.
    """
    parser = argparse.ArgumentParser(prog=module[0], description=module[1])
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--steps", type=int, default=steps)
    parser.add_argument("--world-steps", type=int, default=world_steps)
    parser.add_argument("--nodes", type=int, help="3, 4 and 5 in turn, if it is not given")
    options = parser.parse_args(list(arguments))
    be_quiet()
    total, number, progress = Counter(), 0, Progress(options.steps)
    node_counts = (options.nodes,) if options.nodes else NODE_COUNTS
    while total["steps"] < options.steps:
        node_count = node_counts[number % len(node_counts)]
        try:
            total.update(run(f"{options.seed}/{number}", options.world_steps, node_count))
        except SoakError as error:
            print(f"{error}\nshortened:\n{shortened(error.transcript)}")
            return 1
        number += 1
        progress.note(total["steps"])
    happened = ", ".join(f"{count} {what}" for what, count in total.items())
    print(
        f"seed {options.seed}: {happened} in {number} worlds of "
        f"{' or '.join(map(str, node_counts))} nodes: no violation, "
        f"{progress.speed(total['steps'])}"
    )
    return 0


def _run_world(seed, steps, node_count):
    return run(seed, steps, node_count, is_busy=int(seed.partition("/")[2]) % 2 == 1)


if __name__ == "__main__":
    sys.exit(run_worlds(("tests.sim.soak", __doc__), sys.argv[1:], _run_world, 100_000, 1000))
