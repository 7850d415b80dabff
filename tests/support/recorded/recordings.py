"""Reads recorded traffic of the C daemon: each process's received and sent messages, and trees.

For each daemon process, the folder has NODE-NUMBER.jsonl (written by
`tests/e2e/c_daemon/traffic_recorder.c`), NODE-NUMBER-begin.db (its database before the start, if
it had one) and NODE-NUMBER-end.db (after its exit). `corosync.conf` is the configuration of all
hosts.
"""

import json
import re
import tarfile
from collections import Counter
from dataclasses import dataclass

from pmxcfs.core.ids import Member, NodeId, Pid
from pmxcfs.core.storage.database import Database
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.status.state import ClusterInfo, ClusterNode
from tests.support.recorded.replay_status import StatusLife, StatusProcess
from tests.support.recorded.replay_tree import (
    Life,
    Process,
    RecordedEvent,
    change_offline,
    import_of_corosync_conf,
)

TREE_GROUP = "pve_dcdb_v1"
STATUS_GROUP = "pve_kvstore_v1"


@dataclass(frozen=True)
class Recording:
    """The recording of one daemon process: its identity, its events and its trees."""

    name: str
    me: Member
    events: list[RecordedEvent]
    begin: Tree
    end: Tree

    def of(self, group):
        """Return the quorum events, and a group's events until the process left permanently."""
        mine = [event for event in self.events if event.get("group") in (None, group)]
        last = max(place for place, event in enumerate(mine) if event["ev"] in ("join", "leave"))
        return mine[:last] if mine[last]["ev"] == "leave" else mine


def recordings_in(folder):
    """Yield the recordings in a folder, node by node, in order."""
    for path in sorted(folder.glob("node*-*.jsonl")):
        events = [json.loads(line) for line in path.read_text().splitlines()]
        node_id = NodeId(int(path.name.removeprefix("node").partition("-")[0]))
        members = next(event["members"] for event in events if event["ev"] == "confchg")
        (pid,) = {pid for node, pid, _ in members if node == node_id}
        begin, end = (
            tree_in(path.with_name(f"{path.stem}-{word}.db")) for word in ("begin", "end")
        )
        yield Recording(path.stem, Member(node_id, Pid(pid)), events, begin, end)


def relive(recording, corosync_conf):
    """Replay a recording through a Replica; return the counts of sent messages by type.

    Raises:
        AssertionError: it would have sent something else, or ended with another tree.
    """
    life = Life(recording.me, recording.of(TREE_GROUP))
    memdb = Memdb(recording.begin, now_s=0)
    if memdb.tree.find(b"corosync.conf") is None:
        change_offline(memdb, life, import_of_corosync_conf(corosync_conf))
    process = Process(memdb, life)
    process.relive()
    ours, theirs = (
        {entry.inode: entry for entry in tree.entries()}
        for tree in (process.replica.memdb.tree, recording.end)
    )
    assert ours == theirs, recording.name
    return Counter(process.sent)


def relive_status(recording, cluster):
    """Replay a recording through a StatusNode; return the counts of sent messages by type.

    Raises:
        AssertionError: it would have sent something else.
    """
    life = StatusLife(recording.me, recording.of(STATUS_GROUP))
    process = StatusProcess(life, cluster, _with_plain_quotes)
    process.relive()
    return Counter(process.sent)


def _with_plain_quotes(message):
    return message.replace(b'\\"', b'"')


def cluster_in(corosync_conf):
    """Return the recorded daemons' information about their three-node cluster."""
    name, version = (
        re.findall(rb"^\s*%s: (\S+)" % key, corosync_conf, re.MULTILINE)[0].decode()
        for key in (b"cluster_name", b"config_version")
    )
    nodes = tuple(ClusterNode(NodeId(number), f"node{number}") for number in (1, 2, 3))
    return ClusterInfo(name, int(version), nodes)


def unpack(archive, directory):
    """Unpack a recorded archive into a directory."""
    with tarfile.open(archive) as opened:
        opened.extraction_filter = getattr(tarfile, "data_filter", None)
        opened.extractall(directory)


def tree_in(path):
    """Return the tree of a database; a new one if there is none."""
    if not path.exists():
        return Tree.new()
    database = Database.open(path, now_s=0)
    tree = database.load()
    database.close()
    return tree
