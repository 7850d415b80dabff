"""A kept tree gets the true merge base of both sides, and is merged using it.

The nodes store their common trees in real files, with the daemon's own code.
"""

import os
import pickle
import random
from collections import defaultdict
from functools import partial

import pytest

from pmxcfs.core.ids import NodeId
from pmxcfs.core.storage.effects import KeepTree, StoreCommonTree
from pmxcfs.core.storage.kept.merge_bases import PER_NODE_MAX, bases_of, branch_of
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.three_way.results import Removals
from pmxcfs.core.tree.paths import is_merged
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.replication.divergence.detector import Past
from pmxcfs.daemon.storage.merge_jobs import do_job
from tests.sim.checkers.checker import Checker
from tests.sim.checkers.lineage import Lineage, state_of
from tests.sim.checkers.losses import KeepsWhatItDrops, files_of
from tests.sim.soak import live, mending
from tests.sim.world.actions import perform
from tests.sim.world.cluster import World
from tests.sim.world.random_actions import WEIGHTS, ActionGenerator
from tests.support.scenes.merge import merge_trees

SPLITS = {**WEIGHTS, "split": 2, "mute": 1, "tick": 4, "doom": 0, "disk": 0, "tell_quorum": 3}
"""Quorum is reported late, so both sides of a partition accept changes for a while."""


def write(path, entries):
    path.write_bytes(pickle.dumps(list(entries)))


def read(path):
    return pickle.loads(path.read_bytes())


def contents_of(tree):
    return {path: data for path, (_, data) in files_of(tree).items() if data is not None}


class TrueBases(Checker):
    """A single merge base is the last common state; two bases are states before and after it.

    A merge with these bases only applies what the loser has changed since the true base and the
    winner has not. Every other change of the loser is reported.
    """

    def __init__(self):
        self._lineage = Lineage()  # the world's lineage is reset whenever it settles
        self._replaced = {}
        self._contents = defaultdict(dict)  # the first tree is empty
        self.counts = {"exact": 0, "around": 0, "none": 0}
        self.plans = []
        self.branches = {}

    def on_rest(self, node):
        self._remember(node, node.state)

    def on_applied(self, node, operation, before, after):
        self._lineage.add(before, operation, after)
        self._remember(node, after)

    def on_replaced(self, node, before, after):
        self._remember(node, after)
        winner = Tree.from_entries(node.running.replica.memdb.tree.entries())
        self._replaced[node.node_id] = before, self._lineage.common_ancestor(before, after), winner

    def look_at(self, node_id, kept):
        lost, common, winner = self._replaced[node_id]
        tree, *trees = (Tree.from_entries(read(path)) for path in (kept, *bases_of(kept)))
        bases = [state_of(each) for each in trees]
        self.counts[("none", "exact", "around")[len(bases)]] += 1
        self.branches[node_id] = branch_of(kept)
        self.plans.append(merge_trees(trees, tree, winner, Removals.TOO))
        if common is None:
            return
        chain = [lost, bases[0], common, bases[-1]] if bases else []
        if not all(map(self._lineage.includes, chain, chain[1:])):
            self.refuse(f"node {node_id} takes {bases} for {common}")
        self._judge(self.plans[-1], self._contents[common], contents_of(tree), contents_of(winner))

    def _judge(self, plan, base, ours, theirs):
        result = dict(theirs)
        for change in plan.changes:
            result.pop(change.source or change.path, None)
            result |= {} if change.after is None else {change.path: change.after}
        versions = [each.versions for each in plan.conflicts]
        named = {file.path for each in versions for file in (each.kept, each.current) if file}
        for path in filter(is_merged, {*base, *ours, *theirs, *result}):
            was, own, other, now = (files.get(path) for files in (base, ours, theirs, result))
            if own in (was, other) or path in named:
                is_right = now == other
            else:
                is_right = now == own if other == was else now not in (None, other)
            if not is_right:
                self.refuse(f"{path} was {was}, became {own} and {other}, and is merged as {now}")

    def _remember(self, node, state):
        if state not in self._contents:
            self._contents[state] = contents_of(node.running.replica.memdb.tree)


class StoringWorld(World):
    """A world whose nodes store what a merge needs."""

    def __init__(self, node_count, directory):
        self._directory = directory
        self.stores = 0
        super().__init__(node_count)
        self.bases = TrueBases()
        self.checkers.add(self.bases)

    def common_trees(self, node_id):
        return sorted(self._place(node_id).parent.glob("config.db.common-*-*"))

    def _new_node(self, node_id):
        node = super()._new_node(node_id)
        self._place(node_id).parent.mkdir(exist_ok=True)
        node.store_for_merge = partial(self._do, node_id)
        return node

    def _place(self, node_id):
        return self._directory / str(node_id) / "config.db"

    def _do(self, node_id, job):
        trees = KeptTrees(self._place(node_id))
        if isinstance(job, KeepTree):
            before = trees.kept()
            trees.keep(job)
            self.bases.look_at(node_id, *set(trees.kept()) - set(before))
        else:
            self.stores += isinstance(job, StoreCommonTree)
            do_job(job, trees)


@pytest.fixture(autouse=True)
def _without_syncs_and_sqlite(monkeypatch):
    monkeypatch.setattr("pmxcfs.core.storage.kept.trees.write_database", write)
    monkeypatch.setattr("pmxcfs.core.storage.kept.merge_bases.write_database", write)
    monkeypatch.setattr("pmxcfs.core.storage.kept.merge_bases.read_database", read)
    monkeypatch.setattr("os.fsync", lambda descriptor: None)


def after(tmp_path, node_count, story):
    world = StoringWorld(node_count, tmp_path)
    for line in story.replace("\n", ";").split(";"):
        if line.strip():
            perform(world, line.strip())
    return world


def both_write(sides, loser, winner):
    """Return a partition scenario in which one side makes one change, and the other three."""
    return f"""
        partition {sides}; deliver {loser} 99; deliver {winner} 99
        write {loser} /lost x; deliver {loser} 99
        write {winner} /a 1; write {winner} /b 1; write {winner} /c 1; deliver {winner} 99
        heal; settle
    """


@pytest.mark.parametrize("node_count", [3, pytest.param(5, marks=pytest.mark.tier("ci"))])
def test_merge_base_is_never_wrong_in_random_runs_and_mostly_exact(node_count, tmp_path):
    counts = dict.fromkeys(("exact", "around", "none"), 0)
    for seed in range(8):
        (directory := tmp_path / str(seed)).mkdir()
        generator = ActionGenerator(random.Random(f"bases/{seed}"), weights=SPLITS)
        world, _ = live(
            seed, 600, node_count, generator, mending, StoringWorld, directory=directory
        )
        counts = {kind: counts[kind] + count for kind, count in world.bases.counts.items()}
    assert counts["exact"] > counts["around"] + counts["none"], counts


def random_history(chance, node_count):
    """Yield absences, flapping links, restarts and idle periods. All nodes return at the end."""
    for _ in range(chance.randrange(8)):
        away, other = chance.sample(range(1, node_count + 1), 2)
        leave, back = chance.choice(
            [(f"{end} {away}", f"restart {away}") for end in ("stop", "kill")]
            + [(f"isolate {away}", "heal")]
        )
        for _ in range(chance.choice((1, 1, 5))):
            yield f"{leave}; settle"
            for path in chance.sample(("/a", "/b", "/c", "/d"), chance.randrange(3)):
                yield chance.choice(
                    (f"write {other} {path} {chance.random()}", f"delete {other} {path}")
                )
            yield f"settle; {back}; settle" + chance.choice(("", "; tick 1", "; tick 200"))


@pytest.mark.parametrize("tells_lineage", [True, False], ids=["ours", "as_with_the_c_daemon"])
def test_changes_of_only_the_losing_side_are_merged_after_any_history(
    tells_lineage, tmp_path, monkeypatch
):
    if not tells_lineage:
        monkeypatch.setattr(Past, "receive", lambda *_: None)
        # Without lineage, a node that only copied changes relies on their author to keep them.
        monkeypatch.setattr(KeepsWhatItDrops, "on_committed", lambda *_: None)
    for seed in range(int(os.environ.get("SEEDS", "10"))):
        (directory := tmp_path / str(seed)).mkdir()
        chance = random.Random(seed)
        story = [*random_history(chance, 4), "settle; tick 1; settle" * (not tells_lineage)]
        one, two, three, four = chance.sample(range(1, 5), 4)

        def deliver(*nodes):
            return ";".join(f"deliver {node} 99" for node in nodes * 4)

        ours, is_restarted = deliver(one, two), seed % 2
        story += [
            f"partition {one},{two}|{three},{four}; {deliver(1, 2, 3, 4)}",
            f"write {one} /a lost; write {two} /new lost; {ours}",
            *(f"write {three} /b {number}; {deliver(three, four)}" for number in range(12)),
        ]
        if is_restarted:
            story += [f"stop {two}; {ours}; write {one} /later lost; {ours}; restart {two}; {ours}"]
            story += [f"quorum {two} on; {ours}; write {two} /last lost; {ours}"]
        plans = after(directory, 4, ";".join([*story, "heal; settle"])).bases.plans
        merged = [{each.path for each in plan.changes} for plan in plans]
        lost = {b"a", b"new", *(b"later", b"last") * is_restarted}
        assert lost in merged or (is_restarted and not tells_lineage), seed


@pytest.mark.parametrize("quiet_s", [0, 5, 130])
def test_earlier_absence_and_idle_time_do_not_change_the_merge_base(quiet_s, tmp_path):
    absence = "stop 2; settle; write 1 /old 1; settle; restart 2; settle"
    world = after(tmp_path, 2, f"{absence}; tick {quiet_s}; {both_write('1|2', 1, 2)}")
    assert world.bases.counts == {"exact": 1, "around": 0, "none": 0}


@pytest.mark.tier("ci")
def test_merge_base_survives_restarts_and_many_changes(tmp_path):
    many = "; ".join(f"write 1 /f {number}; deliver 1 9" for number in range(600))
    more = "; ".join(f"write 2 /g {number}; deliver 2 9" for number in range(700))
    split = f"partition 1|2; deliver 1 9; deliver 2 9; {many}; {more}"
    world = after(tmp_path, 2, f"write 1 /a 1; settle; {split}; kill 1; restart 1; heal; settle")
    assert world.bases.counts == {"exact": 1, "around": 0, "none": 0}


def test_kept_trees_share_a_branch_id_only_within_one_side(tmp_path):
    deliver = ";".join(f"deliver {node} 99" for node in (1, 2, 3, 4) * 4)
    story = ["partition 1|2,3|4", "write 2 /a 1; write 4 /b 1", "stop 3", "write 2 /a 2"]
    story += [*(f"write 1 /c {number}" for number in range(9)), "heal; settle; restart 3; settle"]
    branches = after(tmp_path, 4, f";{deliver};".join(story)).bases.branches
    assert branches[2] == branches[3] != branches[4]
    assert None not in branches.values()


def test_absence_stores_one_common_tree_per_node_and_none_without_changes(tmp_path):
    away = "stop 3; settle; write 1 /a 1; settle; write 2 /b 1; settle; restart 3; settle"
    world = after(tmp_path, 3, f"{away}; stop 3; settle; restart 3; settle")
    assert world.stores == 2
    assert not world.common_trees(NodeId(1))


def test_common_tree_is_dropped_in_a_busy_cluster_even_if_the_node_never_writes(tmp_path):
    away = "stop 3; settle; write 1 /a 1; settle; restart 3; settle"
    world = after(tmp_path, 3, f"{away}; write 1 /a 2; settle; tick 1; settle")
    assert not world.common_trees(NodeId(1))


def test_a_node_that_flaps_leaves_a_bounded_number_of_trees(tmp_path):
    flap = "stop 3; settle; write 1 /a {}; settle; restart 3; settle"
    world = after(tmp_path, 3, ";".join(flap.format(number) for number in range(10)))
    assert 0 < len(world.common_trees(NodeId(1))) <= PER_NODE_MAX
    perform(world, "tick 1")
    perform(world, "settle")
    assert not world.common_trees(NodeId(1)), "its ECHO shows that it has the later tree"
