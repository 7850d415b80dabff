"""A random run in which only daemons stop.

corosync runs on all hosts, and each daemon is back within 10 s. Nothing may be lost then, and no
tree be kept.
"""

import random
from collections import Counter

from tests.sim.checkers.checker import Checker
from tests.sim.soak import live, mending
from tests.sim.world.cluster import World
from tests.sim.world.random_actions import ActionGenerator

BACK_WITHIN_S = 10

WEIGHTS = {
    "deliver": 80,
    "tell_quorum": 15,
    "tick": 4,
    "settle": 2,
    "write": 12,
    "mkdir": 2,
    "delete": 2,
    "rename": 2,
    "kill": 1.5,
    "stop": 1.5,
    "doom": 0.5,
    "restart": 4,
}


class RestartsLoseNothing(Checker):
    """A synchronisation only replaces a tree with a descendant of it, and keeps no tree.

    There is one exception. A process that dies between storing a
    copy and storing its lineage cannot show that it has the others' changes, so they keep a tree.
    """

    def __init__(self, lineage):
        self._lineage = lineage
        self._replaced = {}
        self._without_lineage = set()
        self._kept = Counter()

    def on_stopped(self, node):
        before = self._replaced.pop(node.node_id, None)
        if before is not None and node.saved_state() != before:
            self._without_lineage.add(node.node_id)

    def on_replaced(self, node, before, after):
        self._replaced[node.node_id] = before
        if not self._lineage.includes(after, before):
            self.refuse(f"node {node.node_id} loses {before} to {after}")

    def on_committed(self, node):
        self._replaced.pop(node.node_id, None)
        has_kept, self._kept[node.node_id] = node.kept > self._kept[node.node_id], node.kept
        if has_kept and not node.last_loss.winners <= self._without_lineage:
            self.refuse(f"node {node.node_id} keeps a tree, although nothing was lost")


class RestartWorld(World):
    """A world with an additional invariant, which only holds if the only faults are restarts."""

    def __init__(self, node_count=3):
        super().__init__(node_count)
        self.checkers.add(RestartsLoseNothing(self.checkers.lineage))


class RestartGenerator(ActionGenerator):
    """Generates daemon stops and starts. Time passes only when idle, and no daemon returns late."""

    def __init__(self, rng):
        super().__init__(rng, weights=WEIGHTS)
        self._seen_s = {}

    def _tick(self, world):
        for node_id, node in world.nodes.items():
            if node.process is not None and not node.has_unread():
                self._seen_s[node_id] = world.now_s
            elif node.process is not None:
                return None
        seen_s = min(self._seen_s.setdefault(node_id, world.now_s) for node_id in world.nodes)
        seconds = self.rng.choice((1, 1, 4))
        return f"tick {seconds}" if world.now_s + seconds - seen_s < BACK_WITHIN_S else None


def run_restarts(seed, steps, node_count=3):
    """Run one world; return its event counts."""
    generator = RestartGenerator(random.Random(seed))
    world, steps = live(seed, steps, node_count, generator, mending, RestartWorld)
    return {"steps": steps, "requests granted": world.checkers.success_count}
