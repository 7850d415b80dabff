"""Kept trees are announced to all nodes."""

import os

import pytest
import trio

from pmxcfs.core.ids import NodeId
from pmxcfs.core.storage.effects import KeepTree, Loss
from pmxcfs.core.storage.kept.merge_bases import mark_merged, read_metadata
from pmxcfs.core.storage.kept.trees import KeptTrees
from pmxcfs.core.tree.comparison import Fork
from pmxcfs.daemon.admin import kept_trees
from pmxcfs.daemon.admin.kept_trees import announce_kept_trees
from pmxcfs.daemon.replication.replica import Replica
from pmxcfs.daemon.storage.merge_jobs import MergeJobs
from tests.support.scenes.tree import a_memdb

WINNER, ERA = frozenset({NodeId(2)}), b"12345678"
COMMON, LOST = (a_memdb(*names).tree for names in (("a",), ("a", "b")))
FORK = Fork(COMMON.root.version, COMMON.root.version)
LOSING = KeepTree(
    tuple(LOST.entries()), 1_700_000_000, Loss(WINNER, 99, FORK, (), frozenset({ERA}))
)


class Parts:
    """A fake of both drivers, which records the callback, cluster log entries and values."""

    def __init__(self):
        self.replica = Replica(a_memdb(), node_name="node1", standalone=False)
        self.lines = []
        self._put, self.values = trio.open_memory_channel(9)

    def log(self, *, text, **_):
        self.lines.append(text)

    def publish(self, key, value):
        self._put.send_nowait(value)


@pytest.fixture
def trees(tmp_path):
    return KeptTrees(tmp_path / "config.db")


async def test_new_kept_tree_is_announced_in_the_cluster_log(trees, nursery):
    parts, jobs = Parts(), MergeJobs()
    nursery.start_soon(announce_kept_trees, parts.replica, parts, trees, jobs)
    jobs.put(LOSING)
    trees.keep(LOSING)
    jobs.finish_first()
    await parts.values.receive()
    assert parts.lines == [
        b"this node has changes that the cluster does not have: run pmxcfs-ctl merge on it"
    ]


async def test_a_tree_that_an_earlier_process_has_kept_is_published_until_it_is_dismissed(
    trees, monkeypatch, nursery
):
    monkeypatch.setattr(kept_trees, "CHECK_PERIOD_S", 0.01)
    parts = Parts()
    trees.keep(LOSING)
    (kept,) = trees.kept()
    nursery.start_soon(announce_kept_trees, parts.replica, parts, trees, MergeJobs())
    checksum = read_metadata(kept).checksum
    assert await parts.values.receive() == f"{os.getpid()} {checksum}\0".encode()
    mark_merged(kept, read_metadata(kept))
    assert await parts.values.receive() == b""
