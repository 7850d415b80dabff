"""Merges after random partitions: no change is wrong, and each missing one is a conflict.

SEEDS=20000 makes the runs on Proxmox VE's files longer.
"""

import os
from pathlib import PurePosixPath
from posixpath import basename, dirname
from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from pmxcfs.core.three_way.files import File
from pmxcfs.core.three_way.results import Removals
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from tests.property import proxmox_model as model
from tests.support.scenes.merge import merge_trees
from tests.support.seeding import SEED

COUNT = int(os.environ.get("SEEDS", "200"))
SEEDS = range(SEED * COUNT, (SEED + 1) * COUNT)

GUESTS = [
    f"nodes/{node}/{kind}/{vmid}.conf"
    for node in ("a", "b")
    for kind in ("qemu-server", "lxc")
    for vmid in (1, 2)
]
PATHS = [path.encode() for path in ("x", "y", "d/x", "d/y", "e/x", "d/f/x", *GUESTS)]
TEXTS = [b"", b"1\n2\n3\n", b"0\n2\n3\n", b"1\n2\n4\n", b"5\n"]

path, text = st.sampled_from(PATHS), st.sampled_from(TEXTS)
edit = st.one_of(
    st.tuples(st.just("write"), path, text),
    st.tuples(st.just("save"), path, text),
    st.tuples(st.just("move"), path, path),
    st.tuples(st.just("remove"), path, text),
)
edits = st.lists(edit, max_size=6)


class Side:
    """A tree that is changed as programs would change it. Refused operations have no effect."""

    def __init__(self, tree, node_id=1):
        self.memdb = Memdb(Tree.from_entries(tree.entries()), now_s=0)
        self.tree, self._node_id = self.memdb.tree, node_id

    @property
    def files(self):
        tree = self.tree
        entries = (entry for entry in tree.entries() if not entry.is_directory)
        return {tree.path_of(entry.inode): entry.data for entry in entries}

    def do(self, *operations):
        return all(self.memdb.apply(each, self._node_id, 0, 0).result >= 0 for each in operations)

    def change(self, verb, path, other):
        if verb == "remove":
            self.do(Delete(path))
            self.do(Delete(dirname(path)))  # refused unless the directory is empty
            return
        target = other if verb == "move" else path
        self.make_directory(dirname(target))
        if verb == "move":
            self.do(Rename(path, target))
            self.do(Delete(dirname(path)))
        elif verb == "write":
            self.do(Create(path))
            self.do(Write(path, 0, other, truncate=True))
        elif not (self.do(Create(b"draft"), Write(b"draft", 0, other), Rename(b"draft", path))):
            self.do(Delete(b"draft"))

    def make_directory(self, path):
        if path and self.memdb.tree.find(path) is None:
            self.make_directory(dirname(path))
            self.do(Mkdir(path))

    def save(self, files):
        """Save these files as Proxmox VE would: with renames, which also move guests."""
        files = {path.encode(): text.encode() for path, text in files.items()}
        for path in self.files.keys() - files.keys():
            moved = [new for new in files if basename(new) == basename(path)]
            assert self.do(Rename(path, *moved) if moved else Delete(path))
        for path, text in sorted(files.items() - self.files.items()):
            self.change("save", path, text)

    def carry_out(self, plan):
        """Apply a merge plan. Every step must succeed."""
        for change in plan.changes:
            if change.after is None:
                assert self.do(Delete(change.path))
                continue
            self.make_directory(dirname(change.path))
            if change.before is None:
                assert self.do(Create(change.path)), change
            elif change.source:
                assert self.tree.find(change.path) is None
                assert self.do(Delete(change.source), Create(change.path)), change
            assert self.do(Write(change.path, 0, change.after, truncate=True))
        for path in plan.directories:
            self.make_directory(path)
        for path in plan.emptied:
            self.do(Delete(path))


class Split:
    """Two sides of a partition that have run random Proxmox VE commands, with facts and trees."""

    def __init__(self, seed):
        chance = Random(seed)
        common, self.base = Side(Tree.new()), {}
        for directory in (b"firewall", *(b"nodes/%c/qemu-server" % node for node in b"abc")):
            common.make_directory(directory)
        for _ in range(80):
            model.command(self.base, chance)
        common.save(model.files_of(self.base, chance))
        self.common, self.kept, self.current = common, Side(common.tree, 2), Side(common.tree, 3)
        self.ours, self.theirs = dict(self.base), dict(self.base)
        for side, facts in ((self.kept, self.ours), (self.current, self.theirs)):
            for _ in range(chance.randrange(1, 10)):
                model.command(facts, chance)
            side.save(model.files_of(facts, chance))

    def merge(self, removals):
        """Return the plan, and the facts after it."""
        plan = merge_trees([self.common.tree], self.kept.tree, self.current.tree, removals)
        self.current.carry_out(plan)
        files = {path.decode(): text.decode() for path, text in self.current.files.items()}
        return plan, model.facts_in(files)

    def changed(self, facts):
        return {key for key in {*facts, *self.base} if facts.get(key) != self.base.get(key)}

    def moved_disks(self, facts):
        before, after = (
            {(key, disk) for key in side for disk in model.disks_in({key: side[key]})}
            for side in (self.base, facts)
        )
        return {disk for _, disk in before ^ after}

    def named_by(self, keys, facts):
        versions = [(key, side[key]) for key in keys for side in (self.base, facts) if key in side]
        return {name for version in versions for name in model.names(*version)}


def moved_and_set(base, *sides):
    """Return the guests that have their node from one side, and their settings from the other."""
    if base is None or None in sides or {base.uuid} != {side.uuid for side in sides}:
        return []
    return [
        other._replace(node=one.node)
        for one, other in (sides, sides[::-1])
        if one._replace(node=base.node) in (base, other._replace(node=base.node))
        if other.node in (base.node, one.node)
    ]


@pytest.mark.parametrize("removals", [Removals.LEAVE, Removals.TOO])
def test_each_setting_matches_one_side_or_is_a_conflict(removals):
    for seed in SEEDS:
        split = Split(seed)
        plan, result = split.merge(removals)
        in_conflict = {conflict.versions.path.decode() for conflict in plan.conflicts}
        for key in {*split.base, *split.ours, *split.theirs, *result}:
            base, ours, theirs = (each.get(key) for each in (split.base, split.ours, split.theirs))
            now = result.get(key)
            both = moved_and_set(base, ours, theirs) if key[0] == "guest" else []
            if ours in (base, theirs):
                assert now == theirs, (seed, key)
            elif now not in [*both, *[ours] * (theirs == base)]:
                assert now == theirs, (seed, key)
                paths = {model.path_of(key, each) for each in (ours, theirs) if each is not None}
                assert paths & in_conflict, (seed, key)
            if key[0] == "guest" and now not in (None, theirs):
                assert not now.is_locked, (seed, key)
        disks = model.disks_in(result)
        assert len(set(disks)) == len(disks), seed
        assert set(model.disks_in(split.ours)) & set(model.disks_in(split.theirs)) <= {*disks}, seed
        for key, value in result.items():
            sides = [side for side in (split.ours, split.theirs) if side.get(key) == value]
            for name in model.names(key, value):
                assert name in result, (seed, key)
                if name[0] == "guest":
                    assert result[name].uuid in [side[name].uuid for side in sides], (seed, key)


def test_unrelated_commands_are_all_merged():
    count = 0
    for seed in SEEDS:
        split = Split(seed)
        ours, theirs = split.changed(split.ours), split.changed(split.theirs)
        guests = [side.get(key) for key in ours for side in (split.base, split.ours)]
        if any(isinstance(guest, model.Guest) and guest.is_locked for guest in guests):
            continue
        our_names, their_names = (
            split.named_by(ours, split.ours),
            split.named_by(theirs, split.theirs),
        )
        gone = {
            key
            for side in (split.ours, split.theirs)
            for key, was in split.base.items()
            if key not in side or (key[0] == "guest" and side[key].uuid != was.uuid)
        }
        if ours & theirs or gone & ((ours & their_names) | (theirs & our_names)):
            continue
        if split.moved_disks(split.ours) & split.moved_disks(split.theirs):
            continue
        plan, result = split.merge(Removals.TOO)
        expected = split.theirs | {key: split.ours.get(key) for key in ours}
        assert plan.conflicts == (), seed
        assert result == {key: value for key, value in expected.items() if value is not None}, seed
        count += bool(ours and theirs)
    assert count > len(SEEDS) / 4


def test_deferred_removals_give_the_same_result():
    for seed in SEEDS[::2]:
        split = Split(seed)
        split.merge(Removals.LEAVE)
        assert split.merge(Removals.ONLY)[1] == Split(seed).merge(Removals.TOO)[1], seed


def changed(tree, edits, node_id):
    side = Side(tree, node_id)
    for each in edits:
        side.change(*each)
    return side


def names_in(side):
    """Return the directories of a side, and the VMIDs or paths of its files."""
    return {File(side.tree.path_of(entry.inode), b"").key for entry in side.tree.entries()}


def named_in(plan):
    versions = (conflict.versions for conflict in plan.conflicts)
    return {file.path for each in versions for file in (each.base, each.kept, each.current) if file}


@given(base=edits, winner=edits, losers=st.lists(edits, min_size=1, max_size=2))
def test_after_merging_all_kept_trees_only_reported_conflicts_are_missing(base, winner, losers):
    common = changed(Tree.new(), base, 1)
    current = changed(common.tree, winner, 2)
    for node_id, loser in enumerate(losers, 3):
        kept, before = changed(common.tree, loser, node_id), current.files
        plan = merge_trees([common.tree], kept.tree, current.tree)
        current.carry_out(plan)
        after = current.files
        for path, content in kept.files.items() - common.files.items():
            texts = [text for its, text in after.items() if basename(its) == basename(path)]
            old = common.files.get(path, b"").split()
            new = set(content.split()) - set(old)
            is_there = any(new <= set(text.split()) for text in texts)
            is_moved = content in common.files.values()
            assert is_there or is_moved or path in named_in(plan), path
        for path, content in before.items():  # the cluster loses none of its own changes
            is_changed = any((each.source or each.path) == path for each in plan.changes)
            assert after.get(path) == content or is_changed, path
        assert merge_trees([common.tree], kept.tree, current.tree).changes == ()


@example(
    base=[],
    received=[("write", b"nodes/a/lxc/1.conf", b"")],
    unreceived=[],
    winner=[("move", b"nodes/a/lxc/1.conf", b"x")],
    loser=[("write", b"nodes/a/lxc/2.conf", b"")],
)
@example(  # the loser has renamed a file that the winner may have received, and changed
    base=[],
    received=[("save", b"x", b"5\n")],
    unreceived=[],
    winner=[("save", b"x", b"")],
    loser=[("move", b"x", b"y")],
)
@example(  # only the true base has the file, and the winner has replaced it
    base=[],
    received=[("write", b"x", b"1\n2\n3\n")],
    unreceived=[("remove", b"x", b"")],
    winner=[("save", b"x", b"")],
    loser=[("write", b"x", b"5\n")],
)
@given(base=edits, received=edits, unreceived=edits, winner=edits, loser=edits)
def test_uncertain_merge_base_yields_only_changes_valid_for_the_true_base(
    base, received, unreceived, winner, loser
):
    earliest = changed(Tree.new(), base, 1)
    true = changed(earliest.tree, received, 1)
    latest = changed(true.tree, unreceived, 1)
    kept, current = changed(latest.tree, loser, 1), changed(true.tree, winner, 2)
    plan = merge_trees([latest.tree, earliest.tree], kept.tree, current.tree, Removals.TOO)
    right = merge_trees([true.tree], kept.tree, current.tree, Removals.TOO)
    written, right_ones = (
        {File(each.path, each.after) for each in its.changes if each.after is not None}
        for its in (plan, right)
    )
    # Both sides have removed a name that only the true base has. If it is recreated, it is new.
    transient = names_in(true) - names_in(earliest) - names_in(latest) - names_in(current)
    for file in written - right_ones:
        assert transient & {file.key, *map(bytes, PurePosixPath(file.path.decode()).parents)}, file
    assert {file.path for file in right_ones - written} <= named_in(plan)
