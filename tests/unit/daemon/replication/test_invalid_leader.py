"""A node refuses a leader's invalid tree, and says which node to stop."""

import pytest

from pmxcfs.core.errors import ProtocolError
from pmxcfs.core.ids import Member
from pmxcfs.core.tree.index import index_of
from pmxcfs.core.tree.operations import Create, Mkdir, encode_update
from pmxcfs.daemon.replication.core import MessageChain
from pmxcfs.daemon.replication.tree_group import TreeApplication
from tests.support.scenes.tree import a_memdb, do


def test_a_leader_with_an_orphan_is_named_until_this_node_is_in_sync():
    ours, theirs = a_memdb(), a_memdb()
    do(theirs, Mkdir(b"old"))
    do(theirs, Create(b"old/orphan"))
    theirs.tree.remove(theirs.tree.find(b"old").inode)
    node, before = TreeApplication(ours, MessageChain()), index_of(ours.tree)
    node.me = Member(1, 1)
    node.compare_states({node.me: before.encode(), Member(3, 1): index_of(theirs.tree).encode()})
    for entry in theirs.tree.entries():
        node.collect_update(encode_update(entry))
    with pytest.raises(ProtocolError, match=r"is missing\. Stop pmxcfs on the node with id 3"):
        node.commit(0)
    assert (node.invalid_leader, index_of(ours.tree)) == (3, before)
    node.on_synced(0)
    assert node.invalid_leader is None
