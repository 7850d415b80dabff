"""Loads the messages that each recorded C daemon received and sent in the tree's group."""

import json
import lzma
from pathlib import Path

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from tests.support.recorded.recordings import tree_in, unpack
from tests.support.recorded.replay_tree import Life

VECTORS = Path(__file__).parent / "vectors"


def lives_of(node):
    """Yield the node's daemon processes, each with its events in the tree group."""
    with lzma.open(VECTORS / f"cpg/node{node}.jsonl.xz") as lines:
        events = [json.loads(line) for line in lines]
    lives = []
    for event in events:
        if event["ev"] == "join" and event["group_len"] == len("pve_dcdb_v1") + 1:
            lives.append([])
        elif event.get("group") == "pve_dcdb_v1":
            lives[-1].append(event)
    for life in lives:
        (pid,) = {pid for node_id, pid, _ in life[0]["members"] if node_id == node}
        begin = life[0]["t"]
        there = [{"t": begin, "ev": "join"}, {"t": begin, "ev": "quorum", "quorate": 1}]
        yield Life(Member(NodeId(node), Pid(pid)), [*there, *life])


def first_memdb(node, tmp_path):
    """Return the initial tree of the node's first recorded process, before any import."""
    names = {1: "01-empty-with-corosync.conf", 3: "10-node3-local-before-join"}
    if node not in names:
        return Memdb(Tree.new(), now_s=0)
    unpack(VECTORS / f"db/{names[node]}.tar.xz", tmp_path)
    return Memdb(tree_in(tmp_path / names[node] / "config.db"), now_s=0)


NEWER_COUNTERS = (
    "cluster-id",
    "virtual-guest/used-guest-ids",
    "multipath.cfg",
    "multipath-overrides.conf",
)
"""The files that ``.version`` did not list in the recorded version of the C daemon."""
