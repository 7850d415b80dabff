"""Replay of recorded cluster traffic: we send the same messages as the C daemon did.

The starting trees are those of the recorded databases, or empty; see `replay_tree`.
"""

import json
import lzma
from collections import Counter

import pytest

from pmxcfs.core.tree.operations import Create, Delete, Write, decode_update
from pmxcfs.daemon.corosync.group_member import DCDB_GROUP, KVSTORE_GROUP
from pmxcfs.daemon.replication.wire import MessageType
from tests.golden.tree_recordings import VECTORS, first_memdb, lives_of
from tests.support.recorded.replay_tree import Process, change_offline, import_of_corosync_conf

COROSYNC_CONF = (VECTORS / "corosync.conf").read_bytes()

SENT = {
    1: {
        "NORMAL": 126,
        "SYNC_START": 13,
        "STATE": 13,
        "UPDATE": 65,
        "UPDATE_COMPLETE": 10,
        "VERIFY_REQUEST": 16,
        "VERIFY": 15,
    },
    2: {"NORMAL": 18, "SYNC_START": 1, "STATE": 13, "UPDATE": 7, "UPDATE_COMPLETE": 4},
    3: {"NORMAL": 4, "STATE": 8, "VERIFY_REQUEST": 1, "VERIFY": 1},
}
"""How many messages each node sent, by type; all of them are compared."""


@pytest.mark.parametrize("node", [1, 2, 3])
def test_sent_messages_match_those_of_the_c_daemon(node, tmp_path):
    sent = Counter()
    memdb = first_memdb(node, tmp_path)
    for number, life in enumerate(lives_of(node)):
        if (node, number) == (2, 2):  # step 19
            change_offline(memdb, life, leaders_changes(life))
        elif node != 1 and number == 0:
            change_offline(memdb, life, import_of_corosync_conf(COROSYNC_CONF))
        process = Process(memdb, life)
        process.relive()
        memdb = process.replica.memdb
        sent += process.sent
    assert sent == SENT[node]


@pytest.mark.parametrize("node", [1, 2, 3])
def test_group_names_match_those_of_the_c_daemon(node):
    """The trailing NUL is part of the name. Without it, the name is that of another group."""
    with lzma.open(VECTORS / f"cpg/node{node}.jsonl.xz") as lines:
        joins = [event for event in map(json.loads, lines) if event["ev"] == "join"]
    names = {bytes.fromhex(event["group_hex"]): event["group_len"] for event in joins}
    assert names == {DCDB_GROUP: 12, KVSTORE_GROUP: 15}


def leaders_changes(life):
    """Return the offline changes of step 19. Their contents come from the subsequent updates."""
    updates = [decode_update(payload) for payload in life.own_messages(MessageType.UPDATE)]
    content = {entry.name: entry.data for entry in updates}
    return [
        Create(b"leader2"),
        Write(b"leader2", 0, content[b"leader2"]),
        Delete(b"file13"),
        Write(b"file14", 0, b"", truncate=True),
        Write(b"file14", 0, content[b"file14"]),
    ]
