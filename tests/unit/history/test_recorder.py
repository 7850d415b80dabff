"""What the history records of the tree's changes, and what it does not."""

import threading
import time

import pytest

from pmxcfs.history.database import reading
from pmxcfs.history.feed import News
from pmxcfs.history.recorder import HISTORY_QUEUE_MAX, HistoryRecorder
from pmxcfs.history.store import HistoryStore
from pmxcfs.replication.events import Commit
from pmxcfs.tree.operations import Create, Delete, Mkdir, Rename, SetMtime, Write
from pmxcfs.tree.state import Memdb
from pmxcfs.tree.tree import Tree

MIB = 2**20
NOW_S = 1_700_000_000


class Node:
    """A tree whose changes are recorded."""

    def __init__(self, path):
        self.path = path
        self.memdb = Memdb(Tree.new(), NOW_S)
        self.open_store = lambda: HistoryStore(path, 64 * MIB)
        self.recorder = self.start()

    def start(self):
        """Start a recorder of the present tree."""
        entries = list(self.memdb.tree.entries())
        self.recorder = HistoryRecorder(lambda: self.open_store(), entries, gather_s=0.01)
        self.recorder.start()
        return self.recorder

    def do(self, *operations):
        for operation in operations:
            outcome = self.memdb.apply(operation, 2, NOW_S, NOW_S)
            assert outcome.result >= 0, operation
            self.recorder.put([News(Commit(outcome.changes), NOW_S)])

    def save(self, path, text, draft=None):
        """Replace a file as programs do."""
        draft = draft or path + b".tmp.7"
        self.do(Create(draft), Write(draft, 0, text), Rename(draft, path))

    def recorded(self, path=b""):
        """Have everything written; return it, the latest last."""
        written = threading.Event()
        self.recorder.flush(written.set)
        assert written.wait(20)
        with reading(self.path) as history:
            return history.changes(path, 100_000)[::-1]


@pytest.fixture
def node(tmp_path):
    made = Node(tmp_path / "history.db")
    yield made
    assert made.recorder.stop(20)


def test_each_step_of_a_change_is_recorded_with_its_content(node):
    node.do(Mkdir(b"d"), Create(b"d/f"), Write(b"d/f", 0, b"text"), Rename(b"d/f", b"g"))
    changes = node.recorded()
    assert [(change.action, change.path, change.target) for change in changes] == [
        ("mkdir", b"d", None),
        ("create", b"d/f", None),
        ("write", b"d/f", None),
        ("rename", b"d/f", b"g"),
    ]
    with reading(node.path) as history:
        assert changes[-1].digest is not None
        assert history.content(changes[-1].digest) == b"text"


def test_a_directory_that_goes_with_all_below_it_keeps_its_paths(node):
    node.do(Mkdir(b"a"), Mkdir(b"a/b"), Create(b"a/b/c"), Delete(b"a/b/c"), Delete(b"a/b"))
    node.do(Delete(b"a"))
    assert [change.path for change in node.recorded()[3:]] == [b"a/b/c", b"a/b", b"a"]


def test_locks_are_not_recorded(node):
    node.do(Mkdir(b"priv"), Mkdir(b"priv/lock"))
    for _ in range(3):
        node.do(Mkdir(b"priv/lock/ha"), Delete(b"priv/lock/ha"))
    assert len(node.recorded()) == 2


def test_the_states_of_ha_are_not_recorded_but_can_be_restored(node):
    node.do(Mkdir(b"nodes"), Mkdir(b"nodes/a"), Mkdir(b"ha"))
    for path in (b"nodes/a/lrm_status", b"ha/manager_status"):
        node.save(path, b"1")
        node.save(path, b"2")
    assert len(node.recorded()) == 3
    node.do(Delete(b"nodes/a/lrm_status"))
    gone = node.recorded()[-1]
    assert (gone.action, gone.path) == ("delete", b"nodes/a/lrm_status")
    with reading(node.path) as history:
        assert gone.replaced is not None
        assert history.content(gone.replaced) == b"2"


@pytest.mark.parametrize("has_new_names", [True, False])
def test_a_file_that_is_replaced_all_the_time_takes_no_room(node, has_new_names):
    for number in range(300):
        draft = b"draft-%d" % number if has_new_names else None
        node.save(b"state", b"%d" % number, draft)
    changes = node.recorded()
    assert len(changes) < 40
    with reading(node.path) as history:
        last = changes[-1]
        assert last.digest is not None
        assert history.content(last.digest) == b"299", "how it ended is known"


def test_what_people_do_is_recorded_beside_busy_files(node):
    for number in range(50):
        node.save(b"state", b"%d" % number)
        node.do(Create(b"file-%d" % number))
    created = [change for change in node.recorded() if change.path.startswith(b"file-")]
    assert len(created) == 50


def test_a_busy_file_that_is_removed_can_be_restored(node):
    for number in range(20):
        node.save(b"state", b"%d" % number)
    node.do(Delete(b"state"))
    gone = node.recorded()[-1]
    assert gone.action == "delete"


def test_changes_that_do_not_fit_into_the_queue_are_a_row(node):
    node.recorder.stop(20)
    recorder = HistoryRecorder(node.open_store, list(node.memdb.tree.entries()), gather_s=60)
    node.recorder = recorder
    node.do(Create(b"f"))
    for number in range(HISTORY_QUEUE_MAX + 4):
        node.do(SetMtime(b"f", number + 1))
    recorder.start()
    assert recorder.missed == 5
    assert [change.action for change in node.recorded()][-1] == "missed"


def test_a_killed_daemon_leaves_a_row_for_what_it_did_not_record(node):
    node.do(Create(b"f"))
    node.recorded()
    killed = node.recorder
    outcome = node.memdb.apply(Write(b"f", 0, b"lost"), 2, NOW_S, NOW_S)
    assert outcome.result == 4
    node.start()
    gap = node.recorded()[-1]
    assert (gap.action, gap.size) == ("missed", 1)
    node.do(Write(b"f", 0, b"known"))
    node.recorded()
    node.recorder.stop(20)
    node.start()
    assert [change.action for change in node.recorded()] == ["create", "missed", "write"]
    killed.stop(20)


def test_what_the_disk_refused_is_told_in_the_history_once_it_takes_it(tmp_path):
    path = tmp_path / "history.db"
    failures = [OSError("no such disk"), OSError("still none")]

    def open_store():
        if failures:
            raise failures.pop()
        return HistoryStore(path, MIB)

    node = Node(path)
    node.recorder.stop(20)
    path.unlink()
    node.open_store = open_store
    node.start()
    node.do(Create(b"lost"))
    wait_until(lambda: node.recorder.missed == 1)
    assert [change.action for change in node.recorded()] == ["missed"]
    assert node.recorder.stop(20)


def wait_until(condition):
    deadline_s = time.monotonic() + 10
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.005)
