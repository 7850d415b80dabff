"""Loads the messages that each recorded C daemon received and sent in the status group."""

import json
import lzma
from pathlib import Path

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.daemon.status.state import ClusterInfo, ClusterNode
from tests.support.recorded.replay_status import StatusLife

VECTORS = Path(__file__).parent / "vectors"

CLUSTER = ClusterInfo(
    "hG", 1, tuple(ClusterNode(NodeId(number), f"node{number}") for number in (1, 2, 3))
)

ORIGINALS = {
    b'quote \\" back\\ tab#009 nl#010 end': b'quote " back\\ tab\t nl\n end',
    b"utf8 \\u00e4\\u20ac end": "utf8 ä€ end".encode(),
    b"L" * 4026: b"L" * 5000,
}
"""The original text of client messages that were logged in an altered form."""


def original(message):
    """Return the text that a client submitted for this logged message."""
    return ORIGINALS.get(message, message)


NOT_JSON, JSON = b"back\\ tab", b"back\\\\ tab"
"""The only bytes that differ: the C daemon's cluster log is invalid JSON at this place."""


def lives_of(node):
    """Yield the node's daemon processes, each with its events in the status group."""
    with lzma.open(VECTORS / f"cpg/node{node}.jsonl.xz") as lines:
        events = [json.loads(line) for line in lines]
    lives = []
    for event in events:
        if event["ev"] == "join" and event["group_len"] == len("pve_kvstore_v1") + 1:
            lives.append([])
        elif lives and (event["ev"] == "mark" or event.get("group") == "pve_kvstore_v1"):
            lives[-1].append(event)
    for life in lives:
        changes = (event for event in life if event["ev"] == "confchg")
        (pid,) = {pid for node_id, pid, _ in next(changes)["members"] if node_id == node}
        there = {"t": life[0]["t"], "ev": "join"}
        yield StatusLife(Member(NodeId(node), Pid(pid)), [there, *life])
