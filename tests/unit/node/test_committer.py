"""What happens to a batch of effects before, at and after its commit."""

from errno import EIO

import pytest

from pmxcfs.node.committer import Committer
from pmxcfs.replication.events import (
    Answer,
    Commit,
    KeepTree,
    LeaveGroup,
    Multicast,
    StorePast,
    Ticket,
)
from pmxcfs.replication.replica import Replica
from pmxcfs.replication.tree_group import DiskState
from pmxcfs.tree.operations import Create
from pmxcfs.tree.state import Memdb
from pmxcfs.tree.tree import Tree
from tests.unit.node.scene import BROKEN, LOCKED

NOW_S = 1_700_000_000


class Disk:
    """A fake storage that records its calls, and fails them on demand."""

    def __init__(self):
        self.asked = []
        self.refusal = {}

    def commit(self, changes, messages=()):
        self._note("commit", *changes)

    def withdraw(self):
        pass

    def probe(self):
        self._note("probe")

    def keep(self, losing):
        self._note("keep", losing.entries, losing.now_s)

    def store_past(self, record):
        self._note("past", record)

    def _note(self, what, *of):
        self.asked.append((what, *of))
        if what in self.refusal:
            raise self.refusal[what]


class Scene:
    """A committer, and the effects of one change that is already applied in memory."""

    def __init__(self):
        self.disk = Disk()
        self.replica = Replica(Memdb(Tree.new(), NOW_S), node_name="alone", standalone=True)
        self.committer = Committer(self.replica, self.disk, lambda: NOW_S)

    def effects(self, *before):
        changes = self.replica.memdb.apply(Create(b"a"), 1, NOW_S, NOW_S).changes
        return [*before, Commit(changes), Answer(Ticket(1), 0), Multicast(b"m")]


@pytest.fixture
def scene():
    return Scene()


def changes_in(effects):
    return [change for each in effects if isinstance(each, Commit) for change in each.changes]


def test_losing_tree_is_kept_before_the_commit(scene):
    effects = scene.effects(StorePast(b"era"), KeepTree((), NOW_S))
    assert scene.committer.commit(effects) == effects
    assert scene.disk.asked == [
        ("keep", (), NOW_S),
        ("past", b"era"),
        ("commit", *changes_in(effects)),
    ]


def test_the_past_of_a_copied_tree_is_not_stored_before_the_copy(scene):
    copy = Commit(tuple(changes_in(scene.effects())), is_copy=True)
    scene.committer.commit([StorePast(b"ours"), copy, StorePast(b"theirs")])
    assert scene.disk.asked == [("past", b"ours"), ("commit", *copy.changes), ("past", b"theirs")]


def test_failure_to_keep_a_tree_delays_the_commit_that_would_drop_it(scene):
    scene.disk.refusal["keep"] = LOCKED
    effects = scene.effects(KeepTree((), NOW_S))
    assert scene.committer.commit(effects) == []
    assert scene.committer.retry() == []
    assert scene.disk.asked == [("keep", (), NOW_S)] * 2
    scene.disk.refusal.clear()
    assert scene.committer.retry() == effects
    assert scene.disk.asked[3:] == [("commit", *changes_in(effects))]


def test_effects_without_changes_do_not_touch_the_disk(scene):
    effects = [Answer(Ticket(1), 0)]
    assert scene.committer.commit(effects) == effects
    assert scene.disk.asked == []


def test_refused_batch_answers_eio_and_keeps_only_the_leave_effect(scene):
    scene.disk.refusal["commit"] = BROKEN
    leaving = LeaveGroup(permanently=True)
    refused = [Answer(Ticket(1), -EIO), leaving]
    assert list(scene.committer.commit(scene.effects(leaving)))[:2] == refused
    assert scene.replica.disk is DiskState.FAILED
    assert list(scene.committer.commit(scene.effects(leaving))) == refused
    assert scene.replica.memdb.tree.find(b"a") is None


def test_stop_waiting_does_nothing_without_a_pending_batch(scene):
    assert scene.committer.stop_waiting() == []
    assert scene.replica.disk is DiskState.WRITABLE


def test_permanent_failure_replaces_a_temporary_refusal(scene):
    scene.disk.refusal = {"commit": LOCKED, "probe": LOCKED}
    scene.committer.commit(scene.effects())
    scene.committer.stop_waiting()
    assert not scene.committer.may_join.is_set()
    scene.disk.refusal["probe"] = BROKEN
    scene.committer.retry()
    assert scene.committer.may_join.is_set()
    assert scene.replica.disk is DiskState.FAILED


def test_pending_batch_records_its_error_and_start_time(scene):
    scene.disk.refusal["commit"] = LOCKED
    effects = scene.effects()
    assert scene.committer.commit(effects) == []
    waiting = scene.committer.waiting
    assert (waiting.effects, waiting.error, waiting.since_s) == (effects, LOCKED, NOW_S)


def test_refusal_reason_is_kept_until_changes_are_accepted_again(scene):
    assert scene.committer.refusal is None
    scene.disk.refusal["commit"] = LOCKED
    scene.committer.commit(scene.effects())
    assert scene.committer.refusal is None
    scene.committer.stop_waiting()
    assert scene.committer.refusal is LOCKED
    scene.committer.retry()
    assert scene.committer.refusal is None
    scene.disk.refusal["commit"] = BROKEN
    scene.committer.commit(scene.effects())
    assert scene.committer.refusal is BROKEN


def test_successful_commits_are_counted_with_their_duration(scene):
    scene.committer.commit(scene.effects())
    scene.disk.refusal["commit"] = LOCKED
    scene.committer.commit(scene.effects())
    durations = scene.committer.durations
    assert sum(durations.counts) == 1
    assert 0 < durations.total_ns < 60 * 10**9
