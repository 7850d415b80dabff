"""A single host commits the preview of a change, so it must equal what is applied afterwards."""

import pytest

from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree

NOW_S = 1_700_000_000
FOLDERS = b"nodes nodes/a nodes/a/lxc nodes/b nodes/b/lxc".split()


@pytest.mark.parametrize(
    ("operation", "is_refused"),
    [
        (Create(b"nodes/b/lxc/100.conf"), True),
        (Create(b"nodes/b/lxc/102.conf"), False),
        (Write(b"nodes/a/lxc/100.conf", 0, b"text"), False),
        (Rename(b"spare", b"nodes/b/lxc/100.conf"), True),
        (Rename(b"nodes/a/lxc/101.conf", b"nodes/b/lxc/100.conf"), True),
        (Rename(b"nodes/a/lxc/100.conf", b"nodes/b/lxc/100.conf"), False),
        (Delete(b"nodes/a/lxc/100.conf"), False),
    ],
)
def test_a_preview_knows_which_vmids_are_taken_and_changes_no_guest(operation, is_refused):
    memdb = Memdb(Tree.new(), NOW_S)
    files = b"spare", b"nodes/a/lxc/100.conf", b"nodes/a/lxc/101.conf"
    for each in (*map(Mkdir, FOLDERS), *map(Create, files)):
        memdb.apply(each, 0, NOW_S, NOW_S)
    guests = list(memdb.guests)
    changes = memdb.preview(operation, 0, NOW_S)
    assert list(memdb.guests) == guests
    assert changes == memdb.apply(operation, 0, NOW_S, NOW_S).changes
    assert (changes == ()) == is_refused
