"""After any sequence of operations VMIDs are unique, and a sync ends with the leader's tree."""

from hypothesis import given
from hypothesis import strategies as st

from pmxcfs.core.tree.entry import Change
from pmxcfs.core.tree.guests import parse_guest_path
from pmxcfs.core.tree.index import catch_up, differing_inodes, index_of
from pmxcfs.core.tree.operations import (
    Create,
    Delete,
    Mkdir,
    Rename,
    SetMtime,
    Write,
    decode_update,
    encode_update,
)
from pmxcfs.core.tree.state import Memdb
from tests.support.fake_storage import database_in_memory

DIRECTORIES = [
    b"nodes",
    b"nodes/a",
    b"nodes/a/lxc",
    b"nodes/a/qemu-server",
    b"nodes/b",
    b"nodes/b/lxc",
    b"priv",
    b"priv/lock",
    b"priv/lock/x",
]
CONFIGS = [
    b"nodes/%s/%d.conf" % (place, vmid)
    for place in (b"a/lxc", b"a/qemu-server", b"b/lxc")
    for vmid in (100, 101)
]
FILES = st.sampled_from([*CONFIGS, b"nodes/a/lxc/100.conf.tmp", b"file"])
PATHS = st.one_of(FILES, st.sampled_from(DIRECTORIES))
OPERATIONS = st.one_of(
    st.builds(Create, FILES),
    st.builds(Mkdir, st.sampled_from(DIRECTORIES)),
    st.builds(Write, FILES, st.integers(0, 5), st.binary(max_size=5), st.booleans()),
    st.builds(SetMtime, PATHS, st.integers(0, 100)),
    st.builds(Delete, PATHS),
    st.builds(Rename, FILES, FILES),
)
HISTORIES = st.lists(OPERATIONS, max_size=25)


def a_memdb():
    memdb = Memdb(database_in_memory().load(), now_s=0)
    play(memdb, [Mkdir(path) for path in DIRECTORIES], writer=1)
    return memdb


def play(memdb, history, writer):
    changes = []
    for time, operation in enumerate(history, start=50):
        changes += memdb.apply(operation, writer, time, now_s=time).changes
    return changes


def places(guests):
    return {guest.vmid: (guest.node, guest.kind) for guest in guests}


@given(st.lists(OPERATIONS | st.builds(Rename, PATHS, PATHS), max_size=25))
def test_a_preview_changes_nothing_and_equals_what_is_applied(history):
    memdb = a_memdb()
    for operation in history:
        before = list(memdb.tree.entries()), list(memdb.guests), memdb.counters.total
        changes = memdb.preview(operation, 1, 50)
        assert (list(memdb.tree.entries()), list(memdb.guests), memdb.counters.total) == before
        assert changes == tuple(play(memdb, [operation], writer=1))


@given(HISTORIES)
def test_guest_list_matches_one_rebuilt_from_the_tree(history):
    memdb = a_memdb()
    for operation in history:
        play(memdb, [operation], writer=1)
        assert places(memdb.guests) == places(Memdb(memdb.tree, now_s=0).guests)


@given(HISTORIES)
def test_no_guest_is_configured_twice(history):
    memdb = a_memdb()
    play(memdb, history, writer=1)
    paths = [parse_guest_path(memdb.tree.path_of(entry.inode)) for entry in memdb.tree.entries()]
    ids = [path.vmid for path in paths if path is not None]
    assert len(ids) == len(set(ids))


@given(HISTORIES, HISTORIES)
def test_redo_reproduces_tree_guests_and_locks(history, later):
    memdb, recovered = a_memdb(), a_memdb()
    for each in (memdb, recovered):
        play(each, history, writer=1)
    recovered.redo(play(memdb, later, writer=2), now_s=0)
    assert index_of(recovered.tree) == index_of(memdb.tree)
    assert places(recovered.guests) == places(memdb.guests)
    assert (b"priv/lock/x" in recovered.locks) == (b"priv/lock/x" in memdb.locks)


@given(HISTORIES, HISTORIES, HISTORIES)
def test_sync_copies_the_leader_tree_to_memory_and_database(common, sources, own):
    source, memdb, database = a_memdb(), a_memdb(), database_in_memory()
    database.commit([Change(None, entry) for entry in memdb.tree.entries() if entry.inode])
    play(source, common, writer=1)
    database.commit(play(memdb, common, writer=1))
    play(source, sources, writer=1)
    database.commit(play(memdb, own, writer=2))

    index = index_of(source.tree)
    inodes = differing_inodes(index, [index_of(memdb.tree)])
    sent = [entry for inode in inodes if (entry := source.tree.get(inode)) is not None]
    updates = [decode_update(encode_update(entry)) for entry in sent]
    tree, changes = catch_up(memdb.tree, index, updates)
    assert list(tree.entries()) == list(source.tree.entries())

    database.commit(changes)
    if all(entry.size == len(entry.data) for entry in tree.entries()) and changes:
        assert list(database.load().entries()) == list(tree.entries())
    database.close()
