"""Leader election, the updates that are sent, and that a member ends with the leader's tree."""

from dataclasses import replace

import pytest

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.tree import index as index_module
from pmxcfs.core.tree.entry import ROOT_INODE, Entry, EntryType, Inode
from pmxcfs.core.tree.index import (
    UPDATES_BYTES_MAX,
    Index,
    TreeUpdate,
    catch_up,
    differing_inodes,
    index_digest,
    index_of,
)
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
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.replication.sync import choose_leader
from tests.support.scenes.tree import a_memdb, do, put


def member(node, pid=1):
    return Member(NodeId(node), Pid(pid))


def an_index(version, mtime=0):
    return Index(version, ROOT_INODE, 0, mtime, b"")


@pytest.mark.parametrize(
    ("indexes", "leader"),
    [
        ({1: an_index(5), 2: an_index(7), 3: an_index(6)}, 2),
        ({1: an_index(5, 10), 2: an_index(5, 11)}, 2),
        ({1: an_index(6, 0), 2: an_index(5, 99)}, 1),
        ({3: an_index(5, 10), 2: an_index(5, 10), 4: an_index(5, 10)}, 2),
        ({1: an_index(5, 2**31), 2: an_index(5, 1)}, 1),
        ({1: an_index(2**40), 2: an_index(3)}, 1),
        ({1: an_index(5), 2: an_index(5), 3_000_000_000: an_index(5)}, 3_000_000_000),
    ],
)
def test_leader_has_highest_version_then_latest_mtime_then_lowest_id(indexes, leader):
    sent = {member(node): index for node, index in indexes.items()}
    assert choose_leader(sent) == member(leader)


def test_lower_pid_is_leader_among_processes_of_one_node():
    assert choose_leader({member(1, 9): an_index(1), member(1, 3): an_index(1)}) == member(1, 3)


def test_leader_election_fails_without_an_index():
    with pytest.raises(ValueError, match="empty"):
        choose_leader({})


def a_pair():
    """Return two equal trees, which the test then changes."""
    paths = ("nodes/", "nodes/a/", "file", "old", "moved", "gone/")
    first, second = a_memdb(*paths), a_memdb(*paths)
    assert index_of(first.tree) == index_of(second.tree)
    return first, second


def changed(memdb):
    for operation in (
        Write(b"file", 0, b"content"),
        Mkdir(b"new"),
        Rename(b"moved", b"new/place"),
        Delete(b"gone"),
        SetMtime(b"nodes/a", 7),
        Rename(b"old", b"gone"),
        Create(b"old"),
    ):
        do(memdb, operation)


def updates_from(leader, *others):
    """Return the leader's updates, encoded and decoded as on the wire."""
    inodes = differing_inodes(index_of(leader.tree), [index_of(tree) for tree in others])
    entries = [leader.tree.get(inode) for inode in inodes]
    return [decode_update(encode_update(entry)) for entry in entries if entry is not None]


def test_sync_changes_only_differing_entries():
    leader, member_ = a_pair()
    changed(leader)
    tree, changes = catch_up(
        member_.tree, index_of(leader.tree), updates_from(leader, member_.tree, Tree.new())
    )
    assert all(change.before != change.after for change in changes)
    assert {change.inode for change in changes[:-1]} == {
        entry.inode
        for old, new in ((member_.tree, tree), (tree, member_.tree))
        for entry in old.entries()
        if new.get(entry.inode) != entry and entry.inode != ROOT_INODE
    }


def test_changes_come_by_ascending_inode_and_the_root_last():
    root = replace(Tree.new().root, version=2000)
    inodes = [Inode(number) for number in (64, 2, 1000, 9)]
    files = [Entry(n, ROOT_INODE, n, 1, 1, EntryType.FILE, b"f%d" % n) for n in inodes]
    leader = Tree.from_entries([root, *files])
    _, changes = catch_up(Tree.new(), index_of(leader), [root, *files])
    assert [change.inode for change in changes] == [2, 9, 64, 1000, ROOT_INODE]


def test_a_member_hashes_only_what_a_sync_changed(monkeypatch):
    paths = [f"file{number}" for number in range(50)]
    leader, member_ = a_memdb(*paths), a_memdb(*paths)
    index_of(member_.tree)
    do(leader, Write(b"file7", 0, b"x"))
    do(leader, Delete(b"file8"))
    hashed = []

    def noting(entry):
        hashed.append(entry.name)
        return index_digest(entry)

    index, updates = index_of(leader.tree), updates_from(leader, member_.tree)
    monkeypatch.setattr(index_module, "index_digest", noting)
    tree, _ = catch_up(member_.tree, index, updates)
    assert hashed == [b"", b"file7"]
    monkeypatch.undo()
    assert index_of(tree) == index_of(Tree.from_entries(tree.entries()))


def test_content_for_a_size_only_file_of_the_leader_is_refused():
    leader, member_ = a_pair()
    do(leader, Write(b"file", 5, b"", truncate=True))
    *others, hollow = updates_from(leader, member_.tree)
    for data in (b"false", b"\0\0\0\0e"):
        with pytest.raises(ProtocolError, match="leader's index"):
            catch_up(member_.tree, index_of(leader.tree), [*others, replace(hollow, data=data)])


def test_a_file_with_a_size_and_no_content_survives_the_sync():
    leader, member_ = a_pair()
    do(leader, Write(b"file", 5, b"", truncate=True))
    put(leader, "old", bytes(5))
    tree, _ = catch_up(member_.tree, index_of(leader.tree), updates_from(leader, member_.tree))
    assert list(tree.entries()) == list(leader.tree.entries())


def faulty_updates():
    leader, member_ = a_pair()
    changed(leader)
    good = updates_from(leader, member_.tree)
    foreign = replace(good[-1], inode=type(good[-1].inode)(99))
    return [
        good[:-1],
        good[1:],
        [*good[:-1], replace(good[-1], mtime=1)],
        [*good, foreign],
        [*good[:-1], replace(good[-1], parent=good[-1].inode)],
        [*good[:-1], replace(good[-1], name=b"nodes")],
        [],
    ]


@pytest.mark.parametrize("updates", faulty_updates(), ids=range(7))
def test_updates_that_do_not_match_the_leader_index_are_refused(updates):
    leader, member_ = a_pair()
    changed(leader)
    before = list(member_.tree.entries())
    with pytest.raises(ProtocolError):
        catch_up(member_.tree, index_of(leader.tree), updates)
    assert list(member_.tree.entries()) == before


def test_replacing_the_tree_rebuilds_guests_locks_and_counters():
    leader = a_memdb(
        "nodes/", "nodes/a/", "nodes/a/lxc/", "nodes/a/lxc/7.conf", "priv/", "priv/lock/"
    )
    do(leader, Mkdir(b"priv/lock/x"))
    memdb = Memdb(Tree.new(), now_s=0)
    memdb.replace(leader.tree, now_s=50)
    assert [guest.vmid for guest in memdb.guests] == [7]
    assert b"priv/lock/x" in memdb.locks
    assert memdb.counters.count_of[b"user.cfg"] == 2
    assert memdb.tree is leader.tree


def an_update(inode):
    entry = Entry(Inode(inode), ROOT_INODE, inode, 1, 1, EntryType.FILE, b"f", 3, b"abc")
    return encode_update(entry)


def test_sync_updates_are_limited_to_four_times_the_tree_size_limit(
    monkeypatch,
):
    assert UPDATES_BYTES_MAX == 512 * 1024 * 1024
    full = 3 * (len(an_update(1)) + 256)
    monkeypatch.setattr(index_module, "UPDATES_BYTES_MAX", full)
    updates = TreeUpdate()
    for inode in (1, 2, 3):
        updates.collect(an_update(inode))
    with pytest.raises(
        ProtocolError, match=r"^the tree received .* exceeds the size limit after 3 entries"
    ):
        updates.collect(an_update(4))
    assert [entry.inode for entry in updates.entries] == [1, 2, 3]

    monkeypatch.setattr(index_module, "UPDATES_BYTES_MAX", full - 1)
    updates = TreeUpdate()
    updates.collect(an_update(1))
    updates.collect(an_update(2))
    with pytest.raises(ProtocolError, match=r"size limit after 2 entries"):
        updates.collect(an_update(3))
