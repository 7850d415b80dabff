"""Which changes count as lost in a synchronisation, and where two trees have diverged."""

import pytest

from pmxcfs.core.tree.comparison import (
    Fork,
    contradicts,
    last_proven,
    lost_paths,
    rewound,
    undos_of,
)
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, SetMtime, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from tests.support.scenes.tree import do

MORE = (Write(b"other", 0, b"1"), Write(b"other", 0, b"2"), Write(b"other", 0, b"3"))


def grown(*operations, writer=1):
    """Return a tree with three files, and these changes."""
    memdb = Memdb(Tree.new(), now_s=0)
    for path in (b"f", b"g", b"other"):
        do(memdb, Create(path), 1)
        do(memdb, Write(path, 0, b"text of " + path), 1)
    for operation in operations:
        do(memdb, operation, writer)
    return memdb.tree


BASE = grown().root.version


@pytest.mark.parametrize(
    ("ours", "theirs", "lost"),
    [
        ((), (Delete(b"f"), Rename(b"g", b"h")), []),
        ((Write(b"f", 0, b"ours"),), (Delete(b"g"),), [b"f"]),
        ((Write(b"f", 0, b"same"),), (Write(b"f", 0, b"same"),), []),
        ((Create(b"ours"),), (Create(b"theirs"),), [b"ours"]),
        ((Mkdir(b"d"),), (Create(b"d"),), [b"d"]),
        ((Rename(b"f", b"h"),), (), [b"h", b"f"]),
        ((Delete(b"f"),), (Write(b"f", 0, b"theirs"),), [b"f"]),
        ((Delete(b"f"),), (Delete(b"f"), Create(b"f")), []),
        ((Create(b"brief"), Delete(b"brief")), (), []),
        ((SetMtime(b"f", 5),), (), []),
    ],
)
def test_local_change_is_lost_unless_the_winner_has_the_same(ours, theirs, lost):
    assert lost_paths(grown(*ours), grown(*theirs, *MORE, writer=2), Fork(BASE, BASE)) == lost


@pytest.mark.parametrize(
    ("ours", "theirs", "is_contradicted"),
    [
        ((), (Delete(b"f"), Rename(b"g", b"h"), Create(b"new")), False),
        ((Delete(b"f"),), (), True),
        ((Write(b"f", 0, b"ours"),), (), True),
        ((Create(b"ours"),), (Mkdir(b"theirs"), SetMtime(b"theirs", 5)), True),
        ((Create(b"brief"), Delete(b"brief")), (Write(b"f", 0, b"1"),), True),
    ],
)
def test_tree_that_cannot_descend_from_ours_is_detected(ours, theirs, is_contradicted):
    assert contradicts(grown(*ours), grown(*theirs, *MORE, writer=2)) is is_contradicted


def test_unchanged_entry_in_the_winner_proves_it_had_all_earlier_changes():
    changes = (Write(b"f", 0, b"1"), Write(b"g", 0, b"2"))
    ours, theirs = grown(*changes), grown(*changes, Write(b"f", 0, b"3"))
    assert last_proven(ours, theirs, BASE + 9) == BASE + 2
    assert last_proven(ours, theirs, BASE + 1) == BASE
    assert last_proven(ours, grown(), BASE + 9) == BASE


def test_a_tree_is_rewound_to_each_of_its_earlier_states():
    operations = (Create(b"new"), Write(b"f", 0, b"x"), Rename(b"new", b"g"), Delete(b"f"))
    memdb = Memdb(grown(), now_s=0)
    states, steps = [set(memdb.tree.entries())], []
    for operation in operations:
        changes = memdb.apply(operation, 1, 5, 0).changes
        steps.append((memdb.tree.root.version, changes))
        states.append(set(memdb.tree.entries()))
    for number, state in enumerate(states):
        assert set(rewound(memdb.tree.entries(), undos_of(steps), BASE + number)) == state
