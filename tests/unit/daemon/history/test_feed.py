"""The change feed: correct events for watchers, no private paths, and no blocking of writers."""

import os
from types import SimpleNamespace

import pytest
import trio

from pmxcfs.core.storage.effects import Commit, Ticket
from pmxcfs.core.tree.operations import Create, Delete, Mkdir, Rename, SetMtime, Write
from pmxcfs.core.tree.state import Memdb
from pmxcfs.core.tree.tree import Tree
from pmxcfs.daemon.history.feed import QUEUE_MAX, ChangeFeed, PathChange
from tests.support.polling import until_async

NOW_S = 1_700_000_000


def sees_all(path):
    return False


def hides_private(path):
    return path.startswith(b"priv")


class Node:
    """A tree with a history tap, which is notified only after a whole batch is applied."""

    def __init__(self):
        self.memdb = Memdb(Tree.new(), NOW_S)
        self.feed = ChangeFeed(lambda: self.memdb.tree, lambda: NOW_S, None)

    def do(self, *operations, writer=2):
        outcomes = [self.memdb.apply(each, writer, NOW_S, NOW_S) for each in operations]
        self.feed.put([Commit(outcome.changes) for outcome in outcomes])


@pytest.fixture
def node():
    return Node()


async def told(watcher):
    with trio.fail_after(20):
        changes, missed = await watcher.take()
    assert not missed
    return [(change.action, change.path, change.target) for change in changes]


async def test_each_operation_maps_to_an_action_and_a_path(node):
    with node.feed.watch(b"", sees_all) as watcher:
        node.do(Mkdir(b"d"), Create(b"d/f"), Write(b"d/f", 0, b"four"))
        node.do(SetMtime(b"d/f", 7), Rename(b"d/f", b"g"), Delete(b"g"), Delete(b"d"))
        assert await told(watcher) == [
            ("mkdir", b"d", None),
            ("create", b"d/f", None),
            ("write", b"d/f", None),
            ("touch", b"d/f", None),
            ("rename", b"d/f", b"g"),
            ("delete", b"g", None),
            ("delete", b"d", None),
        ]


async def test_change_has_writer_version_size_and_local_time(node):
    with node.feed.watch(b"", sees_all) as watcher:
        node.do(Create(b"f"), Write(b"f", 0, b"four"), writer=3)
        [_, seen], _ = await watcher.take()
    assert seen == PathChange(*("write", b"f", None, 4, 3, 3, NOW_S), is_sync=False)


async def test_entries_deleted_with_their_directory_keep_their_paths(node):
    node.do(Mkdir(b"a"), Mkdir(b"a/b"), Create(b"a/b/c"))
    with node.feed.watch(b"", sees_all) as watcher:
        node.do(Delete(b"a/b/c"), Delete(b"a/b"), Delete(b"a"))
        assert [path for _, path, _ in await told(watcher)] == [b"a/b/c", b"a/b", b"a"]


async def test_watcher_receives_only_changes_in_its_subtree(node):
    node.do(Mkdir(b"a"), Mkdir(b"ab"))
    with node.feed.watch(b"a", sees_all) as watcher:
        node.do(Create(b"ab/no"), Create(b"a/yes"), Rename(b"a/yes", b"ab/gone"), Delete(b"a"))
        assert await told(watcher) == [
            ("create", b"a/yes", None),
            ("rename", b"a/yes", b"ab/gone"),
            ("delete", b"a", None),
        ]


async def test_private_paths_are_hidden_and_renames_show_only_their_public_side(node):
    node.do(Mkdir(b"priv"))
    with node.feed.watch(b"", hides_private) as watcher:
        node.do(Create(b"priv/key"), Rename(b"priv/key", b"public"), Rename(b"public", b"priv/key"))
        node.do(Delete(b"priv/key"), Create(b"end"))
        assert await told(watcher) == [
            ("create", b"public", None),
            ("delete", b"public", None),
            ("create", b"end", None),
        ]


async def test_slow_watcher_gets_a_missed_count_and_blocks_no_writer(node):
    with node.feed.watch(b"", sees_all) as watcher:
        for number in range(QUEUE_MAX + 10):
            node.do(Create(b"f%d" % number))
        changes, missed = await watcher.take()
        assert (len(changes), missed) == (QUEUE_MAX, 10)
        node.do(Delete(b"f1"))
        assert await told(watcher) == [("delete", b"f1", None)]


async def test_a_synchronisation_is_marked_and_its_deletions_have_no_writer(node):
    node.do(Create(b"old"))
    changes = node.memdb.apply(Delete(b"old"), 2, NOW_S, NOW_S).changes
    with node.feed.watch(b"", sees_all) as watcher:
        node.feed.put([Commit(changes, is_copy=True)])
        [seen], _ = await watcher.take()
    assert (seen.is_sync, seen.writer, seen.path) == (True, None, b"old")


def test_closed_watcher_is_unregistered(node):
    with node.feed.watch(b"", sees_all):
        assert len(node.feed) == 1
    assert len(node.feed) == 0


async def test_burst_is_forwarded_to_history_and_peers_in_one_delayed_batch(node, autojump_clock):
    recorded, sent = [], []
    history = SimpleNamespace(put=recorded.extend, notes=[])
    feed = ChangeFeed(lambda: node.memdb.tree, lambda: NOW_S, history)
    feed.announcer.multicast = sent.append
    for number in range(100):
        feed.authors.note(Ticket(number), os.getpid())
        changes = node.memdb.apply(Create(b"f%d" % number), 2, NOW_S, NOW_S).changes
        feed.put([Commit(changes, ticket=Ticket(number))])
    assert not sent
    await until_async(lambda: sent, every_s=1)
    [(author, keys)] = history.notes
    assert (len(recorded), len(keys), len(sent)) == (100, 100, 1)
    assert author.program


@pytest.mark.parametrize(("is_replacement", "count"), [(True, 4), (False, 20)])
async def test_only_the_authors_of_replacements_are_collected_for_long(
    node, autojump_clock, is_replacement, count
):
    sent, history = [], SimpleNamespace(put=lambda commits: None, notes=[])
    feed = ChangeFeed(lambda: node.memdb.tree, lambda: NOW_S, history)
    feed.announcer.multicast = sent.append
    feed.authors.note(Ticket(0), os.getpid())
    await feed.authors.take(Ticket(0)).wait()
    for number in range(20):
        feed.authors.note(Ticket(number), os.getpid())
        changes = node.memdb.apply(Create(b"f%d" % number), 2, NOW_S, NOW_S).changes
        feed.put([Commit(changes, ticket=Ticket(number), is_replacement=is_replacement)])
        await trio.sleep(0.11)
    assert len(sent) == count
    assert sum(len(keys) for _, keys in history.notes) == 20
