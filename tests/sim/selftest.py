"""Shows that each checker can fail: ``python -m tests.sim.selftest`` prints the planted bugs.

It exits with 1 if a checker misses its bug, or if a checker has no planted bug.
"""

import sys
import time
from functools import partial

import pytest

from tests.sim.checkers.combined import Checkers
from tests.sim.checkers.fsynced import FsyncedSurvives
from tests.sim.checkers.status import CLAIMS as STATUS_CLAIMS
from tests.sim.durable_soak import run_durable
from tests.sim.planted.acknowledged import BUGS as ACKNOWLEDGED_BUGS
from tests.sim.planted.acknowledged import RESTART_BUGS
from tests.sim.planted.durable import BUGS as FSYNC_BUGS
from tests.sim.planted.protocol import BUGS as PROTOCOL_BUGS
from tests.sim.planted.status import BUGS as STATUS_BUGS
from tests.sim.planted.storage import BUGS as STORAGE_BUGS
from tests.sim.planted.tree import BUGS as TREE_BUGS
from tests.sim.restarts import RestartsLoseNothing, run_restarts
from tests.sim.soak import SoakError, run
from tests.sim.status_soak import run_status
from tests.support.log_capture import be_quiet

WORLDS_MAX = 1000

LUCKY_WORLDS = {
    "send_before_in_sync": 160,
    "restart_lock_timers": 196,
    "measure_locks_by_a_clock_that_is_set": 570,
    "take_only_locks_for_claims": 34,
    "publish_nothing_after_a_synchronisation": 21,
    "replace_a_newer_configuration": 20,
    "count_what_came_during_a_sync": 29,
    "look_around_for_too_short_a_time": 13,
    "compare_versions_only": 19,
    "send_again_out_of_order": 22,
    "store_nothing_after_a_refusal": 81,
    "release_locks_at_once": 20,
    "store_no_past": 17,
    "trust_the_end_of_an_era": 26,
}
"""The first world to try for each rare bug. If the simulator changes, the search takes longer."""

BUGS = [
    *(
        (plant, claim, partial(run, only=(claim,)), 400)
        for plant, claim in (*PROTOCOL_BUGS, *STORAGE_BUGS, *TREE_BUGS, *ACKNOWLEDGED_BUGS)
    ),
    *((*bug, run_restarts, 300) for bug in RESTART_BUGS),
    *((*bug, run_durable, 500) for bug in FSYNC_BUGS),
    *((*bug, run_status, 150) for bug in STATUS_BUGS),
]
"""Each planted bug with its checker, the function that runs a world, and the steps per world."""


def find(plant, claim, run, steps):
    """Plant a bug, and run worlds until its checker detects it.

    Args:
        plant: patches the program.
        claim: the checker that must detect the bug.
        run: runs one world, given its seed, steps and nodes.
        steps: the number of steps per world.

    Returns:
        The total number of steps until the detection, or None if the bug was missed.

    Raises:
        SoakError: the run failed for another reason, which does not count as a detection.
    """
    with pytest.MonkeyPatch.context() as patch:
        plant(patch)
        for number in range(WORLDS_MAX):
            try:
                run(f"planted/{LUCKY_WORLDS.get(plant.__name__, 0) + number}", steps, 3)
            except SoakError as failure:
                if getattr(failure.__cause__, "claim", None) is not claim:
                    raise
                return number * steps + len(failure.transcript.lines)
    return None


def claims_without_a_bug():
    """Return the names of the checkers that have no planted bug."""
    tried = {claim for _, claim, *_ in BUGS}
    of_the_tree = map(type, Checkers(node_count=3, now_s=lambda: 0).claims)
    claims = (*of_the_tree, FsyncedSurvives, RestartsLoseNothing, *STATUS_CLAIMS)
    return [claim.__name__ for claim in claims if claim not in tried]


def main():
    """Plant one bug after the other; return the exit code."""
    be_quiet()
    missed = 0
    print(f"{'planted bug':42}{'found by':26}{'after steps':>12}{'s':>7}")
    for plant, claim, *world in BUGS:
        start_s = time.monotonic()
        steps = find(plant, claim, *world)
        missed += steps is None
        passed_s = time.monotonic() - start_s
        print(f"{plant.__name__:42}{claim.__name__:26}{steps or 'NOT FOUND':>12}{passed_s:7.1f}")
    untried = claims_without_a_bug()
    print(f"{len(BUGS)} bugs, {missed} not found; claims without a bug: {untried or 'none'}")
    return 1 if missed or untried else 0


if __name__ == "__main__":
    sys.exit(main())
