"""The tree's invariants, and the inconsistent entries that it refuses to load."""

from dataclasses import replace

import pytest

from pmxcfs.core.errors import StorageError
from pmxcfs.core.tree.entry import ROOT_INODE, Change, Entry, EntryType, Inode, split
from pmxcfs.core.tree.tree import Tree

ROOT = Entry(ROOT_INODE, ROOT_INODE, 20, 1, 5, EntryType.DIRECTORY, b"")


def directory(inode, name, parent=0):
    return Entry(Inode(inode), Inode(parent), inode, 1, 5, EntryType.DIRECTORY, name)


def file(inode, name, parent=0, data=b""):
    return Entry(Inode(inode), Inode(parent), 1, 1, 5, EntryType.FILE, name, len(data), data)


A, B, F, G = directory(2, b"a"), directory(3, b"b", 2), file(4, b"f", 3, b"xyz"), file(5, b"g")


def a_tree():
    return Tree.from_entries([ROOT, A, B, F, G])


@pytest.mark.parametrize(
    ("path", "entry"),
    [
        (b"", ROOT),
        (b".", ROOT),
        (b"/", ROOT),
        (b"//", ROOT),
        (b"a", A),
        (b"/a/", A),
        (b"a//b", B),
        (b"a/b/f", F),
        (b"g", G),
        (b"g/x", None),
        (b"a/.", None),
        (b"a/..", None),
        (b"..", None),
        (b"A", None),
        (b"a/b/none", None),
    ],
)
def test_path_is_resolved_component_by_component(path, entry):
    assert a_tree().find(path) == entry


@pytest.mark.parametrize(
    ("path", "directory_and_name"),
    [
        (b"", (b"", b"")),
        (b"/", (b"", b"")),
        (b"f", (b"", b"f")),
        (b"/f/", (b"", b"f")),
        (b"a/b/f", (b"a/b", b"f")),
        (b"a//f//", (b"a", b"f")),
        (b"//a/f", (b"//a", b"f")),
        (b"a~/f~", (b"a~", b"f~")),
        (b"a/..", (b"a", b"..")),
        (b"a~/b~/", (b"a~", b"b~")),
    ],
)
def test_path_is_split_into_directory_and_name(path, directory_and_name):
    assert split(path) == directory_and_name


def test_the_children_of_a_directory_are_a_snapshot():
    tree = a_tree()
    children = tree.children(ROOT_INODE)
    tree.remove(G.inode)
    assert children == [A, G]
    assert tree.children(ROOT_INODE) == [A]
    assert tree.child(ROOT_INODE, b"g") is None


def test_swapped_entries_can_be_redone():
    tree = a_tree()
    f_at_g = replace(F, parent=G.parent, name=G.name)
    g_at_f = replace(G, parent=F.parent, name=F.name)
    changes = [Change(F, f_at_g), Change(G, g_at_f)]
    tree.redo(changes)
    assert (tree.find(b"g"), tree.find(b"a/b/f")) == (f_at_g, g_at_f)


UNSOUND = [
    ("a root with a name", [replace(ROOT, name=b"x")], "directory with no name"),
    ("a root that is a file", [replace(ROOT, type=EntryType.FILE)], "directory with no name"),
    ("a root with a parent", [replace(ROOT, parent=A.inode), A], "directory with no name"),
    ("one inode twice", [ROOT, A, replace(A, name=b"c")], "inode 2 appears twice"),
    ("a directory with a size", [ROOT, replace(A, size=1)], "directory but has file content"),
    ("a directory with data", [ROOT, replace(A, data=b"x")], "directory but has file content"),
]
"""Invalid trees that another member can send, but no database can contain.

For invalid databases, see tests/golden/damaged_rows.txt.
"""


@pytest.mark.parametrize(
    ("entries", "sentence"),
    [pytest.param(entries, sentence, id=name) for name, entries, sentence in UNSOUND],
)
def test_inconsistent_entries_are_refused(entries, sentence):
    with pytest.raises(StorageError, match=sentence):
        Tree.from_entries(entries)


def test_a_parent_may_have_a_larger_inode_than_its_child():
    tree = Tree.from_entries([ROOT, file(4, b"f", 9), directory(9, b"d")])
    assert tree.path_of(Inode(4)) == b"d/f"


def test_size_without_content_is_valid():
    hollow = replace(G, size=7)
    assert Tree.from_entries([ROOT, hollow]).get(G.inode) == hollow
